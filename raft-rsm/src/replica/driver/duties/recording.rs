//! Keeps the [`Baseline`] current, with which the next start compares its program: see `program_check.rs`.
//!
//! The node records its checksum once in each second of log time, before each reset, and when the log has become
//! quiet. It exchanges these checksums with the voters. The exchange stops no node, but has two results:
//!
//! - If all voters agree, the checksum is *confirmed*, and a replay with other responses is refused. A majority is
//!   not enough, because it may already run a wrong program. While one voter has the previous program, that program
//!   has given each confirmed checksum, so it can return on all nodes. A single voter confirms its own checksums.
//! - If a voter differs from a majority, that majority lists it in the status, which halts a rollout.
//!
//! Invariant: a program replaces no record before it has passed the check against that record. Otherwise a
//! supervisor's restart would get a refused program through.

mod confirmations;

use std::time::{Duration, UNIX_EPOCH};

use raft_core::{EntryId, LogIndex, NodeId};

use self::confirmations::{Confirmations, Outcome};
use super::NEVER;
use super::divergence::DivergenceCheck;
use crate::codec::peer_message::PeerMessage;
use crate::replica::checksum::{ChecksumPoint, covers, next_reset};
use crate::replica::driver::state::{Action, State};
use crate::replica::program_check::{Acceptance, GO_BACK, ProgramCheck, UNREPEATABLE};
use crate::status::Status;
use crate::storage::baseline::Baseline;
use crate::user_types::shape::{CommandShapes, StateShapes};

/// The time between two steps. The log is quiet if the node has applied no entry between them.
const STEP_EACH: Duration = Duration::from_millis(200);

/// The least time between two saves that change only checksums.
const SAVE_EACH: Duration = Duration::from_secs(1);

pub(super) struct Recording {
    /// Its `checksums` are updated only for a save.
    baseline: Baseline,
    confirmations: Confirmations,
    /// The end of the log at the start.
    last_at_start: LogIndex,
    /// The commands of this program, until it has shown that it can read the log.
    commands: Option<CommandShapes>,
    /// The last applied entry with its checksum, until it is recorded.
    latest: Option<(EntryId, u32)>,
    /// Whether the present state is known to have a checksum. A snapshot of a node without the check has none.
    has_checksum: bool,
    /// See `Replay::depends_on_order_at`. It is current as of `State::applied`.
    pub(super) depends_on_order_at: LogIndex,
    applied_at_last_step: LogIndex,
    /// The result of the exchange, as of the latest run.
    outcome: Outcome,
    /// Whether any responses had differed before the start. The operator is then expected to change the program.
    was_disputed: bool,
    /// Whether all voters have agreed with the replay of disputed responses.
    is_dispute_over: bool,
    /// The end of the day of an accepted change. Until then, the node neither asks nor answers, because the other
    /// nodes may still have the previous program.
    silent_until: Duration,
    /// Whether another step may have work.
    is_active: bool,
    step_at: Option<Duration>,
    is_unsaved: bool,
    save_at: Duration,
}

impl Recording {
    /// `started_at` is the last entry of the stored state.
    pub(super) fn new(
        check: &ProgramCheck,
        started_at: LogIndex,
        state: &mut State,
    ) -> Box<Recording> {
        state.checks_until =
            Some(check.last_confirmed()).filter(|it| *it > started_at).unwrap_or_default();
        Box::new(Recording {
            baseline: check.baseline.clone(),
            confirmations: Confirmations::new(
                state.node.id(),
                check.baseline.checksums.iter().copied(),
            ),
            last_at_start: state.node.last().index,
            commands: Some(check.commands.clone()),
            latest: None,
            has_checksum: false,
            depends_on_order_at: LogIndex::ZERO,
            applied_at_last_step: LogIndex::ZERO,
            outcome: Outcome::default(),
            was_disputed: !check.baseline.differing.is_empty() || check.baseline.outvoted.is_some(),
            is_dispute_over: false,
            silent_until: state.after(check.accepted_for),
            is_active: false,
            step_at: None,
            is_unsaved: false,
            save_at: Duration::ZERO,
        })
    }

    /// Returns whether a change that the operator has accepted can explain a difference at `index`.
    pub(super) fn tolerates(&self, index: LogIndex) -> bool {
        self.baseline.accepted.is_some_and(|it| it.agreed_at.is_none_or(|agreed| index <= agreed))
    }

    /// Returns whether this node has given other responses since its last snapshot than a voter, or than in their
    /// first run.
    pub(super) fn has_differed(&self) -> bool {
        !self.baseline.differing.is_empty()
    }

