//! Work of the leader on real nodes. The simulator has the scenarios with faults.

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use futures::channel::mpsc::unbounded;
use futures::future::{join, pending};
use futures::stream::StreamExt;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery};
use raft_rsm::{Begin, Cluster, ConfirmError, NodeId, ServeOptions, block_on};
use test_cluster::{Counter, patient};
use test_support::free_members;

fn alone() -> Cluster {
    free_members(1).parse().unwrap()
}

/// Runs a sole voter until its work has started, and returns the fencing number.
fn lead(dir: &Path, begin: Begin) -> u64 {
    let options = patient(ServeOptions::new(&alone(), NodeId(1), dir, begin));
    let raft = block_on(options.serve(Counter::default())).unwrap();
    let (sender, mut started) = unbounded();
    let work = raft.while_leading(|leadership| {
        sender.unbounded_send(leadership).unwrap();
        pending()
    });
    let operator = async {
        let leadership = started.next().await.unwrap();
        assert_eq!(leadership.confirm().await, Ok(()));
        assert_eq!(raft.leadership().unwrap().fencing_number(), leadership.fencing_number());
        raft.shutdown().await;
        assert_eq!(leadership.confirm().await, Err(ConfirmError::Ended));
        leadership.fencing_number()
    };
    block_on(join(work.boxed(), operator)).1
}

#[test]
fn fencing_number_grows_across_restarts_and_restores() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut numbers = vec![lead(&data, Begin::Anew)];
    let backups = ["one", "two"].map(|name| folder.path().join(name));
    backups.iter().for_each(|backup| drop(Inspection::back_up(&data, backup).unwrap()));
    numbers.extend([(); 3].map(|()| lead(&data, Begin::Again)));
    // Both restored clusters repeat terms and log indexes of the first one.
    for backup in backups {
        let open = Recovery::open(&backup, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
        block_on(block_on(open).unwrap().begin_cluster(&alone())).unwrap();
        numbers.push(lead(&backup, Begin::Again));
    }
    assert!(numbers.is_sorted_by(|earlier, later| earlier < later), "{numbers:?}");
}
