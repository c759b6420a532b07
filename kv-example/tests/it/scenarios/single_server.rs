//! The guarantees of a store on one machine, tested on a cluster of one node.

use std::assert_matches;

use kv_example::store::Version;
use raft_sim::network::Conditions;

use super::harness::{Harness, Put, play};

#[test]
fn kv_single_server() {
    play(1, None, |harness| async move {
        let client = harness.client(1);
        assert_eq!(client.put("k", "6.5840", Version::ABSENT).await, Put::Done(Version(1)));
        assert_eq!(client.expect("k", "6.5840").await, Version(1));
        // The key exists already.
        assert_eq!(client.put("k", "6.5840", Version::ABSENT).await, Put::Version(Version(1)));
        assert_eq!(client.put("k", "6.5840", Version(2)).await, Put::Version(Version(1)));
        assert_eq!(client.put("absent", "6.5840", Version(1)).await, Put::NoKey);
        assert_eq!(client.get("absent").await, None);
        assert_eq!(client.put("k", "6.5841", Version(1)).await, Put::Done(Version(2)));
        assert_eq!(client.expect("k", "6.5841").await, Version(2));
    });
}

/// A put with an unknown outcome is repeated with another value. The second put must be refused,
/// because the first one took effect.
#[test]
fn kv_single_server_lost_replies() {
    const ROUNDS: u64 = 100;
    play(1, None, |harness| async move {
        harness.cluster.network().set_conditions(Conditions::unreliable());
        let client = harness.client(1);
        let mut maybes = 0;
        for round in 0..ROUNDS {
            let mut put = client.put("k", "first", Version(round)).await;
            assert_matches!(put, Put::Done(_) | Put::Maybe);
            while put == Put::Maybe {
                maybes += 1;
                put = client.put("k", "again", Version(round)).await;
                let expected = [Put::Maybe, Put::Version(Version(round + 1))];
                assert!(expected.contains(&put), "a put was carried out twice: {put:?}");
            }
            assert_eq!(client.expect("k", "first").await, Version(round + 1));
        }
        assert!(maybes > 0, "no reply was lost in {ROUNDS} rounds");
    });
}

#[test]
fn kv_single_server_keeps_data_after_crash() {
    play(1, None, |harness: Harness| async move {
        let client = harness.client(1);
        client.put("k", "v", Version::ABSENT).await;
        for crash in [raft_sim::event::Crash::Killed, raft_sim::event::Crash::PowerLost] {
            let id = harness.cluster.wait_for_leader().await;
            harness.cluster.crash(id, crash);
            harness.cluster.start(id);
            assert_eq!(client.expect("k", "v").await, Version(1));
        }
    });
}
