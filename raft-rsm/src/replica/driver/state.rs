//! The state that all parts of the driver see, and the actions that they can request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{EntryId, LogIndex, Member, Node, NodeId, Role, Term};

use super::CheckBudget;
use super::date_clock::DateClock;
use super::hosting::Settings;
use super::log_clock::LogClock;
use super::lone_writes::LoneWrites;
use crate::codec::payload::Draft;
use crate::codec::peer_message::PeerMessage;
use crate::options::Options;
use crate::replica::applier::Work;
use crate::replica::sessions::TableUsage;
use crate::replica::snapshot_transfer::sending::Answers;
use crate::replica::wait::Wait;
use crate::status::Refused;
use crate::storage::baseline::Baseline;
use crate::storage::birth_time::BirthTime;
use crate::{versions, witness};

/// The core, and the related state. This struct is plain data, so a test can give it to any part of the
/// driver. All times are on the runtime's clock.
pub(crate) struct State {
    pub(crate) node: Node,
    /// Replicas of a host share this value if their options are equal. Their priorities often differ, so
    /// `Options::priority` is always 0 here, and the field `priority` holds the real priority.
    pub(crate) options: Arc<Options>,
    pub(crate) priority: u32,
    /// The time at which the current pass began.
    pub(crate) now: Duration,
    /// The result of [`crate::Storage::log_bytes`] when the current pass began.
    pub(super) log_bytes: u64,
    /// When the write in progress began.
    pub(super) writing_since: Option<Duration>,
    pub(super) lone_writes: LoneWrites,
    /// The last entry that the state machine will have applied once the applier has finished its queue.
    pub(crate) queued: LogIndex,
    /// The last entry that the applier has reported as applied.
    pub(crate) applied: LogIndex,
    /// The commit index at the start of the node. It is not below `checks_until`.
    pub(super) replays_until: LogIndex,
    /// The applier compares the replay with the first run up to this index: see `applier/checks.rs`.
    pub(super) checks_until: LogIndex,
    /// Whether this node differs from the latest record in the log.
    pub(super) is_outvoted: bool,
    /// The latest term in which this node, as the leader, has applied an entry of that term.
    pub(super) up_to_date_in: Option<Term>,
    /// The index of an applied entry of the term `up_to_date_in`, in the numbering of `Context::index`.
    /// Committed entries of later terms have greater indexes, even after a recovery.
    pub(super) fencing_number: u64,
    /// How full the tables of client sessions and command names are at `applied`.
    pub(super) usage: TableUsage,
    /// The versions that are in force at `applied`.
    pub(super) in_force: VersionsInForce,
    pub(super) clock: LogClock,
    pub(super) date: DateClock,
    /// Whether the cluster can be distinguished from another one with the same id: see `duties/identity_check.rs`.
    pub(super) is_founded: bool,
    /// Whether the machine restores its state, hangs or lags: see `duties/health.rs`.
    pub(super) is_machine_behind: bool,
    /// Whether [`crate::Storage::check`] has any files to check.
    pub(super) has_files: bool,
    /// The latest decisions of the host. A single node keeps [`Settings::SINGLE_NODE`].
    pub(crate) settings: Settings,
    /// Is set on a host.
    pub(super) check_budget: Option<Arc<CheckBudget>>,
    pub(super) refused: Refused,
    /// The actions that the effects phase of this pass starts.
    pub(super) actions: Vec<Action>,
}

/// `duties/upgrade.rs` decides when these versions rise.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct VersionsInForce {
    pub(super) machine: u32,
    pub(super) library: u32,
}

/// A side effect that a part of the driver requests, as opposed to an effect that the core requests.
#[derive(Debug)]
pub(super) enum Action {
    Send(NodeId, PeerMessage),
    /// Call [`crate::Transport::set_peers`].
    SetPeers(Vec<Member>),
    /// Call [`crate::Storage::check`]. The result is a `Completion::StorageChecked`.
    CheckStorage,
    /// Call [`crate::Storage::room_bytes`]. The result is a `Completion::FreeSpace`.
    MeasureFreeSpace,
    /// Tell the connector these addresses, and those that the transport knows for `dialers`.
    LearnAddresses {
        addresses: BTreeMap<NodeId, String>,
        dialers: Vec<NodeId>,
    },
    /// Ask a node for its status. The result is a `Completion::PeerStatus`.
    AskStatus {
        peer: NodeId,
        timeout: Duration,
    },
    /// Set [`crate::Status::waits_for`].
    SetWaitsFor(Option<Wait>),
    /// Start a task that sends the newest snapshot. The result is a `Completion::SnapshotSent`.
    SendSnapshot {
        to: NodeId,
        transfer: u64,
        answers: Arc<Answers>,
    },
    /// Replace the file of the baseline. There is no result.
    SaveBaseline(Box<Baseline>),
    /// Call [`BirthTime::store`]. There is no result.
    SaveBirthTime(Arc<BirthTime>),
    /// Queue work for the applier.
    Queue(Box<Work>),
}

impl State {
    pub(super) fn new(node: Node, mut options: Options, now: Duration) -> State {
        State {
            clock: LogClock::new(&options.core),
            date: DateClock::default(),
            replays_until: node.commit(),
            node,
            priority: std::mem::take(&mut options.priority),
            options: Arc::new(options),
            now,
            log_bytes: 0,
            writing_since: None,
            lone_writes: LoneWrites::default(),
            queued: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            checks_until: LogIndex::ZERO,
            is_outvoted: false,
            up_to_date_in: None,
            fencing_number: 0,
            usage: TableUsage::default(),
            in_force: VersionsInForce { machine: versions::UNKNOWN, library: 0 },
            is_founded: true,
            is_machine_behind: false,
            has_files: true,
            settings: Settings::SINGLE_NODE,
            check_budget: None,
            refused: Refused::default(),
            actions: Vec::new(),
        }
    }

