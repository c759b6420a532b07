//! Passes commands and queries to the state machine only as fast as it completes them, and reports an overload.
//! `capacity.rs` says how many may be on their way, and `throttle.rs` what happens to the others.
//!
//! Commands and queries each have their own window, so neither kind starves the other. The library's own entries,
//! the requests of operators, readiness probes and queries that wait for a change are not throttled.

mod batch;
mod capacity;
mod gate;
mod large;
mod throttle;

use std::time::Duration;

use raft_core::LogIndex;

pub(super) use self::batch::{Proposal, Proposals};
pub(crate) use self::capacity::Capacity;
use self::capacity::WINDOW_MIN;
pub(super) use self::gate::Gate;
use self::throttle::{Conditions, Source, Throttle, Ticket};
use super::Driver;
use super::state::State;
use crate::codec::payload::{Content, Payload};
use crate::error::{ProposeError, QueryError};
use crate::replica::applier::{Query, QueryId};
use crate::replica::intake::Load;
use crate::replica::metrics::Call;
use crate::replica::request::Patience;
use crate::replica::responder::Form;
use crate::status::{Overload, Status};

/// While requests wait, the driver looks for room at least this often. Usually an answer wakes it earlier.
const LOOK_EACH: Duration = Duration::from_millis(20);

/// An overload is over once the node has refused nothing for this time.
const CALM: Duration = Duration::from_secs(5);

/// An operator's request overtakes the waiting commands only if the machine needs longer than this for them.
const FLUSH_MAX: Duration = Duration::from_millis(500);

/// A replica gets this state only when requests arrive together, so that an idle one stays small.
#[derive(Default)]
pub(super) struct Backpressure {
    commands: Throttle<Proposal>,
    queries: Throttle<Query>,
    /// Whether the machine has completed a request since the last round, while others wait.
    pub(super) may_have_room: bool,
    /// The usual time from an append to its commit.
    commit_time: Duration,
    /// The entry whose commit is being timed, and the time of its append.
    timed: Option<(LogIndex, Duration)>,
    /// The present overload, and the time of its latest refusal.
    overload: Option<(Overload, Duration)>,
}

impl Backpressure {
    pub(super) fn held_commands(&self) -> usize {
        self.commands.len()
    }

    /// The machine has completed requests. Returns whether a round must follow.
    pub(super) fn note_answers(&mut self) -> bool {
        self.may_have_room = self.holds_requests();
        self.may_have_room
    }

    fn holds_requests(&self) -> bool {
        self.commands.len() + self.queries.len() > 0
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        if self.holds_requests() {
            return state.after(LOOK_EACH);
        }
        self.overload.map_or(Duration::MAX, |(_, refused_at)| refused_at.saturating_add(CALM))
    }

    pub(super) fn publish(&self, status: &mut Status) {
        let overload = self.overload.map(|(overload, _)| overload);
        if status.overload.as_deref() != overload.as_ref() {
            status.overload = overload.map(Box::new);
        }
    }

    pub(super) fn keep_queries(&mut self, sorted: &[QueryId]) {
        self.queries.retain(|query| query.is_among(sorted));
    }

    pub(super) fn shrink(&mut self) {
        self.commands.shrink();
        self.queries.shrink();
    }

    pub(super) fn stop(&mut self) {
        while let Some(proposal) = self.commands.release() {
            proposal.respond.fail(ProposeError::Stopped);
        }
    }

    fn time_commit(&mut self, state: &State) {
        const RISE_MIN: Duration = Duration::from_millis(25);
        self.timed.take_if(|_| !state.leads());
        if let Some((_, since)) = self.timed.take_if(|(index, _)| *index <= state.node.commit()) {
            // The time rises gradually, because one stall of a disk must not open the window.
            let rise_max = self.commit_time.saturating_mul(2).saturating_add(RISE_MIN);
            self.commit_time = state.now.saturating_sub(since).min(rise_max);
        }
    }

    fn note_refusal(&mut self, call: Call, pace: Duration, state: &State) {
        let (overload, refused_at) = self.overload.get_or_insert_with(|| {
            tracing::warn!(
                node = %state.node.id(), call = call.name(), mean_time = ?pace,
                "overloaded: requests arrive faster than the state machine completes them, so the node refuses some; \
                 send fewer, or make this call faster"
            );
            (Overload { command_time: None, query_time: None }, state.now)
        });
        *refused_at = state.now;
        match call {
            Call::Apply => overload.command_time = Some(pace),
            Call::Query => overload.query_time = Some(pace),
        }
    }
}

