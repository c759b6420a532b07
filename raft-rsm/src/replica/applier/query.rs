//! Answers queries. A query may wait until the machine is ready for it ([`crate::StateMachine::is_ready`]).
//! The poll of a subscription also waits for a state that its subscriber has not seen: see `subscription.rs`.
//!
//! If the machine's database has a [`crate::Reader`], that reader answers the queries that never wait, on
//! other threads. If the database also uses a [`crate::ReadScope`], the reader also answers the queries that
//! may wait.

use std::cell::Cell;
use std::cmp::Ordering;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::{io, mem};

use raft_core::LogIndex;

use super::failure::evidence_of;
use super::stopwatch::count_read;
use super::{Answer, Applier, Query, QueryId, Queue, report_panic};
use crate::panics::{Panic, describe};
use crate::replica::machine::{Object, Reader, Value};
use crate::replica::responder::Form;
use crate::runtime::Job;
use crate::storage::Evidence;
use crate::subscription::{Position, digest};
use crate::user_types::check::Unfit;
use crate::user_types::encode::Encode;
use crate::versions;

/// The result of a poll. Its serialized form is that of [`crate::subscription::Polled`].
pub(crate) struct PollResult {
    pub(crate) position: Position,
    pub(crate) answer: Option<Value>,
}

impl Object for PollResult {
    fn check_in(&self, version: u32) -> Result<(), Unfit> {
        self.answer.as_ref().map_or(Ok(()), |answer| answer.check_in(version))
    }
}

impl Encode for PollResult {
    fn append_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<()> {
        (self.position, self.answer.as_ref().map(|_| ())).append_to(buffer)?;
        self.answer.as_ref().map_or(Ok(()), |answer| answer.append_to(buffer))
    }
}

/// Decides whether a panic in a query means that the machine's database is damaged.
#[derive(Copy, Clone)]
pub(super) enum PanicRule {
    NoDatabase,
    /// The database has failed if the payload of the panic is an [`io::Error`].
    Marked,
    /// Each panic may mean that the database has failed.
    Unmarked,
}

/// Ends a query after a panic, and stops the node if its database may have failed.
///
/// The client usually gets a final error, because the same query could make every node panic. But if the
/// database has certainly failed, the query is not to blame. The client then only learns that the node has
/// stopped, and tries another node.
#[cold]
fn fail(queue: &Queue, id: QueryId, panic: Panic, rule: PanicRule) {
    let (is_final, stops) = match rule {
        PanicRule::NoDatabase => (true, false),
        PanicRule::Marked if panic.is::<io::Error>() => (false, true),
        PanicRule::Marked => (true, false),
        PanicRule::Unmarked => (evidence_of(&panic) != Some(Evidence::Proof), true),
    };
    if !stops {
        queue.record_panic(&panic, describe("a query", &panic));
    }
    if is_final {
        queue.answer(Answer::Query(id, Err(describe("the query", &panic))), true);
    }
    if stops {
        report_panic(queue, " in a query", panic);
    }
}

impl Applier {
    pub(super) fn query(&mut self, query: Query) {
        let may_wait =
            query.wait_until.is_some_and(|until| until > self.shared.tasks.runtime.now());
        let [from, to] = [self.changed_at, self.applied.index].map(|it| self.machine_index(it));
        let is_current = |it: Position| it.digest.is_some() && (from..=to).contains(&it.index);
        match may_wait {
            true if query.seen.is_some_and(is_current) => self.waiting.push(query),
            true => self.answer_if_ready(query, LogIndex::ZERO),
            false => self.answer_query(query),
        }
    }

    fn answer_if_ready(&mut self, query: Query, since: LogIndex) {
        match self.guarded(query.id, || self.is_ready(&query, since)) {
            Some(true) => self.answer_query(query),
            Some(false) => self.waiting.push(query),
            None => {}
        }
    }

    /// Calls the machine for the query `id`. Returns `None` if a panic has ended the query.
    #[inline(always)]
    fn guarded<T>(&self, id: QueryId, call: impl FnOnce() -> T) -> Option<T> {
        let failed = |panic| fail(&self.shared.queue, id, panic, self.panic_rule());
        catch_unwind(AssertUnwindSafe(call)).map_err(failed).ok()
    }

    /// Answers a query on another thread. The database must have committed all entries that the answer must
    /// reflect.
    pub(super) fn pass_to_reader(&self, query: Query, reader: Reader) {
        if !self.shared.queue.push_read(query) {
            return;
        }
        let queue = Arc::clone(&self.shared.queue);
        let metrics = Arc::clone(&self.shared.metrics);
        let runtime = Arc::clone(&self.shared.tasks.runtime);
        let rule = self.panic_rule();
        let has_scope = self.uses_read_scopes();
        self.shared.tasks.spawn_job(Job::Query, move || {
            while let Some((query, time)) = queue.next_read() {
                let began_at = query.is_plain().then(|| runtime.now());
                let Query { id, value, form, seen, .. } = query;
                let output = || {
                    let (answer, index) = match has_scope {
                        true => queue.in_scope(id, seen.is_some(), || reader(value, time)),
                        false => (reader(value, time), None),
                    };
                    let version = queue.committed_version();
                    let answer = match seen {
                        // `index` is `None` if the query has opened no read view. The answer then describes a
                        // failure of this node, and not the state. So the answer is dropped, and the
                        // subscriber's poll times out.
                        Some(seen) => Value::new(compare(answer?, index?, seen, form, version)),
                        None => answer?,
                    };
                    Some(form.output(answer, version))
                };
                let output = catch_unwind(AssertUnwindSafe(output));
                if let Some(began_at) = began_at {
                    count_read(&metrics, queue.applied(), began_at, runtime.now());
                }
                match output {
                    Ok(Some(output)) => queue.answer(Answer::Query(id, output), true),
                    Ok(None) => {}
                    Err(panic) => fail(&queue, id, panic, rule),
                }
            }
        });
    }

