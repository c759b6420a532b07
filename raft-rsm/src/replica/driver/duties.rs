//! Everything that a node does by itself, apart from Raft.
//!
//! A duty owns its state, and may log, but performs no other I/O. [`Duties::run`] calls the duty in each
//! review (`review.rs`). A duty reads the [`State`], may call the core, requests actions (`State::actions`),
//! and returns the time at which it must run again at the latest. `warnings.rs` is a short example, and
//! `storage_check.rs` is an example that requests I/O.
//!
//! The fields of [`Duties`] are private. The rest of the driver tells the duties what has happened through
//! `duties/events.rs`, and reads their results through `duties/getters.rs`.
//!
//! To add a duty, write its file in `duties/`. In this file, add its module, its row in the table, its
//! field in [`Duties`] and `Duties::new`, and its call in [`Duties::run`]. If entries or reads can give it
//! work, add it to [`Duties::have_work`] too. A new kind of I/O also needs an `Action` (`state.rs`),
//! and a `Completion` for the result (`intake.rs`).
//!
//! | file | duty |
//! |---|---|
//! | `storage_check.rs` | stops the node if its files are gone |
//! | `identity_check.rs` | notices another cluster with the same id, or that the node runs on an old copy |
//! | `versions.rs` | raises the version of the state machine once all members have it |
//! | `disk_space.rs` | refuses commands before the disk is full |
//! | `health.rs` | knows which members can serve; ranks the successors, and judges changes of the voters |
//! | `membership.rs` | checks and begins changes of the members |
//! | `tick_entries.rs` | advances the log time while no commands arrive |
//! | `apply_stall.rs` | gives up the leadership if the state machine hangs; runs at the end of each round |
//! | `leadership.rs` | transfers the leadership for a caller or a shutdown; ends a transfer after the round |
//! | `priorities.rs` | moves the leadership to a healthy voter with a higher priority |
//! | `warnings.rs` | logs that a member has forgotten entries |
//! | `removal.rs` | notices that the node was removed |
//! | `snapshot_sending.rs` | decides which followers get a snapshot, and when |
//! | `snapshots.rs` | decides when the node takes a snapshot |
//! | `catch_up.rs` | shows the progress of followers that are behind, and warns if one gains nothing |
//! | `followers.rs` | knows when each follower has last answered, and which ones are silent |
//! | `routes.rs` | tells the transport the addresses of the members; runs in the effects phase |
//! | `divergence.rs` | compares checksums of the state with the other members; reacts only to inputs |

mod apply_stall;
mod catch_up;
mod disk_space;
mod divergence;
mod events;
mod followers;
mod getters;
mod health;
mod identity_check;
mod leadership;
mod membership;
mod priorities;
mod removal;
mod routes;
mod snapshot_sending;
mod snapshots;
mod storage_check;
mod tick_entries;
mod versions;
mod warnings;

use std::fmt::Debug;
use std::time::Duration;

use raft_core::{Configuration, LogIndex, NodeId};

use self::apply_stall::ApplyStall;
use self::catch_up::CatchUps;
use self::disk_space::DiskSpace;
use self::divergence::Comparison;
use self::followers::Followers;
use self::health::{Health, Signs, View};
use self::identity_check::IdentityCheck;
pub(crate) use self::identity_check::was_member;
use self::leadership::LeadershipTransfer;
use self::membership::Membership;
use self::priorities::Priorities;
use self::removal::Removal;
use self::routes::Routes;
use self::snapshot_sending::SnapshotSending;
use self::snapshots::Snapshots;
use self::storage_check::StorageCheck;
use self::tick_entries::TickEntries;
use self::versions::Versions;
use self::warnings::Warnings;
use super::callers::Callers;
use super::state::State;
use super::{StateLocation, Stored};
use crate::codec::payload::Draft;
use crate::error::{ProposeError, StopReason};
use crate::replica::snapshot_transfer::receiving::Chunks;
use crate::status::TlsStatus;
use crate::storage::room::Claim;

/// The result of a duty that needs no timer.
const NEVER: Duration = Duration::MAX;

