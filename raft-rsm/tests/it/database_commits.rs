//! Tests of a small `Database` in one file, whose machine has several versions.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use raft_rsm::testing::{TestCluster, check_database, from_bytes_in, to_bytes_in};
use raft_rsm::{Context, Database, Reader, Since, SnapshotView, StateMachine, block_on};
use serde::{Deserialize, Serialize};

/// The commands, and the versions of the migrations between them.
#[derive(Default)]
struct History {
    file: Option<PathBuf>,
    bookmark: Vec<u8>,
    items: Vec<u32>,
    committed: Arc<Mutex<Vec<u32>>>,
}

impl History {
    fn write(&self) -> io::Result<()> {
        let content = postcard::to_stdvec(&(&self.bookmark, &self.items)).unwrap();
        self.file.as_ref().map_or(Ok(()), |file| fs::write(file, content))
    }
}

impl StateMachine for History {
    type Command = u32;
    type Response = ();
    type Query = ();
    type Answer = Vec<u32>;

    fn version() -> u32 {
        3
    }

    fn apply(&mut self, _: &Context, item: u32) {
        self.items.push(item);
    }

    fn migrate(&mut self, context: &Context) {
        self.items.push(context.version());
    }

    fn query(&self, (): ()) -> Vec<u32> {
        self.items.clone()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&*self.committed.lock().unwrap())
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.items, image)
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), Vec<u32>>> {
        Some(self)
    }
}

impl Database<(), Vec<u32>> for History {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.file = folder.map(|folder| folder.join("history"));
        let content = self.file.as_ref().and_then(|file| fs::read(file).ok());
        (self.bookmark, self.items) =
            content.map_or_default(|it| postcard::from_bytes(&it).unwrap());
        self.committed.lock().unwrap().clone_from(&self.items);
        Ok(self.bookmark.clone())
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.save(&[&self.bookmark, addition].concat())
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.bookmark = bookmark.to_vec();
        self.committed.lock().unwrap().clone_from(&self.items);
        self.write()
    }

    fn reader(&self) -> Option<Reader<(), Vec<u32>>> {
        let committed = Arc::clone(&self.committed);
        Some(Arc::new(move |(), _| committed.lock().unwrap().clone()))
    }
}

#[test]
fn check_accepts_a_correct_database() {
    let dir = tempfile::tempdir().unwrap();
    check_database(dir.path(), |_| History::default(), |number| number.try_into().unwrap(), || ());
}

#[test]
fn database_in_memory_migrates_once_and_survives_a_restart() {
    let mut cluster = TestCluster::start(1, History::default);
    let id = cluster.wait_for_leader();
    let client = cluster.client();
    cluster.wait_until("version 3", || cluster.node(id).status().version == 3);
    block_on(client.propose(&10)).unwrap();
    block_on(cluster.node(id).snapshot()).unwrap();
    block_on(client.propose(&11)).unwrap();
    cluster.stop(id);
    cluster.restart(id);
    assert_eq!(block_on(client.query(&())).unwrap(), [2, 3, 10, 11]);
}

#[test]
fn bytes_of_an_earlier_version_can_be_tested() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Item(#[serde(with = "Since::<2>")] u8, u8);
    assert_eq!(
        [1, 2].map(|version| to_bytes_in(version, &Item(5, 7)).unwrap()),
        [vec![7], vec![5, 7]]
    );
    assert_eq!(from_bytes_in(1, &[7]), Ok(Item(0, 7)));
    assert!(from_bytes_in::<Item>(1, &[5, 7]).is_err());
}
