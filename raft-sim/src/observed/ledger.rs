//! The ledger of a run collects the log entries that the state machines received, each as a
//! [`Told`].

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Context, StateMachine};

use crate::event::Digest;

/// An applied entry: an entry of the log, as the state machines received it.
#[derive(Clone, Debug)]
#[doc(alias = "AppliedEntry")]
pub struct Told<C> {
    /// The entry's index, term, log time, version and date.
    pub context: Context,
    /// The virtual time at which the first state machine received the entry.
    pub at: Duration,
    /// The command, and the digest of the response. `None`: the state machines did not apply a
    /// command, and the entry only advanced their log time. That happens if the entry contains no
    /// command, or if it repeats a command of a session that was applied before.
    pub command: Option<(C, Digest)>,
}

/// All entries that at least one state machine of the run received.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    inner: Mutex<Inner>,
    /// The first violation that `replay.rs` has found.
    pub(crate) early_answer: OnceLock<String>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The entries with serialized commands.
    entries: BTreeMap<LogIndex, Told<Bytes>>,
    difference: Option<String>,
    /// Counters of events at the state machines, such as "failed commits". The key is the counter's name in
    /// the report.
    counts: BTreeMap<&'static str, u64>,
}

impl Ledger {
    /// Records that a state machine received the entry with this context.
    pub(super) fn advanced(&self, context: &Context, now: Duration) {
        let mut inner = self.lock();
        let Inner { entries, difference, .. } = &mut *inner;
        let first = Told { context: *context, at: now, command: None };
        let entry = entries.entry(context.index).or_insert(first);
        if entry.context != *context {
            difference.get_or_insert_with(|| {
                format!("two state machines were given different contexts for the same entry: {:?} and {context:?}", entry.context)
            });
        }
    }

    /// Returns whether the command of this entry still has to be recorded.
    pub(super) fn needs_command(&self, context: &Context) -> bool {
        self.lock().entries.get(&context.index).is_some_and(|entry| entry.command.is_none())
    }

    /// Records the command of an entry, and the response of the first state machine that applied it. The
    /// responses of the other state machines are not needed, because the state machine safety checker already
    /// reports any response that differs.
    pub(super) fn applied(&self, context: &Context, command: Vec<u8>, response: Digest) {
        if let Some(entry) = self.lock().entries.get_mut(&context.index) {
            entry.command = Some((command.into(), response));
        }
    }

    pub(crate) fn count(&self, name: &'static str) {
        *self.lock().counts.entry(name).or_default() += 1;
    }

    pub(crate) fn counts(&self) -> Vec<(String, u64)> {
        self.lock().counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
    }

    /// Returns the index of the first command that a state machine has applied.
    pub(crate) fn first_command(&self) -> Option<LogIndex> {
        self.lock().entries.values().find(|it| it.command.is_some()).map(|it| it.context.index)
    }

    /// Returns all entries, in log order.
    pub(crate) fn told<M: StateMachine>(&self) -> Vec<Told<M::Command>> {
        let inner = self.lock();
        let told = inner.entries.values().map(|Told { context, at, command }| {
            let command = command.as_ref().and_then(|(command, response)| {
                Some((postcard::from_bytes(command).ok()?, *response))
            });
            Told { context: *context, at: *at, command }
        });
        told.collect()
    }

    /// Returns all entries in log order, with serialized commands. Each entry comes with the
    /// version of the state machine that was in force.
    pub(crate) fn log(&self) -> Vec<(u32, Told<Bytes>)> {
        self.lock().entries.values().map(|it| (it.context.version(), it.clone())).collect()
    }

    /// Describes the first case in which two state machines received different contexts for the
    /// same entry. `None`: there is no such case.
    pub(crate) fn difference(&self) -> Option<String> {
        self.lock().difference.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
