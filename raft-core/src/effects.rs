//! The output of [`crate::Node::drain`]: everything that the driver has to do.

use alloc::vec::Vec;

use crate::{
    ChangeFailed, Configuration, Entries, Envelope, Incarnation, LogIndex, NodeId, ReadRefused,
    SnapshotMeta, Term,
};

/// Everything that the driver has to do since the last drain.
///
/// The driver may start all effects at once and in parallel, except for the two effects on the state machine.
/// It must carry out [`Effects::restore`] before [`Effects::applies`], and both before the `restore` and
/// `applies` of any later drain. The node holds back everything that must wait for the disk.
#[derive(Debug, Default)]
pub struct Effects {
    /// Changes to write to disk. The driver reports [`crate::Input::Persisted`] when they are
    /// durable. At most one write is outstanding.
    pub write: Option<Write>,
    /// Messages to send. Each of them may be lost.
    pub messages: Vec<Envelope>,
    /// If set, the driver must bring the state machine to this stored snapshot. [`Effects::applies`] goes on
    /// with the entry after it.
    ///
    /// A newer snapshot may have replaced this one on the disk. The driver may load the newer one, but must
    /// then skip the entries that it covers. Otherwise they would be applied twice.
    pub restore: Option<SnapshotMeta>,
    /// Committed entries for the state machine, in order. The driver reports
    /// [`crate::Input::Applied`] when they are applied.
    pub applies: Option<Applies>,
    /// Requests to read old entries of the log. The driver answers each with
    /// [`crate::Input::Fetched`].
    pub fetches: Vec<Fetch>,
    /// Peers that need the newest stored snapshot. The driver reports the end of each transfer with
    /// [`crate::Input::SnapshotSent`], even if it has failed or could not begin.
    pub snapshots: Vec<SendSnapshot>,
    /// Reads that are confirmed or refused. Each read appears here once.
    pub reads: Vec<Read>,
    /// The outcome of a membership change that was requested at this node.
    pub change: Option<ChangeOutcome>,
}

impl Effects {
    /// Removes all effects, and keeps the allocated memory for the next drain.
    #[cold]
    pub(crate) fn clear(&mut self) {
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } = self;
        *write = None;
        messages.clear();
        *restore = None;
        *applies = None;
        fetches.clear();
        snapshots.clear();
        reads.clear();
        *change = None;
    }

    /// Returns whether there is nothing to do.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } = self;
        write.is_none()
            && messages.is_empty()
            && restore.is_none()
            && applies.is_none()
            && fetches.is_empty()
            && snapshots.is_empty()
            && reads.is_empty()
            && change.is_none()
    }
}

/// Identifies one [`Write`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// One atomic change of the disk: after a crash, the disk must have either the whole change or
/// nothing of it. The driver carries out the fields in the order in which they are declared.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    /// The driver repeats this id in [`crate::Input::Persisted`] when the write is durable.
    pub id: WriteId,
    /// If set, the driver replaces the whole log by an empty one that starts after this snapshot (§7). The
    /// snapshot itself is already durable.
    pub reset: Option<SnapshotMeta>,
    /// If set, the driver removes the entries up to [`SnapshotMeta::last`]. The log then starts after that
    /// entry, with [`SnapshotMeta::configuration`] in force. Later entries stay, even if the newest snapshot
    /// covers them.
    pub compact: Option<SnapshotMeta>,
    /// Entries to append, without a gap. If the log on disk already has an entry at the index of
    /// the first new one, first remove the old entry and all after it.
    pub entries: Entries,
    /// The new hard state, if it has changed. It takes effect last, since its commit index may refer to
    /// one of the new entries.
    pub hard_state: Option<HardState>,
}

/// The state that a node must keep on disk beside its log (paper, Fig. 2).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term that the node has seen.
    pub term: Term,
    /// The node's vote in that term.
    pub vote: Option<Vote>,
    /// An index that is known to be committed. In the paper the commit index is volatile. With the
    /// index on disk, a restarted node can apply entries before it has found a leader. A new commit
    /// index alone causes no write, so the stored index may lag behind the node's current commit index.
    pub commit: LogIndex,
}

/// A vote for one incarnation of a candidate (§5.2).
///
/// Two machines can use the same node id: a machine that was considered lost and comes back, and
/// its replacement. They are two candidates, with different incarnations. If a vote named only the
/// node id, both could count it, and a term could have two leaders.
///
/// Only votes have to name the incarnation of their receiver, because other responses cannot mislead another
/// incarnation. An acknowledgement is for the leader of its term, and a term has only one leader. The
/// response to a read request repeats the id of the request. A restarted node starts its ids at a new random
/// number, so it recognizes responses to requests from before the restart.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Vote {
    /// The candidate.
    pub candidate: NodeId,
    /// The incarnation that the candidate gave in its request ([`crate::Envelope::incarnation`]).
    pub incarnation: Incarnation,
}

impl core::fmt::Display for Vote {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "node {} (incarnation {})", self.candidate, self.incarnation)
    }
}

/// Committed entries for the state machine, without a gap. They are durable at this node, unless
/// the driver has called [`crate::Node::set_early_apply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Applies {
    /// The entries, in order; never empty.
    pub entries: Entries,
    /// The configuration in force at the last entry. A snapshot that ends with that entry must
    /// contain this configuration.
    pub configuration: Configuration,
}

/// Identifies one [`Fetch`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// A request to read log entries that are no longer in memory.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    /// The driver repeats this id in [`crate::Input::Fetched`].
    pub id: FetchId,
    /// The index of the first entry to read.
    pub first: LogIndex,
    /// The index of the last entry to read. It may equal `first`.
    pub last: LogIndex,
    /// The limit for the total size of the returned entries, which is the sum of their
    /// [`crate::Entry::cost_bytes`]. The driver stops before the entry that would exceed the limit,
    /// but always returns the first entry.
    pub bytes_max: usize,
}

/// A request to send the newest stored snapshot to a peer. The peer needs entries that were removed
/// from the log by compaction.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct SendSnapshot {
    /// The peer that needs the snapshot.
    pub to: NodeId,
}

/// Identifies one read that was started with [`crate::Node::read_index`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The outcome of one read.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct Read {
    /// The id that [`crate::Node::read_index`] returned.
    pub id: ReadId,
    /// The read index, or why there is none. A state machine that has applied the entry at the read
    /// index can answer the read linearizably.
    pub index: Result<LogIndex, ReadRefused>,
}

/// The outcome of a change of membership: the new configuration, which is committed, or the reason
/// why the change failed.
pub type ChangeOutcome = Result<Configuration, ChangeFailed>;
