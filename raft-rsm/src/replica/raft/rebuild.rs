//! Checks the migrations of a node that has lost its database, and would build it again from its own log.
//!
//! The record of the migrations is lost with the database, so only the other members know which ones have run.

use std::time::Duration;

use futures::future::join_all;
use raft_core::{NodeId, Restored};

use crate::error::StartError;
use crate::program::{Program, has_entries};
use crate::transport::Connector;
use crate::transport::request::status_of;

const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Fails if a member has run another migration than that of `program`.
pub(super) async fn check_rebuild(
    program: &Program,
    own: NodeId,
    log: &Restored,
    connector: &dyn Connector,
) -> Result<(), StartError> {
    if program.migrations.is_empty() {
        return Ok(());
    }
    let program = program.only_migrations();
    let latest = log.configurations.last().map_or(&log.start.configuration, |(_, it)| it);
    let others = latest.members().into_iter().filter(|it| it.id != own);
    let others = Vec::from_iter(others.map(|it| (it.id, it.address.clone())));
    connector.learn(&others);
    let answers = join_all(others.iter().map(|(id, _)| status_of(connector, *id, ANSWER_WAIT)));
    for status in answers.await.iter().flatten().filter(|it| has_entries(it.last.index)) {
        let program_match = program.compare(own, status.id, status.program.as_deref());
        if let Some(problem) = program_match.difference() {
            return Err(StartError::Database { problem: problem.to_owned() });
        }
    }
    Ok(())
}
