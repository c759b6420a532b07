//! Ordered sessions. The counter responds with its value, which shows the position of each command.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::ClientError::{Maybe, Refused, SessionExpired, TooLarge, Unavailable};
use raft_rsm::transport::memory::Faults;
use raft_rsm::{Client, ClientError, NodeId, Session};
use test_cluster::simulated::runtime as simulated_clock;
use test_cluster::{
    Command, Counter, Loses, Lossy, MemoryCluster, On, patient_client, slow_to_elect,
};

use crate::fakes::Hooked;
use crate::runtimes::on_each_runtime;

on_each_runtime! {
    order_survives_refusals_for_overload
    short_commands_do_not_overtake_large_ones
    refused_command_fails_alone
    query_sees_earlier_commands_and_no_later_one
    stopped_node_ends_all_calls
}

fn at_follower(cluster: &MemoryCluster) -> Session<Counter> {
    cluster.raft(cluster.others(cluster.leader())[0]).forwarding().session().ordered()
}

/// Returns a session at the leader, one at a follower, and one of a client.
fn sessions(cluster: &MemoryCluster) -> [Session<Counter>; 3] {
    let at_leader = cluster.raft(cluster.leader()).forwarding().session().ordered();
    [at_leader, at_follower(cluster), cluster.client().session().ordered()]
}

fn value(cluster: &MemoryCluster) -> u64 {
    cluster.block_on(cluster.client().query(&())).unwrap()
}

fn pad(len: usize) -> Command {
    Command::Pad(vec![0; len].into())
}

fn increments(
    session: &Session<Counter>,
    count: u64,
) -> Vec<impl Future<Output = Result<u64, ClientError>> + use<>> {
    (0..count).map(|_| session.propose(&Command::Inc)).collect()
}

/// Polls the last call first, because the polls must not decide the order.
#[track_caller]
fn pipeline(cluster: &MemoryCluster, session: &Session<Counter>, count: u64) {
    let before = value(cluster);
    let responses = cluster.block_on(join_all(increments(session, count).into_iter().rev()));
    assert_eq!(responses, Vec::from_iter((before + 1..=before + count).rev().map(Ok)));
    assert_eq!(value(cluster), before + count);
}

#[test]
fn order_survives_losses_restarts_and_dropped_futures() {
    const COUNT: u64 = 3000;
    for at in 0..3 {
        let mut cluster = MemoryCluster::with(3, simulated_clock(), |it| it.request_timeout *= 10);
        let home = [cluster.leader(), cluster.others(cluster.leader())[0], NodeId(0)][at];
        let session = &sessions(&cluster)[at];
        let delay = Duration::from_millis(5)..Duration::from_millis(10);
        let reorder_delay = Duration::ZERO..Duration::from_millis(80);
        cluster.set_faults(Faults {
            loss: 0.05,
            duplicate: 0.05,
            delay,
            reorder: 0.1,
            reorder_delay,
        });
        let kept = (1..).zip(increments(session, COUNT)).filter(|(number, _)| number % 3 != 0);
        let (numbers, calls): (Vec<u64>, Vec<_>) = kept.unzip();
        for step in 1..=5 {
            let leader = cluster.leader();
            cluster.eventually("progress", || cluster.seen(leader).value >= step * 300);
            if leader == home {
                cluster.network.isolate(leader);
                cluster.leader_of(&cluster.others(leader));
                cluster.network.heal();
            } else {
                let disk = cluster.crash(leader);
                cluster.restart(leader, disk);
            }
        }
        assert_eq!(cluster.block_on(join_all(calls)), Vec::from_iter(numbers.into_iter().map(Ok)));
        assert_eq!(cluster.block_on(session.query(&())), Ok(COUNT));
    }
}

fn order_survives_refusals_for_overload(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        slow_to_elect(options);
        options.requests_pending_max = 20;
    });
    sessions(&cluster).iter().for_each(|session| pipeline(&cluster, session, 200));
}

