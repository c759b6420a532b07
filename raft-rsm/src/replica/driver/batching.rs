//! Delays work under load, so that it is done in batches (`Options::batch_delay_max`). The entries of
//! a batch share syncs, messages and switches of threads.

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use raft_core::{Envelope, Message, Role};

use super::Driver;
use super::large::Turns;
use crate::codec::payload::{Draft, UnusedBytes};
use crate::error::ProposeError;
use crate::replica::intake::shrink_after_burst;
use crate::replica::machine::Value;
use crate::replica::responder::{Proposer, Responder};
use crate::sync::lock;
use crate::transport::Packet;

/// A larger batch of proposals would be no cheaper for each byte.
const HELD_BYTES_MAX: usize = 256 * 1024;

/// A proposal with its caller.
pub(super) struct Proposal {
    pub(super) draft: Draft,
    pub(super) respond: Proposer,
    /// When the driver took the proposal, on the runtime's clock.
    pub(super) arrived_at: Duration,
}

/// The delayed work. All times are on the runtime's clock.
#[derive(Default)]
pub(super) struct Batching {
    /// The proposals that the core has not got yet.
    proposals: Vec<Proposal>,
    large: Turns<Proposal>,
    proposal_bytes: usize,
    propose_at: Duration,
    waste: UnusedBytes,
    /// Messages that carry only the commit index, at most one for each peer.
    notices: Vec<Envelope>,
    notify_at: Duration,
    /// Whether entries were queued for the applier since its last start.
    pub(super) has_entries: bool,
    /// Whether the applier must start at once. Only entries without callers can wait.
    pub(super) has_urgent_work: bool,
    apply_at: Duration,
    /// An empty list that is swapped with `Waiters::answered`, so that both keep their memory.
    answered: Vec<(Responder<Value, ProposeError>, Value)>,
}

impl Batching {
    pub(super) fn proposals_len(&self) -> usize {
        self.proposals.len() + self.large.len()
    }

    pub(super) fn next_deadline(&self) -> Duration {
        let when = |waits: bool, at| if waits { at } else { Duration::MAX };
        when(!self.proposals.is_empty(), self.propose_at)
            .min(when(!self.notices.is_empty(), self.notify_at))
            .min(when(self.has_entries, self.apply_at))
            .min(self.large.next_deadline())
    }

    pub(super) fn stop(&mut self) {
        for Proposal { respond, .. } in self.proposals.drain(..).chain(self.large.take_all()) {
            respond.fail(ProposeError::Stopped);
        }
    }
}

impl Driver {
    fn delayed(&self) -> Duration {
        self.now.saturating_add(self.options.batch_delay_max)
    }

    /// Whether proposals wait for the previous batch.
    fn holds_proposals(&self) -> bool {
        self.writing.is_some()
            && self.now < self.batching.propose_at
            && self.batching.proposal_bytes < HELD_BYTES_MAX
    }

    pub(super) fn gather(&mut self, draft: Draft, respond: Proposer) {
        let bytes = draft.encoded().len();
        let proposal = Proposal { draft, respond, arrived_at: self.now };
        match self.options.large_command_bytes {
            Some(large) if bytes >= large => {
                return self.batching.large.push(proposal, bytes, self.now);
            }
            Some(_) => self.batching.large.short_arrived(self.now),
            None => {}
        }
        self.batching.proposal_bytes += proposal.draft.overhead() + bytes;
        self.batching.proposals.push(proposal);
    }

    pub(super) fn propose_if_due(&mut self) {
        if !self.batching.proposals.is_empty() && !self.holds_proposals() {
            self.propose_gathered();
        }
        let due = self.batching.large.take_due(self.applied, self.node.last().index, self.now);
        if !due.is_empty() {
            self.batching.proposals.extend(due);
            self.propose_gathered();
        }
    }

    /// Passes all delayed proposals to the core, so that they precede the next operation.
    pub(super) fn propose_all(&mut self) {
        self.batching.proposals.extend(self.batching.large.take_all());
        self.propose_gathered();
    }

    fn propose_gathered(&mut self) {
        let mut proposals = mem::take(&mut self.batching.proposals);
        for mut proposal in proposals.drain(..) {
            let (len, last) = (self.batching.waste.prepare(&mut proposal.draft), self.node.last());
            self.propose(proposal);
            self.batching.waste.count(len, self.node.last() != last);
        }
        shrink_after_burst(&mut proposals);
        self.batching.proposals = proposals;
        (self.batching.proposal_bytes, self.batching.propose_at) = (0, self.delayed());
    }

    /// Sends messages. A notice of the commit index waits, because the next entries carry it too.
    pub(super) fn send(&mut self, messages: &mut Vec<Envelope>) {
        let (notices, transport) = (&mut self.batching.notices, &self.parts.transport);
        for envelope in messages.drain(..) {
            let waiting = notices
                .iter()
                .position(|notice| notice.to == envelope.to)
                .map(|at| notices.remove(at));
            if let Message::Heartbeat { round: None, .. } = envelope.message {
                notices.push(envelope);
                continue;
            }
            let has_commit = matches!(
                envelope.message,
                Message::AppendEntries { .. } | Message::Heartbeat { .. }
            );
            if let Some(notice) = waiting.filter(|_| !has_commit) {
                transport.send(Packet::Raft(notice));
            }
            transport.send(Packet::Raft(envelope));
        }
        if !notices.is_empty() && self.now >= self.batching.notify_at {
            self.send_notices();
        }
    }

    pub(super) fn send_notices(&mut self) {
        for notice in self.batching.notices.drain(..) {
            self.parts.transport.send(Packet::Raft(notice));
        }
        self.batching.notify_at = self.delayed();
    }

    /// Whether the core holds back entries that the applier could apply.
    pub(super) fn is_behind(&self) -> bool {
        self.queued_up_to < self.node.commit().min(self.node.durable())
    }

    /// Starts the applier, unless it runs or its work can wait.
    pub(super) fn start_applier(&mut self) {
        let can_wait = self.node.role() == Role::Follower
            && self.now < self.batching.apply_at
            && !self.is_behind();
        if !mem::take(&mut self.batching.has_urgent_work)
            && (!self.batching.has_entries || can_wait)
        {
            return;
        }
        (self.batching.has_entries, self.batching.apply_at) = (false, self.delayed());
        let Some((mut applier, entries)) = self.work.wake() else { return };
        let items = entries.map(|entries| entries + lock(&self.queries).load().count);
        if items.is_some_and(|items| applier.expects(items) < self.options.apply_inline_max) {
            let until = self.now.saturating_add(self.options.apply_inline_max.saturating_mul(2));
            applier = match catch_unwind(AssertUnwindSafe(|| applier.run(Some(until)))) {
                Ok(Some(late)) => late,
                Ok(None) => return,
                // The next round stops the node. The runtime gets the panic outside of this task.
                Err(panic) => {
                    return self
                        .tasks
                        .spawn_blocking(&*self.parts.runtime, "panic", || resume_unwind(panic));
                }
            };
        }
        self.tasks.spawn_blocking(&*self.parts.runtime, "apply", || drop(applier.run(None)));
    }

    /// Gives local callers the responses that the applier has left for them, and returns their number.
    pub(super) fn pass_responses(&mut self) -> usize {
        let answered = &mut self.batching.answered;
        mem::swap(answered, &mut lock(&self.handed_out).answered);
        let count = answered.len();
        for (respond, response) in answered.drain(..) {
            respond.answer(Ok(response));
        }
        shrink_after_burst(answered);
        count
    }
}
