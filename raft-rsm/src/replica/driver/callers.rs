//! The table of the callers that wait for a result. Only the driver uses it, and every caller in it
//! has a deadline. So a caller gets an answer even if the disk or the state machine hangs.
//!
//! A caller enters the table when the core gets its request. Until then, the caller is stored with the request:
//! in `backpressure.rs` while it waits for admission, in `duties/membership.rs` for a change that waits for an
//! `IncarnationLookup`, and in `duties/succession.rs` for a transfer that waits for its target.
//!
//! A caller may drop its future, or close its connection. It tells the driver nothing, because each request
//! would pay for such a path. So the driver searches for these callers from time to time, and forgets their
//! queries. A dropped proposal keeps its place until it ends, because its entry still takes memory.
//!
//! `callers/waiters.rs` has the callers of proposals, and `callers/queries.rs` those of queries.

mod queries;
mod waiters;

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use raft_core::{Configuration, Entry, EntryId, LogIndex, NodeId, Read, ReadId};

use self::queries::Queries;
use self::waiters::Waiters;
use super::requests::redirection;
use super::state::State;
use crate::error::{
    ConfirmError, MembershipError, QueryError, SnapshotError, TransferError, Uncertain,
};
use crate::replica::applier::{Answer, Query, QueryId};
use crate::replica::intake::{Load, Pending};
use crate::replica::machine::Value;
use crate::replica::request::ConfirmCaller;
use crate::replica::responder::{
    ChangeCaller, Form, Proposer, QueryCaller, SnapshotCaller, TransferCaller,
};

/// The shortest time between two checks of all deadlines.
const SWEEP_EACH: Duration = Duration::from_millis(20);

/// While queries or operations wait, the driver searches for dropped callers at this interval.
const SEARCH_EACH: Duration = Duration::from_secs(1);

/// If a query arrives while many others wait, the next search follows after this time.
const CROWDED_SEARCH_AFTER: Duration = Duration::from_millis(50);

/// This number of queries counts as many, and so does half of a limit of the node. The number is well below the
/// default limit of one connection, which dropped queries could use up too.
const CROWDED_QUERIES: usize = 256;

/// If a node has known no leader for this many election timeouts, it stops waiting for the outcome of the
/// entries that it proposed as a leader. The node is then probably cut off from the majority. In a healthy
/// network, another node usually leads after at most two election timeouts, and the new leader's entries show
/// the outcome.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// After its leader has left, a node keeps the queries of local callers for this many election timeouts.
const SUCCESSOR_TIMEOUTS: u32 = 2;

/// All times are on the runtime's clock.
#[derive(Default)]
pub(crate) struct Callers {
    /// The callers of entries that are not committed yet.
    proposed: Waiters,
    /// The callers of committed entries, which were passed to the applier.
    committed: Waiters,
    pub(super) queries: Queries,
    /// The callers of operations, each with its deadline.
    operations: Vec<(Operation, Duration)>,
    /// When all deadlines are checked next. `None` if there is no deadline.
    sweep_at: Option<Duration>,
    /// When the driver next searches for dropped callers. The search is a part of the check of all deadlines.
    search_at: Option<Duration>,
    /// Since when the node has known no leader.
    leaderless_since: Option<Duration>,
    /// Whether the node has had a leader, and has not lost the latest one by a timeout. A timeout suggests that the
    /// node is cut off, so its callers should try another node at once.
    pub(super) expects_successor: bool,
}

enum Operation {
    Change(ChangeCaller),
    /// A leadership transfer, with its target node.
    Transfer(TransferCaller, NodeId),
    /// The caller waits for the next snapshot to begin, because a snapshot that is already in progress could
    /// lack recent entries.
    NextSnapshot(SnapshotCaller),
    /// The caller waits for the snapshot in progress.
    Snapshot(SnapshotCaller),
    /// The caller wants to know whether this node still leads. The node still leads if the core confirms the
    /// read with this id.
    Confirm(ConfirmCaller, ReadId),
}

