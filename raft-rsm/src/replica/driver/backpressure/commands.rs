//! Takes a command from the batch to the log. A command without room in the window goes through the throttle.

use std::time::Duration;

use super::gate::Gate;
use super::throttle::{Caller, Source, Ticket};
use super::window::{Progress, WINDOW_MIN};
use super::{Backpressure, DriverParts, memory_bytes};
use crate::codec::payload::{Content, Draft, Payload};
use crate::deduplication::SessionRequest;
use crate::error::ProposeError;
use crate::replica::driver::state::State;
use crate::replica::intake::Load;
use crate::replica::metrics::Call;
use crate::replica::request::Patience;
use crate::replica::responder::Proposer;

pub(crate) struct Proposal {
    pub(crate) draft: Draft,
    pub(crate) respond: Proposer,
    pub(crate) patience: Patience,
    /// When the driver took the proposal, on the runtime's clock. For a forwarded proposal that has waited
    /// elsewhere, this is earlier by that wait, because the caller's time limit has run since then.
    pub(crate) arrived_at: Duration,
}

impl Proposal {
    pub(super) fn len_bytes(&self) -> usize {
        self.draft.encoded().len()
    }

    /// Opening a session gives the machine no work, and says nothing about the cost of commands.
    pub(super) fn needs_room(&self) -> bool {
        matches!(self.respond, Proposer::Command(_)) || !self.draft.opens_session()
    }

    fn ticket(&self) -> Ticket {
        let Proposal { patience, arrived_at, .. } = *self;
        let connection = self.respond.connection().map(Source::Connection);
        let session = Payload::decode(self.draft.payload()).ok().and_then(|payload| {
            // A session must not be closed ahead of its waiting commands.
            let (Content::InSession { request: SessionRequest { session, .. }, .. }
            | Content::Close(session)) = payload.content
            else {
                return None;
            };
            Some(Source::Session(session))
        });
        let source = match patience {
            // A greedy client may have many sessions.
            Patience::Client => connection.or(session),
            // All callers at a node share its connection.
            Patience::Relayed | Patience::Forwarded | Patience::Local => session.or(connection),
        };
        Ticket { caller: Caller { patience, source }, arrived_at, bytes: self.len_bytes() }
    }
}

impl Backpressure {
    pub(crate) fn add_command(&mut self, proposal: Proposal, state: &State) {
        if self.pressure.as_ref().is_some_and(|it| it.awaits_shutdown()) {
            return proposal.respond.fail(ProposeError::Stopped);
        }
        self.batch.push(proposal, state);
    }

    /// Releases the batch and the large commands, if they are due.
    pub(crate) fn release_due(&mut self, driver: &mut DriverParts<'_>) {
        if self.batch.is_due(driver.state) {
            self.release_batch(driver);
        }
        if self.batch.add_due_large(self.throttled_commands(), driver.state) {
            self.release_batch(driver);
        }
    }

    /// Releases the batch and the large commands at once. Returns whether no command waits any more.
    pub(crate) fn release_all(&mut self, driver: &mut DriverParts<'_>) -> bool {
        self.batch.add_all_large();
        if self.batch.load().count > 0 {
            self.release_batch(driver);
        }
        self.throttled_commands() == 0
    }

    pub(super) fn release_batch(&mut self, driver: &mut DriverParts<'_>) {
        let is_ready = Gate::hold(driver.duties, driver.state).is_none();
        let wanted = if self.throttled_commands() > 0 { 0 } else { self.batch.wanted_room() };
        let mut room = self.room_for_commands(wanted, driver);
        while let Some(mut proposal) = self.batch.pop(driver.state) {
            let shared_bytes = self.unused.prepare(&mut proposal.draft);
            let is_free = is_ready && !proposal.needs_room();
            let is_appended = if is_free || room > 0 {
                self.append(proposal, driver)
            } else {
                self.throttle_command(proposal, driver);
                false
            };
            room -= usize::from(is_appended && !is_free);
            self.unused.count(shared_bytes, is_appended);
        }
    }

    pub(super) fn throttled_commands(&self) -> usize {
        self.pressure.as_ref().map_or(0, |it| it.commands.load.count)
    }

