//! An [`ObservedMachine`] is a state machine that reports each command that it applies.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_rsm::raft_core::{EntryId, LogIndex};
use raft_rsm::wire::encode_command;
use raft_rsm::{Admission, Context, SnapshotView, StateMachine};

use super::Observer;
use crate::event::{Digest, Event};

/// A user's state machine that reports to an [`Observer`] what it applies and restores. The inner
/// machine is shared, so that the simulator can read its state between two steps.
#[derive(Debug)]
pub struct ObservedMachine<M> {
    machine: Arc<Mutex<M>>,
    observer: Observer,
}

impl<M> ObservedMachine<M> {
    /// Wraps `machine`.
    #[must_use]
    pub fn new(machine: Arc<Mutex<M>>, observer: Observer) -> ObservedMachine<M> {
        ObservedMachine { machine, observer }
    }

    fn machine(&self) -> MutexGuard<'_, M> {
        // A panic in the state machine ends the run, so a poisoned lock does no harm.
        self.machine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M: StateMachine> StateMachine for ObservedMachine<M> {
    type Command = M::Command;
    type Response = M::Response;
    type Query = M::Query;
    type Answer = M::Answer;

    fn version() -> u32 {
        M::version()
    }

    fn since(command: &M::Command) -> u32 {
        M::since(command)
    }

    fn apply(&mut self, context: &Context, command: M::Command) -> M::Response {
        // The command counts in the form in which a client has sent it.
        let digest = Digest::of(&encode_command(&command).unwrap_or_default());
        let ledger = &self.observer.ledger;
        let takes_down = ledger.takes_down(context);
        let encoded = takes_down.then(|| postcard::to_allocvec(&command).ok()).flatten();
        let response = self.machine().apply(context, command);
        let answered = Digest::of_value(&response);
        if let Some(encoded) = encoded {
            ledger.applied(context, encoded, answered);
        }
        self.observer.tell(Event::Applied {
            node: self.observer.node,
            id: EntryId::new(context.term, context.index),
            command: digest,
            response: answered,
        });
        response
    }

    fn advance(&mut self, context: &Context) {
        self.observer.ledger.advanced(context, self.observer.executor.now());
        self.machine().advance(context);
    }

    fn due(&self) -> Option<Duration> {
        self.machine().due()
    }

    fn is_ready(&self, query: &M::Query, since: LogIndex) -> bool {
        self.machine().is_ready(query, since)
    }

    fn admission(&self) -> Admission<M::Command> {
        self.machine().admission()
    }

    fn query(&self, query: M::Query) -> M::Answer {
        self.machine().query(query)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        // Each start of a node gets a new machine, so the node treats a machine with a database like
        // one in memory. Such a machine still expects a save before a snapshot.
        let mut machine = self.machine();
        if machine.saved_bookmark().is_some()
            && let Err(error) = machine.save_with_bookmark(&[])
        {
            return Box::new(move |_: &mut dyn io::Write| Err(io::Error::other(error.to_string())));
        }
        machine.snapshot()
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.machine().restore(image)?;
        let last = *self.observer.opened();
        self.observer.tell(Event::Restored { node: self.observer.node, last });
        Ok(())
    }
}
