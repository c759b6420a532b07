//! Decides whether this leader gives up its role, and to which voter. [`Reason`] lists the driver's reasons.
//! Other duties only detect them.
//!
//! The core also ends a leadership by itself:
//!
//! - It hands over if the leader is removed from the voters, or if a write to its disk takes too long.
//!   [`advise_core`] names the successor for both cases.
//! - It steps down if such a write hangs, if no majority answers for an election timeout, or if another node has
//!   a later term. `identity_check.rs` raises the term itself if this node has led on an old copy of its data.
//!
//! Invariant: the leadership does not go round in a circle, because each transfer interrupts the callers.
//!
//! - An impairment or a hang moves the role only to a voter that can serve. So the cluster keeps a leader if
//!   no voter can serve.
//! - Leading does not cause the impairments that end a leadership. In particular, a leader that lags under its
//!   own load keeps its role.
//! - A hang or a priority counts only after a wait, which grows with each repetition.
//! - A witness hands over to any full voter, and no other reason chooses a witness.
//! - Priorities move the role only upwards, and not soon after an operator has moved it.

use std::cmp::Reverse;
use std::fmt::Display;
use std::time::Duration;

use raft_core::{LogIndex, NodeId, Replication};

use super::NEVER;
use super::catch_up::CatchUps;
use super::disk_space::DiskSpace;
use super::followers::Followers;
use super::health::Health;
use super::membership::Membership;
use super::priorities::Priorities;
use super::upgrade::Upgrade;
use crate::codec::peer_message::PeerMessage;
use crate::error::TransferError;
use crate::grace::warn_if;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::state::State;
use crate::replica::responder::TransferCaller;
use crate::status::Impairment;

/// The number of election timeouts between two attempts of a leader to hand over because of its impairment.
const TRANSFER_EACH_TIMEOUTS: u32 = 4;

/// For this many election timeouts, a leader that an operator has chosen ignores the priorities.
const CHOSEN_TIMEOUTS: u32 = 120;

/// How long an operator's transfer waits for a target that restores or lags. A default client waits twice as long,
/// so it still learns of a refusal.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(5);

/// Why this leader may want to give up its role.
#[derive(Copy, Clone, Debug)]
pub(super) enum Reason {
    Shutdown,
    /// A caller has asked for a transfer, perhaps to a particular voter. A host asks too, before it
    /// repairs the damaged data of a leader.
    Operator(Option<NodeId>),
    /// This node cannot serve (`health.rs`).
    Impaired(Impairment),
    /// The machine needs more than `Options::apply_stall_max` for this entry (`apply_stall.rs`).
    MachineHangs(LogIndex),
    /// This voter has a higher priority, has been healthy for a while, and stores entries quickly
    /// (`priorities.rs`).
    Priority(NodeId),
    /// This node is a witness, which can answer no request.
    Witness,
}

/// The state of the members, borrowed from other duties.
#[derive(Copy, Clone)]
pub(super) struct View<'a> {
    pub(super) health: &'a Health,
    pub(super) disk_space: &'a DiskSpace,
    pub(super) followers: &'a Followers,
    pub(super) catch_ups: &'a CatchUps,
    pub(super) priorities: &'a Priorities,
}

#[derive(Default)]
pub(super) struct Succession {
    /// The request of a caller, until its transfer begins.
    waiting: Option<Box<Request>>,
    /// The transfer that has begun for a caller.
    transfer: Option<Box<Transfer>>,
    /// Until this time, an impairment causes no transfer.
    impairments_paused_until: Duration,
    /// Until this time, no voter may begin to take over because of its priority.
    priorities_paused_until: Duration,
}

struct Request {
    chosen: Option<NodeId>,
    caller: TransferCaller,
    until: Duration,
}

struct Transfer {
    to: NodeId,
    /// Whether the caller has chosen the target `to`. If not, the transfer counts as a success as soon as any
    /// node other than this one leads.
    is_chosen: bool,
}

impl Transfer {
    /// `successor` is the current leader. It is `None` if no leader is known, or if this node leads.
    fn result(&self, successor: Option<NodeId>) -> Result<NodeId, TransferError> {
        let successor = successor.filter(|successor| !self.is_chosen || *successor == self.to);
        successor.ok_or(TransferError::TimedOut { to: self.to })
    }
}

