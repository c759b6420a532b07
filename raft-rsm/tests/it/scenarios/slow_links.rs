//! A follower catches up over links with little bandwidth and long delays.

use std::time::Duration;

use raft_rsm::ClientOptions;
use raft_rsm::raft_core::NodeId;
use raft_sim::NodeSetup;
use raft_sim::event::Site;
use raft_sim::network::{Conditions, Delay, Passage};
use raft_sim::registers::{Registers, Write};

use super::harness::{Harness, MS, SECOND, run};

#[derive(Copy, Clone, Debug)]
struct Case {
    bytes_per_second: u64,
    round_trip: Duration,
    by_snapshot: bool,
    value_bytes: usize,
    /// Whether the leader needs the lagging follower for a majority. If not, a client reads all the time.
    is_needed: bool,
}

/// The follower lacks as many bytes as its link carries in this time.
const PAYLOAD_TIME: Duration = Duration::from_secs(8);

fn set_up(_: u64, setup: &mut NodeSetup) {
    setup.options.snapshot_log_bytes = u64::MAX;
    setup.options.core.limits.kept_entries_max = 0;
    setup.options.core.limits.tail_bytes_max = 200_000;
    setup.segment_bytes = 1 << 20;
}

fn limit_link(harness: &Harness<Registers>, (one, other): (NodeId, NodeId), case: Case) {
    let one_way = Passage::through(Delay::Uniform(case.round_trip / 2..case.round_trip / 2 + MS));
    let conditions = Conditions {
        requests: one_way.clone(),
        responses: one_way,
        bandwidth_bytes_per_second: Some(case.bytes_per_second),
        ..Conditions::reliable()
    };
    for (from, to) in [(one, other), (other, one)] {
        let from = Site::Node(from);
        let to = Site::Node(to);
        harness.cluster.network().set_link_conditions(from, to, Some(conditions.clone()));
    }
}

async fn catch_up(harness: Harness<Registers>, case: Case) {
    let leader = harness.one_leader().await;
    let follower = harness.after(leader, 1);
    let other = harness.after(leader, 2);
    let status = |id| harness.cluster.status(id);
    harness.cluster.stop(follower).await;
    let values = case.bytes_per_second * PAYLOAD_TIME.as_secs() / case.value_bytes as u64;
    for register in 0..u8::try_from(values).unwrap() {
        let write = Write { register, version: 0, value: vec![register; case.value_bytes] };
        harness.cluster.propose(leader, write).await.unwrap();
    }
    if case.by_snapshot {
        harness.cluster.replica(leader).unwrap().snapshot().await.unwrap();
    }
    limit_link(&harness, (leader, follower), case);
    let before = status(leader).unwrap();
    harness.start(follower);
    let began_at = harness.now();
    while status(follower).is_none_or(|status| status.leader.is_none()) {
        assert!(harness.now() < began_at + SECOND, "{case:?}: the follower hears no leader");
        harness.sleep(MS).await;
    }
    if case.is_needed {
        harness.crash(other);
    } else if case.bytes_per_second < 100_000 {
        let client = harness.cluster.client_of(0, &[leader], ClientOptions::default());
        harness.spawn(async move { while client.query(&u8::MAX).await.is_ok() {} });
    }
    while status(follower).unwrap().applied < before.commit {
        let took = harness.now() - began_at;
        assert!(took < PAYLOAD_TIME * 13 / 10, "{case:?}: not done after {took:?}");
        for id in [leader, follower] {
            let now = status(id).unwrap();
            assert_eq!((now.leader, now.term), (Some(leader), before.term), "{case:?}: node {id}");
        }
        harness.sleep(10 * MS).await;
    }
}

fn on_each_round_trip(bytes_per_second: u64, by_snapshot: bool, value_bytes: usize) {
    for (seed, milliseconds) in (0..).zip([1, 30, 100]) {
        let round_trip = MS * milliseconds;
        let is_needed = seed != 1;
        let case = Case { bytes_per_second, round_trip, by_snapshot, value_bytes, is_needed };
        run(3, seed..seed + 1, Registers::default, set_up, |harness| catch_up(harness, case));
    }
}

#[test]
fn snapshot_arrives_at_the_speed_of_the_link() {
    on_each_round_trip(31_250, true, 25_000);
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn snapshot_and_log_arrive_at_the_speed_of_a_fast_link() {
    on_each_round_trip(1_000_000, true, 100_000);
    on_each_round_trip(1_000_000, false, 40_000);
}

#[test]
fn log_arrives_at_the_speed_of_the_link() {
    on_each_round_trip(31_250, false, 1000);
}

#[test]
fn entries_that_take_seconds_cause_no_election() {
    on_each_round_trip(31_250, false, 62_500);
}
