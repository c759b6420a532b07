//! Integration tests of the core: one binary, so that shared test code is built once.

// Tests report failures by panicking.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cluster;
mod contract;
mod harness;
mod members;
mod paper;
mod properties;
mod quorums;
mod sleep;
mod test_cluster;
mod transcripts;
mod traps;