    /// Answers the waiting queries for which the machine has become ready since the last call.
    pub(super) fn answer_ready_queries(&mut self) {
        if self.changed_at <= self.waited_for {
            return;
        }
        let since = mem::replace(&mut self.waited_for, self.applied.index);
        let since = self.machine_index(since);
        let mut waiting = mem::take(&mut self.waiting);
        // A query that panics in `is_ready` is removed from `waiting` too. But `guarded` has already handled
        // the panic, so the filter keeps that query out of `ready`. The iterator is lazy: the filter sees each
        // query right after `ends_wait` has set `has_failed` for it.
        let has_failed = Cell::new(false);
        let ends_wait = |query: &mut Query| {
            let is_ready = self.guarded(query.id, || self.is_ready(query, since));
            has_failed.set(is_ready.is_none());
            is_ready != Some(false)
        };
        let ready = Vec::from_iter(waiting.extract_if(.., ends_wait).filter(|_| !has_failed.get()));
        for query in ready {
            self.answer_query(query);
        }
        self.waiting = waiting;
    }

    /// Answers the queries whose wait is over, and forgets those whose callers have timed out.
    pub(super) fn end_waits(&mut self) {
        let now = self.shared.tasks.runtime.now();
        let mut waiting = mem::take(&mut self.waiting);
        let ended = waiting.extract_if(.., |query| query.wait_until <= Some(now));
        ended.filter(|query| query.deadline > now).for_each(|query| self.answer_query(query));
        waiting.shrink_to(2 * waiting.len());
        self.waiting = waiting;
    }

    /// Converts a log index into the index that the machine sees in `Context::index`.
    pub(super) fn machine_index(&self, index: LogIndex) -> LogIndex {
        LogIndex(index.0.saturating_add(self.skipped))
    }

    fn is_ready(&self, query: &Query, since: LogIndex) -> bool {
        let Some(seen) = query.seen else { return self.machine.is_ready(&query.value, since) };
        match self.machine_index(self.applied.index).cmp(&seen.index) {
            // The subscriber's index is beyond the last applied entry, so it must come from another cluster.
            // The poll is answered at once, so that the subscriber notices the mismatch.
            Ordering::Less => true,
            // The subscriber has seen this state, so the poll waits. The exception is a subscriber that has
            // resumed with `Subscription::after`: such a subscriber lacks the digest of the answer, so the
            // poll returns the digest at once.
            Ordering::Equal => seen.digest.is_none(),
            Ordering::Greater => self.machine.is_ready(&query.value, since.max(seen.index)),
        }
    }

    fn answer_query(&mut self, query: Query) {
        let has_reader =
            self.uses_read_scopes() && self.has_reader() && self.machine.knows(&query.value);
        // A poll needs the reader only if the machine is ready, because otherwise it has no new answer.
        match has_reader && self.is_ready(&query, LogIndex::ZERO) {
            true => self.after_next_commit(query),
            false => self.answer_here(query),
        }
    }

    /// Answers a query from the machine, between two commands.
    pub(super) fn answer_here(&self, query: Query) {
        let id = query.id;
        let form = query.form;
        let output = self.guarded(id, || {
            let answer = match query.seen {
                None => self.run_query(id, query.value)?,
                Some(seen) => Value::new(self.poll(query, seen)),
            };
            Some(form.output(answer, self.version))
        });
        if let Some(output) = output.flatten() {
            self.answer(Answer::Query(id, output));
        }
    }

    fn run_query(&self, id: QueryId, query: Value) -> Option<Value> {
        let queue = &self.shared.queue;
        let run = || self.machine.query_with_time(query, self.time.max(queue.log_time()));
        if self.uses_read_scopes() { queue.in_scope(id, false, run).0 } else { run() }
    }

    fn poll(&self, query: Query, seen: Position) -> PollResult {
        let index = self.machine_index(self.applied.index);
        let is_ready = self.is_ready(&query, LogIndex::ZERO);
        let Some(answer) = is_ready.then(|| self.run_query(query.id, query.value)).flatten() else {
            return PollResult { position: Position { index, ..seen }, answer: None };
        };
        compare(answer, index, seen, query.form, self.version)
    }
}

/// Builds a poll's result. `answer` is the query's answer at `index`, and `active` is the version in force.
fn compare(answer: Value, index: LogIndex, seen: Position, form: Form, active: u32) -> PollResult {
    let mut bytes = Vec::new();
    // The digest covers the bytes that the subscriber would get. So if a new machine version comes into force
    // and adds a field to these bytes, the answer counts as changed.
    let written = match form {
        Form::Value => answer.append_to(&mut bytes),
        Form::Encoded(version) => {
            versions::write_in(version.min(active), || answer.append_to(&mut bytes)).0
        }
    };
    // An answer that cannot be serialized counts as changed at each index.
    let digest = Some(written.map_or(index.0, |()| digest(&bytes)));
    let is_new = index > seen.index && digest != seen.digest;
    PollResult { position: Position { index, digest }, answer: is_new.then_some(answer) }
}