/// The answer to each command while [`State::is_claimed`] is set.
const CLAIMED: &str = "this node has founded a cluster alone, but another cluster has it as a member, so it accepts no \
                       commands; its log says what to do";

pub(crate) struct Duties {
    storage_check: StorageCheck,
    /// `None` if the node has no connector.
    identity: Option<Box<IdentityCheck>>,
    versions: Versions,
    disk_space: DiskSpace,
    health: Health,
    membership: Membership,
    tick_entries: TickEntries,
    apply_stall: ApplyStall,
    leadership: LeadershipTransfer,
    priorities: Priorities,
    warnings: Warnings,
    removal: Removal,
    sending: SnapshotSending,
    snapshots: Snapshots,
    catch_ups: CatchUps,
    followers: Followers,
    routes: Routes,
    divergence: Comparison,
    /// The earliest deadline that the duties returned in their last run. `None` if the duties must run again at
    /// once.
    deadline: Option<Duration>,
    /// The earliest deadline for a replica that sleeps. It leaves out the periodic storage check, and the
    /// repeated requests to peers.
    deadline_asleep: Duration,
    /// When `versions.rs` next asks the members for their versions.
    versions_at: Duration,
}

impl Duties {
    /// `program_version` is the version of the program's state machine. If the node has a connector, `listed`
    /// holds the nodes that the connector was created with. `random` is a random number.
    pub(super) fn new(
        state: &mut State,
        stored: &Stored,
        claim: Option<Claim>,
        program_version: u32,
        listed: Option<Vec<NodeId>>,
        random: u64,
    ) -> Duties {
        Duties {
            storage_check: StorageCheck::default(),
            identity: listed.map(|listed| Box::new(IdentityCheck::new(listed, stored, state))),
            versions: Versions::default(),
            disk_space: match stored.location {
                StateLocation::Folder => {
                    DiskSpace::new(stored.free_bytes).with_database(&state.options)
                }
                StateLocation::Snapshots | StateLocation::OwnDatabase => {
                    DiskSpace::new(stored.free_bytes)
                }
            }
            .with_claim(claim),
            health: Health::new(state),
            membership: Membership::default(),
            tick_entries: TickEntries::default(),
            apply_stall: ApplyStall::new(
                state.options.apply_stall_max.max(state.election_timeout()),
            ),
            leadership: LeadershipTransfer::default(),
            priorities: Priorities::new(state),
            warnings: Warnings::default(),
            removal: Removal::default(),
            sending: SnapshotSending::new(random),
            snapshots: Snapshots::new(stored, program_version, state),
            catch_ups: CatchUps::default(),
            followers: Followers::default(),
            routes: Routes::default(),
            divergence: Comparison::new(state.node.id()),
            deadline: None,
            deadline_asleep: NEVER,
            versions_at: NEVER,
        }
    }

    /// Returns whether [`Duties::run`] may do anything. The result is valid only if all inputs since the last
    /// run were routine ones, such as entries and reads: see `review.rs`.
    pub(super) fn have_work(&mut self, state: &State, callers: &Callers) -> bool {
        self.deadline.is_none_or(|deadline| deadline <= state.now)
            || callers.wait_for_operation()
            || self.identity.as_ref().is_some_and(|identity| identity.are_checking())
            || self.versions.is_raising()
            || self.disk_space.has_work(state)
            || self.health.has_work()
            || self.membership.is_changing(state)
            || self.tick_entries.has_work(state)
            || self.priorities.has_work(state)
            || self.sending.has_work()
            || self.snapshots.has_work(state, &self.disk_space)
            || self.catch_ups.has_work(state)
            || self.followers.has_work(state)
    }

    /// Returns those results of the duties that affect the status or the core. To check a light step, the
    /// simulator runs the duties anyway, and compares these results before and after that run.
    pub(super) fn findings(&self) -> impl PartialEq + Debug + use<> {
        (
            ("is removed", self.is_removed()),
            ("disk is full", self.disk_space.is_full()),
            ("plans a snapshot", self.snapshots.has_plans),
            ("waits for the disk", self.snapshots.waits_for_disk()),
            ("silent followers", self.followers.silent.clone()),
            ("impaired members", self.health.shown.clone()),
        )
    }

