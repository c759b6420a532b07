//! Phase 4 of a pass: starts the actions of the duties and the effects of the core, publishes the
//! status, and starts the applier.

use std::task::Context;

use raft_core::{Effects, LogIndex, SendSnapshot};

use super::state::Action;
use super::{Driver, Lists};
use crate::error::StopReason;
use crate::replica::applier::{Report, Work};
use crate::transport::Packet;

impl Driver {
    pub(super) fn start_effects(
        &mut self,
        cx: &mut Context<'_>,
        lists: &mut Lists,
    ) -> Result<(), StopReason> {
        self.applying.queue.set_log_time(self.state.log_time());
        let queued_before = self.state.queued;
        let effects = lists.effects.get_or_insert_default();
        self.drain_core(cx, effects);
        if self.io.has_written() {
            // The storage has finished the write at once, so its result needs no pass of its own.
            self.state.now = self.io.now();
            self.take_time_and_write_result()?;
            self.drain_core(cx, effects);
        } else if queued_before < self.state.queued && self.state.is_behind() {
            // The core has committed entries that it has not handed out yet. A second drain lets it start to
            // fetch them from the log.
            self.drain_core(cx, effects);
        }
        self.publish();
        self.applying.follow_disk(&self.state);
        if let Some((applier, until)) = self.applying.take_due(&self.state) {
            self.io.run_applier(applier, until);
            if until.is_some() {
                self.take_applied_at_once(&mut lists.reports)?;
            }
        }
        Ok(())
    }

    /// Takes the reports of an applier that has just run in the driver's task. If all reports are
    /// `Report::Applied`, taking them here saves a further pass.
    fn take_applied_at_once(&mut self, reports: &mut Vec<Report>) -> Result<(), StopReason> {
        // Committed entries in the core, or delayed proposals, may be waiting for this `Report::Applied`.
        // Taking the report here would not hand them on, because only a whole pass does that. So if such
        // entries or proposals exist, the report stays queued, and causes another pass.
        let is_awaited =
            self.state.queued < self.state.node.commit() || self.backpressure.load().count > 0;
        if is_awaited || !self.applying.queue.take_only_applied(reports) {
            return Ok(());
        }
        self.take_reports(reports)?;
        self.state.update_clock();
        self.applying.queue.set_log_time(self.state.log_time());
        self.publish();
        if self.needs_review() {
            self.duties.request_review();
        }
        Ok(())
    }

    pub(super) fn start_actions(&mut self) {
        let io = &mut self.io;
        let id = self.state.node.id();
        for action in self.state.actions.drain(..) {
            match action {
                Action::Send(to, _) if self.hosting.as_ref().is_some_and(|it| it.ignores(to)) => {}
                Action::Send(to, message) => io.send(Packet::Peer { from: id, to, message }),
                Action::SetPeers(peers) => io.transport.set_peers(&peers),
                Action::CheckStorage => io.check_storage(),
                Action::MeasureFreeSpace => io.measure_free_space(),
                Action::LearnAddresses { addresses, dialers } => io.learn(addresses, dialers),
                Action::AskStatus { peer, timeout } => io.ask_status(peer, timeout),
                Action::SetWaitsFor(wait) => io.handle().set_wait_of_driver(wait),
                Action::SendSnapshot { to, transfer, answers } => {
                    let location = self.duties.state_location();
                    let freeze = |sender| self.applying.push(Work::Freeze(sender));
                    io.send_snapshot(to, transfer, answers, location, freeze, &self.state.options);
                }
                Action::SaveBaseline(baseline) => io.save_baseline(baseline),
                Action::SaveBirthTime(file) => io.save(move || file.store()),
                Action::Queue(mut work) => {
                    // A damaged snapshot is replaced even if the state has not changed.
                    if let Work::Snapshot { after } = &mut *work
                        && io.on_host.as_ref().is_some_and(|it| it.needs_new_snapshot())
                    {
                        *after = LogIndex::ZERO;
                    }
                    self.applying.push(*work);
                }
            }
        }
    }

    fn drain_core(&mut self, cx: &mut Context<'_>, effects: &mut Effects) {
        let had_role = self.state.node.role();
        // `follow_disk` must precede the drain. The disk may have caught up with the applier just now, which
        // allows a database commit. After the drain, the applier may again have entries that are not on disk.
        self.applying.follow_disk(&self.state);
        self.state.node.drain(effects);
        self.duties.follow_configuration(&mut self.state);
        if !self.state.actions.is_empty() {
            self.start_actions();
        }
        let state = &mut self.state;
        let duties = &mut self.duties;
        let callers = &mut self.callers;
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } =
            effects;

        if let Some(hosting) = &self.hosting {
            messages.retain(|message| !hosting.ignores(message.to));
        }
        if !messages.is_empty() || self.notices.next_deadline(state) <= state.now {
            duties.messages_leave(messages, state);
            self.notices.pass(messages, state, |envelope| self.io.send(Packet::Raft(envelope)));
        }
        let new_write = write.as_ref().map(|write| write.id);
        if let Some(write) = write.take() {
            state.writing_since = Some(state.now);
            let is_lone = state.lone_writes.includes(&write, state.now);
            self.io.write(write, is_lone);
        }
        duties.drained(new_write, state);

