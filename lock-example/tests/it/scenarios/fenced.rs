//! Tests of the fenced lock.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use lock_example::fence::Fence;
use lock_example::fenced::AcquireError;
use raft_sim::NodeSetup;
use raft_sim::event::{Crash, Site};
use raft_sim::network::Conditions;

use super::harness::{
    Harness, MS, SECOND, TIME_LIMIT, TestClient, assert_growing, play, play_with,
};

const TTL: Duration = SECOND.saturating_mul(2);

/// Clients take the lock in turn for two seconds, and check that they never hold it at the same
/// time.
fn contend(clients: u64, conditions: Conditions) {
    play(1, |harness: Harness| {
        let conditions = conditions.clone();
        async move {
            harness.cluster.wait_for_leader().await;
            harness.cluster.network().set_conditions(conditions);
            let until = harness.cluster.now() + 2 * SECOND;
            let work = (1..=clients).map(|number| {
                let client = harness.client(number);
                let harness = harness.clone();
                harness.cluster.clone().spawn(async move {
                    let locks = client.fenced();
                    let mut tokens = Vec::new();
                    while harness.cluster.now() < until {
                        let guard = locks.acquire("l", TTL, TIME_LIMIT).await.unwrap();
                        client.use_alone().await;
                        tokens.push(guard.token());
                        guard.release().await.unwrap();
                    }
                    assert_growing(&tokens);
                    tokens
                })
            });
            let tokens: Vec<_> = join_all(work).await.into_iter().map(Result::unwrap).collect();
            let mut tokens = tokens.concat();
            assert!(tokens.len() >= 3, "only {} turns in 2 s", tokens.len());
            tokens.sort_unstable();
            assert_growing(&tokens);
        }
    });
}

#[test]
fn fenced_lock_one_client_reliable() {
    contend(1, Conditions::reliable());
}

#[test]
fn fenced_lock_ten_clients_reliable() {
    contend(10, Conditions::reliable());
}

#[test]
fn fenced_lock_one_client_unreliable() {
    contend(1, Conditions::unreliable());
}

#[test]
fn fenced_lock_ten_clients_unreliable() {
    contend(10, Conditions::unreliable());
}

/// The answer to a release is lost. Another client acquires the lock, and the first one repeats its
/// release. This must not free the lock of the other client.
#[test]
fn fenced_lock_release_maybe() {
    play(3, |harness| async move {
        let [first, second, third] = [1, 2, 3].map(|number| harness.client(number));
        let guard = first.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        first.lossy.answers_to_lose.store(1, Ordering::SeqCst);
        let lossy = first.lossy.clone();
        let gate = lossy.gate.lock().await;
        let releasing = harness.cluster.spawn(async move { guard.release().await });
        let seconds = second.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        drop(gate);
        releasing.await.unwrap().unwrap();
        assert_eq!(first.lossy.answers_to_lose.load(Ordering::SeqCst), 0);
        harness.sleep(3 * TTL).await;
        assert!(seconds.is_held());
        let thirds = third.fenced().try_acquire("l", TTL, TIME_LIMIT).await.unwrap();
        assert!(thirds.is_none());
    });
}

/// One, two or all answers are lost while a client acquires the lock. The client still finds out
/// that it holds the lock.
#[test]
fn fenced_lock_acquire_maybe() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let mut tokens = Vec::new();
        for lost in [1, 2, 5] {
            first.lossy.answers_to_lose.store(lost, Ordering::SeqCst);
            let guard = first.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
            tokens.push(guard.token());
            assert!(second.fenced().try_acquire("l", TTL, TIME_LIMIT).await.unwrap().is_none());
            first.lossy.answers_to_lose.store(0, Ordering::SeqCst);
            guard.release().await.unwrap();
            let guard = second.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
            tokens.push(guard.token());
            guard.release().await.unwrap();
        }
        assert_growing(&tokens);
    });
}

