//! Databases that do not fit their log, and data of a newer version.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use raft_rsm::raft_core::{Configuration, EntryId, SnapshotMeta};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Begin, Consistency, Context, NodeId, Options, Raft, StateMachine, block_on};
use test_cluster::{Kind, Site, assert_fails, snapshots_of};
use test_support::eventually;

use super::{empty, rename};
use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{Sum, Sums, members, on_pipes, sums};

#[test]
fn node_rebuilds_a_foreign_or_lost_database() {
    let mut other = sums(1, on_pipes(&Pipes::default()));
    other.stop_compacted(1);
    let mut site = sums(3, on_pipes(&Pipes::default()));
    site.stop_compacted(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    fs::rename(other.path("1/state"), site.path("3/state")).unwrap();
    assert_fails(site.try_start(3), "state away, and the node rebuilds it");
    rename(&site, "3/state", "foreign");
    site.start(3);
    site.stop_compacted(3);

    fs::remove_dir_all(site.path("3/state")).unwrap();
    let id = NodeId(3);
    let runtime = Arc::new(ThreadRuntime::new());
    let files = FileStorageOptions::new(site.path(3), None, id);
    let open = || FileStorage::open(files.clone(), Arc::new(StdFileSystem), runtime.clone());
    let storage = Arc::new(eventually("the lock", || block_on(open()).ok()));
    let transport = MemoryNetwork::new(runtime.clone(), MemoryOptions::default()).transport(id);
    let bare = Raft::start(Options::new(id), Sum::default(), storage, transport, runtime);
    assert_fails(block_on(bare), "start the node through `ServeOptions`");
    site.returns(3);
}

/// A sum in a file that the machine opens by itself.
struct Saved<const VERSION: u32> {
    file: PathBuf,
    bookmark: Vec<u8>,
    sum: u64,
}

impl<const VERSION: u32> StateMachine for Saved<VERSION> {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn version() -> u32 {
        VERSION
    }

    fn apply(&mut self, _: &Context, add: u64) {
        self.sum += add;
    }

    fn query(&self, (): ()) -> u64 {
        self.sum
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(self.bookmark.clone())
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        fs::write(&self.file, postcard::to_stdvec(&(bookmark, self.sum)).unwrap())
    }

    snapshots_of!(self.sum);
}

/// Returns a stopped site in the directories of `site`. Node 1 has the database `1.sum`.
fn saving<const VERSION: u32>(site: &Site<impl StateMachine>) -> Site<Saved<VERSION>> {
    let dir = site.path("");
    site.for_program(move |id| {
        let file = dir.join(format!("{id}.sum"));
        let saved = fs::read(&file).map(|content| postcard::from_bytes(&content).unwrap());
        let (bookmark, sum) = saved.unwrap_or_default();
        Saved { file, bookmark, sum }
    })
}

fn started(count: u64) -> Site<Saved<2>> {
    let mut site = saving(&Site::stopped(Kind::Files, 1, |_| ()));
    site.set_list(members(count)).set_serve_options(on_pipes(&Pipes::default()));
    site.found(&site.ids());
    site
}

fn put_bookmark(site: &Site<Saved<2>>, bookmark: &[u8]) {
    fs::write(site.path("1.sum"), postcard::to_stdvec(&(bookmark, 5_u64)).unwrap()).unwrap();
}

/// Waits until node 1 has the sum 5. It then saves its database, and stops.
#[track_caller]
fn check_and_stop(site: &mut Site<Saved<2>>) {
    let sum = || block_on(site.nodes[&1].query_with((), Consistency::Stale)).ok();
    eventually("the sum", || sum().filter(|sum| *sum == 5));
    site.wait_for(&[1], |status| status.waits_for.is_none());
    eventually("a save", || block_on(site.nodes[&1].snapshot()).ok());
    site.stop(1);
}

#[track_caller]
fn returns(site: &mut Site<Saved<2>>) {
    site.start(1);
    check_and_stop(site);
}

#[test]
fn node_returns_with_or_without_its_own_database() {
    let mut site = started(3);
    site.propose_at(1, &5);
    check_and_stop(&mut site);
    let dir = site.path(1);
    let database = site.path("1.sum");

    fs::rename(&dir, site.path("unmounted")).unwrap();
    assert_fails(site.serve(1, site.serve_options(1)), "check the path and the mount");
    fs::rename(site.path("unmounted"), &dir).unwrap();
    returns(&mut site);

    empty(&dir);
    assert_fails(site.try_start(1), "if the directory is lost, move the database away");
    fs::rename(&database, site.path("away")).unwrap();
    returns(&mut site);

    empty(&dir);
    let remedy = "delete the database and the data directory together";
    assert_fails(site.try_begin(1, Begin::Join), remedy);
    empty(&dir);
    fs::remove_file(&database).unwrap();
    returns(&mut site);

    put_bookmark(&site, b"damaged");
    assert_fails(site.try_start(1), "let the node join again with an empty disk");
    empty(&dir);
    fs::remove_file(&database).unwrap();
    returns(&mut site);
}

#[test]
fn data_of_a_newer_version_starts_with_that_version() {
    let mut site = started(1);
    site.wait_for(&[1], |status| status.version == 2);
    site.propose_at(1, &5);
    site.stop(1);
    let mut old = saving::<1>(&site);
    let remedy = "start a newer program, or raise the option `version_max`";

    // Without a save, the node finds the version only when it applies its log.
    let reason = match old.serve(1, old.serve_options(1)) {
        Ok(()) => old.problem(1),
        Err(error) => error.to_string(),
    };
    assert!(reason.contains(remedy), "{reason}");
    old.stop(1);
    returns(&mut site);

    assert_fails(old.serve(1, old.serve_options(1)), remedy);
    assert_fails(site.set_options(|options| options.version_max = 1).try_start(1), remedy);
    returns(site.set_options(|options| options.version_max = 2));
    site.set_options(|_| {});

    // No newer library exists. So this only checks that the refused start leaves the data usable.
    let intact = fs::read(site.path("1.sum")).unwrap();
    let meta = SnapshotMeta::new(EntryId::ZERO, Configuration::default());
    // The header of an image in format 7 begins with the version of the library.
    let base = [&postcard::to_stdvec(&meta).unwrap()[..], &[7, 99], &[0; 28]].concat();
    put_bookmark(&site, &[&crc32fast::hash(&base).to_le_bytes()[..], &base].concat());
    let newer = fs::read(site.path("1.sum")).unwrap();
    assert_fails(site.try_start(1), "version 99 of the library, but this program has only");
    assert_eq!(fs::read(site.path("1.sum")).unwrap(), newer);
    fs::write(site.path("1.sum"), intact).unwrap();
    returns(&mut site);
}
