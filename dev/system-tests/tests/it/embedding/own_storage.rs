//! Nodes on a storage of the user. `RedbStorage` serves as that storage.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use raft_rsm::raft_core::Configuration;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{Inspection, RedbStorage, StorageError, StorageFactory};
use raft_rsm::{Begin, Identity, NodeId, Runtime, ServeOptions, Storage, block_on};
use test_cluster::assert_fails;

use super::pipes::Pipes;
use super::plug_ins::keeps_its_features;
use super::sum::{Site, Sums, client_on, members, on_pipes, stopped, sums};

pub(crate) fn on_redb(pipes: &Pipes) -> impl Fn(u64, ServeOptions) -> ServeOptions + use<> {
    let plug_in = on_pipes(pipes);
    move |id, options| plug_in(id, options).own_storage(RedbStorage::factory())
}

#[test]
fn own_storage_keeps_the_automatic_start_repairs_and_backups() {
    let pipes = Pipes::default();
    let site = sums(3, on_redb(&pipes));
    let client = client_on(&site, &pipes);
    keeps_its_features(site, &client);
}

#[test]
fn node_changes_from_files_to_own_storage_but_not_back() {
    let pipes = Pipes::default();
    let mut site = sums(1, on_pipes(&pipes));
    site.compact();
    site.add_at(1);
    let incarnation = site.nodes[&1].status().incarnation;
    site.stop(1);
    site.set_serve_options(on_redb(&pipes));
    site.start(1);
    site.add_at(1);
    assert_eq!(site.nodes[&1].status().incarnation, incarnation);
    assert!(!site.path("1/log").exists());
    site.stop(1);
    site.set_serve_options(on_pipes(&pipes));
    assert_fails(site.try_start(1), "start it with `ServeOptions::own_storage`");
    site.set_serve_options(on_redb(&pipes));
    site.start(1);
    site.add_at(1);
}

#[test]
fn node_refuses_to_start_without_its_storage() {
    let mut site = sums(1, on_redb(&Pipes::default()));
    site.stop(1);
    fs::rename(site.path("1/storage"), site.path("unmounted")).unwrap();
    assert_fails(site.try_start(1), "its storage has no data; check the path and the mount");
    fs::rename(site.path("unmounted/raft.redb"), site.path("1/storage/raft.redb")).unwrap();
    site.start(1);
    site.add_at(1);
}

#[test]
fn wrong_begin_names_the_right_one() {
    let mut site = stopped(members(1), on_redb(&Pipes::default()));
    fs::create_dir(site.path(1)).unwrap();
    assert_fails(site.try_begin(1, Begin::Again), "Begin::Anew");
    site.begin(1, Begin::Anew);
    site.add_at(1);
    site.stop(1);
    assert_fails(site.try_begin(1, Begin::Anew), "Begin::Again");
    assert_fails(site.try_begin(1, Begin::Join), "Begin::Again");
    site.begin(1, Begin::Again);
    site.add_at(1);
}

#[test]
fn storage_of_a_bare_start_can_be_moved_into_the_directory() {
    let mut site = stopped(members(1), on_redb(&Pipes::default()));
    fs::create_dir_all(site.path("1/storage")).unwrap();
    let path = site.path("1/storage/raft.redb");
    let runtime = Arc::new(ThreadRuntime::new());
    let voters = Configuration::of_members(members(1).to_members(), [], []);
    let created = RedbStorage::create(path, raft_rsm::ClusterId(7), NodeId(1), voters, runtime);
    let identity = block_on(created).unwrap().identity();
    site.start(1);
    site.add_at(1);
    assert_eq!(site.nodes[&1].status().incarnation, identity.incarnation);
}

#[test]
fn start_removes_no_files_of_the_user() {
    let mut site = stopped(members(1), on_redb(&Pipes::default()));
    fs::create_dir_all(site.path("1/storage")).unwrap();
    fs::write(site.path("1/storage/other.redb"), "a log").unwrap();
    assert_fails(site.try_start(1), "other.redb");
    fs::remove_file(site.path("1/storage/other.redb")).unwrap();
    site.start(1);
    site.add_at(1);
    site.stop(1);
    fs::write(site.path("1/backup-1.tar"), "a backup").unwrap();
    site.start(1);
    assert!(site.path("1/backup-1.tar").exists());
}

