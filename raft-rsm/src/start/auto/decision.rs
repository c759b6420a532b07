//! The rules by which an empty node turns the answers from one poll into a decision.

use raft_core::{Configuration, Member, NodeId, Role};

use super::poll::{Answer, Poll};
use crate::error::{Cause, Reason};
use crate::identity::hash;
use crate::program::{Program, has_entries};
use crate::replica::program_match::ProgramMatch;
use crate::storage::consent::Consent;
use crate::{Cluster, ClusterId, Incarnation, Status, witness};

const INIT: &str = "an operator: no listed node has data; if the cluster is new, run `raftctl init --data DIR` for one \
                    node; otherwise mount the volumes, and restart the nodes";

/// The deciding node's own identity and settings.
pub(super) struct Own<'a> {
    pub(super) id: NodeId,
    pub(super) incarnation: Incarnation,
    /// See [`super::Automatic::address`].
    pub(super) address: Option<&'a str>,
    pub(super) list: &'a Cluster,
    pub(super) program: &'a Program,
    /// The only cluster that the node may join. If this is set, the node founds no cluster.
    pub(super) pinned: Option<ClusterId>,
    pub(super) consent: &'a Consent,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The node belongs to this cluster, and its log begins with this configuration.
    Join(ClusterId, Configuration),
    /// All listed nodes are empty and may found a cluster, so this node must store its first configuration.
    Agree(Configuration),
    /// All listed nodes have stored this first configuration, and this node must found the cluster.
    Found(Configuration),
    /// The node stays empty for now. The text says what it is waiting for.
    Wait(String),
}

/// Returns the id of the cluster that begins with this configuration. The id is a hash of the voters, and is as
/// random as their incarnations. So a node can also test whether a configuration is the first one of a cluster,
/// by comparing this result with the cluster's id.
pub(super) fn founding_id(first: &Configuration) -> ClusterId {
    let members = first.voters().iter().map(|Member { id, incarnation, address }| {
        format!("{id}={address}/{},", incarnation.unwrap_or_default())
    });
    hash(&members.collect::<String>())
}

