//! Watches on nodes that have forgotten events, lag behind or are unreachable. The virtual clock
//! advances only during calls and sleeps.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::executor::block_on;
use futures::future::BoxFuture;
use raft_rsm::raft_core::{LogIndex, Term};
use raft_rsm::transport::{CallError, Connector};
use raft_rsm::wire::{Request, read_consistency, read_request};
use raft_rsm::{ClientOptions, Consistency, Context, Runtime, StateMachine};

use super::*;
use crate::store::{Command, Version};

/// The duration of each call.
const CALL: Duration = Duration::from_millis(1);

/// The number of events that have happened, one at each revision from 1 on.
const EVENTS: u64 = 5;

/// The nodes of a cluster, and the virtual clock.
#[derive(Default)]
struct Stage(Mutex<State>);

#[derive(Default)]
struct State {
    now: Duration,
    nodes: BTreeMap<NodeId, Node>,
    questions: u32,
    answers_to_lose: u32,
}

struct Node {
    store: Store,
    /// Whether the node has applied all committed entries. Otherwise it answers only stale reads.
    is_up_to_date: bool,
    /// The virtual time at which the node becomes reachable.
    up_from: Duration,
}

impl Stage {
    fn with(self, node: u64, store: Store, is_up_to_date: bool) -> Stage {
        let node_at = Node { store, is_up_to_date, up_from: Duration::ZERO };
        self.state().nodes.insert(NodeId(node), node_at);
        self
    }

    fn up_from(self, node: u64, up_from: Duration) -> Stage {
        self.state().nodes.get_mut(&NodeId(node)).unwrap().up_from = up_from;
        self
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn watch(self: &Arc<Stage>, from: u64) -> Watch {
        let mut options = ClientOptions::default();
        options.call_timeout = Duration::from_millis(100);
        let client = Client::new(Arc::clone(self) as _, Arc::clone(self) as _, options);
        Watch::new(client, "", Cursor::from(Revision(from)))
    }
}

#[async_trait]
impl Connector for Stage {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let State { now, nodes, questions, answers_to_lose } = &mut *self.state();
        *now += CALL;
        *questions += 1;
        let node = nodes.get(&to).filter(|node| node.up_from <= *now);
        let is_stale = read_consistency(&request) == Some(Consistency::Stale);
        let Some(node) = node.filter(|node| is_stale || node.is_up_to_date) else {
            return Err(CallError::NotSent { to, reason: "it is down".to_owned() });
        };
        let Some(Request::Query(query)) = read_request(&request) else { panic!() };
        let query: Query = postcard::from_bytes(query).unwrap();
        if !is_stale && !node.store.is_ready(&query, LogIndex(0)) {
            // The encoded request contains the digest of the types and the versions, then the time to wait, then the query.
            *now += postcard::take_from_bytes::<Duration>(&request[18..]).unwrap().0;
        }
        if *answers_to_lose > 0 {
            *answers_to_lose -= 1;
            *now += deadline;
            return Err(CallError::MaybeSent { to, reason: "it was lost".to_owned() });
        }
        let mut answer = vec![1, 1];
        answer.extend(postcard::to_stdvec(&node.store.query(query)).unwrap());
        Ok(answer.into())
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.state().nodes.keys().copied().collect()
    }

    fn wants_to_learn(&self) -> bool {
        false
    }
}

impl Runtime for Stage {
    fn spawn(&self, name: &str, _: BoxFuture<'static, ()>) {
        panic!("nothing runs beside: {name}");
    }

    fn spawn_blocking(&self, name: &str, _: Box<dyn FnOnce() + Send>) {
        panic!("nothing runs beside: {name}");
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.state().now += duration;
        Box::pin(std::future::ready(()))
    }

    fn now(&self) -> Duration {
        self.state().now
    }

    fn random(&self) -> u64 {
        7
    }
}

/// Returns a store in which the first `events` events have happened.
fn remembering(events: u64) -> Store {
    let mut store = Store::default();
    (1..=events).for_each(|revision| happen(&mut store, revision));
    store
}

fn happen(store: &mut Store, revision: u64) {
    let context = Context {
        index: LogIndex(revision),
        term: Term(1),
        time: Duration::ZERO,
        version: Store::version(),
        date: None,
    };
    let version = Version(revision - 1);
    store.advance(&context);
    store.apply(&context, Command::Put { key: "k".to_owned(), value: Bytes::new(), version });
}

/// Returns a store that was restored from a snapshot taken after all events. It has the keys that
/// the events wrote, but remembers none of the events.
fn forgetful() -> Store {
    let mut image = Vec::new();
    let mut store = Store::default();
    remembering(EVENTS).snapshot().write_to(&mut image).unwrap();
    store.restore(&mut &image[..]).unwrap();
    store
}

