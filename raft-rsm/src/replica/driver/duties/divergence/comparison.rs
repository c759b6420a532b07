//! Keeps the checksums of all members, and finds the majority among them.

use std::collections::{BTreeMap, VecDeque};

use raft_core::{Configuration, Incarnation, LogIndex, Member, NodeId};

use crate::maps::SmallMap;
use crate::replica::checksum::{ChecksumPoint, RESETS_MAX, covers, is_reset};
use crate::status::Divergence;

/// This node keeps this many of its latest checksums, and the other members' checksums at the same indexes. It also
/// keeps up to this many checksums per member at indexes that it has not reached yet. The checksums before a reset
/// are kept longer, because no later checksum covers their entries.
const POINTS_MAX: usize = 8;

/// The checksums of this node and of the other members.
#[derive(Debug)]
pub(super) struct Comparison {
    id: NodeId,
    /// The index of this node's latest checksum. Restoring a snapshot raises it to the index of the
    /// snapshot's last entry.
    pub(super) last: LogIndex,
    /// The latest checksums of this node.
    own: VecDeque<ChecksumPoint>,
    /// The checksums of the other members, at the indexes of `own` and at later ones.
    heard: SmallMap<NodeId, BTreeMap<LogIndex, u32>>,
    /// The latest index at which this node agreed with a majority.
    pub(super) agreed: Option<LogIndex>,
    /// The members that differ from this node, each with the first index at which it differed.
    differing: BTreeMap<NodeId, LogIndex>,
    /// The members that a majority has outvoted, with the majority's checksum. Their checksums do not count.
    outvoted: SmallMap<NodeId, (ChecksumPoint, Option<Incarnation>)>,
    /// Whether this node's own checksums count for a majority.
    pub(super) has_vote: bool,
    /// Whether a [`Finding::Split`] was reported and still holds.
    is_split: bool,
}

/// A new result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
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
pub(super) struct Heard {
    pub(super) findings: Vec<Finding>,
    /// This node's checksum at the index of the received checksum, if the two differ. This node sends the
    /// checksum back, because the other member may have missed the first transmission.
    pub(super) answer: Option<ChecksumPoint>,
}

impl Comparison {
    pub(super) fn new(id: NodeId) -> Comparison {
        Comparison {
            id,
            last: LogIndex::ZERO,
            own: VecDeque::new(),
            heard: SmallMap::new(),
            agreed: None,
            differing: BTreeMap::new(),
            outvoted: SmallMap::new(),
            has_vote: true,
            is_split: false,
        }
    }

    /// Returns the member that has differed from this node for the longest time, and the index at
    /// which the difference was first found.
    pub(super) fn found(&self) -> Option<Divergence> {
        let (peer, index) = self.differing.iter().min_by_key(|(_, index)| **index)?;
        Some(Divergence { peer: *peer, index: *index })
    }

    pub(super) fn all_agree(&self) -> bool {
        self.differing.is_empty() && self.outvoted.is_empty()
    }

    /// Returns the outvoted members, each with the checksum of the majority.
    pub(super) fn outvoted(&self) -> impl Iterator<Item = (NodeId, ChecksumPoint)> {
        self.outvoted.iter().map(|(peer, (majority, _))| (*peer, *majority))
    }

    pub(super) fn own_from(&self, first: LogIndex) -> impl Iterator<Item = ChecksumPoint> {
        self.own.range(self.own.partition_point(|own| own.index < first)..).copied()
    }

    /// Returns this node's checksum at `first`, and the fewest checksums that cover all later entries.
    pub(super) fn covering(&self, first: LogIndex) -> impl Iterator<Item = ChecksumPoint> {
        self.own_from(first)
            .filter(move |own| is_reset(own.index) || [first, self.last].contains(&own.index))
    }

    /// Forgets the checksums of `peer`, which has rebuilt its state.
    pub(super) fn forget(&mut self, peer: NodeId) {
        self.heard.remove(&peer);
    }

    fn agrees_again(&mut self, peer: NodeId) {
        self.outvoted.remove(&peer);
        self.differing.remove(&peer);
        self.forget(peer);
    }

    /// Forgets the members that were removed, and the outvoted members that have joined again with an empty disk.
    pub(super) fn follow(&mut self, configuration: &Configuration) {
        self.heard.retain(|peer, _| configuration.contains(*peer));
        self.differing.retain(|peer, _| configuration.contains(*peer));
        let replaced = self.outvoted.iter().filter(|(peer, (_, incarnation))| {
            configuration.member(**peer).is_none_or(|it| it.incarnation != *incarnation)
        });
        for peer in Vec::from_iter(replaced.map(|(peer, _)| *peer)) {
            self.agrees_again(peer);
        }
    }

