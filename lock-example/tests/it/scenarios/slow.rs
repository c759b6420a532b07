//! Tests of both locks on a store whose answers take longer than a client waits at first.

use std::assert_matches;
use std::time::Duration;

use kv_example::clerk::Clerk;
use kv_example::connect::with_deadline;
use kv_example::store::{Answer, Query};
use lock_example::{fenced, versioned};
use raft_sim::NodeSetup;
use raft_sim::network::{Conditions, Delay, Passage};

use super::harness::{Harness, MS, SECOND, TestClient, play, play_with};

/// Slows the network down to a round trip of 2.4 s, and returns two clients with the options of the program.
async fn slow_clients(harness: &Harness) -> [TestClient; 2] {
    clients_with_delay(harness, 1200 * MS).await
}

async fn clients_with_delay(harness: &Harness, one_way: Duration) -> [TestClient; 2] {
    harness.cluster.wait_for_leader().await;
    let passage = Passage::through(Delay::Uniform(one_way..one_way + MS));
    let conditions =
        Conditions { requests: passage.clone(), responses: passage, ..Conditions::reliable() };
    harness.cluster.network().set_conditions(conditions);
    [1, 2].map(|number| {
        let mut client = harness.client_with(number, with_deadline(30 * SECOND));
        client.clerk = Clerk::in_session(client.clerk.client().clone());
        client
    })
}

#[test]
fn fenced_lock_on_slow_store_is_held_with_one_lease() {
    play(1, |harness| async move {
        let [first, second] = slow_clients(&harness).await;
        let guard =
            first.fenced().try_acquire("l", 10 * SECOND, 60 * SECOND).await.unwrap().unwrap();
        let info = first.clerk.client().query(&Query::NodeInfo).await.unwrap();
        assert_matches!(&info, Answer::NodeInfo(info) if info.usage.leases == 1);
        let waited = second.fenced().acquire("l", 10 * SECOND, 60 * SECOND).await;
        assert_matches!(waited, Err(fenced::AcquireError::TimedOut));
        assert!(guard.is_held());
    });
}

#[test]
fn timeout_of_acquire_includes_the_round_trips() {
    play(1, |harness| async move {
        let [client, _] = clients_with_delay(&harness, 20 * MS).await;
        let waited = client.fenced().acquire("f", 10 * SECOND, MS).await;
        assert_matches!(waited, Err(fenced::AcquireError::NoAnswer));
        client.versioned().acquire(MS).await.unwrap_err();
    });
}

#[test]
fn fenced_lock_survives_a_slow_first_request() {
    play(1, |harness| async move {
        let [first, _] = slow_clients(&harness).await;
        let tried = first.fenced().try_acquire("l", 7 * SECOND, 60 * SECOND).await;
        assert_matches!(tried, Ok(Some(_)));
    });
}

#[test]
fn versioned_lock_on_slow_store_reports_its_holder() {
    play(1, |harness| async move {
        let [first, second] = slow_clients(&harness).await;
        first.versioned().acquire(60 * SECOND).await.unwrap();
        for seconds in 20..23 {
            let waited = second.versioned().acquire(seconds * SECOND).await;
            assert_matches!(waited, Err(versioned::AcquireError::Taken));
        }
    });
}

/// `try_acquire` must not return `None` here, because that would mean that another client has the
/// lock. Only the client's own lease has expired.
#[test]
fn try_acquire_reports_no_answer_if_own_lease_expires() {
    play(1, |harness| async move {
        let [client, _] = slow_clients(&harness).await;
        // The shorter lease ends before the client joins the queue, and the longer one afterwards.
        for ttl in [2 * SECOND, 3 * SECOND] {
            let tried = client.fenced().try_acquire("l", ttl, 60 * SECOND).await;
            assert_matches!(tried, Err(fenced::AcquireError::NoAnswer));
            harness.sleep(10 * SECOND).await;
        }
    });
}

/// While the leader hangs, the client's time limit for a call grows as it would on a slow store. The holder
/// must still find the next leader soon.
#[test]
fn holder_keeps_lock_while_a_hanging_leader_is_replaced() {
    let set_up = |setup: &mut NodeSetup| setup.options.core.election_timeout = 2500 * MS;
    play_with(3, set_up, |harness| async move {
        let leader = harness.cluster.wait_for_leader().await;
        let mut guards = Vec::new();
        // The renewals of the holders begin at different times.
        for number in 1..=8 {
            let locks = harness.client_with(number, with_deadline(30 * SECOND)).fenced();
            guards
                .push(locks.acquire(&number.to_string(), 10 * SECOND, 60 * SECOND).await.unwrap());
            harness.sleep(400 * MS).await;
        }
        harness.cluster.pause(leader);
        harness.sleep(15 * SECOND).await;
        assert!(guards.iter().all(fenced::Guard::is_held));
        harness.cluster.resume(leader);
    });
}