impl Driver {
    /// Refuses the requests that have waited too long, and passes on those for which the machine has room.
    #[inline]
    pub(super) fn release_held(&mut self) {
        let Some(pressure) = &mut self.backpressure else { return };
        let now = self.state.now;
        pressure.time_commit(&self.state);
        if pressure
            .overload
            .take_if(|(_, refused_at)| refused_at.saturating_add(CALM) <= now)
            .is_some()
        {
            tracing::info!(node = %self.state.node.id(), "no longer overloaded");
        }
        if pressure.holds_requests() {
            self.release_commands();
            self.release_queries();
        }
    }

    fn pressure(&mut self) -> &mut Backpressure {
        self.backpressure.get_or_insert_default()
    }

    fn conditions(&mut self, call: Call) -> Conditions {
        let commit_time = self.pressure().commit_time;
        let options = &self.state.options;
        let (delay, count, bytes) = match call {
            Call::Apply => {
                (commit_time, options.requests_pending_max, options.requests_pending_bytes_max)
            }
            Call::Query => {
                (Duration::ZERO, options.queries_pending_max, options.queries_pending_bytes_max)
            }
        };
        // A query that waits for a change counts too, because any command may wake it.
        let other = match call {
            Call::Apply => (self.callers.pending().queries.count > 0).then_some(Call::Query),
            Call::Query => (self.backlog() > 0).then_some(Call::Apply),
        };
        Conditions {
            now: self.state.now,
            pace: self.meter.capacity(call).pace(),
            other_pace: other.map_or(Duration::ZERO, |other| self.meter.capacity(other).pace()),
            delay,
            request_timeout: options.request_timeout,
            pending_max: Load { count, bytes },
        }
    }

    fn count_refusal(&mut self, call: Call) {
        self.state.refused.requests += 1;
        let pace = self.meter.capacity(call).pace();
        // Commands also wait if the cluster cannot commit. That is no overload of the machine.
        if !pace.is_zero() && (call == Call::Query || self.state.applied < self.state.node.commit())
        {
            self.backpressure.get_or_insert_default().note_refusal(call, pace, &self.state);
        }
    }
}

/// Commands.
impl Driver {
    pub(super) fn held_commands(&self) -> usize {
        self.backpressure.as_deref().map_or(0, Backpressure::held_commands)
    }

    /// Returns how many of `wanted` commands may go to the core now.
    pub(super) fn room_for_commands(&mut self, wanted: usize) -> usize {
        let state = &self.state;
        let backlog = self.backlog();
        // The core then refuses each command, and names the next leader.
        let is_leaving =
            !state.leads() || state.node.transferring().is_some() || state.is_retiring();
        if is_leaving || backlog.saturating_add(wanted) <= WINDOW_MIN {
            return wanted;
        }
        let window = self.meter.capacity(Call::Apply).window(self.pressure().commit_time);
        window.saturating_sub(backlog).min(wanted)
    }

    /// Times the commit of the entries that were appended after `last`, unless an earlier one is being timed.
    pub(super) fn time_commit_after(&mut self, last: LogIndex) {
        if let Some(pressure) = &mut self.backpressure
            && last < self.state.node.last().index
        {
            pressure.timed.get_or_insert((self.state.node.last().index, self.state.now));
        }
    }

    #[cold]
    pub(super) fn hold_command(&mut self, proposal: Proposal) {
        let Proposal { patience, arrived_at, .. } = proposal;
        let ticket = Ticket {
            patience,
            source: source_of(&proposal),
            arrived_at,
            bytes: proposal.draft.encoded().len(),
        };
        let conditions = self.conditions(Call::Apply);
        if let Some(refused) = self.pressure().commands.hold(proposal, ticket, &conditions) {
            self.refuse_command(refused);
        }
    }

    fn refuse_command(&mut self, proposal: Proposal) {
        self.count_refusal(Call::Apply);
        proposal.respond.fail(ProposeError::Busy);
    }

    fn refuse_late_commands(&mut self, conditions: &Conditions) {
        while let Some(late) = self.pressure().commands.take_late(conditions) {
            self.refuse_command(late);
        }
    }

    fn release_commands(&mut self) {
        let conditions = self.conditions(Call::Apply);
        self.refuse_late_commands(&conditions);
        let room = self.room_for_commands(self.held_commands());
        self.append_held(room);
    }

    /// Passes all waiting commands to the core, unless the machine would then need longer than [`FLUSH_MAX`]. An
    /// unknown pace counts as fast, because a caller that proposes and then shuts down expects this order.
    pub(super) fn flush_commands(&mut self) {
        let held = self.held_commands();
        if held > 0 && held <= self.room_within(FLUSH_MAX) {
            self.append_held(held);
        }
    }

    /// Before a shutdown, the only voter takes as many commands as it can, because their callers have no other node.
    pub(super) fn flush_commands_of_sole_voter(&mut self) {
        if self.held_commands() > 0 && self.state.node.configuration().voters().len() == 1 {
            self.append_held(self.room_within(self.state.options.shutdown_timeout));
        }
    }