/// The result of a check of all deadlines.
pub(super) struct Swept {
    /// Whether any query has reached its `wait_until`, and so must stop waiting for the machine to be ready.
    pub(super) has_ended_waits: bool,
    /// If any queries were forgotten because their callers are gone: the ids of all others, in ascending order.
    pub(super) awaited: Option<Vec<QueryId>>,
    /// The number of proposals and queries that have reached their deadline.
    pub(super) timed_out: usize,
}

impl Callers {
    /// Makes sure that a check of the deadlines happens by `deadline`, and returns `deadline`.
    fn watch(&mut self, deadline: Duration) -> Duration {
        self.sweep_at = Some(self.sweep_at.map_or(deadline, |at| at.min(deadline)));
        deadline
    }

    /// Makes sure that a search for dropped callers happens by `time`.
    fn search_by(&mut self, time: Duration) {
        let time = self.search_at.map_or(time, |at| at.min(time));
        self.search_at = Some(self.watch(time));
    }

    pub(super) fn add_proposal(&mut self, id: EntryId, caller: Proposer, state: &State) {
        let deadline = self.watch(state.after(state.options.request_timeout));
        self.proposed.add(id, deadline, caller);
    }

    /// Stores the caller, and returns the `Query` for the applier. `wait` is how long the query may wait for
    /// the machine to become ready. It is capped at the request timeout, and extends the query's deadline.
    pub(super) fn add_query(
        &mut self,
        value: Value,
        wait: Duration,
        len_bytes: usize,
        caller: QueryCaller,
        state: &State,
    ) -> Query {
        let timeout = state.options.request_timeout;
        let wait = wait.min(timeout);
        let wait_until = (!wait.is_zero()).then(|| self.watch(state.after(wait)));
        let deadline = self.watch(state.after(timeout.saturating_add(wait)));
        let id = self.queries.next_id();
        let form = caller.form();
        let query =
            Query { id, value, form, seen: None, arrived_at: state.now, wait_until, deadline };
        self.queries.add(&query, len_bytes, caller);
        let load = self.queries.load();
        let is_crowded = load.count >= CROWDED_QUERIES.min(state.options.queries_pending_max / 2)
            || load.bytes >= state.options.queries_pending_bytes_max / 2;
        self.search_by(state.after(if is_crowded { CROWDED_SEARCH_AFTER } else { SEARCH_EACH }));
        query
    }

    pub(super) fn add_change(&mut self, caller: ChangeCaller, deadline: Duration) {
        self.add(Operation::Change(caller), deadline);
    }

    pub(super) fn add_transfer(&mut self, caller: TransferCaller, to: NodeId, state: &State) {
        self.add(Operation::Transfer(caller, to), state.after(state.options.request_timeout));
    }

    pub(super) fn add_snapshot(&mut self, caller: SnapshotCaller, state: &State) {
        self.add(Operation::NextSnapshot(caller), state.after(state.options.snapshot_timeout));
        self.search_by(state.after(SEARCH_EACH));
    }

    pub(super) fn add_confirmation(&mut self, caller: ConfirmCaller, read: ReadId, state: &State) {
        self.add(Operation::Confirm(caller, read), state.after(state.options.request_timeout));
    }

    fn add(&mut self, operation: Operation, deadline: Duration) {
        self.watch(deadline);
        self.operations.push((operation, deadline));
    }

    /// Records that these entries are committed. Returns each waiting caller's index and result `Form`.
    pub(super) fn committed(&mut self, entries: &[Entry]) -> VecDeque<(LogIndex, Form)> {
        let before = self.committed.len();
        self.proposed.hand_over(entries, &mut self.committed);
        self.committed.forms_after(before)
    }

    /// Takes the core's result for a read.
    pub(super) fn take_read(&mut self, read: Read, state: &State) {
        let result = read.index.map(drop).map_err(|_| ConfirmError::Ended);
        for operation in self.take(|it| matches!(it, Operation::Confirm(_, id) if *id == read.id)) {
            if let Operation::Confirm(caller, _) = operation {
                let _ = caller.send(result);
            }
        }
        self.queries.take_read_of_lookups(&read, state.node.last().index);
        let leaderless = self.queries.take_read(read);
        if !leaderless.is_empty() {
            self.retry_or_fail(leaderless, &QueryError::Superseded, state);
        }
    }

