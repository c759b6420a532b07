//! Tests of the rules that span several polls. Node 1 and node 2 are listed.

use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{Incarnation, Member, NodeId};

use super::empty::{FORM, Question};
use super::*;
use crate::codec::protocol::{self, Kind};
use crate::runtime::ThreadRuntime;
use crate::storage::fs::StdFileSystem;
use crate::testing::status::new_status;
use crate::transport::{BindError, CallError, Connector, IdentifyError, Reply, Service};
use crate::{Status, Transport, block_on};

const LIST: &str = "1=h:1,2=h:2";

/// The state of the other node in one poll.
enum Other {
    Empty(u64),
    /// The node runs with this first configuration.
    Running(Configuration),
}

/// A network in which only the other node answers. `script` gets the number of the poll.
#[derive(Clone)]
struct Scripted {
    other: NodeId,
    polls: Arc<AtomicU64>,
    script: Arc<dyn Fn(u64) -> Other + Send + Sync>,
}

#[async_trait]
impl Connector for Scripted {
    async fn call(&self, to: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        if to != self.other {
            return Err(CallError::NotSent { to, reason: "no route".to_owned() });
        }
        Ok(match (self.script)(self.polls.load(Ordering::Relaxed)) {
            Other::Empty(incarnation) => {
                let consent = Consent::Only(first(10, incarnation));
                let incarnation = Incarnation(incarnation);
                let list = list().default_id();
                protocol::encode_response_in(
                    FORM,
                    Ok(&Empty { consent, incarnation, list, pinned: None, program: None }),
                )
            }
            Other::Running(first) => {
                let status = new_status(to, Configuration::default());
                protocol::encode_response_in(
                    protocol::STATUS_FORM,
                    Ok(&Status { configuration: first, ..status }),
                )
            }
        })
    }

    fn nodes(&self) -> Vec<NodeId> {
        vec![self.other]
    }

    async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
        if list().address(self.other) == Some(address)
            && let Other::Running(first) =
                (self.script)(self.polls.fetch_add(1, Ordering::Relaxed) + 1)
        {
            let cluster = decision::founding_id(&first);
            return Ok(Identity { cluster, node: self.other, incarnation: Incarnation(0) });
        }
        Err(IdentifyError { address: address.to_owned(), reason: "refused".to_owned() })
    }
}

#[async_trait]
impl TransportFactory for Scripted {
    fn connector(&self, _: Option<ClusterId>) -> Arc<dyn Connector> {
        Arc::new(self.clone())
    }

    async fn listen(&self, _: Identity) -> Result<Arc<dyn Transport>, BindError> {
        unreachable!("the tests open no port")
    }
}

fn list() -> Cluster {
    LIST.parse().unwrap()
}

fn first(one: u64, two: u64) -> Configuration {
    let member = |id, own| Member::of_incarnation(NodeId(id), Incarnation(own), format!("h:{id}"));
    Configuration::of_members([member(1, one), member(2, two)], [], [])
}

/// Returns the first configuration that node `id`, with the incarnation `10 * id`, chooses.
fn chooses(
    id: u64,
    script: impl Fn(u64, &EmptyNode) -> Other + Send + Sync + 'static,
) -> Configuration {
    let cluster = list();
    let incarnation = Incarnation(10 * id);
    let other = NodeId(3 - id);
    let id = NodeId(id);
    let program = &Default::default();
    let own = Own {
        id,
        incarnation,
        address: cluster.address(id),
        list: &cluster,
        program,
        pinned: None,
        consent: &Consent::Missing,
    };
    let empty = Arc::new(EmptyNode::new(Empty::of(&own)));
    let node = Arc::clone(&empty);
    let script = Arc::new(move |poll| script(poll, &node));
    let automatic = Automatic {
        cluster: list(),
        address: None,
        program: Default::default(),
        patience: Duration::MAX,
        ports: Arc::new(Scripted { other, polls: Arc::default(), script }),
        runtime: Arc::new(ThreadRuntime::new()),
    };
    let dir = tempfile::tempdir().unwrap();
    let options = FileStorageOptions::new(dir.path(), None, id);
    let env = Env::new(options, Arc::new(StdFileSystem), Arc::clone(&automatic.runtime));
    block_on(automatic.find_cluster(&env, &own, &empty, &drop)).unwrap().1
}

#[test]
fn founder_needs_two_equal_polls() {
    let wiped_twice = |poll, _: &EmptyNode| Other::Empty(20 + u64::min(poll, 3));
    assert_eq!(chooses(1, wiped_twice), first(10, 23));
}

#[test]
fn late_answer_does_not_revive_an_earlier_cluster() {
    // While the status of its first life is on the way, node 1 loses its disk and founds again.
    let script = |poll, node_2: &EmptyNode| {
        if poll > 1 {
            return Other::Running(first(11, 20));
        }
        let question = protocol::encode_request(Kind::IsEmpty, Some(&Question { founds: true }));
        node_2.call(question.unwrap(), Reply::new(drop));
        Other::Running(first(10, 20))
    };
    assert_eq!(chooses(2, script), first(11, 20));
}
