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

use crate::embedding::site::Site;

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

impl Site {
    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// Stops a node whose log cannot rebuild its database. The log is compacted only after a snapshot, so
    /// a second snapshot shows that the first compaction is complete.
    fn stop_compacted(&mut self, id: u64) {
        (0..2).for_each(|_| self.compact());
        self.stop(id);
    }

    /// Starts a node, checks that it is a voter with all data, and stops it again.
    #[track_caller]
    fn returns(&mut self, id: u64) {
        self.start(id);
        self.add_at(id);
        self.wait_for_vote_of(id);
        self.stop(id);
    }
}