impl Succession {
    /// Begins a transfer if `reason` justifies one, and returns its target. This is the driver's only call of
    /// `Node::transfer_leadership`.
    pub(super) fn hand_over(
        &mut self,
        reason: Reason,
        view: View<'_>,
        state: &mut State,
    ) -> Option<NodeId> {
        if !stays_leader(state) {
            return None;
        }
        // The core refuses a voter that has not answered lately.
        let mut targets = self.targets(reason, view, state).into_iter();
        let to = targets.find_map(|to| state.node.transfer_leadership(Some(to)).ok())?;
        let node = state.node.id();
        match reason {
            Reason::Shutdown => {}
            // The message is sent even if no follower has offered to take over: a voter with a priority may be
            // down now, and make an offer when it returns.
            Reason::Operator(_) => state.send(to, PeerMessage::Chosen),
            Reason::Impaired(own) => {
                self.impairments_paused_until = after_timeouts(TRANSFER_EACH_TIMEOUTS, state);
                // After a restart, any voter may win the election before it has restored its state.
                let why: &dyn Display = if state.is_outvoted { &"is outvoted" } else { &own };
                warn_if!(own != Impairment::Restoring, %node, %to, "this node {why}; transferring leadership");
            }
            Reason::MachineHangs(index) => tracing::warn!(
                %node, %index, %to,
                "the state machine takes too long for this entry; transferring leadership"
            ),
            Reason::Priority(_) => {
                tracing::info!(%node, %to, "a voter has a higher priority; transferring leadership");
            }
            Reason::Witness => {
                tracing::info!(%node, %to, "this node is a witness; transferring leadership")
            }
        }
        Some(to)
    }

    /// Returns the voters that may take over for this reason, the best one first.
    fn targets(&self, reason: Reason, view: View<'_>, state: &State) -> Vec<NodeId> {
        match reason {
            // The log of a witness does not grow while it leads, so it can wait until a voter has all of it. That
            // answer also shows that the voter is up, so no transfer waits for the failed leader.
            Reason::Witness => {
                let peers = state.node.status().peers;
                let last = state.node.last().index;
                let has_log =
                    |id: &NodeId| peers.iter().any(|it| it.id == *id && it.matched == last);
                view.successors(state).into_iter().filter(has_log).collect()
            }
            _ if state.options.witness => Vec::new(),
            Reason::Shutdown => view.successors(state),
            Reason::Operator(chosen) => {
                // Under heavy load all voters lag, and a lagging successor is no worse than this leader.
                let tolerated = view.health.own().filter(|own| *own == Impairment::Lagging);
                let serves =
                    |id: &NodeId| view.health.of(*id).is_none_or(|it| Some(it) == tolerated);
                // A voter that has just crashed reports no impairment, and the core would still accept it.
                let is_up = |id: &NodeId| !view.followers.has_just_left(*id);
                view.requested(chosen, state).filter(serves).filter(is_up).collect()
            }
            Reason::Impaired(own) if !self.leaves_for(own, view, state) => Vec::new(),
            Reason::Impaired(_) | Reason::MachineHangs(_) => {
                Vec::from_iter(view.able_successor(state))
            }
            // A priority must not overtake the request of an operator.
            Reason::Priority(_) if self.has_waiting_caller() => Vec::new(),
            Reason::Priority(to) => vec![to],
        }
    }

    fn leaves_for(&self, own: Impairment, view: View<'_>, state: &State) -> bool {
        let helps = match own {
            // If too few voters have room, the next leader would refuse commands too.
            Impairment::DiskFull => view.disk_space.quorum_has_space(state, view.followers),
            Impairment::Restoring | Impairment::RefusesClients => true,
            // Only trouble from before this leadership counts here. A later hang is `Reason::MachineHangs`.
            Impairment::Lagging | Impairment::MachineHangs => !state.leads_up_to_date(),
        };
        helps && state.now >= self.impairments_paused_until
    }