    /// Adds to the fields that [`DivergenceCheck::publish`] has set.
    pub(super) fn publish(&self, status: &mut Status, state: &State) {
        let Outcome { compared, differing, minority, .. } = &self.outcome;
        let is_accepting = self.baseline.accepted.is_some_and(|it| it.agreed_at.is_none());
        let takes_part = self.has_checksum && !is_accepting && !self.is_silent(state);
        status.responses_compared = takes_part.then_some(*compared);
        // After a rollback, the replay must differ from the run of the wrong program.
        status.replay_differs_at = self.confirmations.differs_at.filter(|_| !self.is_dispute_over);
        status.diverged = status.diverged.or(*differing);
        for id in minority {
            if let Err(at) = status.outvoted.binary_search(id) {
                status.outvoted.insert(at, *id);
            }
        }
    }

    fn is_silent(&self, state: &State) -> bool {
        state.now < self.silent_until
    }

    pub(super) fn applied(&mut self, last: EntryId, checksum: Option<u32>) {
        self.latest = checksum.map(|checksum| (last, checksum));
        self.is_active |= checksum.is_some();
        self.has_checksum |= checksum.is_some();
    }

    /// A snapshot has replaced the state.
    pub(super) fn restored(&mut self) {
        self.has_checksum = false;
    }

    pub(super) fn record(&mut self, id: EntryId, checksum: u32) {
        self.confirmations.add(id, checksum);
        self.has_checksum = true;
        self.is_active = true;
        self.is_unsaved = true;
    }

    pub(super) fn state_traced(&mut self, last: EntryId, shapes: StateShapes) {
        if self.baseline.state.as_ref().is_none_or(|(known, _)| *known <= last) {
            self.baseline.state = Some((last, shapes));
            self.save_soon();
        }
    }

    fn save_soon(&mut self) {
        self.is_unsaved = true;
        self.save_at = Duration::ZERO;
    }

    /// Compares a member's checksum with that of this node. Returns this node's checksum, if it may be sent.
    ///
    /// After an accepted change, neither side learns of a difference. Otherwise the nodes that have not used the value,
    /// such as a new member, would list the other node as outvoted.
    pub(super) fn hear(
        &mut self,
        peer: NodeId,
        told: ChecksumPoint,
        is_tentative: bool,
        state: &State,
    ) -> Option<ChecksumPoint> {
        if !may_exchange(state) || self.is_silent(state) {
            return None;
        }
        let index = told.index;
        if let Some((id, checksum)) = self.latest.take_if(|(id, _)| id.index == index) {
            self.record(id, checksum);
        }
        let own = self.confirmations.own_at(index)?;
        if own != told && (is_tentative || self.tolerates(index)) {
            return None;
        }
        let members = state.node.configuration();
        if members.is_voter(peer) {
            self.confirmations.hear(peer, told, members);
            self.is_unsaved = true;
            if own != told {
                self.differs(peer, index, state);
            } else if self.baseline.differing.get(&peer).is_some_and(|at| covers(index, *at)) {
                self.baseline.differing.remove(&peer);
            }
        }
        Some(own)
    }

    fn differs(&mut self, peer: NodeId, index: LogIndex, state: &State) {
        if let Some(latest) = self.baseline.differing.get_mut(&peer) {
            *latest = index.max(*latest);
        } else {
            tracing::warn!(
                node = %state.node.id(), %peer, %index,
                "another voter has given other responses; {GO_BACK}; {UNREPEATABLE}"
            );
            self.baseline.differing.insert(peer, index);
            self.save_soon();
        }
    }

    /// `peer` may have another program now, so the node asks it again.
    pub(super) fn peer_restarted(&mut self, peer: NodeId) {
        self.confirmations.forget(|id| id == peer);
        self.is_active = true;
    }

    /// Returns whether applied entries have given this duty work.
    pub(super) fn has_work(&self, state: &State) -> bool {
        self.commands.is_some() || (self.is_active && self.step_at.is_none() && may_exchange(state))
    }

    /// `snapshot` is the last entry of the newest snapshot.
    pub(super) fn run(
        &mut self,
        snapshot: LogIndex,
        divergence: Option<&DivergenceCheck>,
        state: &mut State,
    ) -> Duration {
        if self.step_at.take_if(|at| *at <= state.now).is_some() && may_exchange(state) {
            self.step(state);
        }
        if self.is_active && may_exchange(state) {
            self.step_at.get_or_insert(state.after(STEP_EACH));
        }
        self.update(snapshot, divergence, state);
        if self.wants_save(state) && self.save_at <= state.now {
            self.save(snapshot, state);
        }
        let save_at = if self.wants_save(state) { self.save_at } else { NEVER };
        save_at.min(self.step_at.unwrap_or(NEVER))
    }

    fn step(&mut self, state: &mut State) {
        let is_quiet =
            std::mem::replace(&mut self.applied_at_last_step, state.applied) == state.applied;
        if let Some((id, checksum)) = self.latest.take_if(|_| is_quiet) {
            self.record(id, checksum);
        }
        let questions = self.confirmations.take_questions(&other_voters(state));
        self.is_active = self.latest.is_some() || !questions.is_empty();
        if !self.is_silent(state) {
            for (voter, own) in questions {
                let question = match self.tolerates(own.index) {
                    true => PeerMessage::TentativeQuestion(own),
                    false => PeerMessage::ResponsesQuestion(own),
                };
                state.send(voter, question);
            }
        }
    }

