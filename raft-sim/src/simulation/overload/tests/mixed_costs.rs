//! Loads whose commands do not all cost the same, with the default options.

use std::collections::BTreeSet;

use super::*;
use crate::disk::Speed;
use crate::overload::mixed::{CHEAP, beside, send_operators_request, with_subscriptions};

const MS: Duration = Duration::from_millis(1);

const FAST: Costs =
    Costs { command: CHEAP, query: MS.saturating_mul(4), stated_max: Duration::MAX, ..COSTS };

/// Runs `story` on nodes whose commands are cheap unless they state a cost.
fn fast<F: Future<Output = ()> + Send + 'static>(
    nodes: usize,
    story: impl FnOnce(Cluster<Tally>, Load) -> F,
) {
    let story = |cluster: Cluster<Tally>| {
        let story = story(cluster.clone(), load_on(&cluster)).boxed();
        with_leader(cluster, FAST, story)
    };
    // The checker of budgets knows nothing of these subscriptions, and would report their heartbeats.
    let simulation = Simulation::new(1).nodes(nodes).watched_by(&["exactly once", "liveness"]);
    simulation.machine(Tally::default).scenario(|_| (), story).unwrap();
}

/// Lets the leader see that its machine is fast.
async fn warm_up(load: &Load) {
    load.import(Path::Local, vec![CHEAP; 1000], 50).await;
}

fn failures(load: &Load) -> u32 {
    load.count(|it| it.outcome != Outcome::Answered)
}

#[test]
fn subscriptions_do_not_make_cheap_commands_look_slow() {
    fast(3, |cluster, load| async move {
        let story = async {
            load.during(&[Path::Local], SECOND, cluster.sleep(12 * SECOND)).await;
            let since = cluster.now();
            load.import(Path::Local, vec![CHEAP; 600], 300).await;
            cluster.now() - since
        };
        let took = with_subscriptions(&load, 50, story).await;
        assert_eq!(failures(&load), 0, "after {took:?}");
        assert!(took < 2 * SECOND, "{took:?}");
    });
}

#[test]
fn import_with_one_long_command_succeeds() {
    fast(3, |_, load| async move {
        let mut costs = vec![CHEAP; 2000];
        costs[3] = 2 * SECOND;
        load.import(Path::Local, costs, 1000).await;
        assert_eq!(failures(&load), 0, "of 2,000");
    });
}

#[test]
fn costly_batch_beside_cheap_traffic_is_no_outage() {
    fast(3, |cluster, load| async move {
        let story = async {
            cluster.sleep(2 * SECOND).await;
            load.import(Path::Local, vec![50 * MS; 1000], 1000).await;
            cluster.sleep(SECOND).await;
        };
        load.during(&[Path::Named], 10 * MS, story).await;
        load.drain().await;
        let (batch, others): (Vec<_>, Vec<_>) =
            load.requests(START).into_iter().partition(|it| it.path == Path::Local);
        let in_doubt = batch.iter().filter(|it| it.outcome == Outcome::InDoubt).count();
        let answered = others.iter().filter(|it| it.outcome == Outcome::Answered);
        let mut times = Vec::from_iter(answered.filter_map(|it| it.ended_at));
        times.push(cluster.now());
        times.sort();
        let outage = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(in_doubt < 100 && outage <= 7 * SECOND, "{in_doubt} in doubt, outage {outage:?}");
    });
}

#[test]
fn nightly_job_leaves_few_commands_in_doubt() {
    for path in PATHS {
        fast(3, |cluster, load| async move {
            warm_up(&load).await;
            load.during(&[path], 50 * MS, cluster.sleep(2 * SECOND)).await;
            load.costing(20 * SECOND).send(Path::Local, 1);
            load.during(&[path], 50 * MS, cluster.sleep(20 * SECOND)).await;
            load.check_history().await.unwrap();
            let in_doubt = load.commands(Outcome::InDoubt, START);
            assert!(in_doubt < 40, "{path:?}: {in_doubt} of 400 in doubt");
        });
    }
}

#[test]
fn operator_flushes_no_commands_into_a_stalled_machine() {
    fast(3, |cluster, load| async move {
        warm_up(&load).await;
        load.costing(16 * SECOND).send(Path::Local, 1);
        cluster.sleep(SECOND).await;
        load.send(Path::Local, 100);
        cluster.sleep(2 * SECOND).await;
        send_operators_request(&load);
        load.drain().await;
        let in_doubt = load.commands(Outcome::InDoubt, START);
        assert!(in_doubt < 10, "{in_doubt} of 100 in doubt");
    });
}

