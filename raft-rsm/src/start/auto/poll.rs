//! One poll of an automatic start: the node asks each other node whether it has data.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raft_core::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Automatic;
use super::empty::{Empty, FORM, Question};
use crate::client::ask_once;
use crate::codec::protocol::{self, Failure, Kind};
use crate::error::{Cause, Reason};
use crate::maps::SmallMap;
use crate::transport::Connector;
use crate::transport::request::{identify, read_response};
use crate::{Cluster, ClusterId, Status};

/// The result of asking one node.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// The node has given no usable answer, so it may or may not have data. The string says what went wrong.
    Silent(Reason),
    Empty(Empty),
    Running(ClusterId, Box<Status>),
}

/// The address and the answer of each node that was asked.
pub(super) type Poll = SmallMap<NodeId, (String, Answer)>;

/// Asks the listed nodes, and also any other voters that appear in their configurations.
pub(super) struct Asker {
    id: NodeId,
    list: Cluster,
    patience: Duration,
    /// Reaches nodes with data, of any cluster.
    pub(super) running: Arc<dyn Connector>,
    /// Reaches only empty nodes.
    empty: Arc<dyn Connector>,
    /// Voters and their addresses, taken from the configurations that other nodes have reported. The next
    /// poll uses these addresses in place of those in `list`.
    voters: Vec<(NodeId, String)>,
}

impl Asker {
    pub(super) fn new(auto: &Automatic, id: NodeId) -> Asker {
        Asker {
            id,
            list: auto.cluster.clone(),
            patience: auto.patience,
            running: auto.ports.connector(None),
            empty: auto.ports.connector(Some(ClusterId::NO_DATA)),
            voters: Vec::new(),
        }
    }

    /// Asks all nodes concurrently, including this node itself. `founds` is sent as [`Question::founds`].
    pub(super) async fn poll(&mut self, founds: bool) -> Poll {
        self.running.learn(&self.voters);
        let voters = self.voters.iter().map(|(id, address)| (*id, address.as_str()));
        let addresses = SmallMap::from_iter(self.list.addresses().chain(voters));
        let asker = &*self;
        let answers = addresses.into_iter().map(|(id, address)| async move {
            (id, (address.to_owned(), asker.ask(id, address, founds && id != asker.id).await))
        });
        let poll: Poll = SmallMap::from_iter(join_all(answers).await);
        self.voters = self.unlisted_voters(&poll);
        poll
    }

    async fn ask(&self, id: NodeId, address: &str, founds: bool) -> Answer {
        let identity = match identify(&*self.running, address, self.patience).await {
            Ok(identity) if identity.node == id => identity,
            Ok(other) => {
                return Answer::Silent(
                    Cause::WrongAddress.because(format!("node {} answers there", other.node)),
                );
            }
            Err(error) => {
                let question = Question { founds };
                let asked =
                    request(&*self.empty, id, (Kind::IsEmpty, FORM), &question, self.patience);
                return match asked.await {
                    Ok(Ok(empty)) => Answer::Empty(empty),
                    // The node has said that it has no data, so the failed call is the obstacle.
                    Err(reason) if matches!(error.cause(), Cause::NoData | Cause::OtherProgram) => {
                        Answer::Silent(reason)
                    }
                    Ok(Err(_)) | Err(_) => Answer::Silent(error.cause().because(error.reason)),
                };
            }
        };
        let request = protocol::encode_status_request();
        match ask_once::<Status>(&*self.running, id, request, self.patience).await {
            // Equal incarnations prove that both answers come from the same node, and so the same
            // cluster.
            Ok(status) if status.incarnation == identity.incarnation => {
                Answer::Running(identity.cluster, Box::new(status))
            }
            Ok(_) => Answer::Silent(Cause::Other.because("it has answered with two incarnations")),
            Err(error) => Answer::Silent(error.cause().because(error)),
        }
    }

    /// Returns the voters that the next poll must ask at an address that is not in the list. An answer may
    /// come from a removed node, which knows the voters but not the current leader. So this method considers
    /// not only the leader, but all voters of each reported configuration that contains this node.
    fn unlisted_voters(&self, poll: &Poll) -> Vec<(NodeId, String)> {
        // A voter can have two addresses: the listed one, and the one in the reported configurations. If the
        // voter has answered with its status in this poll, the next poll uses the same address. Otherwise
        // the next poll tries the other address. This closure returns whether the next poll uses the listed
        // address.
        let is_listed_next = |id: NodeId| {
            let (Some(listed), Some((address, answer))) = (self.list.address(id), poll.get(&id))
            else {
                return false;
            };
            (address == listed) == matches!(answer, Answer::Running(..))
        };
        let statuses = poll.values().filter_map(|(_, answer)| match answer {
            Answer::Running(_, status) if status.configuration.contains(self.id) => Some(status),
            Answer::Running(..) | Answer::Silent(_) | Answer::Empty(_) => None,
        });
        let mut statuses: Vec<_> = statuses.collect();
        // If the statuses have different addresses for a voter, the address from the most up-to-date log wins,
        // because it is inserted into the map last.
        statuses.sort_by_key(|status| status.last);
        let voters = statuses.iter().flat_map(|status| status.configuration.voters());
        let voters = voters.filter(|voter| {
            voter.id != self.id && !voter.address.is_empty() && !is_listed_next(voter.id)
        });
        let addresses = SmallMap::from_iter(voters.map(|voter| (voter.id, voter.address.clone())));
        addresses.into_iter().collect()
    }
}

/// Sends one request to a node, which may answer in any form up to `form`. The outer error says why no readable answer has arrived.
pub(super) async fn request<T: DeserializeOwned>(
    connector: &dyn Connector,
    node: NodeId,
    (kind, form): (Kind, u32),
    body: &(impl Serialize + Sync),
    patience: Duration,
) -> Result<Result<T, Failure>, Reason> {
    let request = protocol::encode_request_for(form, kind, Some(body))
        .map_err(|error| Cause::Other.because(error))?;
    let response = connector.call(node, request, patience).await;
    let response = response.map_err(|error| error.cause().because(error))?;
    read_response(node, &response).map_err(|problem| Cause::Other.because(problem))
}