    /// Returns whether this node is a leader that is no longer a voter in its latest configuration.
    pub(super) fn is_retiring(&self) -> bool {
        self.leads() && !self.node.configuration().is_voter(self.node.id())
    }

    #[cfg(test)]
    pub(super) fn options_mut(&mut self) -> &mut Options {
        Arc::make_mut(&mut self.options)
    }

    /// Returns the current time plus `wait`.
    pub(crate) fn after(&self, wait: Duration) -> Duration {
        self.now.saturating_add(wait)
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.options.core.election_timeout
    }

    pub(crate) fn leads(&self) -> bool {
        self.node.role() == Role::Leader
    }

    /// Whether this node leads, and has applied an entry of its own term. Only then does it know
    /// the active version and the usage of the tables.
    pub(super) fn leads_up_to_date(&self) -> bool {
        self.leads() && self.up_to_date_in == Some(self.node.term())
    }

    /// Returns the fencing number, if this node may do the work of a leader.
    pub(super) fn leadership(&self) -> Option<u64> {
        (self.leads_up_to_date() && self.is_founded && !self.is_outvoted)
            .then_some(self.fencing_number)
    }

    /// Returns the current log time, as far as this node knows it.
    pub(super) fn log_time(&self) -> Duration {
        self.clock.time(self.leads().then(|| self.node.term()), self.now)
    }

    /// Tells the `LogClock` where the log ends. Also starts that clock if this node leads, and the only
    /// unapplied entry is the first one of the current term, which carries no log time.
    pub(super) fn update_clock(&mut self) {
        let last = self.node.last();
        let term = self.node.term();
        self.clock.log_ends_at(last, self.now);
        if self.leads() && last == EntryId::new(term, self.applied.next()) {
            self.clock.start(term, self.now);
        }
    }

    /// Whether this node leads a new cluster that has not committed the incarnations of its voters yet.
    pub(super) fn is_founding(&self) -> bool {
        !self.is_founded && self.leads()
    }

    /// Whether the core holds back entries that the applier could apply.
    pub(super) fn is_behind(&self) -> bool {
        self.queued < self.node.commit().min(self.node.durable())
    }

    /// Whether the applier has got entries that are not durable at this node. A leader applies an entry once
    /// it is durable on a majority, even without its own disk. The node must not store the machine's state
    /// while this is true.
    pub(super) fn is_ahead_of_disk(&self) -> bool {
        self.queued > self.node.durable()
    }

    /// Whether the program may still be refused, so that the node must not store its state.
    pub(super) fn checks_replay(&self) -> bool {
        self.applied < self.checks_until
    }

    /// Whether this node takes part in the checks.
    pub(super) fn compares_results(&self) -> bool {
        self.in_force.library >= versions::LIBRARY_WITH_CHECKS
            && self.options.divergence_check_entries > 0
    }

    /// Returns whether the voters for which `agrees` holds are a majority.
    pub(super) fn is_majority(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        let members = self.node.configuration();
        let has_majority = |set: &[Member]| {
            set.is_empty() || 2 * set.iter().filter(|voter| agrees(voter.id)).count() > set.len()
        };
        has_majority(members.voters()) && has_majority(members.outgoing())
    }

    pub(super) fn is_member(&self, id: NodeId) -> bool {
        self.node.configuration().contains(id)
    }

    /// Returns whether the configuration shows that the member `id` is a witness.
    pub(super) fn is_witness(&self, id: NodeId) -> bool {
        self.node.configuration().member(id).is_some_and(witness::is_witness)
    }

    pub(super) fn other_members(&self) -> Vec<NodeId> {
        let members = self.node.configuration().members().into_iter().map(|member| member.id);
        members.filter(|id| *id != self.node.id()).collect()
    }

    pub(super) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.actions.push(Action::Send(to, message));
    }

    pub(super) fn broadcast(&mut self, message: PeerMessage) {
        self.other_members().into_iter().for_each(|to| self.send(to, message));
    }

    /// Stamps an entry with the log time, and gives it to the core.
    pub(super) fn propose(&mut self, draft: Draft) -> Result<EntryId, raft_core::ProposeError> {
        // A leader that is no longer a voter accepts no proposal, because it steps down as soon as its
        // removal from the voters is committed. Only the next leader could commit a later entry, and the next
        // leader sends nothing to a removed node. So the caller would never learn the outcome.
        if self.is_retiring() {
            return Err(raft_core::ProposeError::NotLeader { leader: None });
        }
        let term = self.node.term();
        let time = self.clock.stamp(term, self.now);
        let dated = self.date.correction(term, time, self.now).filter(|_| self.may_date(&draft));
        let Some(dated) = dated else { return self.node.propose(draft.stamp(time)) };
        let id = self.node.propose(draft.stamp_with_date(time, dated.date))?;
        self.date.told(dated);
        Ok(id)
    }

    /// Returns whether this entry may carry a date: all members must be able to read the date, and the entry
    /// must have room for it.
    fn may_date(&self, draft: &Draft) -> bool {
        let has_room =
            draft.payload().len() + size_of::<u64>() <= self.options.core.limits.command_bytes_max;
        has_room
            && (self.in_force.library >= versions::LIBRARY_WITH_DATES || draft.activates_library())
    }
}
