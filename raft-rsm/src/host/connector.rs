//! Gives each group a [`Connector`] on the shared connections to the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::NodeId;

use super::protocol::{self, Outcome, Request};
use super::{GroupError, GroupId};
use crate::ClusterId;
use crate::codec::protocol::{Failure, encode_response};
use crate::sync::lock;
use crate::transport::{CallError, Connector};

/// The connections to all hosts.
pub(super) struct Hosts {
    pub(super) connector: Arc<dyn Connector>,
    /// The hosts in the user's list. The addresses in the configuration of a group may be older.
    pub(super) listed: Vec<NodeId>,
    /// The other hosts that the configurations of groups name.
    learned: Mutex<BTreeMap<NodeId, String>>,
}

impl Hosts {
    pub(super) fn new(connector: Arc<dyn Connector>) -> Arc<Hosts> {
        Arc::new(Hosts { listed: connector.nodes(), connector, learned: Mutex::default() })
    }

    /// Returns the connector for the replica of a group, or for one of its clients.
    pub(super) fn of_group(self: &Arc<Self>, group: GroupId) -> Arc<dyn Connector> {
        Arc::new(GroupConnector {
            hosts: Arc::clone(self),
            group,
            without_replica: Mutex::default(),
        })
    }
}

struct GroupConnector {
    hosts: Arc<Hosts>,
    group: GroupId,
    /// The hosts that have denied a replica since a replica last answered.
    without_replica: Mutex<BTreeSet<NodeId>>,
}

impl GroupConnector {
    /// Returns whether the refusal of this host ends the client's search.
    fn is_final(&self, host: NodeId, error: &GroupError) -> bool {
        let mut without = lock(&self.without_replica);
        let is_final = match error {
            GroupError::Unknown(_) => {
                without.insert(host);
                self.nodes().iter().all(|host| without.contains(host))
            }
            GroupError::Destroyed(_) | GroupError::Refused(_) => true,
            GroupError::Unavailable(_) => {
                without.remove(&host);
                false
            }
        };
        if is_final {
            without.clear();
        }
        is_final
    }
}

#[async_trait]
impl Connector for GroupConnector {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let request = protocol::encode(&Request::Replica(self.group), &request);
        let answer = self.hosts.connector.call(to, request, deadline).await?;
        let Some((Err(error), _)) = protocol::decode::<Outcome>(&answer) else {
            lock(&self.without_replica).clear();
            return Ok(answer);
        };
        match self.is_final(to, &error) {
            true => {
                Ok(encode_response::<()>(Err(Failure::NotAdmitted { problem: error.to_string() })))
            }
            false => Err(CallError::NotSent { to, reason: error.to_string() }),
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.hosts.connector.nodes()
    }

    fn learn(&self, nodes: &[(NodeId, String)]) {
        let Hosts { connector, listed, learned } = &*self.hosts;
        let mut learned = lock(learned);
        let is_new =
            |(id, address): &&(_, String)| !listed.contains(id) && learned.get(id) != Some(address);
        let new: Vec<_> = nodes.iter().filter(is_new).cloned().collect();
        if !new.is_empty() {
            learned.extend(new);
            connector.learn(&learned.clone().into_iter().collect::<Vec<_>>());
        }
    }

    fn lacks_replica(&self, node: NodeId) -> bool {
        lock(&self.without_replica).contains(&node)
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.hosts.connector.cluster_id()
    }
}
