//! The code of the manual for the loss of a majority with a storage of the user.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use embedding_example::counter::Counter;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Recovery, Restore};
use raft_rsm::{BackupError, Client, Cluster, NodeId, block_on};
use test_cluster::{Kind, Site};

fn rescue(
    client: &Client<Counter>,
    survivor: NodeId,
    address: &str,
    backup: &Path,
    new_dir: &Path,
) -> Result<(), Box<dyn Error>> {
    let copy = match block_on(client.back_up(survivor, backup, |_, _| ())) {
        Err(BackupError::Unconfirmed(copy)) => *copy,
        other => other?,
    };
    copy.try_restore(Counter::default())?;
    Restore::begin(new_dir)?.copy(backup)?;
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open(new_dir, Arc::new(StdFileSystem), runtime))?;
    block_on(recovery.begin_cluster(&Cluster::new([(survivor, address)])?))?;
    Ok(())
}

#[test]
fn backup_of_the_survivor_begins_a_new_cluster() {
    let mut site = Site::<Counter>::new(Kind::OwnStorage, 2);
    block_on(site.client.propose_once(b"key", &5)).unwrap();
    site.stop(2);

    let new_dir = site.path("new");
    rescue(&site.client, NodeId(1), site.address(1), &site.path("backup"), &new_dir).unwrap();
    site.wipe(1);
    std::fs::rename(new_dir, site.path(1)).unwrap();
    site.start(1);
    assert_eq!(block_on(site.leader().query(())), Ok(5));
}
