//! Queries that make the state machine panic. Each must fail with an error, and the node must keep running.

use std::panic::resume_unwind;

use super::ReadsAndWrites;
use crate::workload::Session;

/// The register whose query panics. No workload uses it: the number of registers,
/// [`ReadsAndWrites::registers`], is a `u8` too, so all their numbers are below `u8::MAX`.
pub(super) const REGISTER: u8 = u8::MAX;

const CHANCE: f64 = 0.02;

/// Panics without calling the panic hook, which would print a message for each query.
pub(super) fn panic() -> ! {
    resume_unwind(Box::new("this register is reserved for the test of panics"))
}

/// Sometimes sends a query that panics. The answer needs no check: if the panic stops the node, the checkers
/// report that stop as a violation.
pub(super) async fn try_query(session: &mut Session<ReadsAndWrites>) {
    let is_drawn = session.random().fork("panicking query").chance(CHANCE);
    if is_drawn && !session.cluster().any.stops_at_panics_in_queries() {
        let result = session.client().query(&REGISTER).await;
        if matches!(result, Err(raft_rsm::ClientError::Refused { .. })) {
            session.count("queries ended by a panic");
        }
    }
}
