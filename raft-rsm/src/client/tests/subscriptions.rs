//! Tests of subscriptions at nodes of earlier releases.

use futures::StreamExt;
use futures::future::BoxFuture;
use raft_core::{Configuration, LogIndex};

use super::*;
use crate::subscription::Position;
use crate::{SubscriptionError, Update};

/// An index that the state machine of a restored cluster sees.
const RESTORED: LogIndex = LogIndex(1 << 50);
const COMMIT: LogIndex = LogIndex(7);

/// Nodes of a released version, and the clock of their client.
#[derive(Default)]
struct Released {
    now: Mutex<Duration>,
    /// A node that knows subscriptions.
    upgraded: Option<NodeId>,
    /// How long the answers to the next queries take, without their wait.
    delays: Mutex<Vec<Duration>>,
    ready_at: Duration,
}

impl Released {
    fn first_item(self, after: LogIndex) -> (Result<Update<()>, SubscriptionError>, Duration) {
        let nodes = Arc::new(self);
        let client = Client::<()>::new(nodes.clone(), nodes.clone(), ClientOptions::default());
        (crate::block_on(client.subscribe(&()).after(after).next()).unwrap(), nodes.now())
    }

    fn pass(&self, time: Duration) {
        *lock(&self.now) += time;
        assert!(self.now() < Duration::from_secs(100), "the subscription gives no item");
    }
}

#[async_trait::async_trait]
impl Connector for Released {
    async fn call(&self, to: NodeId, request: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let (kind, body) = protocol::decode_request(&request).unwrap();
        Ok(if kind == Kind::Status {
            let status = new_status(to, Configuration::default());
            protocol::encode_response(Ok(&Status { commit: COMMIT, ..status }))
        } else if kind == Kind::QueryWhenReady {
            let (wait, _) = protocol::read_first::<Duration>(body).unwrap();
            self.pass(wait.min(self.ready_at.saturating_sub(self.now())));
            self.pass(lock(&self.delays).pop().unwrap_or_default());
            protocol::encode_response(Ok(&()))
        } else if self.upgraded == Some(to) {
            let position = Position { index: RESTORED.next(), digest: Some(0) };
            protocol::encode_response(Ok(&(position, Some(()))))
        } else {
            protocol::encode_response::<()>(Err(Failure::Unreadable { problem: "old".to_owned() }))
        })
    }

    fn nodes(&self) -> Vec<NodeId> {
        NODES.to_vec()
    }
}

impl Runtime for Released {
    fn spawn(&self, _: &str, _: BoxFuture<'static, ()>) {}

    fn spawn_blocking(&self, _: &str, _: Box<dyn FnOnce() + Send>) {}

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.pass(duration);
        async {}.boxed()
    }

    fn now(&self) -> Duration {
        *lock(&self.now)
    }

    fn random(&self) -> u64 {
        0
    }
}

#[test]
fn subscription_leaves_released_node_of_restored_cluster() {
    let nodes = Released { upgraded: Some(NodeId(3)), ..Released::default() };
    assert_eq!(nodes.first_item(RESTORED).0.unwrap().index, RESTORED.next());
    let (item, _) = Released::default().first_item(RESTORED);
    assert!(matches!(item, Err(SubscriptionError::Interrupted { .. })), "{item:?}");
}

#[test]
fn slow_answer_of_released_node_counts_only_if_ready() {
    let slow = Duration::from_millis(1200);
    // The last case has one slow query without a wait.
    for delays in [vec![slow; 100], Vec::new(), vec![slow, Duration::ZERO]] {
        let ready_at = Duration::from_secs(20);
        let nodes = Released { delays: delays.into(), ready_at, ..Released::default() };
        let (item, at) = nodes.first_item(LogIndex::ZERO);
        assert_eq!(item.unwrap().index, COMMIT);
        assert!(at >= ready_at, "{at:?}");
    }
}
