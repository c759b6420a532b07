//! `kv_example::report` has its own copies of the labels in `raft_service::status_json`. This test compares
//! the two.

use kv_example::report::{ROLES, log_end_json, refused, role};
use kv_example::store::Store;
use raft_rsm::testing::TestCluster;
use raft_rsm::{NodeId, Role};
use raft_service::status_json;
use serde_json::Value;

#[test]
fn report_has_the_labels_of_the_library() {
    let cluster = TestCluster::start(1, Store::default);
    let mut status = cluster.node(NodeId(1)).status();
    // Each number is different, so that the test notices two swapped labels.
    status.last.term.0 = 20;
    status.last.index.0 = 21;
    status.refused.packets = 1;
    status.refused.packets_senseless = 2;
    status.refused.chunks_damaged = 3;
    status.refused.snapshots_too_long = 4;
    status.refused.snapshots_by_peers = 5;
    status.refused.requests = 6;
    status.counters.misaddressed = 7;
    status.counters.forgotten_incarnations = 8;
    status.counters.malformed = 9;
    status.counters.second_leader = 10;
    status.counters.conflicts_with_committed = 11;
    status.counters.acknowledged_unsent = 12;
    status.counters.appends_dropped = 13;
    status.counters.snapshots_refused = 14;
    let json = status_json("", &status);
    assert_eq!(json["refused"], Value::from_iter(refused(&status)));
    assert_eq!(json["last"], log_end_json(status.last));

    let states = [
        (Role::Follower, true),
        (Role::PreCandidate, true),
        (Role::Candidate, true),
        (Role::Leader, true),
        (Role::Leader, false),
    ];
    let labels = states.map(|(state, is_running)| {
        status.role = state;
        status.running = is_running;
        assert_eq!(status_json("", &status)["role"], role(&status));
        role(&status)
    });
    assert_eq!(labels, ROLES);
}
