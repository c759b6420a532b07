//! Holds the callers of queries, and the queries that must not be passed to the applier yet.
//!
//! A linearizable query first waits for a read index (diss. §6.4). It then waits until the applier's queue
//! contains the entry at that index, and follows this entry into the queue.
//!
//! Invariant: a query enters the applier's queue only behind the entry at its read index. The applier works
//! in order, so the answer reflects that entry. Suppose that a follower passed a query on as soon as it had
//! the read index. The follower may still lack that entry, so a client could miss a write that was answered
//! before.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::{LogIndex, Read, ReadId, ReadRefused};

use crate::error::QueryError;
use crate::replica::applier::{Query, QueryId};
use crate::replica::intake::Load;
use crate::replica::responder::{Form, Output, QueryCaller};

/// The event that a group of queries waits for.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The entry at this index enters the applier's queue.
    Index(LogIndex),
    /// The core confirms this read.
    Read(ReadId),
    /// The core confirms this read, and the queries then wait for the leader's last entry.
    ReadAndLog(ReadId),
    /// The node has lost its leader, and expects another one soon.
    Leader,
}

/// The caller of one query. `wait_until` and `deadline` are copies of those in the [`Query`].
struct Caller {
    id: QueryId,
    respond: QueryCaller,
    /// The size that counts toward the limit for queries, in bytes.
    len_bytes: usize,
    wait_until: Option<Duration>,
    deadline: Duration,
}

#[derive(Default)]
pub(crate) struct Queries {
    groups: BTreeMap<Stage, Vec<Query>>,
    /// The callers in the order of their ids. Most queries are answered in this order.
    callers: VecDeque<Caller>,
    /// The callers that still wait although a later query was answered.
    overtaken: BTreeMap<QueryId, Caller>,
    load: Load,
    last_id: QueryId,
}

impl Queries {
    /// Returns the number of all callers, and the total size of their queries.
    pub(super) fn load(&self) -> Load {
        self.load
    }

    pub(super) fn next_id(&mut self) -> QueryId {
        self.last_id.0 += 1;
        self.last_id
    }

    pub(super) fn add(&mut self, query: &Query, len_bytes: usize, respond: QueryCaller) {
        let Query { id, wait_until, deadline, .. } = *query;
        self.load = self.load + Load { count: 1, bytes: len_bytes };
        self.callers.push_back(Caller { id, respond, len_bytes, wait_until, deadline });
    }

    pub(crate) fn wait_for_read(&mut self, read: ReadId, queries: Vec<Query>) {
        self.put(Stage::Read(read), queries);
    }

    pub(crate) fn wait_for_read_and_log(&mut self, read: ReadId, lookups: Vec<Query>) {
        self.put(Stage::ReadAndLog(read), lookups);
    }

    /// Takes the core's result for a read, for the lookups among the queries. `last` is the end of the log.
    pub(super) fn take_read_of_lookups(&mut self, read: &Read, last: LogIndex) {
        let Some(lookups) = self.groups.remove(&Stage::ReadAndLog(read.id)) else { return };
        match read.index {
            Ok(_) => self.wait_for_index(last, lookups),
            Err(ReadRefused::TimedOut) => self.fail(lookups, &QueryError::TimedOut),
            Err(ReadRefused::Busy) => self.fail(lookups, &QueryError::Busy),
            Err(ReadRefused::LostLeader | _) => self.fail(lookups, &QueryError::Superseded),
        }
    }

    pub(crate) fn wait_for_index(&mut self, index: LogIndex, queries: Vec<Query>) {
        self.put(Stage::Index(index), queries);
    }

    /// Keeps the queries of local callers for another attempt. Returns those of clients, which repeat a refused
    /// query by themselves.
    pub(super) fn wait_for_leader(&mut self, queries: Vec<Query>) -> Vec<Query> {
        let (local, remote) = queries.into_iter().partition(|query| query.form == Form::Value);
        self.put(Stage::Leader, local);
        remote
    }

    pub(crate) fn take_leaderless(&mut self) -> Vec<Query> {
        self.groups.remove(&Stage::Leader).unwrap_or_default()
    }

    fn put(&mut self, stage: Stage, mut queries: Vec<Query>) {
        if !queries.is_empty() {
            self.groups
                .entry(stage)
                .and_modify(|group| group.append(&mut queries))
                .or_insert(queries);
        }
    }

    /// Takes the core's result for a read: the index that its queries wait for, or a refusal. Returns the queries
    /// if the read has lost its leader.
    pub(crate) fn take_read(&mut self, read: Read) -> Vec<Query> {
        let queries = self.groups.remove(&Stage::Read(read.id)).unwrap_or_default();
        match read.index {
            Ok(index) => self.wait_for_index(index, queries),
            Err(ReadRefused::TimedOut) => self.fail(queries, &QueryError::TimedOut),
            Err(ReadRefused::Busy) => self.fail(queries, &QueryError::Busy),
            Err(ReadRefused::LostLeader | _) => return queries,
        }
        Vec::new()
    }

