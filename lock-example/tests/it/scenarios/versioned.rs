//! Tests of the versioned lock.

use std::assert_matches;
use std::sync::atomic::Ordering;

use futures::future::{Either, join_all, select};
use lock_example::versioned::AcquireError;
use raft_sim::event::Site;
use raft_sim::network::Conditions;

use super::harness::{Harness, MS, SECOND, TIME_LIMIT, play};

#[track_caller]
fn assert_taken(acquired: Result<(), AcquireError>) {
    assert_matches!(acquired, Err(AcquireError::Taken));
}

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
                    let mut lock = client.versioned();
                    let mut turns = 0;
                    while harness.cluster.now() < until {
                        match lock.acquire(TIME_LIMIT).await {
                            Ok(()) => {}
                            Err(error) => panic!("client {number}: {error}"),
                        }
                        client.use_alone().await;
                        lock.release().await.expect("the client has no time limit");
                        turns += 1;
                    }
                    turns
                })
            });
            let turns: u32 = join_all(work).await.into_iter().map(Result::unwrap).sum();
            assert!(turns >= 3, "only {turns} turns in 2 s");
        }
    });
}

#[test]
fn lock_one_client_reliable() {
    contend(1, Conditions::reliable());
}

#[test]
fn lock_ten_clients_reliable() {
    contend(10, Conditions::reliable());
}

#[test]
fn lock_one_client_unreliable() {
    contend(1, Conditions::unreliable());
}

#[test]
fn lock_ten_clients_unreliable() {
    contend(10, Conditions::unreliable());
}

/// The answer to a release is lost. Another client acquires the lock, and the first one repeats its
/// release. This must not free the lock of the other client.
#[test]
fn lock_release_maybe() {
    play(3, |harness| async move {
        let [first, second, third] = [1, 2, 3].map(|number| harness.client(number));
        let mut lock = first.versioned();
        lock.acquire(TIME_LIMIT).await.unwrap();

        first.lossy.answers_to_lose.store(1, Ordering::SeqCst);
        let lossy = first.lossy.clone();
        let gate = lossy.gate.lock().await;
        let releasing = harness.cluster.spawn(async move {
            lock.release().await.unwrap();
            lock
        });
        let mut seconds = second.versioned();
        seconds.acquire(TIME_LIMIT).await.unwrap();
        // Only after this does the first client notice the lost answer and repeat its release.
        drop(gate);
        let mut lock = releasing.await.unwrap();
        assert_eq!(first.lossy.answers_to_lose.load(Ordering::SeqCst), 0);
        lock.release().await.unwrap();

        let mut thirds = third.versioned();
        assert_taken(thirds.acquire(SECOND).await);
        seconds.release().await.unwrap();
        thirds.acquire(TIME_LIMIT).await.unwrap();
    });
}

/// After a release has failed or its future was dropped, the client must not believe that it holds
/// the lock. This stays true if it tries to acquire the lock again while another client holds it.
#[test]
fn unanswered_release_then_acquire_finds_lock_taken() {
    for gives_up in [false, true] {
        play(3, |harness| async move {
            let first = harness.client_within(1, SECOND);
            let second = harness.client(2);
            let mut lock = first.versioned();
            let mut seconds = second.versioned();
            lock.acquire(TIME_LIMIT).await.unwrap();
            // The release takes effect, but all answers to it are lost.
            first.lossy.answers_to_lose.store(usize::MAX, Ordering::SeqCst);
            let time_limit = if gives_up { 300 * MS } else { TIME_LIMIT };
            match select(Box::pin(lock.release()), Box::pin(harness.sleep(time_limit))).await {
                Either::Left((released, _)) => drop(released.unwrap_err()),
                Either::Right(_) => assert!(gives_up),
            }
            assert!(!lock.is_held() && lock.is_unsettled());
            first.lossy.answers_to_lose.store(0, Ordering::SeqCst);

            seconds.acquire(TIME_LIMIT).await.unwrap();
            assert_taken(lock.acquire(SECOND).await);
            assert!(!lock.is_held());
            seconds.release().await.unwrap();
            lock.acquire(TIME_LIMIT).await.unwrap();
            assert_taken(seconds.acquire(SECOND).await);
        });
    }
}

