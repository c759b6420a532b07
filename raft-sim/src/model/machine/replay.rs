//! Checks the answers of a run by replaying its log: a single copy of the state machine gets each
//! entry as the replicas got it, and must give the same answers.
//!
//! - The answer to a command must be the copy's response to an entry with this command. The first
//!   replica must have applied that entry between the call and the answer.
//! - The answer to a query must be right in a state of the copy. The state must contain all entries
//!   that a replica had applied before the call, because a linearizable read shows these. It must
//!   not contain an entry that was first applied after the answer.
//!
//! Events at the same virtual time count as concurrent.

use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::wire::received_in;
use raft_rsm::{Context, StateMachine};

use super::{Failure, MachineModel, Request, advance, encode, fixed_context, image};
use crate::checkers::linearizability::{Reached, Verdict, Violation};
use crate::event::Digest;
use crate::history::{History, Instant, Operation};
use crate::model::Model;
use crate::observed::Told;

type Recorded = Operation<Request, Bytes>;

pub(super) struct Replay<'h, M: StateMachine> {
    model: &'h MachineModel<M>,
    copy: M,
    /// The last entry that the copy has received.
    last: Context,
    /// The version of the state machine that is in force since the last entry.
    version: u32,
    /// The operations that the replay has not reached yet, in the order of their calls.
    calls: Peekable<slice::Iter<'h, Recorded>>,
    /// The answered operations that the replay has reached, but whose answers it has not explained yet.
    open: Vec<Open<'h>>,
    /// The commands with an unknown outcome that clients have sent up to this point of the replay, and that
    /// have not appeared in the log yet.
    unknown: BTreeMap<Option<Digest>, VecDeque<&'h Recorded>>,
    /// The clients' operations whose commands the copy has applied.
    applied: Vec<&'h Recorded>,
    /// The number of explained answers.
    explained: usize,
    /// Whether a command occurs more often in the log than in the history of the clients' calls. A client may
    /// have sent the command again, or may have sent it without recording it.
    pub(super) has_extra_commands: bool,
}

/// An answered operation.
struct Open<'h> {
    operation: &'h Recorded,
    command: Option<Digest>,
    answered: Instant,
    output: &'h Bytes,
    /// The copy's latest answer to this request, and the last entry that it had applied then.
    expected: Option<(Bytes, Context)>,
}

impl Open<'_> {
    fn has_output<M: StateMachine>(&self, output: &[u8]) -> bool {
        self.operation.input.has_same_results::<M>(self.output, output)
    }
}

impl<'h, M: StateMachine> Replay<'h, M> {
    /// `history` must be sorted by the times of the calls.
    pub(super) fn new(
        model: &'h MachineModel<M>,
        history: &'h History<Request, Bytes>,
    ) -> Replay<'h, M> {
        Replay {
            model,
            copy: (model.machine)(),
            last: Context { index: LogIndex::ZERO, ..fixed_context::<M>() },
            version: 1,
            calls: history.operations().iter().peekable(),
            open: Vec::new(),
            unknown: BTreeMap::new(),
            applied: Vec::new(),
            explained: 0,
            has_extra_commands: false,
        }
    }

    pub(super) fn run(&mut self, log: &[(u32, Told<Bytes>)]) -> Result<Verdict, Failure> {
        for (_, entry) in log {
            if let Some(verdict) = self.explain_until(entry.at)? {
                return Ok(verdict);
            }
            self.apply(entry)?;
            // Restore the copy from its own snapshot, as a restarting node does. This shows whether
            // the snapshot contains the whole state.
            self.copy = self.model.restored(&image(&mut self.copy)?)?;
        }
        Ok(self.explain_until(Duration::MAX)?.unwrap_or(Verdict::Linearizable))
    }

    /// Removes the operations whose answers the current state of the copy explains. `until` is the time at
    /// which the next entry was first applied. That entry cannot explain an answer from before `until`, so
    /// this method returns a violation if such an answer remains unexplained.
    fn explain_until(&mut self, until: Duration) -> Result<Option<Verdict>, Failure> {
        while let Some(operation) = self.calls.next_if(|next| next.called.time <= until) {
            let command = self.model.command_digest(&operation.input);
            if let Some((answered, output)) = operation.answer() {
                self.open.push(Open { operation, command, answered, output, expected: None });
            } else if operation.is_unknown() && command.is_some() {
                self.unknown.entry(command).or_default().push_back(operation);
            }
        }
        for open in &mut self.open {
            if let Request::Query(query) = &open.operation.input {
                let answer = self.copy.query(postcard::from_bytes(query)?);
                let answer = encode(&received_in(self.version, &answer)?)?;
                open.expected = Some((answer, self.last));
            }
        }
        let count = self.open.len();
        self.open
            .retain(|open| open.expected.as_ref().is_none_or(|it| !open.has_output::<M>(&it.0)));
        self.explained += count - self.open.len();
        let misfit = self.open.iter().filter(|open| open.answered.time < until);
        if let Some(misfit) = misfit.min_by_key(|open| open.answered) {
            return Ok(Some(Verdict::Violation(Box::new(self.violation(misfit)))));
        }
        Ok(None)
    }

    fn apply(&mut self, entry: &Told<Bytes>) -> Result<(), Failure> {
        self.last = entry.context;
        advance(&mut self.copy, &mut self.version, &entry.context);
        let Some((command, _)) = &entry.command else { return Ok(()) };
        let decoded = postcard::from_bytes(command)?;
        let command = Some(Digest::of_value(&decoded));
        let response = self.copy.apply(&entry.context, decoded);
        let response = encode(&received_in(self.version, &response)?)?;
        // If several clients have sent the same command, this entry explains the earliest answer.
        // Later entries can explain the other answers.
        let same = self.open.iter_mut().filter(|open| open.command == command);
        let mut same: Vec<&mut Open<'_>> = same.collect();
        let fitting = same.iter_mut().filter(|open| open.has_output::<M>(&response));
        if let Some(open) = fitting.min_by_key(|open| open.answered) {
            open.expected = Some((response, entry.context));
            self.applied.push(open.operation);
            return Ok(());
        }
        for open in same {
            open.expected = Some((response.clone(), entry.context));
        }
        match self.unknown.get_mut(&command).and_then(VecDeque::pop_front) {
            Some(operation) => self.applied.push(operation),
            None => self.has_extra_commands = true,
        }
        Ok(())
    }

    fn violation(&self, misfit: &Open<'_>) -> Violation {
        let operation = misfit.operation;
        let reached = match &misfit.expected {
            Some((answer, Context { index, time, .. })) => Reached {
                state: format!("the state at entry {index}, log time {:.6} s", time.as_secs_f64()),
                expected: Some(self.model.describe_output(&operation.input, answer)),
            },
            None => Reached {
                state: "a log without this command between its call and its answer".to_owned(),
                expected: None,
            },
        };
        Violation::by_log(self.model, operation, self.explained, &self.applied, reached)
    }
}

#[cfg(test)]
mod tests;