fn short_commands_do_not_overtake_large_ones(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        slow_to_elect(options);
        options.large_command_bytes = Some(1000);
    });
    for (session, before) in sessions(&cluster).iter().zip([0, 20, 40]) {
        let commands = (0..10).flat_map(|_| [Command::Inc, pad(2000), Command::Inc]);
        let responses = cluster.block_on(join_all(commands.map(|it| session.propose(&it))));
        let expected = (before..before + 20).step_by(2).flat_map(|it| [it + 1, it + 1, it + 2]);
        assert_eq!(responses, Vec::from_iter(expected.map(Ok)));
    }
}

fn refused_command_fails_alone(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        slow_to_elect(options);
        options.core.limits.command_bytes_max = 1000;
    });
    let unreadable = Command::Unreadable { left_out: None };
    let commands = [pad(2000), Command::Inc, pad(2000), unreadable, Command::Inc];
    for (session, before) in sessions(&cluster).iter().zip([0, 2, 4]) {
        let results = cluster.block_on(join_all(commands.iter().map(|it| session.propose(it))));
        assert_matches!(
            results[..],
            [Err(TooLarge { .. }), Ok(one), Err(TooLarge { .. }), Err(Refused { .. }), Ok(two)]
                if [one, two] == [before + 1, before + 2]
        );
    }
}

fn query_sees_earlier_commands_and_no_later_one(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    for (session, before) in sessions(&cluster).iter().zip([0, 70, 140]) {
        let queries = Vec::from_iter((0..10).flat_map(|_| {
            drop(increments(session, 7));
            [session.query(&()), session.query(&())]
        }));
        let expected = (1..=10).flat_map(|step| [before + 7 * step; 2]);
        assert_eq!(cluster.block_on(join_all(queries)), Vec::from_iter(expected.map(Ok)));
    }
}

#[test]
fn nothing_follows_an_unknown_outcome_until_the_close() {
    let cluster = MemoryCluster::with(3, simulated_clock(), |_| ());
    let leader = cluster.leader();
    let session = cluster.raft(leader).forwarding().session().ordered();
    pipeline(&cluster, &session, 1);
    cluster.replicas.keys().for_each(|id| cluster.network.isolate(*id));
    let results = cluster.block_on(join_all(increments(&session, 600)));
    let unknown = results.iter().take_while(|it| matches!(it, Err(Maybe { .. }))).count();
    assert!(0 < unknown && unknown < 600, "{unknown}");
    assert_eq!(results[unknown..], vec![Err(SessionExpired); 600 - unknown]);
    cluster.block_on(session.close()).unwrap_err();

    cluster.network.heal();
    assert_eq!(cluster.block_on(session.propose(&Command::Inc)), Err(SessionExpired));
    assert_eq!(cluster.block_on(session.query(&())), Err(SessionExpired));
    cluster.block_on(session.close()).unwrap();
    assert!(value(&cluster) <= 1 + unknown as u64);
    pipeline(&cluster, &session, 100);
}

#[test]
fn deadline_does_not_limit_the_wait_behind_other_calls() {
    let cluster = MemoryCluster::with(3, simulated_clock(), slow_to_elect);
    let delay = Duration::from_millis(50);
    cluster.set_faults(Faults { delay: delay..delay, ..Faults::none() });
    let session = cluster.patient_client(20 * delay).session().ordered();
    let calls = Vec::from_iter((0..20).map(|_| (increments(&session, 1), session.query(&())).1));
    assert_eq!(cluster.block_on(join_all(calls)), Vec::from_iter((1..=20).map(Ok)));
}

#[test]
fn expired_session_is_replaced() {
    let cluster = MemoryCluster::with(3, simulated_clock(), |it| {
        it.session_idle_max = Duration::from_secs(2)
    });
    let open = || cluster.status(cluster.leader()).remembered.sessions.count;
    for session in sessions(&cluster) {
        pipeline(&cluster, &session, 100);
        cluster.pause(Duration::from_secs(3));
        cluster.block_on(cluster.client().propose(&pad(0))).unwrap();
        cluster.eventually("the expiry", || open() == 0);
        pipeline(&cluster, &session, 100);
    }
}

