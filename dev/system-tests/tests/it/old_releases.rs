//! Nodes and clients refuse a release before 0.2.0, which shows in the form of its status.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::transport::{CallError, Connector};
use raft_rsm::{Client, Configuration, NodeId, Options, Raft, Runtime, block_on};
use test_cluster::patient_client;
use test_support::{TIME_LIMIT, wait_until};

const NEW: NodeId = NodeId(1);
const OLD: NodeId = NodeId(2);
const REFUSAL: &str = "runs release 0.1.6 or older";

/// A request for a status in form 8, and the first bytes of its answer.
const OLD_REQUEST: &[u8] = &[1, 128 + 3, 8, 0, 0, 0, 1, 0, 0, 0];
const OLD_ANSWER: &[u8] = &[1, 3, 8, 0, 0, 0];

/// Answers in the place of the node [`OLD`] while `is_old` is set.
struct Downgrade {
    inner: Arc<dyn Connector>,
    is_old: AtomicBool,
}

#[async_trait::async_trait]
impl Connector for Downgrade {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        if to == OLD && self.is_old.load(SeqCst) {
            return Ok(Bytes::from_static(OLD_ANSWER));
        }
        self.inner.call(to, request, wait).await
    }

    fn nodes(&self) -> Vec<NodeId> {
        vec![NEW, OLD]
    }
}

#[test]
fn old_peer_is_refused_by_name_until_it_is_upgraded() {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
    let connector = Arc::new(Downgrade { inner: network.connector(), is_old: true.into() });
    let [new, _old] = [NEW, OLD].map(|id| {
        let mut options = Options::new(id);
        options.core.election_timeout = Duration::from_millis(300);
        options.core.heartbeat_interval = Duration::from_millis(50);
        let storage = Arc::new(MemoryStorage::new(Configuration::new([NEW, OLD], [])));
        let calls: Arc<dyn Connector> =
            if id == NEW { connector.clone() } else { network.connector() };
        let transport = network.transport(id);
        let runtime = Arc::clone(&runtime);
        block_on(Raft::start_with_connector(options, (), storage, transport, runtime, calls))
            .unwrap()
    });
    let refuses = || {
        let status = new.status();
        status.waits_for.is_some_and(|text| text.contains(&format!("node 2 {REFUSAL}")))
            && status.leader.is_none()
    };
    wait_until("the refusal at the start", refuses);

    let client = Client::<()>::new(Arc::clone(&connector) as _, runtime, patient_client());
    let error = block_on(client.status(OLD)).unwrap_err().to_string();
    assert!(error.contains(REFUSAL) && error.contains("to 0.2.0 first"), "{error}");

    connector.is_old.store(false, SeqCst);
    assert_eq!(block_on(client.propose_once(b"name", &())), Ok(()));
    wait_until("the end of the refusal", || new.status().waits_for.is_none());

    // The peer returns to the old release, and asks for the status at its start.
    connector.is_old.store(true, SeqCst);
    let answer = block_on(connector.call(NEW, Bytes::from_static(OLD_REQUEST), TIME_LIMIT));
    assert!(String::from_utf8_lossy(&answer.unwrap()).contains(REFUSAL));
    wait_until("the refusal of a running peer", refuses);
}
