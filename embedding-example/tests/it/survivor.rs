//! The code of the manual for the loss of a majority with a storage of the user.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use embedding_example::counter::Counter;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Recovery, RedbStorage, Restore};
use raft_rsm::{Client, Cluster, ConnectOptions, NodeId, ServeOptions, block_on};
use test_support::eventually;

fn rescue(
    client: &Client<Counter>,
    survivor: NodeId,
    address: &str,
    backup: &Path,
    new_dir: &Path,
) -> Result<(), Box<dyn Error>> {
    let copy = block_on(client.back_up(survivor, backup, |_, _| ()))?;
    copy.try_restore(Counter::default())?;
    Restore::begin(new_dir)?.copy(backup)?;
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open(new_dir, Arc::new(StdFileSystem), runtime))?;
    block_on(recovery.begin_cluster(&Cluster::new([(survivor, address)])?))?;
    Ok(())
}

#[test]
fn backup_of_the_survivor_begins_a_new_cluster() {
    let cluster: Cluster = test_support::free_members(2).parse().unwrap();
    let [first, second, backup, new] = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let start = |id, dir: &Path| {
        let options = ServeOptions::auto(&cluster, NodeId(id), dir);
        block_on(options.own_storage(RedbStorage::factory()).serve(Counter::default())).unwrap()
    };
    let survivor = start(1, first.path());
    let lost = start(2, second.path());
    eventually("a command", || block_on(survivor.forwarding().propose_once(b"key", 5)).ok());
    block_on(lost.shutdown());

    let client = ConnectOptions::new(&cluster).connect();
    let address = cluster.address(NodeId(1)).unwrap();
    rescue(&client, NodeId(1), address, backup.path(), new.path()).unwrap();
    block_on(survivor.shutdown());
    let restored = start(1, new.path());
    assert_eq!(eventually("the count", || block_on(restored.query(())).ok()), 5);
    block_on(restored.shutdown());
}