    /// Takes queries for which no leader has given a read index. During a change of the leader, they get another
    /// attempt at the next check of the deadlines. A later read index is as good, because it is at least as high.
    #[cold]
    pub(super) fn retry_or_fail(
        &mut self,
        mut queries: Vec<Query>,
        error: &QueryError,
        state: &State,
    ) {
        if self.expects_successor && state.now < self.leaderless_for(SUCCESSOR_TIMEOUTS, state) {
            queries = self.queries.wait_for_leader(queries);
            self.watch(state.after(SWEEP_EACH));
        }
        self.queries.fail(queries, error);
    }

    /// Returns when the node will have known no leader for this many election timeouts.
    fn leaderless_for(&self, timeouts: u32, state: &State) -> Duration {
        let end = |since: Duration| {
            since.saturating_add(state.election_timeout().saturating_mul(timeouts))
        };
        self.leaderless_since.map_or(Duration::MAX, end)
    }

    /// Fails the callers that wait for entries up to `last`, because a snapshot replaces these entries. This
    /// includes committed entries that are still in the applier's queue.
    pub(super) fn passed_by_snapshot(&mut self, last: EntryId) {
        self.proposed.passed_by_snapshot(last);
        self.committed.passed_by_snapshot(last);
    }

    /// Sends an answer of the applier to its caller, unless the caller has timed out.
    pub(super) fn answer(&mut self, answer: Answer, state: &State) {
        match answer {
            Answer::Entry(index, result) => match (self.committed.take_up_to(index), result) {
                (Some(caller), Ok(output)) => caller.deliver(output),
                (Some(caller), Err(error)) => caller.fail(error),
                (None, _) => {}
            },
            Answer::Query(id, output) => self.queries.answer(id, output),
            Answer::Outvoted(id) => self.queries.fail_one(id, redirection(state)),
        }
    }

    pub(super) fn change_ended(&mut self, result: Result<Configuration, MembershipError>) {
        if let Some(Operation::Change(caller)) =
            self.take(|it| matches!(it, Operation::Change(_))).pop()
        {
            caller.answer(result);
        }
    }

    pub(super) fn transfer_ended(&mut self, result: Result<NodeId, TransferError>) {
        if let Some(Operation::Transfer(caller, _)) =
            self.take(|it| matches!(it, Operation::Transfer(..))).pop()
        {
            caller.answer(result);
        }
    }

    pub(super) fn wait_for_next_snapshot(&self) -> bool {
        self.operations.iter().any(|(it, _)| matches!(it, Operation::NextSnapshot(_)))
    }

    pub(super) fn snapshot_begun(&mut self) {
        let begun = |(operation, deadline)| match operation {
            Operation::NextSnapshot(caller) => (Operation::Snapshot(caller), deadline),
            Operation::Change(_)
            | Operation::Transfer(..)
            | Operation::Snapshot(_)
            | Operation::Confirm(..) => (operation, deadline),
        };
        self.operations = mem::take(&mut self.operations).into_iter().map(begun).collect();
    }

    /// Answers the callers of the snapshot in progress. Returns whether there were any.
    pub(super) fn snapshot_ended(&mut self, result: &Result<EntryId, SnapshotError>) -> bool {
        let ended = self.take(|it| matches!(it, Operation::Snapshot(_)));
        let had_callers = !ended.is_empty();
        for operation in ended {
            if let Operation::Snapshot(caller) = operation {
                caller.answer(result.clone());
            }
        }
        had_callers
    }

    /// Answers the callers of a snapshot that the node has refused. Only a client gets `cause`, because
    /// [`SnapshotError`] has no room for it.
    pub(super) fn snapshot_refused(&mut self, cause: &str) {
        for operation in self.take(|it| matches!(it, Operation::Snapshot(_))) {
            if let Operation::Snapshot(caller) = operation {
                caller.refuse(SnapshotError::Refused, cause);
            }
        }
    }

    fn take(&mut self, is_wanted: impl Fn(&Operation) -> bool) -> Vec<Operation> {
        self.operations.extract_if(.., |(it, _)| is_wanted(it)).map(|(it, _)| it).collect()
    }