    /// `completed` is the last entry that the applier has applied, even if it has not reported this yet.
    pub(super) fn watch_machine(&mut self, state: &mut State, completed: LogIndex) {
        let Duties { health, followers, catch_ups, priorities, .. } = self;
        let successor =
            |state: &State| health.able_successor(state, View { followers, catch_ups, priorities });
        if self.apply_stall.run(state, completed, &self.snapshots, successor) {
            self.request_review();
        }
    }

    /// Runs the checks that are too costly for each review. The driver calls this before [`Duties::run`].
    pub(super) fn run_each_second(
        &mut self,
        tls: impl FnOnce() -> Option<TlsStatus>,
        state: &State,
    ) {
        self.health.run_each_second(tls, state);
    }

    /// Answers the caller of a transfer that has ended. Returns [`StopReason::Shutdown`] if the node may stop now.
    /// The driver calls this after the round, so that the status already shows the new leader to that caller.
    pub(super) fn settle(
        &mut self,
        state: &State,
        callers: &mut Callers,
    ) -> Result<(), StopReason> {
        self.leadership.settle(state, callers)
    }

    /// Runs the duties. `chunks` reports on the snapshot that this node is receiving. `commit_waits` tells
    /// whether a commit of the machine's database waits for the disk.
    pub(super) fn run(
        &mut self,
        state: &mut State,
        callers: &mut Callers,
        chunks: Option<&Chunks>,
        commit_waits: bool,
    ) {
        let check_at = self.storage_check.run(state);
        let identity_at = self.identity.as_mut().map_or(NEVER, |identity| identity.run(state));
        self.versions_at = self.versions.run(state);
        let disk_at = self.disk_space.run(state);
        let followers_at = self.followers.run(state);
        self.review_health(state);
        let judge = |target: &Configuration, state: &State| {
            self.health.check_change(target, state, &self.followers)
        };
        let deadlines = [
            disk_at,
            followers_at,
            self.health.next_deadline(),
            self.membership.run(state, callers, &self.versions, &judge),
            self.tick_entries.run(state),
            self.leadership.next_deadline(),
            self.priorities.run(state, self.health.own().is_some(), &self.membership),
            self.warnings.run(state),
            self.sending.run(state, &self.snapshots),
            self.snapshots.run(state, callers, &self.disk_space, &self.sending),
            self.catch_ups.run(state, &self.sending, &self.snapshots, chunks),
        ];
        // The core itself hands over when this leader is removed, and when its write takes too long.
        let writes_slowly = |since| state.now.saturating_sub(since) >= state.election_timeout() / 2;
        let may_leave = state.node.configuration().is_joint()
            || state.is_retiring()
            || state.writing_since.is_some_and(writes_slowly);
        if state.leads() && may_leave {
            let successor = self.successors(state).first().copied();
            state.node.prefer_successor(successor);
        }
        self.removal.run(state, callers);
        let firm_at = deadlines.into_iter().fold(NEVER, Duration::min);
        // The node needs regular reviews while it is impaired or plans a snapshot. But the duties concerned set
        // no timer, and rely on the timer of the storage check. So in these cases that timer is set even if
        // there are no files to check.
        let needs_rounds = self.health.own().is_some() || self.snapshots.has_plans;
        let check_at = if needs_rounds || state.has_files { check_at } else { NEVER };
        self.deadline = Some(firm_at.min(check_at).min(identity_at).min(self.versions_at));
        self.deadline_asleep = firm_at
            .min(if needs_rounds { check_at } else { NEVER })
            .min(self.identity.as_ref().map_or(NEVER, |identity| identity.next_deadline_asleep()));
        // A database commit, a snapshot and a shutdown each need the log on disk to catch up with the
        // applier. Under steady load, the log catches up only if early apply is turned off.
        let waits_for_disk =
            commit_waits || self.snapshots.waits_for_disk() || self.leadership.shuts_down();
        // Early apply is also off while the disk is full. Otherwise the state could get ahead of a log that
        // cannot grow. The node must not store a stub while its state is ahead of its log, so it could not
        // compact the log to free space.
        state.node.set_early_apply(!waits_for_disk && !self.disk_space.is_full());
    }

