//! Databases that do not fit their log, and data of a newer version.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use raft_rsm::raft_core::{Configuration, EntryId, SnapshotMeta};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{
    Begin, Cluster, Consistency, Context, NodeId, Options, Raft, ServeError, ServeOptions,
    SnapshotView, StateMachine, block_on,
};
use test_cluster::assert_fails;
use test_support::eventually;

use super::empty;
use crate::embedding::pipes::Pipes;
use crate::embedding::site::{Site, Sum, address, members, on_pipes};

#[test]
fn node_rebuilds_a_foreign_or_lost_database() {
    let mut other = Site::new(1, on_pipes(&Pipes::default()));
    other.stop_compacted(1);
    let mut site = Site::new(3, on_pipes(&Pipes::default()));
    site.stop_compacted(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    fs::rename(other.path("1/state"), site.path("3/state")).unwrap();
    assert_fails(site.try_start(3), "state away, and the node rebuilds it");
    site.rename("3/state", "foreign");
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

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.sum)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.sum, image)
    }
}

/// Nodes with the machine [`Saved`]. Node 1 has the directory `1` and the database `1.sum`.
struct Nodes {
    cluster: Cluster,
    pipes: Pipes,
    dir: tempfile::TempDir,
}

impl Nodes {
    fn new(count: u64) -> Nodes {
        let dir = tempfile::tempdir().unwrap();
        (1..=count).for_each(|id| fs::create_dir(dir.path().join(id.to_string())).unwrap());
        Nodes { cluster: members(count), pipes: Pipes::default(), dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn auto(&self, id: u64) -> ServeOptions {
        ServeOptions::auto(&self.cluster, NodeId(id), self.path(&id.to_string()))
    }

    fn serve<const VERSION: u32>(
        &self,
        id: u64,
        options: ServeOptions,
    ) -> Result<Raft<Saved<VERSION>>, ServeError> {
        let file = self.path(&format!("{id}.sum"));
        let saved = fs::read(&file).map(|content| postcard::from_bytes(&content).unwrap());
        let (bookmark, sum) = saved.unwrap_or_default();
        let options = options.streams(self.pipes.server(&address(id), None));
        block_on(options.serve(Saved { file, bookmark, sum }))
    }

    fn start(&self, id: u64) -> Result<Raft<Saved<2>>, ServeError> {
        self.serve(id, self.auto(id))
    }

    fn put_bookmark(&self, bookmark: &[u8]) {
        fs::write(self.path("1.sum"), postcard::to_stdvec(&(bookmark, 5_u64)).unwrap()).unwrap();
    }
}

fn add_five(node: &Raft<Saved<2>>) {
    eventually("a command", || block_on(node.forwarding().propose_once(b"name", 5)).ok());
}

/// Waits until the node has the sum 5. It then saves its database, and stops.
#[track_caller]
fn check_and_stop(node: &Raft<Saved<2>>) {
    let sum = || block_on(node.query_with((), Consistency::Stale)).ok();
    eventually("the sum", || sum().filter(|sum| *sum == 5));
    eventually("its place", || node.status().waits_for.is_none().then_some(()));
    eventually("a save", || block_on(node.snapshot()).ok());
    block_on(node.shutdown());
}

#[test]
fn node_returns_with_or_without_its_own_database() {
    let nodes = Nodes::new(3);
    let [first, second, third] = [1, 2, 3].map(|id| nodes.start(id).unwrap());
    add_five(&first);
    check_and_stop(&first);
    let returns = || check_and_stop(&nodes.start(1).unwrap());
    let dir = nodes.path("1");
    let database = nodes.path("1.sum");

    fs::rename(&dir, nodes.path("unmounted")).unwrap();
    assert_fails(nodes.start(1), "check the path and the mount");
    fs::rename(nodes.path("unmounted"), &dir).unwrap();
    returns();

    empty(&dir);
    assert_fails(nodes.start(1), "if the directory is lost, move the database away");
    fs::rename(&database, nodes.path("away")).unwrap();
    returns();

    empty(&dir);
    let join = ServeOptions::new(&nodes.cluster, NodeId(1), &dir, Begin::Join);
    assert_fails(nodes.serve::<2>(1, join), "delete the database and the data directory together");
    empty(&dir);
    fs::remove_file(&database).unwrap();
    returns();

    nodes.put_bookmark(b"damaged");
    assert_fails(nodes.start(1), "let the node join again with an empty disk");
    empty(&dir);
    fs::remove_file(&database).unwrap();
    returns();
    block_on(futures::future::join(second.shutdown(), third.shutdown()));
}

#[test]
fn data_of_a_newer_version_starts_with_that_version() {
    let nodes = Nodes::new(1);
    let node = nodes.start(1).unwrap();
    eventually("version 2", || (node.status().version == 2).then_some(()));
    add_five(&node);
    block_on(node.shutdown());
    let held_back = nodes.auto(1).options(|options| options.version_max = 1);
    let remedy = "start a newer program, or raise the option `version_max`";

    // Without a save, the node finds the version only when it applies its log.
    let reason = match nodes.serve::<1>(1, nodes.auto(1)) {
        Ok(old) => block_on(old.stopped()).to_string(),
        Err(error) => error.to_string(),
    };
    assert!(reason.contains(remedy), "{reason}");
    check_and_stop(&nodes.start(1).unwrap());

    assert_fails(nodes.serve::<1>(1, nodes.auto(1)), remedy);
    assert_fails(nodes.serve::<2>(1, held_back.clone()), remedy);
    check_and_stop(&nodes.serve(1, held_back.options(|options| options.version_max = 2)).unwrap());

    // No newer library exists. So this only checks that the refused start leaves the data usable.
    let intact = fs::read(nodes.path("1.sum")).unwrap();
    let meta = SnapshotMeta::new(EntryId::ZERO, Configuration::default());
    // The header of an image in format 7 begins with the version of the library.
    let base = [&postcard::to_stdvec(&meta).unwrap()[..], &[7, 99], &[0; 28]].concat();
    nodes.put_bookmark(&[&crc32fast::hash(&base).to_le_bytes()[..], &base].concat());
    let newer = fs::read(nodes.path("1.sum")).unwrap();
    assert_fails(nodes.start(1), "version 99 of the library, but this program has only");
    assert_eq!(fs::read(nodes.path("1.sum")).unwrap(), newer);
    fs::write(nodes.path("1.sum"), intact).unwrap();
    check_and_stop(&nodes.start(1).unwrap());
}
