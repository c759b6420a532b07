//! The formats with which the replicas compare their results, from version 5 of the library on.
//!
//! A *check* is an entry at which each replica measures its results, and sends the checksums to the leader. The next
//! check *records* the checksums of the majority. `replica/applier/checks.rs` has the rules.
//!
//! Invariant: these types are stored with postcard, so their fields and variants keep their positions.

use std::ops::{Index, IndexMut};

use raft_core::{LogIndex, NodeId};
use serde::{Deserialize, Serialize};

/// The two things that the replicas compare. An array with one item for each can be indexed by this type.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Aspect {
    /// The running checksum of the commands, the responses and the machine's digests.
    Responses,
    /// The machine's digest, or else the hash of its snapshot.
    State,
}

pub(crate) const ASPECTS: [Aspect; 2] = [Aspect::Responses, Aspect::State];

impl<T> Index<Aspect> for [T; 2] {
    type Output = T;

    fn index(&self, aspect: Aspect) -> &T {
        &self[aspect as usize]
    }
}

impl<T> IndexMut<Aspect> for [T; 2] {
    fn index_mut(&mut self, aspect: Aspect) -> &mut T {
        &mut self[aspect as usize]
    }
}

/// A replica's result for one aspect at one check.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Measured {
    Checksum(u32),
    /// The replica has come from a snapshot that lacks the checksum, so it needs another check.
    Missed,
    /// The replica has no checksum, or must not be counted. The leader need not wait for it.
    Withheld,
    /// The same, because the operator has switched off the replica's checks. So it serves, and is not listed.
    Off,
    /// The replica differs from an undisputed record. Such replicas must not form a majority, so it sends no checksum.
    Refuted,
}

impl Measured {
    pub(crate) fn checksum(self) -> Option<u32> {
        if let Measured::Checksum(checksum) = self { Some(checksum) } else { None }
    }
}

/// A checksum at the check with this index.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) index: LogIndex,
    pub(crate) checksum: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// A replica with another checksum is outvoted.
    pub(crate) latest: Option<Point>,
    /// The last checksum on which all running voters have agreed. A replay with another one is refused.
    pub(crate) undisputed: Option<Point>,
    /// The members that have sent another checksum, and have not agreed since. The list is sorted.
    pub(crate) outvoted: Vec<NodeId>,
}

impl Record {
    pub(crate) fn has_point_at(&self, index: LogIndex) -> bool {
        [self.latest, self.undisputed].iter().flatten().any(|point| point.index == index)
    }
}

/// The content of a check. It repeats all that is still valid, so a replica needs only the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Check {
    /// The last check that has asked for each aspect, or 0. Each check asks for the responses.
    pub(crate) asked: [LogIndex; 2],
    pub(crate) records: [Record; 2],
    /// Two voters whose responses differ, while no checksum has a majority.
    pub(crate) split: Option<[NodeId; 2]>,
    /// The last check that all full voters have answered.
    pub(crate) compared: LogIndex,
    /// Whether the running checksum begins anew at this entry.
    pub(crate) begins_anew: bool,
    /// The latest value of [`crate::Options::accept_change`], or 0.
    pub(crate) accepted: u64,
    /// Whether the rollout of that change is under way. Nothing is recorded meanwhile.
    pub(crate) is_accepting: bool,
}

impl Check {
    pub(crate) fn index(&self) -> LogIndex {
        self.asked[Aspect::Responses]
    }

    pub(crate) fn asks_for_state(&self) -> bool {
        self.asked[Aspect::State] == self.index()
    }

    /// Returns whether this check has a checksum for `index`, or a later check may have one.
    pub(crate) fn refers_to(&self, aspect: Aspect, index: LogIndex) -> bool {
        self.asked[aspect] == index || self.records[aspect].has_point_at(index)
    }

    /// Returns the index of the latest record. That entry was applied, so it is committed.
    pub(crate) fn last_recorded(&self) -> LogIndex {
        self.records.iter().filter_map(|it| Some(it.latest?.index)).max().unwrap_or_default()
    }

    /// Returns the outvoted members, of which some may come twice.
    pub(crate) fn outvoted(&self) -> impl Iterator<Item = NodeId> {
        self.records.iter().flat_map(|record| record.outvoted.iter().copied())
    }
}

/// How a replica's checksums relate to a [`Record`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Standing {
    #[default]
    Agrees,
    /// The replica differs from the latest record.
    Outvoted,
    /// The replica differs from the undisputed record, so its checksums do not count either.
    Refuted,
}

/// The part of the comparison that belongs to a state, and so is in the header of its images and bookmarks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    /// The last applied check.
    pub(crate) check: Check,
    /// The results of this state that the check [refers to](Check::refers_to).
    pub(crate) own: [Vec<(LogIndex, Measured)>; 2],
    pub(crate) standing: [Standing; 2],
}

impl Comparison {
    pub(crate) fn own_at(&self, aspect: Aspect, index: LogIndex) -> Option<Measured> {
        self.own[aspect].iter().find(|(at, _)| *at == index).map(|(_, measured)| *measured)
    }

    /// Returns whether this state has had another checksum than `recorded`, or `None` if it lacks that checksum.
    pub(crate) fn differs(&self, aspect: Aspect, recorded: Option<Point>) -> Option<bool> {
        let Some(Point { index, checksum }) = recorded else { return Some(false) };
        Some(self.own_at(aspect, index)?.checksum()? != checksum)
    }
}
