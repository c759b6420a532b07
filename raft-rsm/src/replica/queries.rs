//! Queries that wait for their answers. A query first waits for a read index, which makes its
//! answer linearizable (diss. §6.4), then until the state contains the entry at that index, and
//! then until the machine answers. [`Queries`] keeps the callers all the time, so that each caller
//! gets an error at its deadline.
//!
//! The applier applies entries and answers queries one after the other, in the order of its queue.
//! A query is queued behind the entries that its answer must contain, so the machine needs no lock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::{LogIndex, ReadId};

use crate::error::QueryError;
use crate::replica::intake::Load;
use crate::replica::machine::Value;
use crate::replica::responder::Responder;

/// A query with its caller.
pub(crate) struct PendingQuery {
    pub(crate) query: Value,
    pub(crate) respond: Responder<Value, QueryError>,
    /// The size that counts toward the limit for queries, in bytes.
    pub(crate) len_bytes: usize,
    /// When the driver took the query, on the runtime's clock.
    pub(crate) arrived_at: Duration,
    /// When the query times out, on the runtime's clock.
    pub(crate) deadline: Duration,
    /// Until when the query may wait for the machine to become ready, on the runtime's clock. Zero
    /// if the machine must answer at once.
    pub(crate) wait_until: Duration,
}

/// The query that the machine answers next.
#[derive(Debug)]
pub(crate) struct NextQuery {
    pub(crate) query: Value,
    /// Whether the query may [wait](Queries::wait) if the machine is not ready.
    pub(crate) may_wait: bool,
}

/// Identifies a query that waits for the machine to become ready. The applier keeps the query and
/// asks the machine again after each change. [`Queries`] keeps the caller with its deadlines, where
/// the driver can check them at any time.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitingId(u64);

/// The next event that a group of queries waits for. Queries that arrive together form a group.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The group waits for the core to confirm a read index.
    Read(ReadId),
    /// The group waits until the state contains this entry.
    Index(LogIndex),
    /// The group is in the applier's queue. The number identifies the group there.
    Machine(u64),
}

/// The caller and the deadlines of a query that the applier has taken out of its group.
struct QueryCaller {
    respond: Responder<Value, QueryError>,
    len_bytes: usize,
    deadline: Duration,
    wait_until: Duration,
}

/// All queries of this node that are not answered yet. The driver and the applier share them.
pub(crate) struct Queries {
    groups: BTreeMap<Stage, VecDeque<PendingQuery>>,
    /// The caller of the query that the machine is answering. It is kept here so that its deadline
    /// holds even if the machine takes long.
    answering: Option<QueryCaller>,
    /// The callers whose queries wait for the machine to become ready.
    waiting: BTreeMap<WaitingId, QueryCaller>,
    /// Queries that have waited for the machine as long as they may. The applier must
    /// [take](Queries::take_late) them and let the machine answer them.
    late: Vec<WaitingId>,
    load: Load,
    next_group: u64,
    next_waiting: u64,
    stopped: bool,
}

impl Queries {
    pub(crate) fn new() -> Queries {
        Queries {
            groups: BTreeMap::new(),
            answering: None,
            waiting: BTreeMap::new(),
            late: Vec::new(),
            load: Load::default(),
            next_group: 1,
            next_waiting: 1,
            stopped: false,
        }
    }

    /// Returns the number of all queries and their total size.
    pub(crate) fn load(&self) -> Load {
        self.load
    }

    /// Adds queries that wait for the core to confirm `read`.
    pub(crate) fn wait_for_read(&mut self, read: ReadId, asked: Vec<PendingQuery>) {
        self.put(Stage::Read(read), asked);
    }

    /// Adds queries that wait until the state contains `index`.
    pub(crate) fn wait_for_index(&mut self, index: LogIndex, asked: Vec<PendingQuery>) {
        self.put(Stage::Index(index), asked);
    }

