//! Nodes on a storage of the user. `embedding/own_storage.rs` follows further remedies.

use std::fs;
use std::sync::Arc;

use raft_rsm::raft_core::Configuration;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorageOptions, Inspection, RedbStorage};
use raft_rsm::transport::TransportFactory;
use raft_rsm::{Begin, NodeId, ServeOptions, block_on};
use redb::TableDefinition;
use test_cluster::assert_fails;
use test_support::{eventually, is_long, short_or_long};

use super::{empty, rename, restore};
use crate::embedding::hub::{Fault, Hub};
use crate::embedding::own_storage::on_redb;
use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{Sums, client_on, members, sums};

const FILE: &str = "3/storage/raft.redb";

#[test]
fn node_with_an_unusable_storage_joins_again() {
    let mut site = sums(3, on_redb(&Pipes::default()));
    let cluster = site.nodes[&3].cluster_id().unwrap();
    site.stop(3);
    rename(&site, "3/own-storage", "owner");
    assert_fails(site.try_start(3), "empty this directory, and delete the data of the storage");
    rename(&site, "owner", "3/own-storage");
    rename(&site, FILE, "former");
    assert_fails(site.try_start(3), "if its data is lost, empty this directory too");
    fs::write(site.path(FILE), "").unwrap();
    assert_fails(site.try_start(3), "join again, with an empty data directory");
    fs::remove_dir_all(site.path(3)).unwrap();
    assert_fails(site.serve(3, site.serve_options(3)), "check the path, or create it");
    site.returns(3);

    rename(&site, FILE, "current");
    rename(&site, "former", FILE);
    assert_fails(site.try_start(3), "check their paths");
    rename(&site, "current", FILE);
    site.returns(3);

    fs::write(site.path(FILE), "damaged").unwrap();
    assert_fails(site.try_start(3), "a new database without members (`RedbStorage::create`)");
    empty(&site.path(3));
    fs::create_dir(site.path("3/storage")).unwrap();
    let nobody = Configuration::default();
    let runtime = Arc::new(ThreadRuntime::new());
    block_on(RedbStorage::create(site.path(FILE), cluster, NodeId(3), nobody, runtime)).unwrap();
    site.returns(3);
}

/// No newer program exists. So the test checks that the refused start has left the data usable.
#[test]
fn storage_of_a_newer_format_keeps_its_data() {
    let mut site = sums(1, on_redb(&Pipes::default()));
    site.stop(1);
    let path = site.path("1/storage/raft.redb");
    let set_newer = |is_newer: bool| {
        let database = eventually("the file", || redb::Database::open(&path).ok());
        let transaction = database.begin_write().unwrap();
        let mut head = transaction.open_table(TableDefinition::<u32, &[u8]>::new("head")).unwrap();
        drop(if is_newer { head.insert(2, &[][..]) } else { head.remove(2) }.unwrap());
        drop(head);
        transaction.commit().unwrap();
    };
    set_newer(true);
    assert_fails(site.try_start(1), "start the version that wrote it");
    set_newer(false);
    site.returns(1);
}

#[test]
fn sole_voter_without_its_database_restores_a_backup() {
    let pipes = Pipes::default();
    let mut site = sums(1, on_redb(&pipes));
    let client = client_on(&site, &pipes);
    block_on(client.back_up(NodeId(1), &site.path("backup"), |_, _| ())).unwrap();
    // Without a restart, the node would keep the backup's snapshot for a minute.
    site.restart(1);
    site.stop_compacted(1);
    fs::remove_dir_all(site.path("1/state")).unwrap();
    assert_fails(site.try_start(1), "if there are none, or they elect no leader, restore a backup");
    empty(&site.path(1));
    restore(&site.path("backup"), &site.path(1), site.list());
    site.start(1);
    assert_eq!(eventually("the sum", || block_on(site.nodes[&1].query(())).ok()), 1);
}

/// The state is only in a database, so the survivor must take a snapshot without a leader.
#[test]
fn survivor_with_a_database_is_backed_up_and_restored() {
    let cases = [(true, true), (true, false), (false, true)];
    for (restarts, has_later_entry) in cases.into_iter().take(short_or_long(1, 3)) {
        let pipes = Pipes::default();
        let mut site = sums(2, on_redb(&pipes));
        site.compact();
        if has_later_entry {
            site.add_at(1);
        }
        site.stop(2);
        if restarts {
            site.restart(1);
        }
        assert_fails(Inspection::of(&site.path(1)), "back it up over the network");
        let client = client_on(&site, &pipes);
        // The node may not have noticed yet that it no longer leads.
        let backup = block_on(client.back_up(NodeId(1), &site.path("backup"), |_, _| ()));
        assert!(matches!(backup, Ok(_) | Err(raft_rsm::BackupError::Unconfirmed(_))), "{backup:?}");
        site.stop(1);
        empty(&site.path(1));
        restore(&site.path("backup"), &site.path(1), &members(1));
        site.returns(1);
    }
}

/// Only the long form runs this test, because the node waits ten seconds for the other nodes.
#[test]
fn node_without_its_database_returns_after_the_others() {
    if !is_long() {
        return;
    }
    let mut site = sums(3, on_redb(&Pipes::default()));
    site.stop_compacted(3);
    (1..=2).for_each(|id| site.stop(id));
    fs::remove_dir_all(site.path("3/state")).unwrap();
    assert_fails(site.try_start(3), "start the other nodes, and then this one");
    (1..=2).for_each(|id| site.start(id));
    site.returns(3);
}

#[test]
fn files_are_imported_after_their_repair_by_a_restart() {
    let hub = Hub::new(Fault::None);
    let plug_in = |has_own_storage: bool| {
        let hub = hub.clone();
        move |_, options: ServeOptions| match has_own_storage {
            true => options.own_transport(hub.clone()).own_storage(RedbStorage::factory()),
            false => options.own_transport(hub.clone()),
        }
    };
    let mut site = sums(3, plug_in(false));
    site.stop_compacted(3);
    // This begins a repair, which only a running node completes.
    fs::remove_dir_all(site.path("3/state")).unwrap();
    let files = FileStorageOptions::new(site.path(3), None, NodeId(3));
    let others = TransportFactory::connector(&hub, None);
    let disk = Arc::new(StdFileSystem);
    let runtime = Arc::new(ThreadRuntime::new());
    block_on(Begin::Again.storage(site.list(), files, &*others, disk, runtime)).unwrap();

    site.set_serve_options(plug_in(true));
    assert_fails(site.try_start(3), "run the node without `own_storage` until it is");
    site.set_serve_options(plug_in(false));
    site.start(3);
    site.add_at(3);
    site.wait_for(&[3], |status| status.lost.is_none());
    site.stop(3);

    site.set_serve_options(plug_in(true));
    assert_fails(site.try_begin(3, Begin::Join), "to restart a node, use `Begin::Again`");
    site.begin(3, Begin::Again);
    site.add_at(3);
}
