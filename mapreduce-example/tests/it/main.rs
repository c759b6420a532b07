//! Integration tests: data processing without a coordinator, simulated clusters, and real
//! processes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]

mod data;
mod help;
mod processes;
mod scenarios;
mod swarm;