#[test]
fn import_removes_no_files_of_the_user() {
    let pipes = Pipes::default();
    let mut site = sums(1, on_pipes(&pipes));
    site.stop(1);
    fs::create_dir(site.path("1/storage")).unwrap();
    fs::write(site.path("1/storage/photo"), "a photo").unwrap();
    site.set_serve_options(on_redb(&pipes));
    assert_fails(site.try_start(1), "delete the data of the storage");
    assert!(site.path("1/storage/photo").exists());
    fs::remove_file(site.path("1/storage/photo")).unwrap();
    site.start(1);
    site.add_at(1);
}

/// The file may have recorded that the log is incomplete.
#[test]
fn node_with_a_database_refuses_to_start_without_its_owner() {
    let mut site = sums(1, on_redb(&Pipes::default()));
    site.compact();
    site.stop(1);
    fs::rename(site.path("1/own-storage"), site.path("owner")).unwrap();
    assert_fails(site.try_start(1), "has lost its file");
    fs::rename(site.path("owner"), site.path("1/own-storage")).unwrap();
    site.start(1);
    site.add_at(1);
}

#[test]
fn restore_accepts_an_empty_folder_of_the_storage_but_no_data() {
    let pipes = Pipes::default();
    let mut site = sums(1, on_redb(&pipes));
    let backup = site.path("backup");
    block_on(client_on(&site, &pipes).back_up(NodeId(1), &backup, |_, _| ())).unwrap();
    site.stop(1);
    assert_fails(Inspection::back_up(&backup, &site.path(1)), "holds the data of a node");
    fs::create_dir_all(site.path("new/storage")).unwrap();
    Inspection::back_up(&backup, &site.path("new")).unwrap();
}

#[cfg(unix)]
#[test]
fn folder_of_the_storage_may_be_a_link() {
    let mut site = stopped(members(1), on_redb(&Pipes::default()));
    ["1", "disk"].iter().for_each(|name| fs::create_dir(site.path(name)).unwrap());
    std::os::unix::fs::symlink(site.path("disk"), site.path("1/storage")).unwrap();
    site.start(1);
    site.add_at(1);
    assert!(site.path("disk/raft.redb").exists());
}

/// If the flag is set, `create` clears it and fails after it has created an empty storage.
struct Interrupted(Arc<AtomicBool>);

#[async_trait]
impl StorageFactory for Interrupted {
    async fn open(
        &self,
        folder: &Path,
        node: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        RedbStorage::factory().open(folder, node, runtime).await
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let created = RedbStorage::factory().create(folder, identity, configuration, runtime).await;
        if self.0.swap(false, Ordering::Relaxed) { Err(StorageError::Stopped) } else { created }
    }
}

/// Starts a node twice. The first start fails when the storage has just been replaced by an empty one.
fn start_with_interruption(site: &mut Site, pipes: &Pipes, id: u64) {
    let plug_in = on_pipes(pipes);
    let fails = Arc::new(AtomicBool::new(true));
    site.set_serve_options(move |id, options| {
        plug_in(id, options).own_storage(Interrupted(fails.clone()))
    });
    if site.try_start(id).is_ok() {
        site.stop_reason(id);
    }
    site.start(id);
}

#[test]
fn interrupted_creation_is_repeated() {
    let pipes = Pipes::default();
    let mut site = stopped(members(1), on_redb(&pipes));
    start_with_interruption(&mut site, &pipes, 1);
    site.add_at(1);
}

#[test]
fn interrupted_import_is_repeated() {
    let pipes = Pipes::default();
    let mut site = sums(1, on_pipes(&pipes));
    site.stop(1);
    start_with_interruption(&mut site, &pipes, 1);
    site.add_at(1);
}

#[test]
fn interrupted_repair_forgets_no_term() {
    let pipes = Pipes::default();
    let mut site = sums(3, on_redb(&pipes));
    site.compact();
    let term = site.nodes[&3].status().term;
    site.stop(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    start_with_interruption(&mut site, &pipes, 3);
    assert!(site.nodes[&3].status().term > term);
    site.add_at(3);
}
