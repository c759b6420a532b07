//! Faults of state machines and of clients.

use super::accounts::{Accounts, Merges, Panics, PaysABonus, requests};
use super::clients::Maybe;
use super::{Planted, bounds};

#[test]
fn checkers_accept_correct_machine_and_clients() {
    Planted::new(bounds(15, "all"), Accounts::default, requests).would_be_fine_without();
}

#[test]
fn checkers_report_nondeterministic_state_machine() {
    let checkers = ["state machine safety", "linearizability"];
    Planted::new(bounds(15, "all"), PaysABonus::default, requests)
        .is_seen_first_by(&checkers)
        .is_seen_by(&checkers);
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checkers_report_restore_that_keeps_old_state() {
    Planted::new(bounds(15, "all"), Merges::default, requests)
        .is_seen_first_by(&["state machine safety"]);
}

#[test]
fn checkers_report_state_machine_panic() {
    Planted::new(bounds(5, "none"), Panics::default, requests).is_seen_first_by(&["no panics"]);
}

#[test]
fn checkers_report_repeated_unknown_command() {
    Planted::new(bounds(10, "all"), Accounts::default, || Maybe::Repeated)
        .is_seen_first_by(&["linearizability"]);
}

#[test]
fn checkers_report_unknown_outcome_taken_for_failure() {
    Planted::new(bounds(10, "all"), Accounts::default, || Maybe::TakenForNo)
        .is_seen_first_by(&["linearizability"]);
}
