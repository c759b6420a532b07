//! Each test brings a node or a host into a state in which it refuses to start, and follows the advice of
//! the error. `raft-service` has such tests for the errors that a command line reaches.

mod connections;
mod databases;
mod hosts;
mod own_storage;
mod types;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Recovery, Restore};
use raft_rsm::{Cluster, NodeId, block_on};

use crate::embedding::sum::Site;

fn empty(dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::create_dir(dir).unwrap();
}

/// Restores a backup into `dir`, as the sole voter 1 of a new cluster.
fn restore(backup: &Path, dir: &Path, members: &Cluster) {
    Restore::begin(dir).unwrap().copy(backup).unwrap();
    let opened = Recovery::open(dir, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
    block_on(block_on(opened).unwrap().begin_cluster_as(NodeId(1), members)).unwrap();
}

fn rename(site: &Site, from: &str, to: &str) {
    fs::rename(site.path(from), site.path(to)).unwrap();
}