    pub(super) fn wait_for_operation(&self) -> bool {
        self.operations.iter().any(|(it, _)| !matches!(it, Operation::Confirm(..)))
    }

    pub(super) fn wait_for_entries(&self) -> bool {
        self.proposed.len() + self.committed.len() > 0
    }

    /// Whether the applier may have an answer for a caller.
    pub(super) fn wait_for_applier(&self) -> bool {
        self.committed.len() + self.queries.load().count > 0
    }

    /// Returns the callers that count toward the limits of the intake.
    pub(super) fn pending(&self) -> Pending {
        let others = self.proposed.len() + self.committed.len() + self.operations.len();
        Pending { queries: self.queries.load(), others: Load { count: others, bytes: 0 } }
    }

    /// Answers the callers whose deadline has passed. Returns `None` if no check was due.
    pub(super) fn expire(&mut self, state: &State) -> Option<Swept> {
        let now = state.now;
        if state.node.leader().is_some() {
            self.leaderless_since = None;
            self.expects_successor = true;
        } else {
            self.leaderless_since.get_or_insert(now);
            if self.leaderless_for(LEADERLESS_TIMEOUTS, state) <= now {
                self.proposed.give_up(Uncertain::LostLead);
            }
        }
        self.sweep_at.take_if(|at| *at <= now)?;
        for (operation, _) in self.operations.extract_if(.., |(_, deadline)| *deadline <= now) {
            operation.fail(Uncertain::TimedOut);
        }
        let is_search_due = self.search_at.take_if(|at| *at <= now).is_some();
        let awaited = if is_search_due { self.forget_dropped(state) } else { None };
        let has_ended_waits = self.queries.end_waits(now);
        let waiting =
            |it: &Callers| it.proposed.len() + it.committed.len() + it.queries.load().count;
        let before = waiting(self);
        let next = [self.proposed.sweep(now), self.committed.sweep(now), self.queries.sweep(now)];
        let operations = self.operations.iter().map(|(_, deadline)| *deadline);
        let earliest = next.into_iter().flatten().chain(operations).chain(self.search_at).min();
        self.sweep_at = earliest.map(|at| at.max(state.after(SWEEP_EACH)));
        Some(Swept { has_ended_waits, awaited, timed_out: before - waiting(self) })
    }

    /// Forgets the callers that are gone, and plans the next search. Returns [`Swept::awaited`].
    fn forget_dropped(&mut self, state: &State) -> Option<Vec<QueryId>> {
        // A snapshot is taken even if its caller has left, so one caller of each snapshot stays.
        let mut is_first_of_next = true;
        let mut is_first_of_current = true;
        self.operations.retain(|(operation, _)| match operation {
            Operation::NextSnapshot(it) => mem::take(&mut is_first_of_next) || !it.is_gone(),
            Operation::Snapshot(it) => mem::take(&mut is_first_of_current) || !it.is_gone(),
            Operation::Confirm(caller, _) => !caller.is_canceled(),
            Operation::Change(_) | Operation::Transfer(..) => true,
        });
        let awaited = self.queries.forget_dropped();
        if self.queries.load().count + self.operations.len() > 0 {
            self.search_at = Some(state.after(SEARCH_EACH));
        }
        awaited
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        let gives_up_at =
            (self.proposed.len() > 0).then(|| self.leaderless_for(LEADERLESS_TIMEOUTS, state));
        let sweep_at = self.sweep_at.filter(|_| self.pending() != Pending::default());
        sweep_at.into_iter().chain(gives_up_at).min().unwrap_or(Duration::MAX)
    }

    pub(super) fn shrink(&mut self) {
        self.proposed.shrink();
        self.committed.shrink();
        self.queries.shrink();
        self.operations.shrink_to_fit();
    }

    /// Tells all callers that the node has stopped.
    pub(super) fn stop(&mut self) {
        self.proposed.give_up(Uncertain::Stopped);
        self.committed.give_up(Uncertain::Stopped);
        self.queries.stop();
        self.operations.drain(..).for_each(|(operation, _)| operation.fail(Uncertain::Stopped));
    }
}

