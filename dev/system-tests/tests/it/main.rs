//! The tests of `raft-rsm` that use sockets, processes, threads or real timers.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod changed_programs;
mod client_backup;
mod client_service;
mod cluster_files;
#[path = "../../../../raft-rsm/tests/it/clusters/mod.rs"]
mod clusters;
mod copied_files;
mod database_damage;
mod database_released;
mod database_restarts;
mod database_saves;
mod dropped_futures;
mod embedding;
mod ended_runtime;
mod extreme_options;
#[path = "../../../../raft-rsm/src/testing/fakes.rs"]
mod fakes;
mod founding;
mod hosts;
mod key_value_engines;
mod leadership;
mod logs;
mod long_work;
mod old_releases;
mod own_process;
mod plain_addresses;
mod planted;
mod public_test_cluster;
mod remedies;
mod requests;
mod restarts;
mod rows;
mod runtime_ahead;
mod runtime_threads;
mod runtime_tokio;
mod runtimes;
mod serve_options;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod snapshot_memory;
mod sockets;
mod storage_backup;
mod subscriptions;
mod tls;
mod transport_memory;
mod transport_senders;
mod transport_tcp;
mod transport_tokio;
mod trial_restore;

// `fakes.rs` is also a module of the library, and names these items by their paths there.
use raft_rsm::{Identity, Runtime, transport};
