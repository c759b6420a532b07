//! The rules by which a client chooses its cluster. This part performs no I/O.

use std::collections::BTreeSet;

use raft_core::NodeId;

use crate::client::call::{Obstacle, not_sent};
use crate::codec::refusal::NEVER_MOVES;
use crate::error::{Cause, Reason};
use crate::transport::IdentifyError;
use crate::{ClusterId, Identity, Status};

/// The answers of the client's addresses in one poll.
#[derive(Clone, Debug)]
pub(in crate::client) struct Tally {
    asked: Vec<Asked>,
    /// The cluster that the client has chosen earlier. No other cluster can be the result.
    own: Option<ClusterId>,
}

#[derive(Clone, Debug)]
struct Asked {
    /// The node that is expected at the address. `None` for a plain address.
    node: Option<NodeId>,
    address: String,
    /// The node at the address, or why it is not known. `None` while the client waits for its answer.
    answer: Option<Result<Identity, String>>,
    /// A cluster that lists this address as a member, according to a node that knows a leader.
    member_of: Option<ClusterId>,
}

/// Why an address has not answered.
struct NoAnswer {
    obstacle: Obstacle,
    /// A sentence that names the node, or the address if no node is expected there.
    reason: Reason,
}

impl Tally {
    pub(super) fn new(addresses: Vec<(NodeId, String)>, own: Option<ClusterId>) -> Tally {
        let asked = |(node, address)| Asked::new(Some(node), address);
        Tally { asked: addresses.into_iter().map(asked).collect(), own }
    }

