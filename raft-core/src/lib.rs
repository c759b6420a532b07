//! The Raft consensus protocol as a state machine without I/O.
//!
//! A [`Node`] is one replica of one Raft group. The crate contains no I/O, clock, thread, lock,
//! async code, callback, global state or storage trait. The same inputs in the same order give the
//! same effects. A driver around the node does the I/O. `raft-rsm` contains such a driver: use that
//! crate if you want a replicated service rather than the protocol alone.
//!
//! # Find the right item
//!
//! | task | item |
//! |---|---|
//! | write a driver | the [`guide`] |
//! | set the election timeout, the heartbeat interval and the limits | [`Options`], [`Limits`] |
//! | start a node for the first time | [`Node::new`] with [`Restored::first_start`] |
//! | restart a node from its disk | [`Node::new`] with [`Restored`] |
//! | restart a node whose disk has lost entries | [`Node::set_lost`] |
//! | restart a node whose disk may be an old copy | [`Node::skip_term`], [`Node::set_vote_limit`] |
//! | drive a node | [`Node::step`] with an [`Input`], then [`Node::drain`] into [`Effects`] |
//! | start the election timer | the first [`Input::Tick`] starts it; [`Node::next_tick`] returns when the next tick is due |
//! | append a command to the log | [`Node::propose`] |
//! | learn which entries are committed | [`Effects::applies`] |
//! | answer a command without waiting for the leader's own disk | [`Node::set_early_apply`] |
//! | read without a log entry | [`Node::read_index`]; with a [`Lease`] also [`Node::read_by_lease`] |
//! | change members | [`Node::change_membership_checked`] with a [`Configuration`] |
//! | transfer leadership | [`Node::transfer_leadership`] |
//! | compact the log | [`Input::SnapshotTaken`] |
//! | monitor a node | [`Node::status`], [`Counters`] |
//!
//! # One round of a driver
//!
//! 1. Take all inputs that have arrived.
//! 2. Read the clock. Pass [`Input::Tick`] to [`Node::step`] first, then the other inputs. `step`
//!    cannot fail.
//! 3. Call [`Node::drain`] once.
//! 4. Carry out the effects. All of them may start at once and in parallel, except that
//!    [`Effects::restore`] comes before [`Effects::applies`].
//!
//! Requests such as [`Node::propose`] may come at any time between two drains. Each has its own
//! error type. An error means that the request has no effect, now or later.
//!
//! # What a driver must do
//!
//! The node cannot see the disk or the state machine, so it believes what the driver reports. Raft is
//! safe and makes progress only if the driver keeps the following rules. Suppose that a driver reports a write
//! before its sync. The node then acknowledges entries that a power failure can still erase, and the cluster
//! can lose a committed command.
//!
//! ## The log
//!
//! - Carry out each [`Write`] atomically, and change the log in no other way. Report [`Input::Persisted`] once,
//!   when all of the write is durable. If a write fails, drop the node and restart it from its disk.
//! - Answer each [`Fetch`] with the stored entries `first..=last`. You may leave out entries at the end, but not
//!   the first one. Answer [`Fetched::Compacted`] if the log no longer has the first entry, and
//!   [`Fetched::Failed`] if it cannot be read.
//!
//! ## Starts
//!
//! - Give all founders of a cluster the same configuration in [`Restored::first_start`], and store it as the
//!   start of the log. A node that joins later starts with `Configuration::default()`.
//! - At a restart, fill every field of [`Restored`] from the disk. If [`Restored::configurations`] lacks an
//!   entry, the node counts the votes of former voters. Sync the files first, because a killed process can leave
//!   data that is not durable yet.
//! - A restarted node hands out the snapshot and the later entries again. So start with an empty state machine,
//!   or skip the entries that a stored state contains.
//! - Pass no result of an earlier node's write, fetch or state machine to a restarted node, because the ids
//!   begin anew. Late messages do no harm if each start has its own [`Options::seed`].
//! - A node that has lost its disk must join as a new member, with a new id or a new [`Incarnation`]. If the disk
//!   has lost entries or may be an old copy, use the calls that the table above names for these cases.
//!
//! ## The state machine
//!
//! - Carry out [`Effects::restore`] and [`Effects::applies`] in the order of the drains, the restore first.
//! - Keep the index of the last entry that the state contains, and skip each entry and each restore up to that
//!   index. The state can be ahead of the effects, because you may have loaded a newer snapshot than the one
//!   that [`Effects::restore`] names.
//! - After each batch, report [`Input::Applied`] with the index of its last entry, even if you have skipped the
//!   entries or they contain no command. Otherwise the node soon hands out no more entries. A restore needs no report.
//! - Answer a read only when the state contains the entry at [`Read::index`], or at the index from
//!   [`Node::read_by_lease`].
//!
//! ## Snapshots
//!
//! - Take a snapshot only when the state is exactly at the end of a batch. Label it with the id of the batch's
//!   last entry and with [`Applies::configuration`]. A follower that gets the snapshot takes its voters from
//!   this label, and [`Node::configuration`] may already be a later one.
//! - After [`Node::set_early_apply`], store no state that contains entries after [`Node::durable`].
//! - Store a snapshot atomically with its label. Report [`Input::SnapshotTaken`] or [`Input::SnapshotReceived`]
//!   only when it, or a newer one, is durable. Leave the log and the state machine alone until an effect asks
//!   for a change. Report a snapshot in any role and whatever its sender's term, even if it is outdated.
//! - Always keep the *newest* snapshot, which is the one with the highest index. It need not be the one that was
//!   written last: your own slow snapshot can end after a later one has arrived from the leader.
//! - For each [`SendSnapshot`], send the newest snapshot with its label, and report [`Input::SnapshotSent`].
//!   Report failures too, and give each transfer a time limit, because the peer gets no entries until the
//!   report. Report a delivery only after the peer's [`Input::SnapshotReceived`]. A new request for the same
//!   peer replaces the earlier one, which then needs no report.
//! - Keep the log during a transfer: delay each [`Input::SnapshotTaken`] until the peer has the entries that
//!   it would remove ([`PeerStatus::matched`]), the transfer has failed, or a time limit has passed.
//!   Otherwise a busy leader removes the entries that the peer needs next, and sends snapshots without end.
//!   You may store and send a new snapshot meanwhile, because only its report must wait.
//!
//! ## Time, messages and callers
//!
//! - Run a round after each input or request, and no later than [`Node::next_tick`]. Carry out all its effects,
//!   because the node returns each of them only once.
//! - Pass times from a clock that never goes back and keeps running while the process is paused: see
//!   [`Input::Tick`]. Pass a tick between the arrival of a read and [`Node::read_by_lease`]. Otherwise the read
//!   can be stale. The clock may begin anew for each new [`Node`].
//! - Messages may be lost, repeated or reordered. But deliver them unchanged, and only within one cluster,
//!   because the node cannot recognize a forged message or one of another cluster.
//! - Carry messages from and to nodes outside [`Node::configuration`] too. A node that joins or lags might not
//!   know its leader as a member. The configuration can change in each drain, so look up addresses after it.
//! - Carry messages as large as [`Limits`] allows, and do not let a snapshot hold up the heartbeats.
//! - Give each caller a deadline. A node that is cut off or removed might never learn the outcome of a request.
//!   So it is best not to propose at a leader that is no longer a voter.
//!
//! ## Signs of a wrong driver
//!
//! Check [`Node::is_stopped`] after each answer to a fetch. In your tests, assert that the two [`Counters`] of
//! the following table stay at zero. Others, such as `acknowledged_unsent`, also grow with late messages. The node
//! can see only the following mistakes, and some of them only after they have done harm.
//!
//! | mistake | the node | counter |
//! |---|---|---|
//! | a tick goes back | keeps the later time | `malformed` |
//! | `Persisted` names no outstanding write, or `Fetched` an id that was never used | ignores the input | `malformed` |
//! | `Applied` is beyond [`Node::handed_out`] | ignores the excess | `malformed` |
//! | `Compacted` for an entry that the log must have | sends the peer a snapshot, or stops if it needs the entry itself | `malformed` |
//! | an append contradicts a committed entry | stops, and gives [`Node::lost_by_leader`] | `conflicts_with_committed` |
//! | fetched entries are missing, or contradict the log or [`Restored::configurations`] | stops, and gives a [`Node::stop_reason`] | `malformed` |
//! | a snapshot that was taken has a wrong label, or is ahead of the applied or durable entries | does not compact its log | `snapshots_refused` |
//! | a received or restored snapshot names other members than the log has at that entry | keeps the members of its log | `snapshots_refused` |
//!
//! # What the node does for the driver
//!
//! The driver never has to delay a message until a write is durable, because the node holds back
//! everything that must wait for the disk:
//!
//! 1. A candidate sends RequestVote, and counts its own vote, only after its new term and vote are
//!    durable. A node sends a granted vote only after that vote is durable. Pre-votes and heartbeat
//!    responses do not wait for a write.
//! 2. A follower acknowledges only entries that are durable at that moment. A leader sends new
//!    entries to its followers while its own disk still writes them (diss. §10.2.1). It counts
//!    itself towards the majority only after [`Input::Persisted`].
//! 3. At most one [`Write`] is outstanding. The node creates the next write after
//!    [`Input::Persisted`]. That write contains all changes that were made in the meantime.
//! 4. Without [`Node::set_early_apply`], [`Effects::applies`] contains an entry only when it is committed
//!    and durable at this node. So a snapshot of applied entries never covers an entry that is missing
//!    from the node's own disk.
//! 5. After [`Input::SnapshotReceived`], the next write replaces the log by an empty one that starts after
//!    the snapshot. Only when that write is durable does the node acknowledge the snapshot to the leader,
//!    and return it as [`Effects::restore`]. But if the node already has the snapshot's last entry, it keeps
//!    its log and hands out the entries instead.
//! 6. The node keeps the newest entries of the log in memory. This part of the log is called the
//!    tail. An entry is removed from the tail only after it is durable. When the tail is full of
//!    entries that are not durable yet, a follower drops appends and a leader refuses proposals.
//! 7. When the node needs entries that are no longer in the tail, it asks the driver for them with a
//!    [`Fetch`]. After [`Fetched::Failed`] the node stops.
//!
//! # The outcome of a proposal
//!
//! [`Node::propose`] returns the id of the entry that it appended. The effects show whether the
//! entry was committed:
//!
//! - [`Effects::applies`] contains an entry with this id: the proposal is committed.
//! - [`Effects::applies`] contains another entry at this index: the proposal has no effect, now or
//!   later.
//! - [`Effects::restore`] contains a snapshot that covers this index: this node cannot tell whether
//!   the proposal was committed.
//!
//! A loss of leadership does not decide the outcome: the next leader may still commit the entry.
//!
//! # Features
//!
//! No feature is on by default.
//!
//! - `serde` implements `Serialize` and `Deserialize` for the types that are sent or stored.
//! - `testing` adds the module `testing`, a cluster in memory for unit tests.
//! - `model` is for `raft-model`, the model checker of this workspace. It is not part of the public
//!   interface.
//!
//! # Where the source implements each rule
//!
//! | rule | place |
//! |---|---|
//! | the election timeout is set | `Node::reset_election_timer` in `election.rs` |
//! | a vote is granted | `Node::receive_request_vote` in `election.rs` |
//! | a candidate becomes leader | `Node::count_votes` in `election.rs` |
//! | a follower appends entries | `Node::receive_append_entries` in `append.rs` |
//! | a leader sends entries | `Node::drain_leader` in `leader.rs` |
//! | a leader adapts to the speed of a link | `send_window.rs` |
//! | a leader commits entries | `Node::advance_commit` in `leader.rs` |
//! | committed entries go to the state machine | `Node::drain_applies` in `applying.rs` |
//! | a read is confirmed | `Node::confirm_rounds` in `reads.rs` |
//! | the members change | `Node::advance_membership` in `membership.rs` |
//! | leadership is transferred | `Node::drain_transfer` in `transfer.rs` |
//! | the log is compacted or replaced by a snapshot | `snapshot.rs` |
//! | the node knows what is durable | `disk.rs` |
//! | a node that has lost acknowledged entries is excluded and readmitted | `loss.rs` |
//! | an idle group on hosts stops its heartbeats | `sleep.rs` |
//!
//! In all comments, section numbers (§) are those of the extended Raft paper, and "diss." is
//! Ongaro's dissertation.
#![no_std]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
extern crate alloc;

