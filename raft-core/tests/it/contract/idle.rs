//! The messages and disk accesses of a cluster without client requests.

use std::collections::BTreeMap;

use raft_core::{Lease, Message, NodeId, Options};

use crate::harness::*;

fn kind(message: &Message) -> &'static str {
    match message {
        Message::PreVote { .. } => "PreVote",
        Message::PreVoteResponse { .. } => "PreVoteResponse",
        Message::RequestVote { .. } => "RequestVote",
        Message::VoteResponse { .. } => "VoteResponse",
        Message::AppendEntries { .. } => "AppendEntries",
        Message::AppendResponse(_) => "AppendResponse",
        Message::Heartbeat { .. } => "Heartbeat",
        Message::HeartbeatResponse { .. } => "HeartbeatResponse",
        Message::TimeoutNow => "TimeoutNow",
        Message::ReadIndex { .. } => "ReadIndex",
        Message::ReadIndexResponse { .. } => "ReadIndexResponse",
    }
}

#[test]
fn idle_cluster_sends_only_heartbeats_and_writes_nothing() {
    for lease in [None, Some(Lease { clock_drift_ppm: 1000 })] {
        let start = |id| {
            let options = Options { lease, ..Options::new(NodeId(id)) };
            Replica::start(options, Disk::empty(voters(3))).counting_suspension()
        };
        let mut cluster = Cluster::new((1..=3).map(start));
        cluster.elect(1);
        cluster.at(1).propose("a");
        cluster.run(1000);
        let mut sent = BTreeMap::new();
        for _ in 0..1_000_000 / 20 {
            cluster.tick(20);
            loop {
                cluster.collect();
                for envelope in &cluster.wire {
                    *sent.entry(kind(&envelope.message)).or_insert(0) += 1;
                }
                if cluster.deliver() == 0 {
                    break;
                }
                for node in 1..=3 {
                    let replica = cluster.at(node);
                    assert_eq!((&replica.write, &replica.fetches[..]), (&None, &[][..]));
                }
            }
        }
        // The leader sends ten heartbeats a second to each of two followers, for 1,000 seconds.
        let expected = [("Heartbeat", 20_000), ("HeartbeatResponse", 20_000)];
        assert_eq!(sent, BTreeMap::from(expected), "{lease:?}");
        assert_eq!(cluster.leaders(), [1]);
        assert_eq!(cluster.at(1).node.read_by_lease().is_some(), lease.is_some());
    }
}
