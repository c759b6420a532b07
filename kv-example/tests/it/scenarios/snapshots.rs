//! Scenarios in which followers need a snapshot because the log was compacted, and in which
//! snapshots must stay small.

use kv_example::store::Version;
use raft_rsm::raft_core::NodeId;
use raft_sim::event::Site;

use super::harness::{
    ELECTION_TIMEOUT, Harness, LOG_BYTES_MAX, Put, THRESHOLD, TestClient, during, play, sites,
};

/// How many keys [`kv_snapshot_rpc`] writes while a follower is cut off.
const KEYS: u64 = 50;

const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

async fn create(client: &TestClient, key: &str, value: &str) {
    assert_eq!(client.put(key, value.to_owned(), Version::ABSENT).await, Put::Done(Version(1)));
}

/// Connects two nodes and the client with each other, and with no other node.
fn connect_only(harness: &Harness, client: u64, two: [NodeId; 2]) {
    let third: Vec<NodeId> = ALL.into_iter().filter(|id| !two.contains(id)).collect();
    harness.split(&third);
    harness.cluster.network().separate(&[Site::Client(client)], &sites(&third));
}

#[test]
fn kv_snapshot_rpc() {
    let reports = play(3, Some(THRESHOLD), |harness| async move {
        during(harness.watch_logs(), snapshot_rpc(&harness)).await;
    });
    for report in reports {
        assert!(
            report.counts.snapshots_installed > 0,
            "seed {}: no snapshot was installed",
            report.seed
        );
    }
}

async fn snapshot_rpc(harness: &Harness) {
    // The first put with node 3 waits for up to two heartbeats and a snapshot, so the client may have to repeat it.
    let client = harness.client_in_session(1);
    connect_only(harness, 1, [ALL[0], ALL[1]]);
    for number in 0..KEYS {
        create(&client, &number.to_string(), &number.to_string()).await;
    }
    harness.sleep(ELECTION_TIMEOUT).await;
    create(&client, "b", "B").await;
    check_logs(harness);

    // From here on, only nodes 1 and 3 are connected. So each write needs node 3, which was cut off
    // until now.
    connect_only(harness, 1, [ALL[0], ALL[2]]);
    create(&client, "c", "C").await;
    create(&client, "d", "D").await;
    client.expect("b", "B").await;
    client.expect("1", "1").await;
    client.expect("49", "49").await;

    harness.cluster.network().heal();
    create(&client, "e", "E").await;
    for (key, value) in [("b", "B"), ("c", "C"), ("d", "D"), ("e", "E")] {
        client.expect(key, value).await;
    }
    for number in 0..KEYS {
        client.expect(&number.to_string(), &number.to_string()).await;
    }
}

#[test]
fn kv_snapshot_size() {
    const ROUNDS: u64 = 200;
    const SNAPSHOT_BYTES_MAX: u64 = 500;
    play(3, Some(THRESHOLD), |harness| async move {
        let work = async {
            let client = harness.client(1);
            for round in 0..ROUNDS {
                for (value, version) in [("0", 2 * round), ("1", 2 * round + 1)] {
                    let put = client.put("x", value, Version(version)).await;
                    assert_eq!(put, Put::Done(Version(version + 1)));
                    assert_eq!(client.expect("x", value).await, Version(version + 1));
                }
            }
            check_logs(&harness);
            for id in ALL {
                let status = harness.cluster.status(id).unwrap();
                assert!(status.snapshot.is_some());
                assert!(status.snapshot_bytes <= SNAPSHOT_BYTES_MAX, "{status:?}");
            }
        };
        during(harness.watch_logs(), work).await;
    });
}

fn check_logs(harness: &Harness) {
    for id in ALL {
        let bytes = harness.cluster.status(id).unwrap().log_bytes;
        assert!(bytes <= LOG_BYTES_MAX, "the log of node {id} has {bytes} bytes");
    }
}
