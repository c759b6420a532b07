//! Tests of the locks in virtual time, and of the programs as processes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]

mod bad_input;
mod commands;
mod help;
mod json;
#[cfg(target_os = "linux")]
mod killed;
mod process;
mod scenarios;
mod suspension;
mod swarm;
#[cfg(unix)]
mod terminal;
mod tls;
