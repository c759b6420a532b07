//! Integration tests.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod guide;
mod help;
#[cfg(unix)]
mod processes;
mod proxies;
mod recipes;
mod streams;
mod survivor;