    /// Removes and returns the queries that wait for an index up to `index`.
    pub(crate) fn ready(&mut self, index: LogIndex) -> Vec<Query> {
        let mut ready = Vec::new();
        while let Some(first) = self.groups.first_entry()
            && *first.key() <= Stage::Index(index)
        {
            match ready.is_empty() {
                true => ready = first.remove(),
                false => ready.append(&mut first.remove()),
            }
        }
        ready
    }

    pub(super) fn answer(&mut self, id: QueryId, output: Result<Output, String>) {
        match (self.take(id), output) {
            (Some(caller), Ok(output)) => caller.deliver(output),
            (Some(caller), Err(problem)) => caller.answer(Err(QueryError::Failed { problem })),
            (None, _) => {}
        }
    }

    pub(crate) fn fail(&mut self, queries: impl IntoIterator<Item = Query>, error: &QueryError) {
        let callers = queries.into_iter().filter_map(|query| self.take(query.id));
        callers.for_each(|caller| caller.answer(Err(error.clone())));
    }

    pub(super) fn fail_one(&mut self, id: QueryId, error: QueryError) {
        if let Some(caller) = self.take(id) {
            caller.answer(Err(error));
        }
    }

    /// Returns whether the caller of a query still waits for its answer.
    pub(crate) fn is_awaited(&self, id: QueryId) -> bool {
        self.caller(id).is_some_and(|caller| !caller.respond.is_gone())
    }

    pub(crate) fn connection_of(&self, id: QueryId) -> Option<usize> {
        self.caller(id)?.respond.connection()
    }

    fn caller(&self, id: QueryId) -> Option<&Caller> {
        let at = self.callers.binary_search_by_key(&id, |caller| caller.id).ok();
        at.and_then(|at| self.callers.get(at)).or_else(|| self.overtaken.get(&id))
    }

    /// Forgets the queries whose callers are gone. If there were any, returns the ids of all other queries, in
    /// ascending order.
    pub(super) fn forget_dropped(&mut self) -> Option<Vec<QueryId>> {
        let mut left = Load::default();
        let mut stays = |caller: &Caller| {
            let is_awaited = !caller.respond.is_gone();
            if is_awaited {
                left = left + Load { count: 1, bytes: caller.len_bytes };
            }
            is_awaited
        };
        self.overtaken.retain(|_, caller| stays(caller));
        self.callers.retain(stays);
        if left.count == self.load.count {
            return None;
        }
        self.load = left;
        let awaited = Vec::from_iter(self.all().map(|caller| caller.id));
        self.groups.retain(|_, group| {
            group.retain(|query| awaited.binary_search(&query.id).is_ok());
            !group.is_empty()
        });
        Some(awaited)
    }

    fn take(&mut self, id: QueryId) -> Option<QueryCaller> {
        let caller = loop {
            if self.callers.front().is_none_or(|first| first.id > id) {
                break self.overtaken.remove(&id)?;
            }
            match self.callers.pop_front()? {
                first if first.id == id => break first,
                first => self.overtaken.insert(first.id, first),
            };
        };
        self.load.count -= 1;
        self.load.bytes -= caller.len_bytes;
        Some(caller.respond)
    }

    /// Returns whether any query's wait for the machine to become ready has expired since the last call.
    pub(super) fn end_waits(&mut self, now: Duration) -> bool {
        let mut has_ended = false;
        for caller in self.callers.iter_mut().chain(self.overtaken.values_mut()) {
            if caller.wait_until.is_some_and(|until| until <= now) {
                caller.wait_until = None;
                has_ended = true;
            }
        }
        has_ended
    }

    /// Answers the callers whose deadline has passed. Returns the next deadline or end of a wait.
    pub(super) fn sweep(&mut self, now: Duration) -> Option<Duration> {
        self.fail_until(now, &QueryError::TimedOut);
        self.all().map(|caller| caller.wait_until.unwrap_or(caller.deadline)).min()
    }

    /// Ends all queries, because this node was removed and gets no more entries. The error makes clients and
    /// subscriptions try another node.
    pub(crate) fn send_elsewhere(&mut self) {
        self.fail_until(Duration::MAX, &QueryError::NotLeader { leader: None });
    }

    /// Tells all callers that the node has stopped.
    pub(super) fn stop(&mut self) {
        self.fail_until(Duration::MAX, &QueryError::Stopped);
    }

    fn fail_until(&mut self, time: Duration, error: &QueryError) {
        self.groups.retain(|_, group| {
            group.retain(|query| query.deadline > time);
            !group.is_empty()
        });
        let late = self.all().filter(|caller| caller.deadline <= time);
        for id in late.map(|caller| caller.id).collect::<Vec<_>>() {
            if let Some(caller) = self.take(id) {
                caller.answer(Err(error.clone()));
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        self.callers.shrink_to_fit();
        if self.load.count == 0 {
            // An empty `BTreeMap` keeps the memory of its root until it is cleared.
            self.groups.clear();
            self.overtaken.clear();
        }
    }

    fn all(&self) -> impl Iterator<Item = &Caller> {
        self.overtaken.values().chain(&self.callers)
    }
}

#[cfg(test)]
mod tests;
