//! [`AnyMachine`] lets the checks of a run use a state machine without knowing its type.

use std::any::Any;

use raft_rsm::raft_core::LogIndex;
use raft_rsm::wire::received_in;
use raft_rsm::{Context, StateMachine};

use super::advance;
use crate::event::Digest;

/// A state machine that takes serialized commands and queries. A method returns `None` if it cannot decode
/// them.
pub(crate) trait AnyMachine: Any + Send {
    /// See [`advance`].
    fn begin_entry(&mut self, in_force: &mut u32, context: &Context);

    /// See [`StateMachine::recovered`].
    fn report_recovery(&mut self, context: &Context);

    /// Applies a command, and returns the digest of the response.
    fn respond(&mut self, context: &Context, command: &[u8]) -> Option<Digest>;

    /// See [`StateMachine::is_ready`].
    fn has_answer(&self, query: &[u8], since: LogIndex) -> Option<bool>;

    /// Returns the digest of the answer that a new subscriber would get, unless the machine withholds it.
    fn first_item(&self, query: &[u8]) -> Option<Digest>;

    /// Returns whether `answer` is the digest of the answer to `query`. Two forms of that answer are accepted: a
    /// subscriber on a node gets it unchanged, and a subscriber on a client gets it as serialized for `version`,
    /// the version in force.
    fn gives(&self, version: u32, query: &[u8], answer: Digest) -> bool;
}

impl<M: StateMachine> AnyMachine for M {
    fn begin_entry(&mut self, in_force: &mut u32, context: &Context) {
        advance(self, in_force, context);
    }

    fn report_recovery(&mut self, context: &Context) {
        self.recovered(context);
    }

    fn respond(&mut self, context: &Context, command: &[u8]) -> Option<Digest> {
        let command = postcard::from_bytes(command).ok()?;
        Some(Digest::of_value(&self.apply(context, command)))
    }

    fn has_answer(&self, query: &[u8], since: LogIndex) -> Option<bool> {
        let query = postcard::from_bytes(query).ok()?;
        Some(self.is_ready(&query, since))
    }

    fn first_item(&self, query: &[u8]) -> Option<Digest> {
        let query = postcard::from_bytes(query).ok()?;
        self.is_ready(&query, LogIndex::ZERO).then(|| Digest::of_value(&self.query(query)))
    }

    fn gives(&self, version: u32, query: &[u8], answer: Digest) -> bool {
        let Ok(query) = postcard::from_bytes(query) else { return false };
        let own = self.query(query);
        Digest::of_value(&own) == answer
            || received_in(version, &own).is_ok_and(|sent| Digest::of_value(&sent) == answer)
    }
}

impl dyn AnyMachine {
    #[expect(clippy::expect_used, reason = "a cluster has one type of state machine")]
    pub(crate) fn typed<M: StateMachine>(&self) -> &M {
        <dyn Any>::downcast_ref(self).expect("the node runs the cluster's state machine")
    }
}