    pub(super) fn release_commands(&mut self, driver: &mut DriverParts<'_>) {
        let mut room = self.room_for_commands(self.throttled_commands(), driver);
        while room > 0
            && let Some(proposal) = self.pressure().commands.release()
        {
            room -= usize::from(self.append(proposal, driver));
        }
    }

    /// Returns how many of `wanted` commands may go to the core now.
    fn room_for_commands(&mut self, wanted: usize, driver: &DriverParts<'_>) -> usize {
        let state = &*driver.state;
        if wanted == 0 || Gate::hold(driver.duties, state).is_some() {
            return 0;
        }
        let (completed, backlog) = driver.entries();
        // The core then refuses each command, and names the next leader.
        if is_leaving(state) || backlog.saturating_add(wanted) <= WINDOW_MIN {
            return wanted;
        }
        let pressure = self.pressure();
        let capacity = driver.meter.capacity(Call::Apply);
        let delay = pressure.commit_time.usual;
        let progress = Progress { now: state.now, completed, backlog, capacity, delay };
        pressure.command_window.grant(wanted, progress, |size| size)
    }

    /// Returns whether the proposal has become an entry.
    #[inline(always)]
    fn append(&mut self, proposal: Proposal, driver: &mut DriverParts<'_>) -> bool {
        let Proposal { draft, respond, patience, arrived_at } = proposal;
        match self.gate.append(draft, driver.duties, driver.state) {
            Ok(id) => {
                driver.meter.proposed(id.index, arrived_at);
                driver.callers.add_proposal(id, respond, driver.state);
                if let Some(pressure) = &mut self.pressure {
                    pressure.commit_time.appended(id.index, driver.state.now);
                    pressure.logged_hold = None;
                    if patience == Patience::Forwarded {
                        pressure.commands.in_log.get_or_insert((id.index, arrived_at));
                    }
                }
                true
            }
            Err(error) => {
                respond.fail(error);
                false
            }
        }
    }

    /// Lets a command wait, if there is memory for it. The intake has already checked the node's own limits.
    #[cold]
    fn throttle_command(&mut self, proposal: Proposal, driver: &mut DriverParts<'_>) {
        let ticket = proposal.ticket();
        let throttle = &mut self.pressure().commands;
        let load = throttle.load + Load { count: 1, bytes: ticket.bytes };
        let State { options, settings, .. } = &*driver.state;
        let usable = |max| throttle.usable_part(max, &ticket);
        let fits = load.count <= usable(options.requests_pending_max)
            && (load.count == 1 || load.bytes <= usable(options.requests_pending_bytes_max))
            && memory_bytes(load) <= usable(settings.waiting_bytes_max);
        match fits {
            true => throttle.push(proposal, ticket),
            false => self.refuse_command(proposal, driver),
        }
    }

    pub(super) fn refuse_late_commands(&mut self, driver: &mut DriverParts<'_>) {
        // The successor of a stalled leader probably stalls too, and cannot know how long a command has waited here.
        let is_hurried = is_leaving(driver.state) && driver.duties.is_machine_blocked();
        for late in self.pressure().commands.take_late(driver.state, is_hurried) {
            self.refuse_command(late, driver);
        }
    }

    fn refuse_command(&mut self, proposal: Proposal, driver: &mut DriverParts<'_>) {
        match Gate::hold(driver.duties, driver.state) {
            Some(hold) => hold.log_once(&mut self.pressure().logged_hold, driver.state),
            None => self.pressure().report.count_refusal(Call::Apply, driver),
        }
        proposal.respond.fail(ProposeError::Busy);
    }
}

pub(super) fn is_leaving(state: &State) -> bool {
    !state.leads() || state.node.transferring().is_some() || state.is_retiring()
}

impl DriverParts<'_> {
    /// Returns the index of the last entry that the machine has completed, and the number of entries after it.
    pub(super) fn entries(&self) -> (u64, usize) {
        let completed = self.applying.queue.applied().max(self.state.applied).0;
        let backlog = self.state.node.last().index.0.saturating_sub(completed);
        (completed, usize::try_from(backlog).unwrap_or(usize::MAX))
    }
}