impl Operation {
    /// `why` is [`Uncertain::Stopped`] or [`Uncertain::TimedOut`].
    fn fail(self, why: Uncertain) {
        let is_stop = why == Uncertain::Stopped;
        match self {
            Operation::Change(caller) => caller.answer(Err(MembershipError::Maybe(why))),
            Operation::Transfer(caller, to) => {
                caller.answer(Err(if is_stop {
                    TransferError::Stopped
                } else {
                    TransferError::TimedOut { to }
                }));
            }
            Operation::NextSnapshot(caller) | Operation::Snapshot(caller) => {
                caller.answer(Err(if is_stop {
                    SnapshotError::Stopped
                } else {
                    SnapshotError::TimedOut
                }));
            }
            Operation::Confirm(caller, _) => {
                let _ = caller.send(Err(if is_stop {
                    ConfirmError::Ended
                } else {
                    ConfirmError::TimedOut
                }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ProposeError;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn every_kind_of_caller_gets_an_error_at_its_deadline() {
        let mut callers = Callers::default();
        let mut state = leader();
        let proposal = caller();
        let query = caller();
        let change = caller();
        let transfer = caller();
        let snapshot = caller();
        state.options_mut().snapshot_timeout = state.options.request_timeout;
        let deadline = state.after(state.options.request_timeout);
        callers.add_proposal(state.node.last(), Proposer::Command(proposal.0), &state);
        callers.add_query(Value::new(()), Duration::ZERO, 1, query.0, &state);
        callers.add_change(change.0, deadline);
        callers.add_transfer(transfer.0, NodeId(2), &state);
        callers.add_snapshot(snapshot.0, &state);
        assert!(callers.expire(&state).is_none());
        assert_eq!(
            (callers.next_deadline(&state), callers.pending().others.count),
            (state.after(SEARCH_EACH), 4)
        );

        state.now = deadline;
        assert!(callers.expire(&state).is_some());
        assert_eq!({ proposal.1 }.error(), Some(ProposeError::Maybe(Uncertain::TimedOut)));
        assert_eq!({ query.1 }.error(), Some(QueryError::TimedOut));
        assert_eq!({ change.1 }.error(), Some(MembershipError::Maybe(Uncertain::TimedOut)));
        assert_eq!({ transfer.1 }.error(), Some(TransferError::TimedOut { to: NodeId(2) }));
        assert_eq!({ snapshot.1 }.error(), Some(SnapshotError::TimedOut));
        assert_eq!(
            (callers.next_deadline(&state), callers.pending()),
            (Duration::MAX, Pending::default())
        );
    }

    #[test]
    fn dropped_callers_are_forgotten_long_before_their_deadline() {
        let mut callers = Callers::default();
        let mut state = leader();
        let wait = state.options.request_timeout;
        let (respond, receipt) = caller();
        let id = callers.add_query(Value::new(()), wait, 1, respond, &state).id;
        for _ in 0..CROWDED_QUERIES {
            callers.add_query(Value::new(()), wait, 1, caller().0, &state);
            callers.add_snapshot(caller().0, &state);
        }
        state.now = state.after(CROWDED_SEARCH_AFTER);
        assert_eq!(callers.next_deadline(&state), state.now);
        assert_eq!(callers.expire(&state).unwrap().awaited, Some(vec![id]));
        let Pending { queries, others } = callers.pending();
        assert_eq!((queries.count, queries.bytes, others.count), (1, 1, 1));

        drop(receipt);
        state.now = state.after(SEARCH_EACH);
        assert_eq!(callers.next_deadline(&state), state.now);
        assert_eq!(callers.expire(&state).unwrap().awaited, Some(vec![]));
        assert_eq!(callers.pending().queries.count, 0);
    }

    #[test]
    fn proposal_is_given_up_after_a_long_time_without_a_leader() {
        let mut callers = Callers::default();
        let mut state = follower();
        let (caller, mut receipt) = caller();
        callers.add_proposal(state.node.last(), Proposer::Command(caller), &state);
        callers.expire(&state);
        state.now = callers.next_deadline(&state);
        assert_eq!(state.now, LEADERLESS_TIMEOUTS * state.election_timeout());
        callers.expire(&state);
        assert_eq!(receipt.error(), Some(ProposeError::Maybe(Uncertain::LostLead)));
    }
}
