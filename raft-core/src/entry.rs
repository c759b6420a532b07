//! The basic types of the protocol: term, log index, node id and log entry.

use core::fmt;

use bytes::Bytes;

use crate::Configuration;

/// A term: a logical clock that counts elections (§5.1). Term 0 is the time before the first
/// election.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Term(pub u64);

/// The position of an entry in the log. The first entry has index 1; index 0 is the position before
/// it (§5.3).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogIndex(pub u64);

/// Identifies one server of the cluster.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

/// Identifies one entry. If two logs contain an entry with the same id, they are identical up to
/// that entry (§5.3).
///
/// Ids are ordered by term first, then by index, as §5.4.1 compares logs: the log with the greater
/// last id is the more up-to-date one.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EntryId {
    /// The term in which a leader created the entry.
    pub term: Term,
    /// The entry's position in the log.
    pub index: LogIndex,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The entry's term and index.
    pub id: EntryId,
    /// The content of the entry.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Payload {
    /// No content. A new leader starts its term with such an entry, so that the entries before it can be
    /// committed (§8, diss. §6.4). State machines skip the empty entry.
    Empty,
    /// A command for the state machine. The protocol does not interpret it.
    Command(Bytes),
    /// The members of the cluster. A node uses the configuration as soon as this entry is in its log (§6).
    /// State machines skip this entry.
    Configuration(Configuration),
}

impl LogIndex {
    /// The position before the first entry.
    pub const ZERO: LogIndex = LogIndex(0);

    /// Returns the next index.
    #[must_use]
    pub const fn next(self) -> LogIndex {
        LogIndex(self.0.saturating_add(1))
    }

    /// Returns the previous index. [`LogIndex::ZERO`] returns itself.
    #[must_use]
    pub const fn previous(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(1))
    }
}

impl Term {
    /// Returns the next term.
    #[must_use]
    pub const fn next(self) -> Term {
        Term(self.0.saturating_add(1))
    }
}

impl EntryId {
    /// The position before the first entry of a log that was never compacted.
    pub const ZERO: EntryId = EntryId { term: Term(0), index: LogIndex(0) };

    /// Returns the id of the entry that has `term` at `index`.
    #[must_use]
    pub const fn new(term: Term, index: LogIndex) -> EntryId {
        EntryId { term, index }
    }
}

impl Entry {
    /// The fixed cost of an entry, in bytes. It is added to the payload's length when the entry is counted
    /// against a byte limit.
    pub const OVERHEAD_BYTES: usize = 64;

    /// Creates an entry that carries a command.
    #[must_use]
    pub fn command(id: EntryId, command: impl Into<Bytes>) -> Entry {
        Entry { id, payload: Payload::Command(command.into()) }
    }

    /// Returns the entry's size for the purpose of all byte limits: the length of its payload plus
    /// [`Entry::OVERHEAD_BYTES`].
    #[must_use]
    #[inline(always)]
    pub fn cost_bytes(&self) -> usize {
        Entry::OVERHEAD_BYTES + self.payload.len()
    }
}

impl Payload {
    /// Returns the length in bytes: the length of the command, the approximate length of the
    /// configuration, or 0 for [`Payload::Empty`].
    #[must_use]
    #[inline(always)]
    pub fn len(&self) -> usize {
        match self {
            Payload::Empty => 0,
            Payload::Command(command) => command.len(),
            Payload::Configuration(configuration) => configuration.len_bytes(),
        }
    }

    /// Returns whether the length is 0.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Formats the id as `index.term`, for example `17.3`.
impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_cost_is_payload_plus_overhead() {
        let id = EntryId::new(Term(1), LogIndex(1));
        for len in [0, 1, 1000] {
            let entry = Entry::command(id, alloc::vec![0; len]);
            assert_eq!((entry.payload.len(), entry.payload.is_empty()), (len, len == 0));
            assert_eq!(entry.cost_bytes(), Entry::OVERHEAD_BYTES + len);
        }
        assert!(Payload::Empty.is_empty());
    }
}
