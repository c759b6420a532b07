//! Drains the core, and starts its effects: writes, messages, restores, applies, reads and
//! snapshot transfers. All of them start in the same round. The restore of a snapshot is queued
//! before the entries that follow the snapshot.

use std::sync::Arc;
use std::task::Context;

use raft_core::{
    Applies, Effects, Fetch, Fetched, LogIndex, Read, ReadRefused, Role, SendSnapshot,
    SnapshotMeta, Write,
};

use super::{Driver, Writing};
use crate::error::QueryError;
use crate::replica::intake::Completion;
use crate::replica::queries::PendingQuery;
use crate::replica::work_queue::Work;
use crate::sync::lock;

/// Old entries are read in runs of this size. The applier works on one run while the next is read.
/// A short run stays in the processor's cache until it is applied.
const FETCH_BYTES_MAX: usize = 1024 * 1024;
const FETCH_ENTRIES_MAX: u64 = 2048;

impl Driver {
    pub(super) fn carry_out(&mut self, cx: &mut Context<'_>, effects: &mut Effects) {
        self.node.drain(effects);
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } =
            effects;
        self.send(messages);
        let new = write.as_ref().map(|write| write.id);
        if let Some(write) = write.take() {
            self.write(write);
        }
        self.snapshots.compaction.drained(new, self.writing.is_some(), self.log_bytes);
        if let Some(meta) = restore.take() {
            self.restore(meta);
        }
        if let Some(applies) = applies.take() {
            self.apply(applies);
        }
        for read in reads.drain(..) {
            self.answer_read(read);
        }
        self.hand_over_queries();
        if let Some(outcome) = change.take() {
            self.membership_changed(outcome);
        }
        if !fetches.is_empty() || !self.fetches_later.is_empty() {
            self.fetches_later.extend(fetches.drain(..));
            self.fetch_what_waits();
        }
        if self.node.role() != Role::Leader {
            // The core forgets all transfers when it loses the leadership, so the driver ends them
            // too.
            self.snapshots.clear_transfers();
            self.meter.forget_proposals();
        }
        for SendSnapshot { to } in snapshots.drain(..) {
            self.snapshots.queue_transfer(to);
        }
        self.begin_transfers();
        if new.is_some() {
            // The status shows a new role before the node writes in that role.
            self.publish();
            // The first poll starts the write, so that it overlaps with the rest of the round.
            self.poll_write(cx);
        }
    }

    /// Starts a write. The event loop polls the write itself instead of starting a task for it.
    /// This saves a switch between tasks at the end of each write.
    fn write(&mut self, write: Write) {
        let id = write.id;
        let entry_bytes = write.entries.cost_bytes() as u64;
        let storage = Arc::clone(&self.parts.storage);
        let done = Box::pin(async move { storage.write(write).await });
        self.writing = Some(Writing { id, since: self.now, entry_bytes, done });
    }

    fn restore(&mut self, meta: SnapshotMeta) {
        self.waiters.passed_by_snapshot(meta.last);
        // The snapshot replaces entries in the applier's queue. They are not applied one by one, so
        // there is no response for the callers that wait for them.
        lock(&self.handed_out).passed_by_snapshot(meta.last);
        self.queued_up_to = meta.last.index;
        self.snapshots.restoring(meta.last, self.now);
        self.work.push_restore(meta);
        self.batching.has_urgent_work = true;
    }

    fn apply(&mut self, applies: Applies) {
        self.batching.has_entries = true;
        self.batching.has_urgent_work |=
            self.waiters.hand_over(&applies.entries, &mut lock(&self.handed_out));
        if let Some(last) = applies.entries.last() {
            self.queued_up_to = last.id.index;
        }
        self.snapshots.handed_out(&applies.entries);
        self.work.push(Work::Apply(applies));
    }

    fn answer_read(&self, read: Read) {
        let mut queries = lock(&self.queries);
        match read.index {
            Ok(index) => queries.confirmed(read.id, index),
            Err(ReadRefused::TimedOut) => queries.refused(read.id, &QueryError::TimedOut),
            Err(ReadRefused::Busy) => queries.refused(read.id, &QueryError::Busy),
            Err(ReadRefused::LostLeader | _) => {
                queries.refused(read.id, &QueryError::Superseded);
            }
        }
    }

    /// Gives the applier the queries that it can answer once it has finished its current queue,
    /// because the state then contains the entry at their read index. The core's `Node::handed_out`
    /// cannot be used for this check: it includes a received snapshot before the applier is told to
    /// restore that snapshot.
    fn hand_over_queries(&mut self) {
        let ready = lock(&self.queries).ready(self.queued_up_to);
        if !ready.is_empty() {
            self.meter.confirmed(&ready, self.now);
            self.answer(ready);
        }
    }

    /// Queues queries for the applier, behind all work that is queued already.
    pub(super) fn answer(&mut self, asked: Vec<PendingQuery>) {
        if !asked.is_empty() {
            self.work.push_answer(|group| lock(&self.queries).hand_to_machine(asked, group));
            self.batching.has_urgent_work = true;
        }
    }

    /// Starts reads of log entries that the core no longer keeps in memory, at most
    /// `Options::reads_at_once_max` at a time. Queued reads whose entries the core no longer needs
    /// are dropped, so that they do not pile up when leaders change while a disk hangs.
    pub(super) fn fetch_what_waits(&mut self) {
        while self.fetching < self.options.reads_at_once_max
            && let Some(fetch) = self.fetches_later.pop_front()
        {
            if self.node.awaits_fetch(fetch.id) {
                self.fetching += 1;
                self.fetch(fetch);
            }
        }
        let node = &self.node;
        self.fetches_later.retain(|fetch| node.awaits_fetch(fetch.id));
    }

    fn fetch(&self, fetch: Fetch) {
        let storage = Arc::clone(&self.parts.storage);
        let intake = Arc::clone(&self.parts.intake);
        let task = async move {
            let Fetch { id, first, last, bytes_max } = fetch;
            let last = last.min(LogIndex(first.0.saturating_add(FETCH_ENTRIES_MAX - 1)));
            let result = match storage.read(first, last, bytes_max.min(FETCH_BYTES_MAX)).await {
                Ok(Some(entries)) => Ok(Fetched::Entries(entries)),
                Ok(None) => Ok(Fetched::Compacted),
                Err(error) => Err(error),
            };
            intake.complete(Completion::Fetched { id, result });
        };
        self.tasks.spawn(&*self.parts.runtime, "fetch", task);
    }
}