    /// Records that the core has confirmed `index` for the queries of `read`. They now wait until
    /// the state contains this index.
    pub(crate) fn confirmed(&mut self, read: ReadId, index: LogIndex) {
        let asked = self.take(Stage::Read(read));
        self.put(Stage::Index(index), asked);
    }

    /// Answers the queries of `read` with an error: the core has confirmed no index for them.
    pub(crate) fn refused(&mut self, read: ReadId, why: &QueryError) {
        for asked in self.take(Stage::Read(read)) {
            asked.respond.answer(Err(why.clone()));
        }
    }

    /// Removes and returns the queries that wait for an index up to `index`.
    pub(crate) fn ready(&mut self, index: LogIndex) -> Vec<PendingQuery> {
        let mut ready = Vec::new();
        while let Some((stage, _)) = self.groups.range(Stage::Index(LogIndex::ZERO)..).next() {
            let stage = *stage;
            match stage {
                Stage::Index(wanted) if wanted <= index => ready.extend(self.take(stage)),
                Stage::Read(_) | Stage::Index(_) | Stage::Machine(_) => break,
            }
        }
        ready
    }

    /// Adds queries for the machine, to `group` or to a new group. Returns the id of the group.
    pub(crate) fn hand_to_machine(&mut self, asked: Vec<PendingQuery>, group: Option<u64>) -> u64 {
        let group = group.unwrap_or_else(|| {
            self.next_group += 1;
            self.next_group
        });
        self.put(Stage::Machine(group), asked);
        group
    }

    /// Returns the next query of a group for the machine. [`Queries::finish`] returns its caller.
    pub(crate) fn begin(&mut self, group: u64) -> Option<NextQuery> {
        let asked = self.groups.get_mut(&Stage::Machine(group))?;
        let Some(PendingQuery { query, respond, len_bytes, deadline, wait_until, .. }) =
            asked.pop_front()
        else {
            self.groups.remove(&Stage::Machine(group));
            return None;
        };
        self.answering = Some(QueryCaller { respond, len_bytes, deadline, wait_until });
        Some(NextQuery { query, may_wait: !wait_until.is_zero() })
    }

    /// Lets the query that [`Queries::begin`] has returned wait for the machine to become ready.
    /// Returns the id under which the applier keeps the query. Returns `None` if the query is not
    /// allowed to wait any longer, or has timed out.
    pub(crate) fn wait(&mut self) -> Option<WaitingId> {
        let asker = self.answering.take_if(|asker| !asker.wait_until.is_zero())?;
        let number = WaitingId(self.next_waiting);
        self.next_waiting += 1;
        self.waiting.insert(number, asker);
        Some(number)
    }

    /// Ends the wait of a query, because the machine answers it now. Returns `false` if the query
    /// has timed out.
    pub(crate) fn resume(&mut self, number: WaitingId) -> bool {
        let Some(asker) = self.waiting.remove(&number) else { return false };
        self.answering = Some(asker);
        true
    }

    /// Removes and returns the queries that are not allowed to wait any longer. The machine answers
    /// them whether it is ready or not.
    pub(crate) fn take_late(&mut self) -> Vec<WaitingId> {
        std::mem::take(&mut self.late)
    }

    /// Ends the wait for the machine for all queries that have waited as long as they may. The
    /// machine must now answer them even if it is not ready.
    ///
    /// The applier keeps some of the waiting queries. It must [take](Queries::take_late) those
    /// whose wait has ended. Returns `true` if the driver must queue `Work::AnswerLate`, so that
    /// the applier does this. Returns `false` if the applier keeps no such query, or if that work
    /// is queued already.
    pub(crate) fn end_waits(&mut self, now: Duration) -> bool {
        let is_over = |wait_until: Duration| !wait_until.is_zero() && wait_until <= now;
        let queued = self.groups.values_mut().flatten().map(|asked| &mut asked.wait_until);
        let answering = self.answering.iter_mut().map(|asker| &mut asker.wait_until);
        for wait_until in queued.chain(answering).filter(|wait_until| is_over(**wait_until)) {
            *wait_until = Duration::ZERO;
        }
        let knows = !self.late.is_empty();
        for (number, asker) in &mut self.waiting {
            if is_over(asker.wait_until) {
                asker.wait_until = Duration::ZERO;
                self.late.push(*number);
            }
        }
        !knows && !self.late.is_empty()
    }