#[test]
fn fenced_lock_serves_clients_in_queue_order() {
    play(3, |harness| async move {
        let clients: Vec<_> = (0..8).map(|number| harness.client(number)).collect();
        let first = clients[0].fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        let mut waiting = Vec::new();
        for client in &clients[1..] {
            let locks = client.fenced();
            let there = harness.clone();
            waiting.push(client.spawn(async move {
                let guard = locks.acquire("l", TTL, TIME_LIMIT).await.unwrap();
                let since = there.cluster.now();
                there.sleep(10 * MS).await;
                guard.release().await.unwrap();
                (guard.token(), since)
            }));
            clients[0].wait_for_queue("l", waiting.len() + 1).await;
        }
        first.release().await.unwrap();
        let turns: Vec<_> = join_all(waiting).await.into_iter().map(Result::unwrap).collect();
        assert_growing(&turns.iter().map(|(token, _)| *token).collect::<Vec<_>>());
        assert_growing(&turns.iter().map(|(_, since)| *since).collect::<Vec<_>>());
    });
}

#[test]
fn waiting_clients_do_not_poll_and_release_wakes_one() {
    play(1, |harness| async move {
        let node = harness.cluster.wait_for_leader().await;
        let clients: Vec<_> = (0..10).map(|number| harness.client(number)).collect();
        // The test counts requests. The leases are so long that none of these requests is a
        // renewal.
        let ttl = 600 * SECOND;
        let first = clients[0].fenced().acquire("l", ttl, TIME_LIMIT).await.unwrap();
        let wait = |client: &TestClient| client.spawn_acquire("l", ttl, 3600 * SECOND);
        let waiting: Vec<_> = clients[1..].iter().map(wait).collect();
        clients[0].wait_for_queue("l", 10).await;
        harness.sleep(SECOND).await;
        let requests = || harness.cluster.network().counters(node).requests;
        let before = requests();
        harness.sleep(20 * SECOND).await;
        // Waiting clients send requests too. They repeat their watch every few seconds, and
        // sometimes ask for the members of the cluster.
        let idle = requests() - before;
        assert!(idle <= 9 * 5 + 20, "{idle} requests of nine waiters in 20 s");

        let before = requests();
        first.release().await.unwrap();
        harness.sleep(500 * MS).await;
        // The expected requests are the release, the end of one watch, one read of the queue, and a
        // few repeated watches.
        let woken = requests() - before;
        assert!(woken <= 3 + 4, "{woken} requests for one release");
        assert_eq!(clients[0].fenced().queue_len("l").await.unwrap(), 9);
        let ended = waiting.into_iter().filter_map(|mut turn| turn.try_recv().unwrap());
        let guards: Vec<_> = ended.map(Result::unwrap).collect();
        assert_eq!(guards.len(), 1);
    });
}

#[test]
fn lock_of_killed_holder_passes_on_after_lease_time() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let guard = first.spawn_acquire("l", TTL, TIME_LIMIT).await.unwrap().unwrap();
        let begun = harness.cluster.now();
        first.kill();
        let seconds = second.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        let waited = harness.cluster.now() - begun;
        assert!(waited <= TTL + SECOND, "{waited:?}");
        assert!(seconds.token() > guard.token());
    });
}

#[test]
fn paused_holder_loses_lock_and_fence_refuses_it() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let mut fence = Fence::default();
        let guard = first.spawn_acquire("l", TTL, TIME_LIMIT).await.unwrap().unwrap();
        fence.admit(guard.token()).unwrap();
        first.pause();
        let seconds = second.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        fence.admit(seconds.token()).unwrap();
        // The first client wakes up, and writes before it checks its lease.
        first.resume();
        fence.admit(guard.token()).unwrap_err();
        assert!(!guard.is_held());
        guard.lost().await;
        // The release of the first client must not free the lock of the second one.
        guard.release().await.unwrap();
        drop(guard);
        harness.sleep(2 * TTL).await;
        assert!(seconds.is_held());
        fence.admit(seconds.token()).unwrap();
    });
}

