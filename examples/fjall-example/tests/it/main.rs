//! Tests of the engine, and of the program in real processes.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

mod commands;
#[path = "../../src/engine.rs"]
mod engine;
mod kills;
mod released;
#[path = "../../src/table.rs"]
mod table;

use raft_rsm::rows::RowStore;
use raft_rsm::{Client, Cluster, ConnectOptions};
use test_support::{ServiceCluster, TIME_LIMIT};

use crate::engine::Fjall;

type Store = RowStore<table::Table>;

#[test]
fn engine_passes_the_conformance_test() {
    raft_rsm::testing::check_engine(tempfile::tempdir().unwrap().path(), Fjall::open);
}

/// Starts three nodes with the default options.
fn start() -> ServiceCluster {
    let mut cluster = ServiceCluster::new(env!("CARGO_BIN_EXE_fjall-example"), 3, &[]);
    (1..=3).for_each(|id| cluster.spawn_auto(id, &[]));
    cluster
}

fn connect(cluster: &ServiceCluster) -> Client<Store> {
    let members: Cluster = cluster.members.parse().unwrap();
    ConnectOptions::new(&members).deadline(TIME_LIMIT).connect()
}
