//! One planted fault for each rule of the suites for transports and streams. Each suite also runs without
//! a fault.

#![allow(clippy::wildcard_enum_match_arm, reason = "each place knows only its own faults")]

mod messages;
#[path = "../../../../raft-rsm/tests/it/planted/rules.rs"]
mod rules;
mod streams;
mod transport;

use std::time::Duration;

use self::rules::{assert_breaks, planted};

/// The patience of a check that must fail.
const SHORT: Duration = Duration::from_millis(500);
