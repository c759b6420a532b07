//! Compares the replicas' states at regular log indexes: see `Options::divergence_check_entries`.
//!
//! At each such index, a replica sends a checksum of its state once to each
//! other replica. If a replica receives a checksum that differs from its own, it answers with its own
//! checksum. One delivered packet is therefore enough for both replicas to notice a divergence. A lost
//! checksum is not sent again, because the next checksum shows the same divergence. An idle cluster
//! therefore sends no checksums.

use std::collections::{BTreeMap, VecDeque};

use raft_core::{Configuration, LogIndex, Member, NodeId};

use crate::error::StopReason;
use crate::replica::checksum::{ANEW_EACH_ENTRIES, ChecksumPoint};
use crate::replica::driver::peer_message::PeerMessage;
use crate::replica::driver::state::State;
use crate::status::Divergence;

/// This node keeps at most this many of its own checksums, and the other members' checksums at the same
/// indexes. It also keeps up to this many checksums per member at indexes that it has not reached yet.
const POINTS_MAX: usize = 8;

/// The checksums of this node and of the other members.
#[derive(Debug)]
pub(super) struct Comparison {
    id: NodeId,
    /// The index of this node's latest checksum. Restoring a snapshot raises it to the index of the
    /// snapshot's last entry.
    last: LogIndex,
    /// The latest checksums of this node.
    own: VecDeque<ChecksumPoint>,
    /// The checksums of the other members, at the indexes of `own` and at later ones.
    heard: BTreeMap<NodeId, BTreeMap<LogIndex, u32>>,
    /// The latest index at which this node agreed with a majority.
    agreed: Option<LogIndex>,
    /// The members that differ from this node, each with the first index at which it differed.
    differing: BTreeMap<NodeId, LogIndex>,
    /// Whether a [`Finding::Split`] was reported and still holds.
    is_split: bool,
}

/// A new result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Finding {
    /// The checksum of `peer` differs from that of this node. A majority agrees with this node, or
    /// no majority is known.
    Differs { peer: NodeId, index: LogIndex },
    /// All voters have sent their checksums, and there is no majority for any checksum.
    Split { index: LogIndex },
    /// A majority agrees on a checksum that differs from that of this node.
    Outvoted { index: LogIndex, agreed: Option<LogIndex>, own: u32, majority: u32 },
}

/// The results of comparing this node's state with a checksum that another member has
/// sent.
#[derive(Debug, Default, PartialEq, Eq)]
struct Heard {
    findings: Vec<Finding>,
    /// This node's checksum at the index of the received checksum, if the two differ. This node sends the
    /// checksum back, because the other member may have missed the first transmission.
    answer: Option<ChecksumPoint>,
}

impl Comparison {
    pub(super) fn new(id: NodeId) -> Comparison {
        Comparison {
            id,
            last: LogIndex::ZERO,
            own: VecDeque::new(),
            heard: BTreeMap::new(),
            agreed: None,
            differing: BTreeMap::new(),
            is_split: false,
        }
    }

    /// Returns the member that has differed from this node for the longest time, and the index at
    /// which the difference was first found.
    pub(super) fn found(&self) -> Option<Divergence> {
        let (peer, index) = self.differing.iter().min_by_key(|(_, index)| **index)?;
        Some(Divergence { peer: *peer, index: *index })
    }

    /// Sends a new checksum of this node to the other members, and compares it with theirs.
    pub(super) fn take_own(
        &mut self,
        own: ChecksumPoint,
        state: &mut State,
    ) -> Result<(), StopReason> {
        state.broadcast(PeerMessage::Checksum(own));
        report(self.id, self.reached(own, state.node.configuration()))
    }

    /// Compares the checksum of the member `peer` with that of this node.
    pub(super) fn take_of_peer(
        &mut self,
        peer: NodeId,
        told: ChecksumPoint,
        state: &mut State,
    ) -> Result<(), StopReason> {
        let Heard { findings, answer } = self.hear(peer, told, state.node.configuration());
        if let Some(own) = answer {
            state.send(peer, PeerMessage::Checksum(own));
        }
        report(self.id, findings)
    }

    /// Adds the next checksum of this node.
    fn reached(&mut self, point: ChecksumPoint, configuration: &Configuration) -> Vec<Finding> {
        if self.own.len() == POINTS_MAX {
            self.own.pop_front();
        }
        self.own.push_back(point);
        self.last = point.index;
        let own = &self.own;
        for points in self.heard.values_mut() {
            points.retain(|index, _| *index > point.index || is_in(own, *index));
        }
        self.compare(point, configuration)
    }

