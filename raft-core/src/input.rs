//! The inputs of [`crate::Node::step`], and the content of the disk that a node starts from.

use alloc::vec::Vec;
use core::time::Duration;

use crate::{
    Configuration, Entry, EntryId, Envelope, FetchId, HardState, Incarnation, LogIndex, NodeId,
    RestoreError, Term, TermRuns, WriteId,
};

/// An event that the driver reports to the node with [`crate::Node::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// The current time, as the duration since an origin that the driver chooses. The clock must
    /// never go back, and must continue to run while the process is paused. If it also runs while
    /// the machine is suspended, call [`crate::Node::set_clock_counts_suspension`].
    ///
    /// In each round of its loop, the driver first takes the other inputs that have arrived, and
    /// reads the clock *after* that. It then passes the tick to the node before these inputs. So
    /// after a pause of the process, the node learns the current time before it answers any
    /// message.
    Tick(Duration),
    /// A message has arrived.
    Receive(Envelope),
    /// The [`crate::Write`] with this id is completely durable.
    Persisted(WriteId),
    /// The state machine has applied every entry up to this index. [`crate::Effects::applies`] or
    /// [`crate::Effects::restore`] must have contained these entries before.
    ///
    /// The paper has no such input. The node uses it to limit the number and size of the entries
    /// that wait for a slow state machine.
    Applied(LogIndex),
    /// The driver has taken a snapshot of this node's own state machine, and the snapshot is
    /// durable. The index of the snapshot's last entry must not exceed [`crate::Node::durable`], and its
    /// members must be those of [`crate::Applies::configuration`]. Otherwise the node refuses it.
    SnapshotTaken(SnapshotMeta),
    /// A snapshot from a leader has arrived completely, and is durable.
    SnapshotReceived(SnapshotMeta),
    /// A snapshot transfer that [`crate::SendSnapshot`] asked for has ended.
    SnapshotSent {
        /// The peer that was to receive the snapshot.
        to: NodeId,
        /// How the transfer ended.
        outcome: SnapshotOutcome,
    },
    /// The answer to a [`crate::Fetch`].
    Fetched {
        /// The id of the fetch.
        id: FetchId,
        /// The entries, or why there are none.
        result: Fetched,
    },
    /// The connection to this peer is closed, so messages to and from the peer may be lost.
    ///
    /// If the peer is the leader, a follower starts a pre-vote at once (diss. §9.6). If the leader
    /// is alive, the nodes that still hear it refuse the pre-vote, so the leader keeps its leadership.
    Disconnected(NodeId),
}

/// How the transfer of a snapshot ended.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub enum SnapshotOutcome {
    /// The snapshot is durable at the peer. The value is the last entry that the snapshot covers.
    Delivered(EntryId),
    /// The transfer failed. The leader asks for another one when the peer next answers a heartbeat.
    Failed,
}

/// The driver's answer to a [`crate::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Fetched {
    /// The entries from [`crate::Fetch::first`] on, without a gap: at least one, and at most those
    /// that were asked for.
    Entries(Vec<Entry>),
    /// The first entry is no longer in the log, because a write has removed it.
    Compacted,
    /// The log cannot be read. The node stops.
    Failed,
}

/// The description of a snapshot (§7).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub last: EntryId,
    /// The configuration in force at that entry.
    pub configuration: Configuration,
}

impl SnapshotMeta {
    /// Creates the description of a snapshot that ends with entry `last`, where `configuration` is
    /// in force.
    #[must_use]
    pub fn new(last: EntryId, configuration: Configuration) -> SnapshotMeta {
        SnapshotMeta { last, configuration }
    }
}

/// The content of a node's disk at its start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Restored {
    /// The id of the data directory, drawn at random when the directory was created. A driver that
    /// does not need to recognise a lost disk uses [`Incarnation`] 0.
    pub incarnation: Incarnation,
    /// The hard state that was written most recently.
    pub hard_state: HardState,
    /// Where the log starts: the latest [`crate::Write::reset`] or [`crate::Write::compact`], which may be
    /// older than `snapshot`. If there was none: [`EntryId::ZERO`] and the first configuration.
    pub start: SnapshotMeta,
    /// The terms of the entries after `start`, up to the last one.
    pub terms: TermRuns,
    /// Every [`crate::Payload::Configuration`] in the entries after `start`, committed or not, each with the
    /// index of its entry, in ascending order. The node takes its voters from this list, and does not search
    /// the log for them.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// The complete snapshot with the highest index, taken or received, if there is one.
    pub snapshot: Option<SnapshotMeta>,
}

impl Restored {
    /// Returns the state of a node that never ran: an empty log, incarnation 0, and `configuration`
    /// as the members of the new cluster. If the node is to join an existing cluster instead,
    /// `configuration` must be empty.
    #[must_use]
    pub fn first_start(configuration: Configuration) -> Restored {
        Restored {
            incarnation: Incarnation(0),
            hard_state: HardState::default(),
            start: SnapshotMeta { last: EntryId::ZERO, configuration },
            terms: TermRuns::new(EntryId::ZERO),
            configurations: Vec::new(),
            snapshot: None,
        }
    }

    /// Checks that the parts fit together, and that they can belong to node `id`.
    pub(crate) fn check(&self, id: NodeId) -> Result<(), RestoreError> {
        let Restored { incarnation, hard_state, start, terms, configurations, snapshot } = self;
        if terms.start() != start.last {
            return Err(RestoreError::TermsMismatch { terms: terms.start(), start: start.last });
        }
        let last = terms.last();
        let commit = hard_state.commit;
        let snapshot = snapshot.as_ref().map_or(EntryId::ZERO, |meta| meta.last);
        let end = last.index.max(snapshot.index);
        if end.0 >= u64::MAX / 2 {
            return Err(RestoreError::ImpossibleIndex(end));
        }
        if start.last.index > snapshot.index {
            return Err(RestoreError::Gap { start: start.last, snapshot });
        }
        let holds_snapshot = terms.contains(snapshot);
        if !holds_snapshot && commit >= snapshot.index {
            // The node has committed all entries that the snapshot covers. So its log must contain
            // the snapshot's last entry.
            return Err(RestoreError::Conflict { snapshot, last });
        }
        if commit > last.index && holds_snapshot {
            return Err(RestoreError::CommitBeyondLog { last, commit });
        }
        if *incarnation == Incarnation::NOBODY {
            return Err(RestoreError::Nobody(id));
        }
        check_places(configurations, terms)?;
        let named = start.configuration.member(id);
        if last == EntryId::ZERO
            && hard_state.term == Term(0)
            && named.is_some_and(|member| !member.is(id, *incarnation))
        {
            return Err(RestoreError::OtherIncarnation { id, incarnation: *incarnation });
        }
        Ok(())
    }
}

/// Checks that each configuration lies within the log, and that their indexes ascend.
fn check_places(
    configurations: &[(LogIndex, Configuration)],
    terms: &TermRuns,
) -> Result<(), RestoreError> {
    let mut before = terms.start().index;
    for (index, _) in configurations {
        if *index <= before || *index > terms.last().index {
            let last = terms.last();
            return Err(RestoreError::MisplacedConfiguration { index: *index, last });
        }
        before = *index;
    }
    Ok(())
}
