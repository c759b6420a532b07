//! One round of questions to the other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raft_core::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Automatic;
use super::empty::{Empty, NO_CLUSTER, Question};
use crate::client::status_of;
use crate::codec::protocol::{self, Failure, Kind};
use crate::transport::Connector;
use crate::{Cluster, ClusterId, Incarnation, Status};

/// The result of asking one node.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// The node has given no usable answer, for this reason. It may have data.
    Silent(String),
    Empty(Empty),
    Running(ClusterId, Box<Status>),
}

/// The address and the answer of each node that was asked.
pub(super) type Round = BTreeMap<NodeId, (String, Answer)>;

/// Asks the listed nodes, and the leaders that they name.
pub(super) struct Asker {
    id: NodeId,
    incarnation: Incarnation,
    list: Cluster,
    patience: Duration,
    /// Reaches nodes with data, of any cluster.
    pub(super) running: Arc<dyn Connector>,
    /// Reaches only empty nodes.
    empty: Arc<dyn Connector>,
    /// Leaders that the latest round has named, and that do not answer at a listed address.
    leaders: Vec<(NodeId, String)>,
}

impl Asker {
    pub(super) fn new(auto: &Automatic, id: NodeId, incarnation: Incarnation) -> Asker {
        Asker {
            id,
            incarnation,
            list: auto.cluster.clone(),
            patience: auto.patience,
            running: auto.ports.connector(None),
            empty: auto.ports.connector(Some(NO_CLUSTER)),
            leaders: Vec::new(),
        }
    }

    /// Asks all nodes at once, this node too. `founds` is [`Question::founds`].
    pub(super) async fn round(&mut self, founds: bool) -> Round {
        self.running.learn(&self.leaders);
        let leaders = self.leaders.iter().map(|(id, address)| (*id, address.as_str()));
        let addresses: BTreeMap<_, _> = self.list.addresses().chain(leaders).collect();
        let asker = &*self;
        let answers = addresses.into_iter().map(|(id, address)| async move {
            (id, (address.to_owned(), asker.ask(id, address, founds && id != asker.id).await))
        });
        let round: Round = join_all(answers).await.into_iter().collect();
        self.leaders = self.unlisted_leaders(&round);
        round
    }

    async fn ask(&self, id: NodeId, address: &str, founds: bool) -> Answer {
        let identity = match self.running.identify(address, self.patience).await {
            Ok(identity) if identity.node == id => identity,
            Ok(other) => return Answer::Silent(format!("node {} answers there", other.node)),
            Err(error) => {
                let question = Question { founds };
                let asked = request(&*self.empty, id, Kind::IsEmpty, &question, self.patience);
                return match asked.await {
                    Some(Ok(empty)) => Answer::Empty(empty),
                    Some(Err(_)) | None => Answer::Silent(error.reason),
                };
            }
        };
        match status_of(&*self.running, id, self.patience).await {
            // The incarnation proves that the status belongs to the cluster in the identity.
            Ok(status) if status.incarnation == identity.incarnation => {
                Answer::Running(identity.cluster, Box::new(status))
            }
            Ok(_) => Answer::Silent("it has answered with two incarnations".to_owned()),
            Err(error) => Answer::Silent(error.to_string()),
        }
    }

    fn unlisted_leaders(&self, round: &Round) -> Vec<(NodeId, String)> {
        let leaders = round.values().filter_map(|(_, answer)| {
            let Answer::Running(_, status) = answer else { return None };
            status
                .configuration
                .member(self.id)
                .filter(|_| status.incarnation != self.incarnation)?;
            let leader = status.configuration.member(status.leader?)?;
            let listed = self.list.address(leader.id);
            let answers_as_listed = round.get(&leader.id).is_some_and(|(address, answer)| {
                Some(address.as_str()) == listed && matches!(answer, Answer::Running(..))
            });
            let is_news = !answers_as_listed && leader.id != self.id && !leader.address.is_empty();
            is_news.then(|| (leader.id, leader.address.clone()))
        });
        leaders.collect()
    }
}

/// Sends one request to a node. Returns `None` if no readable answer arrives.
pub(super) async fn request<T: DeserializeOwned>(
    connector: &dyn Connector,
    node: NodeId,
    kind: Kind,
    body: &(impl Serialize + Sync),
    patience: Duration,
) -> Option<Result<T, Failure>> {
    let request = protocol::encode_request(kind, Some(body)).ok()?;
    let response = connector.call(node, request, patience).await.ok()?;
    match protocol::decode_response(&response).ok()? {
        Ok((version, body)) => protocol::read(version, body).ok().map(Ok),
        Err(failure) => Some(Err(failure)),
    }
}