fn revisions(events: &[Event]) -> Vec<u64> {
    events.iter().map(|event| event.revision.0).collect()
}

fn is_compacted(received: &Result<Vec<Event>, WatchError>) -> bool {
    matches!(received, Err(WatchError::Compacted { oldest }) if *oldest == Revision(EVENTS + 1))
}

#[test]
fn watch_finds_events_despite_lagging_node() {
    let stage = Stage::default().with(1, forgetful(), true).with(2, remembering(2), false);
    let stage = Arc::new(stage.with(3, remembering(EVENTS), false));
    let mut watch = stage.watch(1);
    let received = block_on(async { [watch.next_batch().await, watch.next_batch().await] });
    let [first, second] = received.map(|received| revisions(&received.unwrap()));
    // Node 2 lags behind and has only the first events. The watch must get the others from node 3.
    assert_eq!((first, second), (vec![1, 2], vec![3, 4, 5]));
    assert!(stage.now() < Duration::from_secs(1), "{:?}", stage.now());
}

#[test]
fn watch_fails_at_once_if_all_nodes_forgot_events() {
    let stage = Stage::default().with(1, forgetful(), true).with(2, forgetful(), false);
    let stage = Arc::new(stage);
    let received = block_on(stage.watch(1).next_batch());
    assert!(is_compacted(&received), "{received:?}");
    assert!(stage.now() < Duration::from_secs(1), "{:?}", stage.now());
}

#[test]
fn watch_gives_up_on_dead_or_lagging_node_after_seconds() {
    let lags = Stage::default().with(1, forgetful(), true).with(2, Store::default(), false);
    let dead = Stage::default().with(1, forgetful(), true).with(2, Store::default(), false);
    for stage in [lags, dead.up_from(2, Duration::MAX)] {
        let stage = Arc::new(stage);
        let received = block_on(stage.watch(1).next_batch());
        assert!(is_compacted(&received), "{received:?}");
        let seconds = Duration::from_secs(3)..Duration::from_secs(10);
        assert!(seconds.contains(&stage.now()), "{:?}", stage.now());
        assert!(stage.state().questions < 40, "{}", stage.state().questions);
    }
}

#[test]
fn watch_waits_for_unreachable_node_that_has_events() {
    let stage = Stage::default().with(1, forgetful(), true).with(2, remembering(EVENTS), false);
    let stage = Arc::new(stage.up_from(2, Duration::from_secs(3)));
    let received = block_on(stage.watch(1).next_batch());
    assert_eq!(revisions(&received.unwrap()), [1, 2, 3, 4, 5]);
}

#[test]
fn watch_resets_failed_rounds_after_success() {
    let stage = Stage::default().with(1, forgetful(), true).with(2, remembering(EVENTS), false);
    let stage = Arc::new(stage.with(3, Store::default(), false));
    let mut watch = stage.watch(1);
    watch.failed_searches = SEARCHES_MAX;
    block_on(watch.next_batch()).unwrap();
    assert_eq!(watch.failed_searches, 0);
}

#[test]
fn watch_continues_after_client_error() {
    let stage = Stage::default().with(1, remembering(EVENTS), true);
    let stage = Arc::new(stage.up_from(1, Duration::from_secs(20)));
    let mut watch = stage.watch(1);
    let (first, second) = block_on(async { (watch.next_batch().await, watch.next_batch().await) });
    assert_matches!(first, Err(WatchError::Client(_)));
    assert_eq!(revisions(&second.unwrap()), [1, 2, 3, 4, 5]);
}

#[test]
fn watch_recovers_lost_answer_and_polls_rarely_when_idle() {
    let stage = Arc::new(Stage::default().with(1, remembering(EVENTS), true));
    let mut watch = stage.watch(1);
    block_on(watch.next_batch()).unwrap();
    let begun = stage.now();
    stage.state().answers_to_lose = 1;
    happen(&mut stage.state().nodes.get_mut(&NodeId(1)).unwrap().store, EVENTS + 1);
    assert_eq!(revisions(&block_on(watch.next_batch()).unwrap()), [EVENTS + 1]);
    let lost = stage.now() - begun;
    assert!(lost < Duration::from_secs(2), "{lost:?}");

    let begun = stage.now();
    let before = stage.state().questions;
    while stage.now() - begun < Duration::from_mins(1) {
        assert!(block_on(watch.next_batch()).unwrap().is_empty());
    }
    let asked = stage.state().questions - before;
    assert!(asked <= 15, "{asked}");
}
