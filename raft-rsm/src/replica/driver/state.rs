//! The state that all parts of the driver see, and the actions that they can request.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{EntryId, LogIndex, Member, Node, NodeId, Role, Term};

use super::date_clock::DateClock;
use super::hosting::Settings;
use super::log_clock::LogClock;
use super::lone_writes::LoneWrites;
use super::migration_trial::Trial;
use super::peer_message::{PeerMessage, SupportedVersions};
use crate::codec::payload::Draft;
use crate::options::Options;
use crate::replica::applier::Work;
use crate::replica::sessions::TableUsage;
use crate::replica::snapshot_transfer::sending::Answers;
use crate::replica::wait::Wait;
use crate::status::Refused;
use crate::versions;

/// The core, and the related state. This struct is plain data, so a test can give it to any part of the
/// driver. All times are on the runtime's clock.
pub(crate) struct State {
    pub(crate) node: Node,
    /// Replicas of a host share this value if their options are equal. Their priorities often differ, so
    /// `Options::priority` is always 0 here, and the field `priority` holds the real priority.
    pub(crate) options: Arc<Options>,
    pub(crate) priority: u32,
    /// The time at which the current round began.
    pub(crate) now: Duration,
    /// The result of [`crate::Storage::log_bytes`] when the current round began.
    pub(super) log_bytes: u64,
    /// When the write in progress began.
    pub(super) writing_since: Option<Duration>,
    pub(super) lone_writes: LoneWrites,
    /// The last entry that the state machine will have applied once the applier has finished its queue.
    pub(crate) queued: LogIndex,
    /// The last entry that the applier has reported as applied.
    pub(crate) applied: LogIndex,
    /// The latest term in which this node, as the leader, has applied an entry of that term.
    pub(super) up_to_date_in: Option<Term>,
    /// The index of an applied entry of the term `up_to_date_in`, in the numbering of `Context::index`.
    /// Committed entries of later terms have greater indexes, even after a recovery.
    pub(super) fencing_number: u64,
    /// How full the tables of client sessions and command names are at `applied`.
    pub(super) usage: TableUsage,
    /// The active version of the state machine at `applied`.
    pub(super) active_version: u32,
    /// The state machine version that this node offers. The options may cap it below the machine's own version.
    pub(super) own_version: u32,
    /// The version of the library that is in force at `applied`.
    pub(super) library_version: u32,
    pub(super) clock: LogClock,
    pub(super) date: DateClock,
    /// Whether the first commands of a new cluster wait briefly until the version of the library is in force.
    /// The commands of a database may need features of that version, such as the date.
    pub(super) awaits_rules: bool,
    /// The result of [`crate::Database::dated_versions`].
    pub(super) dated_versions: Box<[u32]>,
    /// The value of [`SupportedVersions::migrations`]. If it is set, a version comes into force only after a trial.
    pub(super) migrations: Option<NonZeroU16>,
    /// The trial of migrations that is under way at this node, or that has failed here.
    pub(super) trial: Option<Box<Trial>>,
    /// Whether the cluster can be distinguished from another one with the same id: see `duties/identity_check.rs`.
    pub(super) is_founded: bool,
    /// Whether the machine restores its state, hangs or lags: see `duties/health.rs`.
    pub(super) is_machine_behind: bool,
    /// Whether the node has founded this cluster by mistake: see `start/auto/claims.rs`.
    pub(super) is_claimed: bool,
    /// Whether [`crate::Storage::check`] has any files to check.
    pub(super) has_files: bool,
    /// The latest decisions of the host. A single node keeps [`Settings::SINGLE_NODE`].
    pub(crate) settings: Settings,
    pub(super) refused: Refused,
    /// The actions that the effects phase of this round starts.
    pub(super) actions: Vec<Action>,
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
    /// Queue work for the applier.
    Queue(Box<Work>),
}

impl State {
    pub(super) fn new(node: Node, mut options: Options, own_version: u32, now: Duration) -> State {
        State {
            clock: LogClock::new(&options.core),
            date: DateClock::default(),
            awaits_rules: false,
            dated_versions: Box::default(),
            migrations: None,
            trial: None,
            node,
            priority: std::mem::take(&mut options.priority),
            options: Arc::new(options),
            now,
            log_bytes: 0,
            writing_since: None,
            lone_writes: LoneWrites::default(),
            queued: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            up_to_date_in: None,
            fencing_number: 0,
            usage: TableUsage::default(),
            active_version: versions::UNKNOWN,
            own_version,
            library_version: 0,
            is_founded: true,
            is_machine_behind: false,
            is_claimed: false,
            has_files: true,
            settings: Settings::SINGLE_NODE,
            refused: Refused::default(),
            actions: Vec::new(),
        }
    }

    /// Returns whether this node is a leader that is no longer a voter in its latest configuration.
    pub(super) fn is_retiring(&self) -> bool {
        self.leads() && !self.node.configuration().is_voter(self.node.id())
    }

    /// Returns the versions that this node offers. If the node keeps the cluster at an older library version,
    /// entries might lack a date. The node then offers only the state machine versions before the first
    /// version whose migration needs a date. After a failed trial, the node offers no new version.
    pub(super) fn program(&self) -> SupportedVersions {
        let holds_library_back = self.options.holds_library_back();
        let lacks_dates = holds_library_back && self.library_version < versions::LIBRARY_WITH_DATES;
        let withheld =
            self.dated_versions.iter().find(|it| lacks_dates && **it > self.active_version);
        let machine = withheld.map_or(self.own_version, |it| self.own_version.min(it - 1));
        let program = SupportedVersions {
            machine,
            library: versions::LIBRARY,
            holds_library_back,
            migrations: self.migrations,
        };
        match self.trial_withholds_versions() {
            true => program.held_at(self.active_version),
            false => program,
        }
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
        (self.leads_up_to_date() && self.is_founded).then_some(self.fencing_number)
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

    /// Whether this node leads a new cluster that must not accept commands yet. The incarnations of the
    /// voters must be committed first. Without these incarnations, a node that has stored a command could not
    /// tell its own cluster from another one with the same id.
    pub(super) fn is_founding(&self) -> bool {
        !self.is_founded && self.leads()
    }

    /// Whether this node leads, but must not add commands to its log yet.
    ///
    /// A new leader may have to load the replicated state first. Until then it does not know the version of
    /// the library, which decides whether an entry carries the date. A command without one would get the date
    /// of the entry before it, which may be days old. The version only grows, so a leader that has seen the
    /// latest one need not wait, unless its machine is far behind.
    pub(super) fn holds_commands(&self) -> bool {
        let may_be_loading = self.is_machine_behind || self.library_version < versions::LIBRARY;
        self.is_founding()
            || self.tries_migrations()
            || (may_be_loading && self.leads() && !self.leads_up_to_date())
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

    pub(super) fn is_member(&self, id: NodeId) -> bool {
        self.node.configuration().contains(id)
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
            && (self.library_version >= versions::LIBRARY_WITH_DATES || draft.activates_library())
    }

    /// Returns whether `awaits_rules` is set, this node leads, and no state machine version is in force yet.
    pub(super) fn lacks_rules(&self) -> bool {
        self.awaits_rules && self.active_version == versions::UNKNOWN && self.leads()
    }
}