    /// Adds plain addresses, which have no node id. Skips those that the tally already has.
    pub(super) fn with_plain(mut self, addresses: Vec<String>) -> Tally {
        for address in addresses {
            if self.asked.iter().all(|asked| asked.address != address) {
                self.asked.push(Asked::new(None, address));
            }
        }
        self
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = String> {
        self.asked.iter().map(|asked| asked.address.clone())
    }

    /// Records the answer of the address at the index `place` in [`Tally::addresses`].
    pub(super) fn record(&mut self, place: usize, answer: Result<Identity, IdentifyError>) {
        if let Some(asked) = self.asked.get_mut(place) {
            asked.answer = Some(answer.map_err(|error| error.reason));
        }
    }

    /// Records the members that the node `of` reports. If that node knows no leader, its list may be outdated,
    /// and is ignored.
    pub(super) fn record_members(&mut self, of: Identity, status: &Status) {
        if status.incarnation != of.incarnation || status.leader.is_none() {
            return;
        }
        for asked in &mut self.asked {
            let is_member = status.configuration.members().iter().any(|member| {
                member.address == asked.address && asked.node.is_none_or(|id| id == member.id)
            });
            if is_member {
                asked.member_of = Some(of.cluster);
            }
        }
    }

    /// Returns the cluster if the answers so far allow a choice.
    pub(super) fn decided(&self) -> Option<ClusterId> {
        if let Some(own) = self.own {
            return self.clusters().contains(&own).then_some(own);
        }
        self.majority().filter(|it| self.successor_of(*it).is_none()).or_else(|| {
            let only = self.only()?;
            let counts = |asked: &&Asked| asked.cluster().or(asked.member_of) == Some(only);
            self.is_majority(self.asked.iter().filter(counts).count()).then_some(only)
        })
    }

    /// Returns whether no further answer can change a choice. A new client cannot be sure of a majority, because
    /// any other address may belong to the cluster that a recovery has made of it.
    pub(super) fn is_final(&self) -> bool {
        self.own.is_some() || self.asked.iter().all(|it| it.answer.is_some())
    }

    fn successor_of(&self, old: ClusterId) -> Option<ClusterId> {
        self.clusters().into_iter().find(|it| it.replaces(old))
    }

    /// Chooses a cluster after the wait for answers has ended and [`Tally::decided`] has found none.
    pub(super) fn concluded(&self) -> Option<ClusterId> {
        // Even if all answers name one cluster, the client does not choose it while a node is busy. That node
        // may belong to another cluster, and will probably answer in the next poll.
        self.only().filter(|_| self.own.is_none() && !self.has_busy_node())
    }

    pub(super) fn has_busy_node(&self) -> bool {
        self.failures(Obstacle::TooManyConnections) > 0
    }

    /// Returns whether further polls will probably fail too, until an operator corrects the addresses or
    /// the certificates.
    pub(super) fn needs_operator(&self) -> bool {
        let is_ambiguous = self.own.is_none() && self.clusters().len() > 1;
        is_ambiguous || self.is_replaced() || self.is_majority(self.failures(Obstacle::Denied))
    }

    /// Returns whether most addresses belong to another cluster than the one that the client has chosen.
    pub(super) fn is_replaced(&self) -> bool {
        self.own.zip(self.majority()).is_some_and(|(own, most)| own != most)
    }

    /// If an address belongs to another cluster than a second address or the client, returns a text that lists
    /// each address with its cluster.
    pub(super) fn disagreement(&self) -> Option<Reason> {
        let mut clusters = self.clusters();
        clusters.extend(self.own);
        if clusters.len() < 2 {
            return None;
        }
        let describe = |Asked { address, answer, .. }: &Asked| match answer {
            Some(Ok(Identity { node, cluster, .. })) => {
                format!("{address} is node {node} of cluster {cluster}")
            }
            Some(Err(_)) | None => format!("{address} has not answered"),
        };
        let nodes = self.asked.iter().map(describe).collect::<Vec<_>>().join(", ");
        let recovery = clusters.iter().find_map(|old| Some((old, self.successor_of(*old)?)));
        Some(match (self.own, recovery) {
            (None, Some((old, new))) => Cause::WrongAddress.because(format!(
                "a recovery or a restore seems to have replaced cluster {old} by {new}, but both run: {nodes}; decide \
                 which cluster continues, and stop the nodes of the other"
            )),
            (Some(own), _) => Cause::OtherCluster.because(format!("this client uses cluster {own}, but {nodes}; {NEVER_MOVES}")),
            (None, None) => Cause::WrongAddress.because(format!(
                "the nodes belong to different clusters: {nodes}; correct the list of addresses, or give \
                 the client the id of its cluster"
            )),
        })
    }

    /// Says why the answers allow no choice: either the nodes belong to different clusters, or answers are
    /// missing. If the answer of `node` is among the missing ones, the text describes only that node's
    /// failure.
    pub(super) fn problem(&self, node: Option<NodeId>) -> Reason {
        self.disagreement().unwrap_or_else(|| {
            let failed = || self.asked.iter().filter(|asked| asked.cluster().is_none());
            let node = node.filter(|node| failed().any(|asked| asked.node == Some(*node)));
            let failed = failed().filter(|asked| node.is_none() || node == asked.node);
            Reason::join(failed.map(|asked| asked.failure().reason))
        })
    }

    fn found(&self) -> impl Iterator<Item = &Identity> {
        self.asked.iter().filter_map(|asked| asked.answer.as_ref()?.as_ref().ok())
    }

    fn clusters(&self) -> BTreeSet<ClusterId> {
        self.found().map(|identity| identity.cluster).collect()
    }

    /// Returns the cluster of the nodes that have answered, if they all belong to the same one.
    fn only(&self) -> Option<ClusterId> {
        let clusters = self.clusters();
        clusters.first().copied().filter(|_| clusters.len() == 1)
    }

    fn majority(&self) -> Option<ClusterId> {
        let count = |cluster| self.found().filter(|identity| identity.cluster == cluster).count();
        self.clusters().into_iter().find(|cluster| self.is_majority(count(*cluster)))
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.asked.len()
    }

    /// Returns the number of addresses that have not answered because of `obstacle`.
    fn failures(&self, obstacle: Obstacle) -> usize {
        self.asked.iter().filter(|asked| asked.failure().obstacle == obstacle).count()
    }
}

impl Asked {
    fn new(node: Option<NodeId>, address: String) -> Asked {
        Asked { node, address, answer: None, member_of: None }
    }

    fn cluster(&self) -> Option<ClusterId> {
        Some(self.answer.as_ref()?.as_ref().ok()?.cluster)
    }

    /// Describes why this address has not answered, with the same text as for a failed call.
    fn failure(&self) -> NoAnswer {
        let late = format!("{}: no answer within the deadline", self.address);
        let text = self.answer.as_ref().and_then(|answer| answer.as_ref().err()).unwrap_or(&late);
        let (obstacle, reason) = not_sent(self.node.unwrap_or(NodeId(0)), text);
        // Only the library's connector has plain addresses, and its errors name the address.
        let reason = if self.node.is_some() { reason } else { reason.cause.because(text) };
        NoAnswer { obstacle, reason }
    }
}