        // The applier gets a snapshot before the entries that follow it, and entries before the
        // queries that must reflect them.
        if let Some(meta) = restore.take() {
            state.queued = meta.last.index;
            callers.passed_by_snapshot(meta.last);
            duties.restore_queued(meta.last, state);
            self.applying.push(Work::Restore(meta));
        }
        if let Some(applies) = applies.take() {
            state.queued = applies.entries.last().map_or(state.queued, |last| last.id.index);
            duties.entries_queued(&applies.entries);
            let with_callers = callers.committed(&applies.entries);
            self.applying.push(Work::Apply(applies, with_callers));
        }
        if !reads.is_empty() {
            reads.drain(..).for_each(|read| callers.take_read(read, state));
        }
        // `Node::handed_out` cannot replace `queued` here: it includes a received snapshot before
        // the applier is told to restore that snapshot.
        let ready = callers.queries.ready(state.queued);
        if !ready.is_empty() {
            self.meter.confirmed(&ready, state.now);
            let (backpressure, mut driver) = self.backpressure();
            backpressure.add_queries(ready, &mut driver);
        }

        let Driver { state, duties, callers, .. } = self;
        if let Some(outcome) = change.take() {
            duties.change_ended(outcome.map_err(Into::into), state, callers);
        }
        self.fetches.start(fetches, state, |fetch| self.io.fetch(fetch));
        if !snapshots.is_empty() || had_role != state.node.role() {
            duties.request_review();
            snapshots.drain(..).for_each(|SendSnapshot { to }| duties.follower_needs_snapshot(to));
        }
        if !state.leads() {
            self.meter.forget_proposals();
        }
        if new_write.is_some() {
            // If the role or the term has changed, the status must show this before the write starts.
            if self.published_role != Some((state.node.role(), state.node.term())) {
                self.publish();
            }
            // The first poll starts the write, so that it overlaps with the rest of the round.
            self.io.poll_write(cx);
        }
    }

    /// Returns whether the node cannot serve because one write or read of its log has taken too long. A lag is no
    /// such sign, because an overload would then make all followers unready.
    ///
    /// The leader's heartbeats cause a pass, and so a call, often enough. A node that hears none is unready anyway.
    fn disk_hangs(&self) -> bool {
        let state = &self.state;
        // A leader steps down at the same limit, unless it is the only voter. It then still answers reads, and no
        // other node could take its commands. A host watches its shared log itself (`host/sleep/beats.rs`).
        if state.leads() || state.settings.is_on_host {
            return false;
        }
        let is_late = |since| state.now.saturating_sub(since) >= state.options.core.write_stall_max;
        // A write that waits for room has another remedy, which `Status::disk_full` names.
        let write_hangs =
            state.writing_since.is_some_and(is_late) && !self.duties.full_disk_blocks_write(state);
        write_hangs || self.fetches.waiting_since().is_some_and(is_late)
    }

    /// Updates the status and the fencing number that the handles of this node read.
    fn publish(&mut self) {
        let state = &self.state;
        let node = &self.state.node;
        self.published_role = Some((node.role(), node.term()));
        self.io.handle().published.change(|status| {
            let before = (status.role, status.term, status.leader);
            let diverged = status.diverged;
            let knew_removal = status.knows_removal;
            status.role = node.role();
            status.term = node.term();
            status.leader = node.leader();
            status.commit = node.commit();
            status.applied = state.applied;
            status.last = node.last();
            status.durable = node.durable();
            status.lost = node.lost();
            status.log_bytes = state.log_bytes;
            status.tail_bytes = node.tail_bytes() as u64;
            status.remembered.update(&state.usage, state.log_time());
            status.refused = state.refused;
            status.version = state.in_force.machine;
            status.library_version = state.in_force.library;
            status.transferring = node.transferring();
            status.counters = *node.counters();
            let silent = self.duties.silent_followers();
            let members_changed =
                status.configuration != *node.configuration() || status.silent != *silent;
            if members_changed {
                status.configuration = node.configuration().clone();
                silent.clone_into(&mut status.silent);
            }
            self.io.publish(status);
            self.backpressure.publish(status);
            self.duties.publish(status, state);
            let changed = before != (status.role, status.term, status.leader);
            if changed {
                tracing::info!(
                    node = %status.id, term = %status.term, role = ?status.role,
                    leader = status.leader.map(|leader| leader.0), "changed"
                );
            }
            changed
                || members_changed
                || diverged != status.diverged
                || knew_removal != status.knows_removal
        });
        self.io.handle().set_disk_hangs(self.disk_hangs(), node.id());
        let leadership = state.leadership();
        if self.published_leadership != leadership {
            self.published_leadership = leadership;
            self.io.handle().fencing_number.set(leadership);
        }
    }
}
