//! Gives each group its own [`Connector`]. All of these connectors share the same connections to the hosts.
//!
//! The connector prefixes each request with its group's id. If a host has no replica of the group, the
//! connector reports the request as not sent, so an ordinary client tries the next host. This is how a client
//! finds a group that has moved to other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use raft_core::NodeId;

use crate::codec::protocol::{Failure, encode_response};
use crate::host::protocol::{self, Answer, Outcome, Request, no_host};
use crate::host::{GroupError, GroupId, GroupLabel};
use crate::sync::lock;
use crate::transport::{CallError, Connector};
use crate::{Client, ClusterId};

/// The connections to all hosts.
pub(crate) struct Hosts {
    pub(crate) connector: Arc<dyn Connector>,
    /// The hosts in the user's host list. The connector ignores the addresses that the groups' configurations
    /// give for these hosts, because a configuration may be older than the list.
    pub(crate) listed: Vec<NodeId>,
    addresses: Mutex<Addresses>,
    /// Chooses the cluster, for a connector that has no cluster id.
    chooser: Option<Client<()>>,
}

#[derive(Default)]
struct Addresses {
    /// The addresses of hosts that are not in `Hosts::listed`, as found in the groups' configurations.
    named: BTreeMap<NodeId, String>,
    /// The addresses that other hosts have reported when they connected. They take precedence over `named`,
    /// because a host knows its current address, whereas a configuration may have an old one.
    reported: BTreeMap<NodeId, String>,
}

impl Hosts {
    pub(crate) fn new(connector: Arc<dyn Connector>, chooser: Option<Client<()>>) -> Arc<Hosts> {
        let listed = connector.nodes();
        Arc::new(Hosts { listed, connector, addresses: Mutex::default(), chooser })
    }

    /// Calls a host of the client's cluster, which the first call chooses.
    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        match self.chooser.as_ref().filter(|_| self.connector.cluster_id().is_none()) {
            Some(chooser) => chooser.call_in_one_cluster(to, request, timeout),
            None => self.connector.call(to, request, timeout),
        }
    }

    /// Records the address that `host` has reported. Later calls to this host use it.
    pub(crate) fn follow(&self, host: NodeId, address: String) {
        let mut addresses = lock(&self.addresses);
        if addresses.reported.get(&host) != Some(&address) {
            addresses.reported.insert(host, address);
            self.teach(&addresses);
        }
    }

    /// Records the addresses of those hosts that are not in the user's list.
    pub(crate) fn learn(&self, hosts: &[(NodeId, String)]) {
        let mut addresses = lock(&self.addresses);
        let is_new = |(id, address): &&(_, String)| {
            !self.listed.contains(id) && addresses.named.get(id) != Some(address)
        };
        let new: Vec<_> = hosts.iter().filter(is_new).cloned().collect();
        if !new.is_empty() {
            addresses.named.extend(new);
            self.teach(&addresses);
        }
    }

    /// Passes all learned addresses to the connector.
    fn teach(&self, Addresses { named, reported }: &Addresses) {
        let mut all = named.clone();
        all.extend(reported.clone());
        self.connector.learn(&Vec::from_iter(all));
    }

    pub(crate) async fn ask(&self, host: NodeId, request: &Request, timeout: Duration) -> Outcome {
        let encoded = protocol::encode(request, &[]);
        // A status names its cluster. It chooses none, so that an operator can see a host with a wrong id.
        let called = match matches!(request, Request::Status) {
            true => self.connector.call(host, encoded, timeout).await,
            false => self.call(host, encoded, timeout).await,
        };
        let answer =
            called.map_err(|error| GroupError::Unavailable(error.to_string(), error.cause()))?;
        let (outcome, _) = protocol::decode(&answer).ok_or_else(|| no_host(host))?;
        outcome
    }

    /// Asks `host` for a group's backup label.
    async fn label(
        &self,
        host: NodeId,
        id: GroupId,
        timeout: Duration,
    ) -> Result<GroupLabel, GroupError> {
        let Answer::Statuses(mut found) = self.ask(host, &Request::Describe(id), timeout).await?
        else {
            return Err(GroupError::Unknown(id));
        };
        let machine = found.pop().ok_or(GroupError::Unknown(id))?.machine;
        if let Some(cluster) = self.connector.cluster_id() {
            return Ok(GroupLabel { cluster, id, machine });
        }
        let Answer::Host(status) = self.ask(host, &Request::Status, timeout).await? else {
            return Err(no_host(host));
        };
        Ok(GroupLabel { cluster: status.cluster, id, machine })
    }

    /// Returns a connector for `group`, for use by a replica or a client.
    pub(crate) fn of_group(self: &Arc<Self>, group: GroupId) -> Arc<dyn Connector> {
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
    /// The hosts that have reported that they have no replica of the group. The set is cleared as soon as any
    /// replica responds.
    without_replica: Mutex<BTreeSet<NodeId>>,
}

impl GroupConnector {
    /// Records that `host` has refused a request. Returns `true` if the client should stop trying other
    /// hosts, either because the error is permanent or because no host has a replica of the group.
    fn is_final(&self, host: NodeId, error: &GroupError) -> bool {
        let mut without = lock(&self.without_replica);
        let is_final = match error {
            GroupError::Unknown(_) => {
                without.insert(host);
                self.nodes().iter().all(|host| without.contains(host))
            }
            GroupError::Destroyed(_) | GroupError::Refused(_) => true,
            GroupError::Unavailable(..) => {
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
        let answer = self.hosts.call(to, request, deadline).await?;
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
        self.hosts.learn(nodes);
    }

    async fn group_label(
        &self,
        to: NodeId,
        deadline: Duration,
    ) -> Result<Option<GroupLabel>, CallError> {
        let label = self.hosts.label(to, self.group, deadline).await;
        label.map(Some).map_err(|error| CallError::NotSent { to, reason: error.to_string() })
    }

    fn await_room(&self, node: NodeId) -> Option<BoxFuture<'static, bool>> {
        self.hosts.connector.await_room(node)
    }

    fn lacks_replica(&self, node: NodeId) -> bool {
        lock(&self.without_replica).contains(&node)
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.hosts.connector.cluster_id()
    }
}