#[test]
fn isolated_holder_notices_loss_before_next_holder() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let guard = first.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        let mut seconds = second.spawn_acquire("l", TTL, TIME_LIMIT);
        harness.sleep(3 * TTL).await;
        assert!(guard.is_held(), "the lease was lost too early");
        harness.cluster.network().isolate(Site::Client(1));
        guard.lost().await;
        assert!(!guard.is_held());
        assert!(seconds.try_recv().unwrap().is_none(), "two clients hold the lock");
        let seconds = seconds.await.unwrap().unwrap();
        assert!(seconds.token() > guard.token());
    });
}

/// The holder cannot reach the store. Each renewal fails long before the lease ends, and the holder
/// pauses before it tries again. It must notice the end of the lease even during such a pause.
#[test]
fn isolated_holder_of_long_lease_is_notified_on_time() {
    play(3, |harness| async move {
        let client = harness.client_within(1, 2 * SECOND);
        let guard = client.fenced().acquire("l", 100 * SECOND, TIME_LIMIT).await.unwrap();
        harness.cluster.network().isolate(Site::Client(1));
        while guard.is_held() {
            assert!(guard.lost().now_or_never().is_none());
            harness.sleep(10 * MS).await;
        }
        harness.sleep(10 * MS).await;
        assert!(guard.lost().now_or_never().is_some(), "`lost` does not complete");
    });
}

#[test]
fn release_is_retried_until_store_is_reachable() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client_within(number, 2 * SECOND));
        let guard = first.fenced().acquire("l", 3600 * SECOND, TIME_LIMIT).await.unwrap();
        harness.cluster.network().isolate(Site::Client(1));
        guard.release().await.unwrap_err();
        harness.cluster.network().heal();
        let seconds = second.fenced().acquire("l", TTL, 10 * SECOND).await.unwrap();
        assert!(seconds.token() > guard.token());
    });
}

#[test]
fn lock_survives_crashes_of_store_leader() {
    play(3, |harness| async move {
        let client = harness.client(1);
        let guard = client.fenced().acquire("l", 5 * SECOND, TIME_LIMIT).await.unwrap();
        for _ in 0..3 {
            let leader = harness.cluster.wait_for_leader().await;
            harness.cluster.crash(leader, Crash::PowerLost);
            harness.sleep(4 * SECOND).await;
            harness.cluster.start(leader);
            harness.sleep(4 * SECOND).await;
        }
        assert!(guard.is_held());
        assert!(guard.lost().now_or_never().is_none());
    });
}

#[test]
fn client_that_gives_up_leaves_queue() {
    play(3, |harness| async move {
        let [first, second, third] = [1, 2, 3].map(|number| harness.client(number));
        let guard = first.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
        let gives_up = second.spawn_acquire("l", 600 * SECOND, SECOND);
        first.wait_for_queue("l", 2).await;
        let mut waits = third.spawn_acquire("l", TTL, TIME_LIMIT);
        assert_matches!(gives_up.await.unwrap(), Err(AcquireError::TimedOut));
        harness.sleep(SECOND).await;
        // The third client was woken when the second one left the queue, but the first client still
        // holds the lock.
        assert!(waits.try_recv().unwrap().is_none());
        assert_eq!(first.fenced().queue_len("l").await.unwrap(), 2);
        guard.release().await.unwrap();
        waits.await.unwrap().unwrap();
    });
}

/// The waiting client has seen another client ahead in the queue, but then loses its connection to
/// the store. So it cannot know whether the lock is still taken. The test covers a lease that
/// expires during the wait, and one that does not.
#[test]
fn fenced_acquire_reports_no_answer_when_isolated() {
    for ttl in [TTL, 600 * SECOND] {
        play(3, |harness| async move {
            let [first, second] = [1, 2].map(|number| harness.client(number));
            let _guard = first.fenced().acquire("l", TTL, TIME_LIMIT).await.unwrap();
            let waiting = second.spawn_acquire("l", ttl, 10 * SECOND);
            first.wait_for_queue("l", 2).await;
            harness.sleep(SECOND).await;
            harness.cluster.network().isolate(Site::Client(2));
            assert_matches!(waiting.await.unwrap(), Err(AcquireError::NoAnswer));
        });
    }
}