#[test]
fn bursts_need_few_requests_and_one_task() {
    let cluster = MemoryCluster::with(3, simulated_clock(), |_| ());
    let requests = || cluster.network.counters(cluster.leader()).requests;
    let tasks = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tasks);
    let runtime = Hooked::new(Arc::clone(&cluster.runtime)).on_task(move |name, task| {
        counted.fetch_add(usize::from(name == "session"), SeqCst);
        Some(task)
    });
    let client = Client::new(cluster.network.connector(), Arc::new(runtime), patient_client());
    for session in [at_follower(&cluster), client.session().ordered()] {
        pipeline(&cluster, &session, 1000);
        let before = requests();
        (0..3).for_each(|_| drop(cluster.block_on(join_all(increments(&session, 1000)))));
        assert_eq!(requests() - before, 3);
    }
    assert_eq!(tasks.load(SeqCst), 1);
}

#[test]
fn too_many_dropped_futures_fail_the_session() {
    let cluster = MemoryCluster::with(1, simulated_clock(), |options| {
        options.core.limits.command_bytes_max = 1000;
    });
    let session = cluster.client().session().ordered();
    let large = pad(1 << 20);
    let kept = Vec::from_iter((0..65).map(|_| session.propose(&large)));
    let within_limit = session.propose(&Command::Inc);
    drop(kept);
    let refused = session.propose(&Command::Inc).now_or_never();
    assert_matches!(refused, Some(Err(Unavailable { .. })));
    assert_eq!(cluster.block_on(within_limit), Ok(1));
    assert_matches!(cluster.block_on(session.propose(&Command::Inc)), Err(Unavailable { .. }));
    cluster.block_on(session.close()).unwrap();
    assert_eq!(cluster.block_on(session.propose(&Command::Inc)), Ok(2));
}

#[test]
fn caller_that_waits_for_room_may_drop_all_futures() {
    let cluster = MemoryCluster::with(1, simulated_clock(), |options| {
        options.core.limits.command_bytes_max = 1000;
    });
    let session = cluster.client().session().ordered();
    let large = pad(1 << 20);
    let last = cluster.block_on(async {
        for _ in 0..70 {
            session.ready().await;
            drop(session.propose(&large));
        }
        session.propose(&Command::Inc).await
    });
    assert_eq!(last, Ok(1));
}

fn stopped_node_ends_all_calls(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let home = cluster.others(cluster.leader())[0];
    let session = at_follower(&cluster);
    pipeline(&cluster, &session, 1);
    cluster.network.isolate(home);
    let mut calls = join_all(increments(&session, 2000));
    assert!((&mut calls).now_or_never().is_none());
    let raft = cluster.raft(home).clone();
    cluster.as_time_flies(raft.shutdown());
    cluster.crash(home);
    assert!(cluster.block_on(calls).iter().all(Result::is_err));
    assert!(!cluster.block_on(session.propose(&Command::Inc)).unwrap_err().may_take_effect());
    cluster.block_on(session.query(&())).unwrap_err();
    cluster.block_on(session.close()).unwrap_err();
}

#[test]
fn responses_of_a_long_round_survive_a_snapshot() {
    let mut cluster = MemoryCluster::new(1, simulated_clock());
    let lossy = Lossy::new(cluster.network.connector(), Loses::AnyAnswer);
    let client = Client::new(Arc::clone(&lossy) as _, cluster.runtime.clone(), patient_client());
    let session = client.session().ordered();
    pipeline(&cluster, &session, 1000);
    let gate = lossy.gate.try_lock();
    lossy.answers_to_lose.store(1, SeqCst);
    let calls = cluster.in_background(join_all(increments(&session, 300)));
    cluster.all_show(1300);
    cluster.block_on(cluster.raft(NodeId(1)).snapshot()).unwrap();
    cluster.crash_and_restart_all();
    drop(gate);
    assert_eq!(cluster.block_on(calls).unwrap(), Vec::from_iter((1001..=1300).map(Ok)));
    assert_eq!(cluster.seen(NodeId(1)).contexts, []);
}