    /// Returns the caller of the query that the machine has answered, or `None` if the query has
    /// timed out.
    pub(crate) fn finish(&mut self) -> Option<Responder<Value, QueryError>> {
        let QueryCaller { respond, len_bytes, .. } = self.answering.take()?;
        self.load.count -= 1;
        self.load.bytes -= len_bytes;
        Some(respond)
    }

    /// Sends an error to the callers whose deadline has passed. Returns when to call this method
    /// and [`Queries::end_waits`] again.
    pub(crate) fn sweep(&mut self, now: Duration) -> Option<Duration> {
        if self.earliest()? > now {
            return self.earliest();
        }
        let is_late = |asker: &QueryCaller| asker.deadline <= now;
        let late = self.waiting.iter().filter(|(_, asker)| is_late(asker));
        let late: Vec<WaitingId> = late.map(|(number, _)| *number).collect();
        let waiting = late.iter().filter_map(|number| self.waiting.remove(number));
        for asker in waiting.chain(self.answering.take_if(|asker| is_late(asker))) {
            self.load.count -= 1;
            self.load.bytes -= asker.len_bytes;
            asker.respond.answer(Err(QueryError::TimedOut));
        }
        let stages: Vec<Stage> = self.groups.keys().copied().collect();
        for stage in stages {
            let (late, left): (Vec<_>, Vec<_>) =
                self.take(stage).into_iter().partition(|asked| asked.deadline <= now);
            self.put(stage, left);
            for asked in late {
                asked.respond.answer(Err(QueryError::TimedOut));
            }
        }
        self.earliest()
    }

    /// Returns the earliest time at which a query times out or has waited for the machine as long
    /// as it may.
    fn earliest(&self) -> Option<Duration> {
        let queued = self.groups.values().flatten();
        let queued = queued.map(|asked| (asked.wait_until, asked.deadline));
        let kept = self.waiting.values().chain(&self.answering);
        let kept = kept.map(|asker| (asker.wait_until, asker.deadline));
        let ends = |(wait_until, deadline): (Duration, Duration)| {
            if wait_until.is_zero() { deadline } else { wait_until.min(deadline) }
        };
        queued.chain(kept).map(ends).min()
    }

    /// Tells all callers that the node has stopped, and refuses later queries.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        for asked in std::mem::take(&mut self.groups).into_values().flatten() {
            asked.respond.answer(Err(QueryError::Stopped));
        }
        let waiting = std::mem::take(&mut self.waiting).into_values();
        for asker in waiting.chain(self.answering.take()) {
            asker.respond.answer(Err(QueryError::Stopped));
        }
        self.load = Load::default();
    }

    fn put(&mut self, stage: Stage, asked: impl Into<VecDeque<PendingQuery>>) {
        let mut asked = asked.into();
        if asked.is_empty() {
            return;
        }
        if self.stopped {
            asked.into_iter().for_each(|asked| asked.respond.answer(Err(QueryError::Stopped)));
            return;
        }
        self.load.count += asked.len();
        self.load.bytes += len_bytes(&asked);
        self.groups.entry(stage).or_default().append(&mut asked);
    }

    fn take(&mut self, stage: Stage) -> VecDeque<PendingQuery> {
        let asked = self.groups.remove(&stage).unwrap_or_default();
        self.load.count -= asked.len();
        self.load.bytes -= len_bytes(&asked);
        asked
    }
}

fn len_bytes(asked: &VecDeque<PendingQuery>) -> usize {
    asked.iter().map(|asked| asked.len_bytes).sum()
}

#[cfg(test)]
mod tests;