    /// Adds the next checksum of this node.
    pub(super) fn reached(
        &mut self,
        point: ChecksumPoint,
        configuration: &Configuration,
    ) -> Vec<Finding> {
        self.own.push_back(point);
        if let Some(at) = self.own.len().checked_sub(POINTS_MAX + 1)
            && !is_reset(self.own[at].index)
        {
            self.own.remove(at);
        }
        if self.own.len() > POINTS_MAX + RESETS_MAX {
            self.own.pop_front();
        }
        self.last = point.index;
        let own = &self.own;
        for points in self.heard.values_mut() {
            points.retain(|index, _| *index > point.index || is_in(own, *index));
        }
        self.compare(point, configuration)
    }

    /// Compares a checksum that `peer` has sent with this node's checksum at the same index. If this node
    /// has not reached the index yet, it compares the checksums later. `peer` must be a member.
    pub(super) fn hear(
        &mut self,
        peer: NodeId,
        told: ChecksumPoint,
        configuration: &Configuration,
    ) -> Heard {
        let own = self.own_from(told.index).next().filter(|own| own.index == told.index);
        if let Some((majority, _)) = self.outvoted.get(&peer)
            && (told == *majority || (own == Some(told) && covers(told.index, majority.index)))
        {
            self.agrees_again(peer);
        }
        if own.is_none() && told.index <= self.last {
            // This node has forgotten its own checksum at this index, or never made one.
            return Heard::default();
        }
        let points = self.heard.get_or_insert_with(peer, Default::default);
        let is_news = points.insert(told.index, told.checksum) != Some(told.checksum);
        // If there are too many checksums at indexes that this node has not reached yet, the checksum with
        // the highest index is dropped, because this node reaches the lower indexes first. If the checksum
        // with the lowest index were dropped instead, a node that lags would never have a peer's checksum to
        // compare with its own.
        let ahead = points.range(self.last.next()..).map(|(index, _)| *index);
        let mut alike = ahead.filter(|index| is_reset(*index) == is_reset(told.index));
        if let Some(excess) = alike.nth(if is_reset(told.index) { RESETS_MAX } else { POINTS_MAX })
        {
            points.remove(&excess);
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
        self.follow(configuration);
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
        for (peer, points) in self.heard.iter() {
            match points.get(&own.index) {
                Some(checksum) if *checksum != own.checksum => {
                    self.differing.entry(*peer).or_insert_with(|| {
                        findings.push(Finding::Differs { peer: *peer, index: own.index });
                        own.index
                    });
                    if majority.is_some() {
                        let incarnation = configuration.member(*peer).and_then(|it| it.incarnation);
                        self.outvoted.get_or_insert_with(*peer, || (own, incarnation));
                    }
                }
                Some(_)
                    if self.differing.get(peer).is_some_and(|since| covers(own.index, *since)) =>
                {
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
    pub(super) fn majority(
        &self,
        own: ChecksumPoint,
        configuration: &Configuration,
    ) -> Option<u32> {
        let mut said = voters(configuration).flatten().filter_map(|voter| self.says(voter.id, own));
        said.find(|checksum| {
            is_majority(configuration, |voter| {
                self.counts(voter) && self.says(voter, own) == Some(*checksum)
            })
        })
    }

    fn counts(&self, voter: NodeId) -> bool {
        if voter == self.id { self.has_vote } else { !self.outvoted.contains_key(&voter) }
    }

    /// Returns the checksum of `member` at the index of `own`, if it is known.
    fn says(&self, member: NodeId, own: ChecksumPoint) -> Option<u32> {
        if member == self.id {
            return Some(own.checksum);
        }
        self.heard.get(&member)?.get(&own.index).copied()
    }
}

pub(in super::super) fn is_majority(
    configuration: &Configuration,
    agrees: impl Fn(NodeId) -> bool,
) -> bool {
    voters(configuration)
        .all(|set| set.iter().filter(|voter| agrees(voter.id)).count() > set.len() / 2)
}

/// Returns the sets of voters. A majority of each set must agree.
fn voters(configuration: &Configuration) -> impl Iterator<Item = &[Member]> {
    [configuration.voters(), configuration.outgoing()].into_iter().filter(|set| !set.is_empty())
}

fn is_in(points: &VecDeque<ChecksumPoint>, index: LogIndex) -> bool {
    points.binary_search_by_key(&index, |point| point.index).is_ok()
}

#[cfg(test)]
mod tests;
