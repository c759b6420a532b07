//! Runs three nodes under a simulated clock. Their tasks run only within `block_on`.

use std::pin::pin;

use futures::FutureExt;
use raft_rsm::raft_core::Configuration;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClientOptions, NodeId, Options};
use test_cluster::simulated::{self, block_on};

use super::*;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

type Disks = [Arc<MemoryStorage>; 3];

struct Cluster {
    clock: Arc<dyn Runtime>,
    network: MemoryNetwork,
    disks: Disks,
    nodes: Vec<Node>,
}

impl Cluster {
    fn new() -> Cluster {
        let disks = IDS.map(|_| Arc::new(MemoryStorage::new(Configuration::new(IDS, []))));
        let cluster = Cluster::start(disks, Duration::ZERO);
        cluster.pause(10 * SECOND);
        cluster
    }

    /// Each start has a new clock, which begins at the same date plus `ahead`. Node 1 soon leads.
    fn start(disks: Disks, ahead: Duration) -> Cluster {
        let clock = simulated::runtime();
        block_on(clock.sleep(ahead));
        let network = MemoryNetwork::new(Arc::clone(&clock), MemoryOptions::default());
        let start = |(id, disk): (NodeId, &Arc<MemoryStorage>)| {
            let mut options = Options::new(id);
            options.priority = u32::from(id == IDS[0]);
            options.core.limits.kept_entries_max = 0;
            let local = Local::new();
            let store = Store::new(&local);
            let raft =
                Raft::start(options, store, disk.clone(), network.transport(id), clock.clone());
            Node { raft: block_on(raft).unwrap(), local, clock: Arc::clone(&clock) }
        };
        let nodes = IDS.into_iter().zip(&disks).map(start).collect();
        let cluster = Cluster { clock, network, disks, nodes };
        while cluster.nodes.iter().any(|node| node.raft.status().leader.is_none()) {
            cluster.pause(SECOND / 1000);
        }
        cluster
    }

    fn restart(self, ahead: Duration) -> Cluster {
        Cluster::start(self.disks.map(|disk| Arc::new(disk.reopen())), ahead)
    }

    fn pause(&self, time: Duration) {
        block_on(self.clock.sleep(time));
    }

    fn set(&self, key: &str, life: Option<Duration>) -> Change {
        let expires = life.map(|life| date_of(self.clock.wall_time()) + life);
        let change = (key.to_owned(), Some(Item { text: "text".into(), expires }));
        let options = ClientOptions::default();
        let client = Client::<Store>::new(self.network.connector(), self.clock.clone(), options);
        block_on(client.propose(&change)).unwrap();
        change
    }

    /// Unlike `Node::get`, this also finds an item that has expired.
    fn stores(&self, key: &str) -> bool {
        block_on(self.nodes[0].raft.query(Some(key.into()))).unwrap().1.is_some()
    }
}

#[test]
fn change_right_after_the_query_reaches_watcher_and_waiter() {
    let cluster = Cluster::new();
    let mut watch = pin!(cluster.nodes[2].watch());
    let mut wait = pin!(cluster.nodes[2].wait_for("a", MINUTE));
    assert!(watch.as_mut().now_or_never().is_none() && wait.as_mut().now_or_never().is_none());
    cluster.pause(SECOND);
    let change = cluster.set("a", None);
    cluster.pause(SECOND);
    assert_eq!(block_on(wait), Ok(change.1.clone()));
    assert_eq!(block_on(watch).unwrap().next().now_or_never(), Some(Ok(change)));
}

#[test]
fn watcher_skips_old_changes_that_overflow_the_channel() {
    let cluster = Cluster::new();
    cluster.set("replayed", None);
    let cluster = cluster.restart(Duration::ZERO);
    cluster.pause(10 * SECOND);
    cluster.network.isolate(IDS[2]);
    (0..=EVENTS_MAX).for_each(|_| drop(cluster.set("missed", None)));
    cluster.network.heal();
    let mut watcher = block_on(cluster.nodes[2].watch()).unwrap();
    assert!(watcher.events.len() > EVENTS_MAX);
    let change = cluster.set("new", None);
    assert_eq!(block_on(watcher.next()), Ok(change));
}

