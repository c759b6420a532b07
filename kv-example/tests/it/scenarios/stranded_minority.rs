//! A scenario with a leader that is cut off together with a minority. The leader does not know that
//! it is cut off, and must not answer requests.

use futures::FutureExt;
use futures::future::join;
use kv_example::store::Version;
use raft_rsm::raft_core::NodeId;
use raft_sim::event::Site;
use raft_sim::network::Conditions;

use super::harness::{ELECTION_TIMEOUT, Harness, SECOND, play, sites};

#[test]
fn kv_one_partition() {
    play(5, None, one_partition);
}

async fn one_partition(harness: Harness) {
    harness.cluster.network().set_conditions(Conditions::unreliable());
    let before = harness.client(1);
    before.put_at_least_once("1", "13", Version::ABSENT).await;
    let old = harness.cluster.wait_for_leader().await;
    let (minority, majority): (Vec<NodeId>, Vec<NodeId>) = {
        let mut ids = harness.cluster.ids();
        ids.sort_by_key(|id| *id != old);
        (ids[..2].to_vec(), ids[2..].to_vec())
    };
    harness.split(&minority);
    let with_majority = harness.client(2);
    let putting = harness.client(3);
    let getting = harness.client(4);
    let network = harness.cluster.network();
    network.separate(&[Site::Client(2)], &sites(&minority));
    network.separate(&[Site::Client(3), Site::Client(4)], &sites(&majority));

    // The majority continues to answer requests.
    let version = with_majority.expect("1", "13").await;
    with_majority.put_at_least_once("1", "14", version).await;
    let version = with_majority.expect("1", "14").await;

    let put =
        harness.cluster.spawn(async move { putting.put_at_least_once("1", "15", version).await });
    let get = harness.cluster.spawn(async move { getting.get("1").await });
    let mut stranded = join(put, get).fuse();
    let mut one_second = harness.cluster.sleep(SECOND).fuse();
    futures::select_biased! {
        _ = stranded => panic!("a minority answers"),
        () = one_second => {}
    }
    let version = with_majority.expect("1", "14").await;
    with_majority.put_at_least_once("1", "16", version).await;
    let version = with_majority.expect("1", "16").await;

    harness.cluster.network().heal();
    harness.sleep(ELECTION_TIMEOUT).await;
    let mut three_seconds = harness.cluster.sleep(3 * SECOND).fuse();
    let (put, got) = futures::select_biased! {
        both = stranded => both,
        () = three_seconds => panic!("the put and the get do not finish"),
    };
    put.unwrap();
    let got = got.unwrap().unwrap();
    assert!([&b"15"[..], b"16"].contains(&&*got.value), "{got:?}");
    assert!(with_majority.expect("1", "15").await > version);
}