#[test]
fn dropped_guard_releases_lock_at_once() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        drop(first.fenced().acquire("l", 600 * SECOND, TIME_LIMIT).await.unwrap());
        second.fenced().acquire("l", TTL, SECOND).await.unwrap();
    });
}

#[test]
fn try_acquire_does_not_stay_in_queue() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let ttl = 600 * SECOND;
        let guard = first.fenced().try_acquire("l", ttl, TIME_LIMIT).await.unwrap().unwrap();
        assert!(second.fenced().try_acquire("l", ttl, TIME_LIMIT).await.unwrap().is_none());
        assert_eq!(first.fenced().queue_len("l").await.unwrap(), 1);
        guard.release().await.unwrap();
        // A repeated release changes nothing.
        guard.release().await.unwrap();
        assert!(second.fenced().try_acquire("l", ttl, TIME_LIMIT).await.unwrap().is_some());
    });
}

#[test]
fn locks_with_common_name_prefix_are_separate() {
    play(1, |harness| async move {
        let client = harness.client(1);
        let _a = client.fenced().acquire("a", TTL, TIME_LIMIT).await.unwrap();
        let _b = client.fenced().acquire("a/b", TTL, SECOND).await.unwrap();
        let _c = client.fenced().acquire("a/0123456789abcdef", TTL, SECOND).await.unwrap();
        assert_eq!(client.fenced().queue_len("a").await.unwrap(), 1);
    });
}

#[test]
fn acquire_refuses_invalid_name_and_ttl() {
    play(1, |harness| async move {
        let locks = harness.client(1).fenced();
        let refused = locks.acquire("", TTL, TIME_LIMIT).await;
        assert_matches!(refused, Err(AcquireError::Name { bytes: 0 }));
        let refused = locks.acquire("l", Duration::ZERO, TIME_LIMIT).await;
        assert_matches!(refused, Err(AcquireError::Ttl { .. }));
        let refused = locks.acquire("l", Duration::MAX, TIME_LIMIT).await;
        assert_matches!(refused, Err(AcquireError::Ttl { .. }));
    });
}

/// A restored node knows which keys have changed, but not how. A waiting client must not wait for a node that is
/// down to tell it more.
#[test]
fn waiter_gets_the_lock_from_nodes_without_its_history() {
    let set_up = |setup: &mut NodeSetup| {
        setup.options.snapshot_log_bytes = 1;
    };
    play_with(3, set_up, |harness: Harness| async move {
        let cluster = &harness.cluster;
        let leader = cluster.wait_for_leader().await;
        let guard = harness.client(1).fenced().acquire("l", 60 * SECOND, TIME_LIMIT).await.unwrap();
        let waiter = harness.client(2);
        let waited = waiter.spawn_acquire("l", 60 * SECOND, TIME_LIMIT);
        harness.sleep(SECOND / 2).await;
        // The waiter misses the release, and then finds only nodes that have restored it from a snapshot.
        waiter.pause();
        for id in cluster.ids() {
            cluster.crash(id, Crash::Killed);
        }
        let running = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != leader));
        running.iter().for_each(|id| cluster.start(*id));
        guard.release().await.unwrap();
        harness.sleep(SECOND).await;
        for id in running {
            cluster.crash(id, Crash::Killed);
            cluster.start(id);
        }
        cluster.wait_for_leader().await;
        let resumed_at = cluster.now();
        waiter.resume();
        waited.await.unwrap().unwrap();
        assert!(cluster.now() < resumed_at + 3 * SECOND, "{:?}", cluster.now() - resumed_at);
    });
}