    /// Handles [`PeerMessage::Chosen`]. The new leader must not undo the operator's choice at once.
    pub(super) fn chosen_by_operator(&mut self, state: &State) {
        self.priorities_paused_until = after_timeouts(CHOSEN_TIMEOUTS, state);
    }

    pub(super) fn ignores_priorities(&self, state: &State) -> bool {
        state.now < self.priorities_paused_until
    }

    /// Takes the request of a caller.
    pub(super) fn transfer(
        &mut self,
        chosen: Option<NodeId>,
        caller: TransferCaller,
        view: View<'_>,
        state: &mut State,
        callers: &mut Callers,
    ) {
        self.run(view, state, callers);
        let until = state.after(TARGET_WAIT_MAX.min(state.options.request_timeout / 2));
        self.attempt(Request { chosen, caller, until }, view, state, callers);
    }

    /// Continues the request that waits for its target, unless its caller has given up.
    pub(super) fn run(&mut self, view: View<'_>, state: &mut State, callers: &mut Callers) {
        if let Some(request) = self.waiting.take().filter(|it| !it.caller.is_gone()) {
            self.attempt(*request, view, state, callers);
        }
    }

    /// Begins the transfer, or tells the caller why there is none. One request at a time may instead wait for a
    /// target that only has to apply its log or to connect again, as it does just after its restart.
    fn attempt(
        &mut self,
        request: Request,
        view: View<'_>,
        state: &mut State,
        callers: &mut Callers,
    ) {
        let chosen = request.chosen;
        let Some(to) = self.hand_over(Reason::Operator(chosen), view, state) else {
            let may_succeed = stays_leader(state)
                && state.now < request.until
                && view
                    .requested(chosen, state)
                    .any(|id| view.health.recovers(id) || view.followers.has_just_left(id));
            if !may_succeed {
                request.caller.answer(Err(refusal(chosen, state).into()));
            } else if self.has_waiting_caller() {
                request.caller.answer(Err(TransferError::Busy));
            } else {
                self.waiting = Some(Box::new(request));
            }
            return;
        };
        // The core runs only one transfer at a time, and has just accepted this one. So an earlier transfer
        // that is still in `self.transfer` must have failed.
        let transfer = Box::new(Transfer { to, is_chosen: chosen.is_some() });
        if let Some(earlier) = self.transfer.replace(transfer) {
            callers.transfer_ended(earlier.result(None));
        }
        callers.add_transfer(request.caller, to, state);
    }

    pub(super) fn has_waiting_caller(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.waiting.as_ref().map_or(NEVER, |waiting| waiting.until)
    }

    pub(super) fn stop(&mut self) {
        if let Some(waiting) = self.waiting.take() {
            waiting.caller.answer(Err(TransferError::Stopped));
        }
    }

    /// Answers the caller of a transfer that has ended.
    pub(super) fn settle(&mut self, state: &State, callers: &mut Callers) {
        let node = &state.node;
        let successor = node.leader().filter(|leader| *leader != node.id());
        let has_ended = stays_leader(state) || successor.is_some();
        if let Some(ended) = self.transfer.take_if(|_| has_ended) {
            let votes = node.configuration().voters().iter().any(|voter| voter.id == ended.to)
                && node.forgetful().all(|forgetful| forgetful != ended.to);
            callers.transfer_ended(match state.leads() && !votes {
                true => Err(TransferError::NoCandidate),
                false => ended.result(successor),
            });
        }
    }
}