    /// Compares a checksum that `peer` has sent with this node's checksum at the same index. If this node
    /// has not reached the index yet, it compares the checksums later. `peer` must be a member.
    fn hear(&mut self, peer: NodeId, told: ChecksumPoint, configuration: &Configuration) -> Heard {
        let own = self.own.iter().find(|own| own.index == told.index).copied();
        if own.is_none() && told.index <= self.last {
            // This node has forgotten its own checksum at this index, or never made one.
            return Heard::default();
        }
        let points = self.heard.entry(peer).or_default();
        let is_news = points.insert(told.index, told.checksum) != Some(told.checksum);
        // If there are too many checksums at indexes that this node has not reached yet, the checksum with
        // the highest index is dropped, because this node reaches the lower indexes first. If the checksum
        // with the lowest index were dropped instead, a node that lags would never have a peer's checksum to
        // compare with its own.
        if points.range(self.last.next()..).count() > POINTS_MAX {
            points.pop_last();
        }
        let Some(own) = own else { return Heard::default() };
        let findings = self.compare(own, configuration);
        // A repeated checksum gets no answer. Otherwise two replicas would answer each other for ever.
        let answer = (is_news && told.checksum != own.checksum).then_some(own);
        Heard { findings, answer }
    }

    /// Forgets all earlier checksums of this node, because its state was replaced by a snapshot.
    pub(super) fn restored(&mut self, last: LogIndex) {
        self.last = self.last.max(last);
        self.own.clear();
        self.agreed = None;
        self.differing.clear();
        self.is_split = false;
        for points in self.heard.values_mut() {
            points.retain(|index, _| *index > last);
        }
    }

    fn compare(&mut self, own: ChecksumPoint, configuration: &Configuration) -> Vec<Finding> {
        self.heard.retain(|peer, _| configuration.contains(*peer));
        self.differing.retain(|peer, _| configuration.contains(*peer));
        if !configuration.contains(self.id) {
            return Vec::new();
        }
        let majority = self.majority(own, configuration);
        match majority {
            Some(majority) if majority != own.checksum => {
                let ChecksumPoint { index, checksum } = own;
                let agreed = self.agreed;
                return vec![Finding::Outvoted { index, agreed, own: checksum, majority }];
            }
            Some(_) => self.agreed = self.agreed.max(Some(own.index)),
            None => {}
        }
        let mut findings = Vec::new();
        for (peer, points) in &self.heard {
            match points.get(&own.index) {
                Some(checksum) if *checksum != own.checksum => {
                    self.differing.entry(*peer).or_insert_with(|| {
                        findings.push(Finding::Differs { peer: *peer, index: own.index });
                        own.index
                    });
                }
                Some(_) if self.differing.get(peer).is_some_and(|since| is_over(*since, own)) => {
                    self.differing.remove(peer);
                }
                Some(_) | None => {}
            }
        }
        let have_all_spoken =
            voters(configuration).flatten().all(|voter| self.says(voter.id, own).is_some());
        if majority.is_some() {
            self.is_split = false;
        } else if have_all_spoken && !self.is_split {
            self.is_split = true;
            findings.push(Finding::Split { index: own.index });
        }
        findings
    }

    /// Returns the checksum on which more than half of the voters agree. A joint configuration
    /// needs more than half of each set (§6). Learners do not count.
    ///
    /// A replica stops only if a majority of all voters agrees on another checksum. That majority
    /// keeps running, so the check never costs a cluster its quorum.
    fn majority(&self, own: ChecksumPoint, configuration: &Configuration) -> Option<u32> {
        let mut said = voters(configuration).flatten().filter_map(|voter| self.says(voter.id, own));
        said.find(|checksum| {
            voters(configuration).all(|voters| {
                let alike =
                    voters.iter().filter(|voter| self.says(voter.id, own) == Some(*checksum));
                alike.count() > voters.len() / 2
            })
        })
    }

    /// Returns the checksum of `member` at the index of `own`, if it is known.
    fn says(&self, member: NodeId, own: ChecksumPoint) -> Option<u32> {
        if member == self.id {
            return Some(own.checksum);
        }
        self.heard.get(&member)?.get(&own.index).copied()
    }
}

/// Logs the findings. Returns an error if the node must stop.
fn report(node: NodeId, findings: Vec<Finding>) -> Result<(), StopReason> {
    for finding in findings {
        match finding {
            Finding::Differs { peer, index } => {
                tracing::warn!(%node, %peer, %index, "another replica has diverged from this one");
            }
            Finding::Split { index } => {
                tracing::error!(%node, %index, "the replicas have diverged, and no majority agrees");
            }
            Finding::Outvoted { index, agreed, own, majority } => {
                return Err(StopReason::Diverged { index, agreed, own, majority });
            }
        }
    }
    Ok(())
}

/// Returns the sets of voters. A majority of each set must agree.
fn voters(configuration: &Configuration) -> impl Iterator<Item = &[Member]> {
    [configuration.voters(), configuration.outgoing()].into_iter().filter(|set| !set.is_empty())
}

/// Returns whether a divergence is over, given that a member's checksum differed from this node's at `since`,
/// and agrees at `own`. The divergence is over unless the checksums were reset in between. Applying entries
/// never makes different checksums equal, so without a reset, one of the two nodes must have replaced its
/// state, for example by restoring a snapshot.
fn is_over(since: LogIndex, own: ChecksumPoint) -> bool {
    let run = |index: LogIndex| index.0.saturating_sub(1) / ANEW_EACH_ENTRIES;
    since <= own.index && run(since) == run(own.index)
}

fn is_in(points: &VecDeque<ChecksumPoint>, index: LogIndex) -> bool {
    points.iter().any(|point| point.index == index)
}

#[cfg(test)]
mod tests;