#[test]
fn local_session_gets_through_beside_a_burst() {
    fast(3, |cluster, load| async move {
        let leader = cluster.leader().unwrap();
        let session = cluster.replica(leader).unwrap().forwarding().session();
        cluster.forward_in_session(leader, &session, &(u64::MAX - 1)).await.unwrap();
        load.import(Path::Local, vec![20 * MS; 20], 1).await;
        load.costing(20 * MS).send(Path::Local, 400);
        cluster.sleep(300 * MS).await;
        let since = cluster.now();
        cluster.forward_in_session(leader, &session, &u64::MAX).await.unwrap();
        assert!(cluster.now() - since < SECOND, "{:?}", cluster.now() - since);
    });
}

/// The sessions send 30 seconds of work, of which a third fits into the request timeout.
#[test]
fn overloaded_sessions_at_a_follower_leave_little_doubt() {
    fast(3, |cluster, _| async move {
        cluster.executor().set_costs(Some(Costs { command: 100 * MS, ..FAST }));
        let follower = cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader()).unwrap();
        let node = cluster.replica(follower).unwrap().forwarding();
        let sessions = [(); 10].map(|()| node.session());
        let commands = (1..=300).zip(sessions.iter().cycle());
        let sent = commands.map(|(it, session)| cluster.forward_in_session(follower, session, &it));
        let results = futures::future::join_all(sent).await;
        let answered = results.iter().flatten().count();
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        let in_doubt = errors.filter(|error| error.may_take_effect()).count();
        assert!(answered >= 70 && in_doubt <= 15, "{answered} answered, {in_doubt} in doubt");
    });
}

#[test]
fn short_burst_that_succeeds_is_no_overload() {
    for count in [40, 150] {
        fast(3, |cluster, load| async move {
            load.import(Path::Local, vec![10 * MS; 30], 1).await;
            load.costing(100 * MS).send(Path::Local, 1);
            cluster.sleep(40 * MS).await;
            load.import(Path::Client, vec![10 * MS; count], count).await;
            assert_eq!(failures(&load), 0, "of {count}");
            assert_eq!(cluster.leader_status().unwrap().overload, None, "after {count}");
        });
    }
}

/// `at_once` is the number of commits if the leader appends the whole burst at once. It exceeds one if there are
/// followers, because the first messages to them are small.
fn assert_cheap_burst_needs_few_commits(nodes: usize, at_once: usize) {
    fast(nodes, |cluster, load| async move {
        warm_up(&load).await;
        cluster.sleep(5 * SECOND).await;
        // Disks of equal speed keep the replicas in step, and each commit lasts long enough to be seen.
        let speed = Speed { latency: 10 * MS..10 * MS + CHEAP, factor: 1 };
        cluster.ids().into_iter().for_each(|id| cluster.disk(id).set_speed(speed.clone()));
        let commit = || cluster.leader_status().unwrap().commit;
        let before = commit();
        let mut commits = BTreeSet::new();
        let watch = async {
            loop {
                commits.insert(commit());
                cluster.sleep(MS).await;
            }
        };
        // The pause makes the commands arrive together.
        let leader = cluster.leader().unwrap();
        cluster.pause(leader);
        load.send(Path::Local, 1000);
        cluster.sleep(MS).await;
        cluster.resume(leader);
        beside(watch, load.drain()).await;
        commits.remove(&before);
        assert_eq!(failures(&load), 0);
        assert!(commits.len() <= at_once + 3, "{commits:?}");
    });
}

#[test]
fn cheap_burst_after_idleness_needs_few_commits() {
    assert_cheap_burst_needs_few_commits(3, 5);
}

#[test]
fn cheap_burst_at_a_single_node_needs_few_commits() {
    assert_cheap_burst_needs_few_commits(1, 1);
}

/// The long command raises the mean, so the batches become small. Each of them still pays for all subscriptions.
#[test]
fn import_with_a_long_command_succeeds_beside_subscriptions() {
    for path in [Path::Named, Path::Local] {
        fast(3, |_, load| async move {
            let mut costs = vec![CHEAP; 2000];
            costs[0] = 2 * SECOND;
            with_subscriptions(&load, 50, load.import(path, costs, 1000)).await;
            assert_eq!(failures(&load), 0, "{path:?}");
        });
    }
}