#[test]
fn slow_watcher_gets_a_gap() {
    let cluster = Cluster::new();
    let mut watcher = block_on(cluster.nodes[0].watch()).unwrap();
    (0..=EVENTS_MAX).for_each(|_| drop(cluster.set("a", None)));
    assert_eq!(block_on(watcher.next()), Err(Gap));
}

#[test]
fn restore_reports_a_gap_and_wakes_the_waiters() {
    let cluster = Cluster::new();
    let mut watcher = block_on(cluster.nodes[2].watch()).unwrap();
    let mut wait = pin!(cluster.nodes[2].wait_for("a", MINUTE));
    assert!(wait.as_mut().now_or_never().is_none());
    cluster.pause(SECOND);
    cluster.network.isolate(IDS[2]);
    let (_, item) = cluster.set("a", None);
    cluster.pause(10 * SECOND);
    block_on(cluster.nodes[0].raft.snapshot()).unwrap();
    cluster.network.heal();
    assert_eq!(block_on(wait), Ok(item));
    assert_eq!(watcher.next().now_or_never(), Some(Err(Gap)));
}

#[test]
fn stop_of_the_node_ends_watcher_and_waiter() {
    let cluster = Cluster::new();
    let node = &cluster.nodes[2];
    let mut watcher = block_on(node.watch()).unwrap();
    let stop = cluster.clock.sleep(SECOND).then(|()| node.raft.shutdown());
    let ends = block_on(async { futures::join!(watcher.next(), node.wait_for("a", MINUTE), stop) });
    assert_eq!(ends, (Err(Gap), Err(QueryError::Stopped), ()));
}

#[test]
fn key_stays_in_the_map_until_its_last_waiter_ends() {
    let cluster = Cluster::new();
    let node = &cluster.nodes[0];
    let mut dropped = Box::pin(node.wait_for("a", MINUTE));
    assert!(dropped.as_mut().now_or_never().is_none());
    assert_eq!(block_on(node.wait_for("a", SECOND)), Ok(None));
    let wakes = node.local.waiters()["a"].subscribe();
    cluster.set("b", None);
    assert!(!wakes.has_changed().unwrap());
    drop((wakes, dropped));
    assert!(node.local.waiters().is_empty());
}

#[test]
fn item_expires_at_its_latest_date() {
    let cluster = Cluster::new();
    cluster.set("a", Some(SECOND));
    cluster.set("a", Some(MINUTE));
    cluster.pause(MINUTE - SECOND / 10);
    assert!(cluster.stores("a"));
    cluster.pause(SECOND / 5);
    assert!(!cluster.stores("a"));
}

#[test]
fn item_that_expires_in_an_outage_is_hidden_then_deleted() {
    let cluster = Cluster::new();
    cluster.set("a", Some(MINUTE));
    cluster.pause(SECOND / 2);
    cluster.nodes.iter().for_each(|node| _ = block_on(node.raft.snapshot()).unwrap());
    let cluster = cluster.restart(2 * MINUTE);
    assert_eq!(block_on(cluster.nodes[0].get("a")), Ok(None));
    assert!(cluster.stores("a"));
    cluster.pause(SECOND);
    assert!(!cluster.stores("a"));
}

#[test]
fn fast_clock_deletes_for_good_but_spares_later_items() {
    let cluster = Cluster::new();
    cluster.set("early", Some(MINUTE));
    let cluster = cluster.restart(2 * MINUTE);
    cluster.pause(10 * SECOND);
    let cluster = cluster.restart(Duration::ZERO);
    cluster.set("later", Some(MINUTE));
    cluster.pause(10 * SECOND);
    assert!(!cluster.stores("early"));
    assert!(cluster.stores("later"));
}
