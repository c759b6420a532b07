//! Tests of the simulator, and of simulated clusters.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod bad_input;
#[path = "../../../kv-example/tests/it/chromium.rs"]
#[expect(dead_code, reason = "the tests of the examples use the other functions")]
mod chromium;
mod databases;
mod determinism;
mod planted;
mod scenarios;
mod shrinking;
mod swarm;
mod upgrades;
