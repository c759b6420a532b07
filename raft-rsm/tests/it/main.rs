//! Integration tests.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod changed_programs;
mod client;
mod client_backup;
mod client_service;
mod cluster;
mod cluster_batching;
mod cluster_commands;
mod cluster_divergence;
mod cluster_faults;
mod cluster_files;
mod cluster_forwarding;
mod cluster_limits;
mod cluster_members;
mod cluster_queries;
mod cluster_snapshots;
mod cluster_stalls;
mod cluster_transfer;
mod configuration_table;
mod database_commits;
mod database_released;
mod database_saves;
mod dropped_futures;
mod embedding;
#[cfg(feature = "tokio")]
mod ended_runtime;
mod error_texts;
mod extreme_options;
#[path = "../../src/testing/fakes.rs"]
mod fakes;
mod hosts;
mod layers;
mod leadership;
mod logs;
mod long_work;
mod metrics_table;
mod own_process;
mod plain_addresses;
mod planted;
mod remedies;
mod requests;
mod restarts;
mod runtime_ahead;
mod runtime_threads;
#[cfg(feature = "tokio")]
mod runtime_tokio;
mod serve_options;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod snapshot_memory;
mod storage_backup;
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
mod subscriptions;
mod teardown;
mod test_cluster;
#[cfg(feature = "tls")]
mod tls;
mod transport_memory;
mod transport_senders;
mod transport_tcp;
#[cfg(feature = "tokio")]
mod transport_tokio;
mod traps;
mod traps_table;
mod trial_restore;

use raft_rsm::storage::fs;
// `fakes.rs` is also a module of the library, and names these items by their paths there.
use raft_rsm::{Identity, Runtime, transport};
