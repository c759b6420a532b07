//! The trait of a state machine whose state is in rows.

use std::sync::Arc;
use std::time::Duration;

use raft_core::LogIndex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Rows;
#[cfg(doc)]
use crate::StateMachine;
use crate::{Admission, Authorization, Context, versions};

/// A deterministic state machine whose whole state is in [`Rows`]. A [`RowStore`](super::RowStore) makes it a
/// [`StateMachine`], whose rules apply to the methods of the same names.
///
/// Only `apply` and `query` are required. `self` holds at most settings, because a node keeps and replicates only the
/// rows. The changes of one call must fit into memory.
pub trait RowMachine: Send + Sync + 'static {
    /// See [`StateMachine::Command`].
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// See [`StateMachine::Response`].
    type Response: Serialize + DeserializeOwned + Send + 'static;
    /// See [`StateMachine::Query`].
    type Query: Serialize + DeserializeOwned + Send + 'static;
    /// See [`StateMachine::Answer`].
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Applies one committed command. Each node must write the same bytes, because the nodes compare their rows.
    fn apply(&self, rows: &mut Rows, context: &Context, command: Self::Command) -> Self::Response;

    /// Answers a query. Each query sees one fixed state. Once the state is large, or a query has scanned many rows,
    /// queries run in parallel with each other and with commands.
    fn query(&self, rows: &Rows, query: Self::Query) -> Self::Answer;

    /// See [`StateMachine::advance`].
    fn advance(&self, rows: &mut Rows, context: &Context) {
        let (_, _) = (rows, context);
    }

    /// See [`StateMachine::due`].
    fn due(&self, rows: &Rows) -> Option<Duration> {
        let _ = rows;
        None
    }

    /// See [`StateMachine::query_with_time`].
    fn query_with_time(&self, rows: &Rows, query: Self::Query, time: Duration) -> Self::Answer {
        let _ = time;
        self.query(rows, query)
    }

    /// See [`StateMachine::is_ready`].
    fn is_ready(&self, rows: &Rows, query: &Self::Query, since: LogIndex) -> bool {
        let (_, _, _) = (rows, query, since);
        true
    }

    /// See [`StateMachine::service_name`].
    #[must_use]
    fn service_name() -> Option<&'static str> {
        None
    }

    /// See [`StateMachine::admission`].
    fn admission(&self) -> Admission<Self::Command> {
        Arc::new(|_| Ok(()))
    }

    /// See [`StateMachine::authorization`].
    fn authorization(&self) -> Authorization<Self::Command> {
        Arc::new(|_, _| Ok(()))
    }

    /// See [`StateMachine::version`].
    #[must_use]
    fn version() -> u32 {
        versions::FIRST
    }

    /// See [`StateMachine::since`].
    #[must_use]
    fn since(command: &Self::Command) -> u32 {
        let _ = command;
        versions::FIRST
    }

    /// Returns the version that has [moved](super::adopt) the machine from a database of its own into rows. Default: 1.
    /// The nodes compare their rows only from that version on, because the earlier program cannot.
    #[must_use]
    fn rows_since() -> u32 {
        versions::FIRST
    }

    /// See [`StateMachine::migrate`].
    fn migrate(&self, rows: &mut Rows, context: &Context) {
        let (_, _) = (rows, context);
    }

    /// See [`StateMachine::recovered`].
    fn recovered(&self, rows: &mut Rows, context: &Context) {
        let (_, _) = (rows, context);
    }
}