/// The release never arrives. The next acquire first completes it, and then takes the lock again.
#[test]
fn unanswered_release_then_acquire_takes_free_lock() {
    play(3, |harness| async move {
        let first = harness.client_within(1, SECOND);
        let second = harness.client(2);
        let mut lock = first.versioned();
        let mut seconds = second.versioned();
        lock.acquire(TIME_LIMIT).await.unwrap();
        harness.cluster.network().isolate(Site::Client(1));
        lock.release().await.unwrap_err();
        assert_matches!(lock.acquire(SECOND).await, Err(AcquireError::Maybe));
        harness.cluster.network().heal();
        lock.acquire(TIME_LIMIT).await.unwrap();
        assert_taken(seconds.acquire(SECOND).await);
        lock.release().await.unwrap();
        seconds.acquire(TIME_LIMIT).await.unwrap();
    });
}

/// The waiting client loses its connection to the store. So it cannot know whether the lock is
/// still taken, and must not report `Taken`.
#[test]
fn versioned_acquire_reports_no_answer_when_isolated() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let mut lock = first.versioned();
        let mut seconds = second.versioned();
        lock.acquire(TIME_LIMIT).await.unwrap();
        let waiting = second.spawn(async move { seconds.acquire(10 * SECOND).await });
        harness.sleep(5 * SECOND).await;
        harness.cluster.network().isolate(Site::Client(2));
        assert_matches!(waiting.await.unwrap(), Err(AcquireError::NoAnswer));
    });
}

/// The answer to an acquire is lost. The client still finds out that it holds the lock.
#[test]
fn lock_acquire_maybe() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let mut lock = first.versioned();
        let mut seconds = second.versioned();
        for lost in [1, 2, 5] {
            first.lossy.answers_to_lose.store(lost, Ordering::SeqCst);
            lock.acquire(TIME_LIMIT).await.unwrap();
            assert_eq!(first.lossy.answers_to_lose.load(Ordering::SeqCst), 0);
            assert_taken(seconds.acquire(100 * MS).await);
            lock.release().await.unwrap();
            seconds.acquire(TIME_LIMIT).await.unwrap();
            seconds.release().await.unwrap();
        }
    });
}

/// The client gives up before its acquire is answered. It reports that it may hold the lock, and
/// can release it.
#[test]
fn acquire_that_times_out_may_hold_lock() {
    play(3, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        let mut lock = first.versioned();
        let mut seconds = second.versioned();
        first.lossy.answers_to_lose.store(1, Ordering::SeqCst);
        let gate = first.lossy.gate.lock().await;
        assert_matches!(lock.acquire(SECOND).await, Err(AcquireError::Maybe));
        assert!(lock.is_unsettled());
        drop(gate);
        assert_taken(seconds.acquire(SECOND).await);
        lock.release().await.unwrap();
        assert!(!lock.is_unsettled());
        seconds.acquire(TIME_LIMIT).await.unwrap();
    });
}

/// The client gives up, and finds out that it does not hold the lock. Its first request arrives
/// only after that. The request must not take the lock, because the client would never release it.
#[test]
fn late_acquire_request_does_not_take_free_lock() {
    play(1, |harness| async move {
        let [first, second] = [1, 2].map(|number| harness.client(number));
        // From here on, half of the client's requests are delayed by 0.5 to 2 s.
        let mut slow = Conditions::reliable();
        slow.in_order = false;
        slow.requests.hold = 0.5;
        slow.requests.hold_time = raft_sim::network::Delay::Uniform(500 * MS..2 * SECOND);
        let id = harness.cluster.wait_for_leader().await;
        let from = Site::Client(1);
        let to = Site::Node(id);
        harness.cluster.network().set_link_conditions(from, to, Some(slow));
        let mut lock = first.versioned();
        let mut seconds = second.versioned();
        for _ in 0..30 {
            // This fails if a delayed request exceeds the time limit. The test allows both results.
            let _ = lock.acquire(150 * MS).await;
            lock.release().await.unwrap();
            harness.sleep(3 * SECOND).await;
            seconds.acquire(TIME_LIMIT).await.expect("the lock is free");
            seconds.release().await.unwrap();
        }
    });
}
