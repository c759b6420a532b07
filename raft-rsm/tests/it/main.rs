//! The integration tests that need no socket and no real timer. `dev/system-tests` has the others.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod clusters;
mod configuration_table;
mod database_commits;
mod error_texts;
#[path = "../../src/testing/fakes.rs"]
mod fakes;
mod layers;
mod metrics_table;
mod planted;
mod rows;
mod runtimes;
mod scenarios;
mod storage_blocks;
mod storage_crash;
mod storage_damage;
mod storage_disk;
mod storage_file;
mod storage_guide;
mod storage_identity;
mod storage_memory;
mod storage_recovery;
#[cfg(feature = "redb")]
mod storage_redb;
mod storage_released;
mod storage_repair;
mod storage_stand;
mod traps;
mod traps_table;

use raft_rsm::storage::fs;
// `fakes.rs` is also a module of the library, and names these items by their paths there.
use raft_rsm::{Identity, Runtime, transport};