    fn update(&mut self, snapshot: LogIndex, divergence: Option<&DivergenceCheck>, state: &State) {
        // A leader may have replaced the end of the log.
        self.last_at_start = self.last_at_start.min(state.node.last().index);
        let has_read_log = state.applied >= self.last_at_start && !state.is_unchecked();
        if let Some(commands) = self.commands.take_if(|_| has_read_log) {
            self.baseline.commands = commands;
            self.save_soon();
        }
        let outvoted = divergence.and_then(DivergenceCheck::outvoted);
        if std::mem::replace(&mut self.baseline.outvoted, outvoted) != outvoted {
            self.save_soon();
        }
        // Under load, the comparison that stops a voter can come before the first exchange with it.
        for (peer, index) in divergence.into_iter().flat_map(DivergenceCheck::outvoted_peers) {
            if index > snapshot && state.node.configuration().is_voter(peer) {
                self.differs(peer, index, state);
            }
        }
        // A node that joins again with an empty disk announces no restart, but it is a learner at first.
        let members = state.node.configuration();
        self.confirmations.forget(|id| !members.is_voter(id));
        self.outcome = self.confirmations.outcome(&other_voters(state), members);
        let differs_at = self.confirmations.differs_at.filter(|_| self.was_disputed);
        self.is_dispute_over |= differs_at.is_some() && self.outcome.agreed >= differs_at;
        if let Some(accepted) = &mut self.baseline.accepted {
            let agreed = self.outcome.agreed.filter(|index| *index >= self.last_at_start);
            accepted.agreed_at = accepted.agreed_at.or(agreed);
        }
    }

    fn wants_save(&self, state: &State) -> bool {
        self.is_unsaved && state.applied >= state.replays_until && !state.is_unchecked()
    }

    fn save(&mut self, snapshot: LogIndex, state: &mut State) {
        // The previous program would not repeat the checksums that only an outvoted state has had.
        let is_trusted = self.baseline.outvoted.is_none();
        let replayed = self.confirmations.recorded().filter(|it| it.id.index > snapshot);
        self.baseline.checksums = replayed.filter(|it| it.is_confirmed || is_trusted).collect();
        if other_voters(state).is_empty() {
            self.confirm_alone(snapshot, state.applied);
        }
        // After a replay that has differed, the voters may confirm a wrong program. The previous one must still start.
        let own = state.node.id();
        self.baseline.differing.extend(self.confirmations.differs_at.map(|index| (own, index)));
        // A single voter must not take its next wrong program for another rollback.
        if self.is_dispute_over && other_voters(state).is_empty() {
            self.baseline.differing.clear();
        }
        self.baseline.differing.retain(|_, index| snapshot < *index);
        state.actions.push(Action::SaveBaseline(Box::new(self.baseline.clone())));
        self.is_unsaved = false;
        self.save_at = state.after(SAVE_EACH);
    }

    /// Confirms the checksums of a single voter, unless a replay from `snapshot` may differ with the right program.
    fn confirm_alone(&mut self, snapshot: LogIndex, applied: LogIndex) {
        if self.confirmations.differs_at.is_some_and(|index| index > snapshot) {
            return;
        }
        let unordered = self.depends_on_order_at;
        for recorded in &mut self.baseline.checksums {
            let index = recorded.id.index;
            let is_repeatable = unordered <= snapshot || index > next_reset(unordered);
            recorded.is_confirmed |= is_repeatable && index <= applied;
        }
    }

    /// Saves the baseline for the last time.
    pub(super) fn stop(
        &mut self,
        snapshot: LogIndex,
        divergence: Option<&DivergenceCheck>,
        state: &mut State,
    ) {
        if let Some((id, checksum)) = self.latest.take() {
            self.record(id, checksum);
        }
        self.update(snapshot, divergence, state);
        if state.is_outvoted {
            let date = UNIX_EPOCH + state.date.latest().unwrap_or_default();
            let accept = Acceptance::new(None, date).advice(self.baseline.accepted);
            tracing::warn!(node = %state.node.id(), "this replica is outvoted; {GO_BACK}; {accept}");
        }
        if state.is_outvoted || self.wants_save(state) {
            self.save(snapshot, state);
        }
    }
}

/// A node without a leader is probably cut off. And a checksum does not name its sender's history, so one that arrives
/// then may come from a cluster that was founded again at the other members' addresses.
fn may_exchange(state: &State) -> bool {
    state.node.leader().is_some() && !state.is_unchecked()
}

/// Leaves out a witness, which has no responses.
fn other_voters(state: &State) -> Vec<NodeId> {
    let mut members = state.other_members();
    members.retain(|id| state.node.configuration().is_voter(*id) && !state.is_witness(*id));
    members
}

#[cfg(test)]
mod tests;