    /// Updates the impairments. A request must not rely on the last review, because a sleeping leader learns of
    /// full disks only in the round of that request.
    fn update_health(&mut self, state: &mut State) {
        let signs = Signs {
            restores_snapshot: self.snapshots.is_restoring(),
            machine_hangs: self.apply_stall.is_late(),
        };
        self.health.run(state, signs, &self.disk_space);
    }

    /// A leader that cannot serve hands over, if another voter can.
    fn review_health(&mut self, state: &mut State) {
        self.update_health(state);
        let Duties { health, disk_space, followers, catch_ups, priorities, .. } = self;
        health.hand_over(state, disk_space, View { followers, catch_ups, priorities });
    }

    /// Returns the other voters, the best successor of this leader first.
    pub(super) fn successors(&mut self, state: &mut State) -> Vec<NodeId> {
        self.update_health(state);
        let Duties { health, followers, catch_ups, priorities, .. } = self;
        health.successors(state, View { followers, catch_ups, priorities })
    }

    /// Updates the routes. The driver calls this after each `Node::drain`, because the core can append a
    /// configuration during that call. The transport must know the new addresses before it gets the core's
    /// messages.
    pub(super) fn follow_configuration(&mut self, state: &mut State) {
        let next = self.routes.run(state, &self.membership);
        self.deadline = self.deadline.map(|deadline| deadline.min(next));
        self.deadline_asleep = self.deadline_asleep.min(next);
    }

    /// Makes this round a review, so that the duties run. If this round has already passed the review phase
    /// (`review.rs`), another round follows at once.
    pub(crate) fn request_review(&mut self) {
        self.deadline = None;
    }

    pub(super) fn are_due_at_once(&self) -> bool {
        self.deadline.is_none()
    }

    pub(crate) fn next_deadline(&self) -> Duration {
        self.deadline.unwrap_or(NEVER).min(self.apply_stall.next_deadline())
    }

    /// Like [`Duties::next_deadline`], for a replica that sleeps. `reaches` tells whether the host of a
    /// member is in contact.
    pub(crate) fn next_deadline_asleep(
        &self,
        state: &State,
        reaches: impl Fn(NodeId) -> bool,
    ) -> Duration {
        let asks = self.versions_at != NEVER && !self.versions.is_blocked(state, reaches);
        let versions_at = if asks { self.versions_at } else { NEVER };
        self.deadline_asleep.min(versions_at).min(self.apply_stall.next_deadline())
    }

    /// Checks whether a leader may add this proposal to its log. On any other node, the check passes: the
    /// core then refuses the proposal, with an error that names the leader.
    pub(super) fn admit(
        &mut self,
        draft: &mut Draft,
        state: &mut State,
    ) -> Result<(), ProposeError> {
        if !state.leads() {
            return Ok(());
        }
        if state.is_claimed {
            return Err(ProposeError::NotAdmitted { problem: CLAIMED.to_owned() });
        }
        // A leader without a successor is about to stop, so it could not tell the outcome of a further command.
        if self.leadership.shuts_down() && state.node.transferring().is_none() {
            return Err(ProposeError::Stopped);
        }
        // If the session table is full, the leader refuses a new session here, without an entry. Otherwise each
        // attempt would become an entry that all nodes store and then refuse, and clients repeat refused
        // requests. A named command is not refused here, even if the table of names is full: the command may be
        // a repetition, which must get the stored response.
        if draft.opens_session() && state.leads_up_to_date() {
            let time = state.clock.stamp(state.node.term(), state.now);
            if state.usage.has_no_room_for_a_session(&state.options.session_limits(), time) {
                return Err(ProposeError::SessionsFull);
            }
        }
        self.versions.admit(draft.needs(), state)?;
        self.versions.admit_fingerprint(draft, state)?;
        let bytes = draft.overhead() + draft.encoded().len();
        self.disk_space.admit(bytes, state, &self.followers).or_else(|full| {
            self.review_health(state);
            // During a transfer, the core refuses the command instead, and sends the client to the next leader.
            state.node.transferring().map(drop).ok_or(full)
        })
    }

    pub(super) fn stop(&mut self) {
        self.membership.stop();
        self.sending.clear();
    }
}