mod append;
mod applying;
mod configuration;
mod configurations;
mod disk;
mod effects;
mod election;
mod entries;
mod entry;
mod error;
#[cfg(any(doc, doctest))]
#[doc = include_str!("guide.md")]
pub mod guide {}
mod input;
mod leader;
mod log;
mod loss;
mod membership;
mod message;
#[cfg(feature = "model")]
mod model;
mod node;
mod notice;
mod options;
mod progress;
mod quorum;
mod random;
mod reads;
mod receive;
mod restart;
mod send_window;
#[doc(hidden)]
pub mod sleep;
mod snapshot;
mod status;
mod stop;
mod term_runs;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod uncommitted;

pub use configuration::{Configuration, Incarnation, Member};
pub use effects::{
    Applies, ChangeOutcome, Effects, Fetch, FetchId, HardState, Read, ReadId, SendSnapshot, Vote,
    Write, WriteId,
};
pub use entries::Entries;
pub use entry::{Entry, EntryId, LogIndex, NodeId, Payload, Term};
pub use error::{
    ChangeError, ChangeFailed, ProposeError, ReadError, ReadRefused, RestoreError, TransferError,
};
pub use input::{Fetched, Input, Restored, SnapshotMeta, SnapshotOutcome};
pub use message::{AppendOutcome, Envelope, Message, ReadOutcome};
pub use node::Node;
pub use options::{Lease, Limits, Options};
// `raft-rsm` sends snapshots with the same window. It is not part of the public interface.
#[doc(hidden)]
pub use send_window::SendWindow;
pub use status::{Counters, PeerStatus, Replication, Role, Status};
pub use term_runs::TermRuns;

/// Compiles and runs the code examples of the README as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