impl Own<'_> {
    pub(super) fn decide(&self, poll: &Poll) -> Decision {
        if let Some(text) = self.other_program(poll) {
            return Decision::Wait(text);
        }
        for (cluster, status) in self.running(poll) {
            let member = status.configuration.member(self.id);
            if member.is_some_and(|member| member.incarnation == Some(self.incarnation)) {
                // The node may begin its log only with the cluster's first configuration, but `status` could
                // hold a later, uncommitted one. Only the first one hashes to the cluster id. Without it, the
                // node starts without members, and gets them from the leader.
                let mut known = self.consent.first().into_iter().chain([&status.configuration]);
                let is_first = |it: &&Configuration| {
                    founding_id(it) == cluster && it.is_voter_as(self.id, self.incarnation)
                };
                let voters = known.find(is_first).map_or_default(|it| it.voters().to_vec());
                return Decision::Join(cluster, Configuration::of_members(voters, [], []));
            }
        }
        if self.running(poll).next().is_some() {
            return match self.leader_with_place(poll) {
                Ok((cluster, _)) => Decision::Join(cluster, Configuration::default()),
                Err(text) => Decision::Wait(text),
            };
        }
        self.found(poll).unwrap_or_else(Decision::Wait)
    }

    /// Returns the reason to wait, if the programs of the nodes do not fit together.
    fn other_program(&self, poll: &Poll) -> Option<String> {
        if self.running(poll).next().is_some() {
            // A member without entries may be the wrong one itself. The started node deals with that case.
            let members = self.running(poll).filter(|(_, it)| has_entries(it.last.index));
            let program_match =
                |it: &Status| self.program.compare(self.id, it.id, it.program.as_deref());
            return ProgramMatch::objection(
                Vec::from_iter(members.map(|(_, it)| program_match(it))).iter(),
            );
        }
        let others = poll.iter().filter_map(|(id, (_, answer))| match answer {
            Answer::Empty(empty) if *id != self.id => Some((*id, empty.program.as_deref()?)),
            Answer::Empty(_) | Answer::Silent(_) | Answer::Running(..) => None,
        });
        // The founder may be a witness, which has no program to compare. So all pairs count.
        let all = Vec::from_iter([(self.id, self.program)].into_iter().chain(others));
        all.iter().enumerate().find_map(|(at, (one, program))| {
            let mut later = all[at + 1..].iter();
            later.find_map(|(other, theirs)| program.compare(*one, *other, Some(theirs)).wait())
        })
    }

    /// Finds a leader whose configuration contains this node's id at this node's address. Returns the leader's
    /// cluster and status. The error says what the node is waiting for.
    pub(super) fn leader_with_place<'r>(
        &self,
        poll: &'r Poll,
    ) -> Result<(ClusterId, &'r Status), String> {
        let id = self.id;
        if let Some(address) = self.address_of_rival(poll) {
            return Err(format!(
                "the end of the other process that runs as node {id} at {address}"
            ));
        }
        let has_place = |(_, status): &(ClusterId, &Status)| {
            status.configuration.member(id).is_some_and(|own| self.is_at(&own.address, poll))
        };
        let mut clusters = self.running(poll).filter(has_place).map(|(cluster, _)| cluster);
        let own_cluster = clusters.next();
        if let Some((one, other)) = own_cluster.zip(clusters.find(|c| Some(*c) != own_cluster)) {
            return Err(format!(
                "a choice between the clusters {one} and {other}, which both have node {id} at this address; stop the wrong nodes, or set the cluster id"
            ));
        }
        let leaders = self.running(poll).filter(|(cluster, status)| {
            status.role == Role::Leader && own_cluster.is_none_or(|own| own == *cluster)
        });
        let Some((cluster, leader)) = leaders.max_by_key(|(_, status)| status.term) else {
            return Err(format!(
                "a leader; {} ({})",
                self.advice_without_leader(poll),
                self.describe(poll, |_| true)
            ));
        };
        match leader.configuration.member(id) {
            Some(own) if self.is_at(&own.address, poll) => Ok((cluster, leader)),
            Some(own) => Err(format!(
                "a change of its address: cluster {cluster} has node {id} at {}; add the node with its new address",
                own.address
            )),
            None => {
                Err(format!("a place in cluster {cluster}, which has no node {id}; add the node"))
            }
        }
    }

    fn advice_without_leader(&self, poll: &Poll) -> &'static str {
        let statuses = || self.running(poll).map(|(_, status)| status);
        let has_state = |it: &Status| !it.is_witness() && has_entries(it.last.index);
        if statuses().any(Status::is_witness) && !statuses().any(has_state) {
            "a witness has no state, so start a full node that has its data, or else restore a backup"
        } else if statuses().any(|it| !it.witnesses().is_empty()) {
            "if a majority of the voters has lost its data, recover the cluster from a full node"
        } else {
            "if a majority of the voters has lost its data, recover the cluster from another node"
        }
    }

    /// Returns this node's next step towards a new cluster. The error says what the node waits for.
    fn found(&self, poll: &Poll) -> Result<Decision, String> {
        let id = self.id;
        let all = || self.describe(poll, |_| true);
        if let Some(pinned) = self.pinned {
            return Err(format!("a node of cluster {pinned} ({})", all()));
        }
        let Some(listed) = self.list.address(id) else {
            return Err(format!("a node with data, since node {id} is not listed ({})", all()));
        };
        let is_misplaced = self.address_of_rival(poll).is_some() || !self.is_at(listed, poll);
        let misplaced = || format!("its own answer at {listed}, where the list has node {id}");
        // A node that does not answer never counts as empty: it may have the only copy of the data.
        let is_ready = |answer: &Answer| match answer {
            Answer::Empty(empty) => empty.list == self.list.default_id() && empty.pinned.is_none(),
            Answer::Silent(_) | Answer::Running(..) => false,
        };
        let founder = |(member, address)| {
            let (incarnation, consent) = match &poll.get(&member)?.1 {
                _ if member == id => (self.incarnation, self.consent),
                answer @ Answer::Empty(it) if is_ready(answer) => (it.incarnation, &it.consent),
                Answer::Empty(_) | Answer::Silent(_) | Answer::Running(..) => return None,
            };
            Some((Member::of_incarnation(member, incarnation, address), consent))
        };
        let founders: Option<(Vec<_>, Vec<_>)> = self.list.addresses().map(founder).collect();
        let (voters, consents) = founders.ok_or_else(|| {
            let missing = self.describe(poll, |answer| !is_ready(answer));
            match is_misplaced {
                true => misplaced(),
                false => format!(
                    "a node with data, or for all listed nodes to found a cluster ({missing})"
                ),
            }
        })?;
        let witnesses = voters.iter().filter(|it| witness::is_witness(it)).map(|it| it.id);
        witness::check_voters(&Vec::from_iter(witnesses), voters.len())
            .map_err(|problem| format!("an operator: {problem}"))?;
        let first = Configuration::of_members(voters, [], []);
        let agrees = |consent: &&Consent| consent.first() == Some(&first);
        if !self.list.is_loopback() && !consents.iter().any(|it| agrees(it) || **it == Consent::Any)
        {
            return Err(if is_misplaced { misplaced() } else { INIT.to_owned() });
        }
        if !agrees(&self.consent) {
            return Ok(Decision::Agree(first));
        }
        // Only the first listed voter founds the cluster. With several founders, the nodes could split
        // between two clusters.
        let late = first.voters().iter().zip(&consents).find(|(_, it)| !agrees(it));
        let founder = first.voters().first().filter(|it| it.id != id);
        match late.map(|(voter, _)| voter).or(founder) {
            _ if is_misplaced => Err(misplaced()),
            Some(awaited) => Err(format!("node {} to found the cluster", awaited.id)),
            None => Ok(Decision::Found(first)),
        }
    }

    /// Returns the other nodes that have data. If a cluster is pinned, nodes of other clusters are left out.
    fn running<'r>(&self, poll: &'r Poll) -> impl Iterator<Item = (ClusterId, &'r Status)> {
        let own = self.incarnation;
        let pinned = self.pinned;
        poll.values().filter_map(move |(_, answer)| match answer {
            Answer::Running(cluster, status) if status.incarnation != own => {
                pinned.is_none_or(|pinned| pinned == *cluster).then_some((*cluster, &**status))
            }
            Answer::Running(..) | Answer::Silent(_) | Answer::Empty(_) => None,
        })
    }

    /// Returns the listed address of this node, and the incarnation that has answered there.
    fn at_listed_address<'r>(&self, poll: &'r Poll) -> Option<(&'r str, Incarnation)> {
        match poll.get(&self.id)? {
            (address, Answer::Empty(empty)) => Some((address, empty.incarnation)),
            (address, Answer::Running(_, status)) => Some((address, status.incarnation)),
            (_, Answer::Silent(_)) => None,
        }
    }

    /// Returns this node's listed address if a different process with the same node id answers there.
    fn address_of_rival<'r>(&self, poll: &'r Poll) -> Option<&'r str> {
        let (address, incarnation) = self.at_listed_address(poll)?;
        (incarnation != self.incarnation).then_some(address)
    }

    /// Whether other nodes reach this node at `address`. This is so if the node has reached itself there.
    /// Behind a router, a node may be unable to reach itself, so its configured address is accepted too. An
    /// empty address always matches, because it means that the transport finds nodes by their id.
    fn is_at(&self, address: &str, poll: &Poll) -> bool {
        address.is_empty()
            || self.address == Some(address)
            || self.at_listed_address(poll) == Some((address, self.incarnation))
    }

    /// Describes the other nodes' answers for the operator, leaving out those that `is_wanted` rejects.
    fn describe(&self, poll: &Poll, is_wanted: impl Fn(&Answer) -> bool) -> String {
        let others = poll.iter().filter(|(id, (_, answer))| **id != self.id && is_wanted(answer));
        let texts = others.map(|(id, (address, answer))| match answer {
            Answer::Silent(Reason { cause: Cause::TlsRefusal, text }) => {
                format!("node {id}: {text}")
            }
            Answer::Silent(Reason { text, .. }) => format!("node {id} does not answer: {text}"),
            Answer::Running(cluster, status) if status.is_witness() => {
                format!("node {id} at {address} is the witness of cluster {cluster}")
            }
            Answer::Running(cluster, _) => {
                format!("node {id} at {address} is in cluster {cluster}")
            }
            Answer::Empty(empty) => match empty.pinned {
                Some(pinned) => format!("node {id} has no data, and joins only cluster {pinned}"),
                None if empty.list != self.list.default_id() => {
                    format!("node {id} has no data, and another list of nodes")
                }
                None => format!("node {id} has no data"),
            },
        });
        let texts: Vec<_> = texts.collect();
        if texts.is_empty() { "no other node is listed".to_owned() } else { texts.join("; ") }
    }
}

#[cfg(test)]
mod tests;