    fn room_within(&self, time: Duration) -> usize {
        let count = time.as_nanos() / self.meter.capacity(Call::Apply).pace().as_nanos().max(1);
        usize::try_from(count).unwrap_or(usize::MAX).saturating_sub(self.backlog())
    }

    /// Returns the number of entries that the machine has yet to apply.
    fn backlog(&self) -> usize {
        let completed = self.applying.queue.applied().max(self.state.applied);
        usize::try_from(self.state.node.last().index.0.saturating_sub(completed.0))
            .unwrap_or(usize::MAX)
    }

    fn append_held(&mut self, count: usize) {
        if count == 0 || Gate::hold(&self.duties, &self.state).is_some() {
            return;
        }
        let last = self.state.node.last().index;
        let conditions = self.conditions(Call::Apply);
        for _ in 0..count {
            let Some(proposal) = self.pressure().commands.release() else { break };
            self.append(proposal);
            self.refuse_late_commands(&conditions);
        }
        self.time_commit_after(last);
    }
}

fn source_of(proposal: &Proposal) -> Source {
    let connection = proposal.respond.connection().map(Source::Connection);
    let session = Payload::decode(proposal.draft.payload()).ok().and_then(|payload| {
        let Content::InSession { request, .. } = payload.content else { return None };
        Some(Source::Session(request.session))
    });
    match proposal.patience {
        // A greedy client may have many sessions.
        Patience::Client => connection.or(session),
        // All callers at a node share its connection.
        Patience::Forwarded | Patience::Local => session.or(connection),
    }
    .unwrap_or(Source::Other)
}

/// Queries.
impl Driver {
    /// Gives the applier queries that it could answer now, or lets them wait.
    pub(super) fn queue_queries(&mut self, mut queries: Vec<Query>) {
        if queries.is_empty() {
            return;
        }
        let is_behind = self.backpressure.as_ref().is_some_and(|it| it.queries.len() > 0);
        let room = if is_behind { 0 } else { self.room_for_queries(queries.len()) };
        if room < queries.len() {
            let mut plain = 0;
            let is_excess = |query: &mut Query| {
                plain += usize::from(query.is_plain());
                query.is_plain() && plain > room
            };
            queries.extract_if(.., is_excess).for_each(|query| self.hold_query(query));
        }
        self.applying.push_queries(queries);
    }

    fn room_for_queries(&self, wanted: usize) -> usize {
        let unanswered = self.callers.pending().queries.count;
        // After `Busy`, a client of an earlier release would stay with a blocked machine.
        if unanswered <= WINDOW_MIN || self.duties.is_machine_blocked() {
            return wanted;
        }
        // The running query has left the applier's queue, but takes a place in the window.
        let window = self.meter.capacity(Call::Query).window(Duration::ZERO) - 1;
        // If the core's limits hold committed entries back, only a few commands follow each window of queries.
        let window = if self.state.is_behind() { (window / 3).max(1) } else { window };
        if unanswered <= window {
            return wanted;
        }
        window.saturating_sub(self.applying.queue.plain_queries()).min(wanted)
    }

    #[cold]
    fn hold_query(&mut self, query: Query) {
        let source =
            self.callers.queries.connection_of(query.id).map_or(Source::Other, Source::Connection);
        let (patience, arrived_at) = match query.form {
            Form::Value => (Patience::Local, query.arrived_at),
            Form::Encoded(_) => (Patience::Client, self.state.now),
        };
        // The intake limits the bytes of all unanswered queries.
        let ticket = Ticket { patience, source, arrived_at, bytes: 0 };
        let conditions = self.conditions(Call::Query);
        if let Some(refused) = self.pressure().queries.hold(query, ticket, &conditions) {
            self.refuse_query(refused);
        }
    }

    fn refuse_query(&mut self, query: Query) {
        self.count_refusal(Call::Query);
        self.callers.queries.fail([query], &QueryError::Busy);
    }

    fn release_queries(&mut self) {
        let conditions = self.conditions(Call::Query);
        while let Some(late) = self.pressure().queries.take_late(&conditions) {
            // At its deadline, a query times out like any other.
            if conditions.now < late.deadline {
                self.refuse_query(late);
            }
        }
        let held = self.pressure().queries.len();
        let room = if held == 0 { 0 } else { self.room_for_queries(held) };
        let throttle = &mut self.backpressure.get_or_insert_default().queries;
        let released = std::iter::from_fn(|| throttle.release());
        let awaited = released.filter(|query| self.callers.queries.is_awaited(query.id));
        self.applying.push_queries(awaited.take(room).collect());
    }
}
