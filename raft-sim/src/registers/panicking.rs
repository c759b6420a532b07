//! Queries at which the state machine panics. Each must end with an error, and its node must run on.

use std::panic::resume_unwind;

use super::ReadsAndWrites;
use crate::workload::Session;

/// No workload has this register, because [`ReadsAndWrites::registers`] is a `u8` too.
pub(super) const REGISTER: u8 = u8::MAX;

const CHANCE: f64 = 0.02;

/// Panics without the hook, which would print a message for each query.
pub(super) fn panic() -> ! {
    resume_unwind(Box::new("this register is reserved for the test of panics"))
}

/// Sometimes sends such a query. A node that stops is a violation, so the answer needs no check.
pub(super) async fn try_query(session: &mut Session<ReadsAndWrites>) {
    let is_drawn = session.random().fork("panicking query").chance(CHANCE);
    if is_drawn && !session.cluster().stops_at_panics_in_queries() {
        let result = session.client().query(&REGISTER).await;
        if matches!(result, Err(raft_rsm::ClientError::Refused { .. })) {
            session.count("queries ended by a panic");
        }
    }
}