impl View<'_> {
    /// Returns the other full voters, the best successor first. A voter that is far behind in the log ranks below an
    /// impaired one, because a transfer to it would time out.
    pub(super) fn successors(self, state: &State) -> Vec<NodeId> {
        let node = &state.node;
        let mut peers = node.status().peers;
        let stays = |id| node.configuration().voters().iter().any(|voter| voter.id == id);
        peers.retain(|peer| stays(peer.id) && node.forgetful().all(|id| id != peer.id));
        peers.retain(|peer| !state.is_witness(peer.id));
        peers.sort_by_key(|peer| {
            let id = peer.id;
            let answers = self.followers.answers(id, state);
            let has_log = peer.replication != Replication::Snapshot && !self.catch_ups.lists(id);
            let priority = self.priorities.of_ready(id, state);
            Reverse((answers, has_log, fitness(self.health.of(id)), priority, peer.matched, id))
        });
        peers.into_iter().map(|peer| peer.id).collect()
    }

    /// Returns the successors that an operator's request allows.
    fn requested(self, chosen: Option<NodeId>, state: &State) -> impl Iterator<Item = NodeId> {
        self.successors(state).into_iter().filter(move |id| chosen.is_none_or(|it| it == *id))
    }

    /// Returns the best successor, if that voter is known to be able to serve.
    fn able_successor(self, state: &State) -> Option<NodeId> {
        let best = self.successors(state).first().copied()?;
        let keeps_up = self.followers.answers(best, state) && !self.catch_ups.lists(best);
        (keeps_up && self.health.of(best).is_none()).then_some(best)
    }
}

/// Ranks a successor by how soon it will probably answer commands.
fn fitness(impairment: Option<Impairment>) -> u8 {
    match impairment {
        None => 3,
        Some(Impairment::Lagging | Impairment::RefusesClients) => 2,
        Some(Impairment::Restoring) => 1,
        Some(Impairment::DiskFull | Impairment::MachineHangs) => 0,
    }
}

/// Returns whether a priority may move the leadership now. It must not during a change of the members: the transfer
/// would abort the change, and the change may be about to remove the target. It would also waste a probation of
/// migrations.
pub(super) fn may_follow_priority(
    state: &State,
    membership: &Membership,
    upgrade: &Upgrade,
) -> bool {
    state.leadership().is_some()
        && stays_leader(state)
        && !membership.is_changing(state)
        && !upgrade.is_trying(state)
}

/// Returns whether the core may soon hand over by itself, and so needs [`advise_core`].
pub(super) fn core_may_hand_over(state: &State) -> bool {
    let writes_slowly = |since| state.now.saturating_sub(since) >= state.election_timeout() / 2;
    let may_leave = state.node.configuration().is_joint()
        || state.is_retiring()
        || state.writing_since.is_some_and(writes_slowly);
    state.leads() && may_leave
}

/// Tells the core the best successor. The core itself knows only the lengths of the logs.
pub(super) fn advise_core(view: View<'_>, state: &mut State) {
    let successor = view.successors(state).first().copied();
    state.node.prefer_successor(successor);
}

/// Logs the reason if a tick has just made the leader's core hand over or step down.
pub(super) fn log_move_of_core(was_transferring: bool, followers: &Followers, state: &State) {
    let node = state.node.id();
    if let Some(to) = state.node.transferring().filter(|_| !was_transferring) {
        tracing::warn!(%node, %to, "a write to the disk takes longer than the election timeout; transferring leadership");
    } else if !state.leads() {
        let waited = state.writing_since.map(|since| state.now.saturating_sub(since));
        match waited.filter(|waited| *waited >= state.options.core.write_stall_max) {
            Some(waited) => {
                tracing::warn!(%node, ?waited, "a write to the disk hangs; stepping down")
            }
            None => {
                // Closed connections are a part of each shutdown of all nodes. `warnings.rs` reports a longer outage.
                warn_if!(
                    followers.has_mute_voter(state),
                    %node, "no majority has answered for an election timeout; stepping down"
                )
            }
        }
    }
}

/// Returns whether this node leads, and no transfer is under way.
pub(super) fn stays_leader(state: &State) -> bool {
    state.leads() && state.node.transferring().is_none()
}

fn refusal(chosen: Option<NodeId>, state: &State) -> raft_core::TransferError {
    if !state.leads() {
        raft_core::TransferError::NotLeader { leader: state.node.leader() }
    } else if let Some(to) = state.node.transferring() {
        raft_core::TransferError::InProgress { to }
    } else if chosen == Some(state.node.id()) {
        raft_core::TransferError::LeadsAlready
    } else {
        raft_core::TransferError::NoCandidate
    }
}

fn after_timeouts(count: u32, state: &State) -> Duration {
    state.after(state.election_timeout().saturating_mul(count))
}

#[cfg(test)]
mod tests;
