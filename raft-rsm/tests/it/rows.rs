//! Tests of the key/value layer without a node, and the machine and the engine that they share.

mod damage;
mod engines;
mod model;
mod restores;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use raft_core::{LogIndex, Term};
use raft_rsm::rows::{Batch, Engine, MemoryEngine, RowMachine, RowStore, Rows, View};
use raft_rsm::{Context, Database, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

type Content = BTreeMap<Vec<u8>, Vec<u8>>;
type Store = RowStore<Map>;

const CONTEXT: Context = Context {
    index: LogIndex(1),
    term: Term(1),
    time: Duration::ZERO,
    version: u32::MAX,
    date: None,
};
const ALL: Query = Query::Range(Bound::Unbounded, Bound::Unbounded);

static PAUSE: Barrier = Barrier::new(2);

#[derive(Clone, Serialize, Deserialize)]
enum Query {
    Get(Vec<u8>),
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
    Prefix(Vec<u8>),
    /// Reads all rows, and waits twice at [`PAUSE`] after the first one.
    Paused,
}

struct Map;

impl RowMachine for Map {
    type Command = (Vec<u8>, Option<Vec<u8>>);
    type Response = Option<Vec<u8>>;
    type Query = Query;
    type Answer = Vec<(Vec<u8>, Vec<u8>)>;

    fn apply(&self, rows: &mut Rows, _: &Context, (key, change): Self::Command) -> Self::Response {
        let old = rows.get(&key);
        let had_row = match change {
            Some(value) => rows.insert(key, value),
            None => rows.remove(key),
        };
        assert_eq!(had_row, old.is_some());
        old
    }

    fn query(&self, rows: &Rows, query: Query) -> Self::Answer {
        match query {
            Query::Get(key) => Vec::from_iter(rows.get(&key).map(|value| (key, value))),
            Query::Range(start, end) => rows.range::<Vec<u8>, _>((start, end)).collect(),
            Query::Prefix(prefix) => rows.with_prefix(prefix).collect(),
            Query::Paused => {
                let mut rows = rows.with_prefix([]);
                let first = rows.next();
                PAUSE.wait();
                PAUSE.wait();
                first.into_iter().chain(rows).collect()
            }
        }
    }

    fn rows_since() -> u32 {
        2
    }
}

enum Fault {
    DiskFull,
    /// The engine reports a success, and does nothing.
    LostBatch,
}

/// Clones share everything.
#[derive(Clone, Default)]
struct TestEngine {
    memory: MemoryEngine,
    has_snapshots: bool,
    /// The fault that the next write meets.
    fault: Arc<Mutex<Option<Fault>>>,
    /// All batches so far.
    journal: Arc<Mutex<Vec<Batch>>>,
}

impl TestEngine {
    fn with(batches: &[Batch]) -> TestEngine {
        let engine = TestEngine::default();
        batches.iter().for_each(|batch| engine.write(batch).unwrap());
        engine
    }

    fn content(&self) -> Batch {
        let mut content = Batch::new();
        let mut add = |key: &[u8], value: &[u8]| content.insert(key.into(), Some(value.into()));
        self.scan(&[0][..]..&[u8::MAX], &mut |key, value| add(key, value).is_none()).unwrap();
        content
    }

    fn batches(&self) -> Vec<Batch> {
        self.journal.lock().unwrap().clone()
    }

    fn fail_once(&self, fault: Fault) {
        *self.fault.lock().unwrap() = Some(fault);
    }

    /// Also returns the bookmark.
    fn open(&self) -> io::Result<(Store, Vec<u8>)> {
        let engine = self.clone();
        let mut store = RowStore::new(Map, move |_| Ok(engine.clone()));
        let bookmark = store.open(Some(Path::new("unused")))?;
        Ok((store, bookmark))
    }

    /// Opens the engine, and saves `content` in it with the bookmark `first`.
    fn fill(&self, content: &Content) -> Store {
        let (mut store, _) = self.open().unwrap();
        for (key, value) in content.clone() {
            store.apply(&CONTEXT, (key, Some(value)));
        }
        store.save(b"first").unwrap();
        store
    }

    #[track_caller]
    fn expect(&self, content: &Content, bookmark: &[u8]) -> Store {
        let (store, found) = self.open().unwrap();
        assert_eq!(found, bookmark);
        assert!(store.query(ALL) == answer(content, &ALL));
        store
    }
}

impl View for TestEngine {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        assert!((1..=65_535).contains(&key.len()));
        self.memory.get(key)
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        assert!([keys.start, keys.end].iter().all(|key| (1..=65_535).contains(&key.len())));
        assert!(!keys.is_empty());
        self.memory.scan(keys, visit)
    }
}

impl Engine for TestEngine {
    fn write(&self, batch: &Batch) -> io::Result<()> {
        assert!(batch.keys().all(|key| (1..=65_535).contains(&key.len())));
        match self.fault.lock().unwrap().take() {
            Some(Fault::DiskFull) => return Err(ErrorKind::StorageFull.into()),
            Some(Fault::LostBatch) => return Ok(()),
            None => self.journal.lock().unwrap().push(batch.clone()),
        }
        self.memory.write(batch)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Option<Box<dyn View>>> {
        Ok(self.has_snapshots.then(|| Box::new(TestEngine::with(&[self.content()])) as _))
    }
}

/// Returns rows with these numbers as their keys.
fn numbered(keys: Range<u16>, value: &[u8]) -> Content {
    keys.map(|key| (key.to_be_bytes().to_vec(), value.to_vec())).collect()
}

fn answer(content: &Content, query: &Query) -> Vec<(Vec<u8>, Vec<u8>)> {
    let is_wanted = |key: &Vec<u8>| match query {
        Query::Get(wanted) => key == wanted,
        Query::Range(start, end) => {
            std::ops::RangeBounds::<Vec<u8>>::contains(&(start.as_ref(), end.as_ref()), key)
        }
        Query::Prefix(prefix) => key.starts_with(prefix),
        Query::Paused => true,
    };
    let rows = content.iter().filter(|(key, _)| is_wanted(key));
    rows.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Writes an image in the documented format.
fn image_of<'a>(rows: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>) -> Vec<u8> {
    let length = |field: &[u8]| u32::try_from(field.len()).unwrap().to_le_bytes();
    let row = |(key, value): (&Vec<u8>, &Vec<u8>)| {
        let key_length = if key.is_empty() { [u8::MAX; 4] } else { length(key) };
        [&key_length, &key[..], &length(value), value].concat()
    };
    Vec::from_iter(rows.into_iter().map(row).chain([vec![0; 4]])).concat()
}

fn written(view: &dyn SnapshotView) -> Vec<u8> {
    let mut image = Vec::new();
    view.write_to(&mut image).unwrap();
    assert_eq!(view.known_image_bytes(), Some(image.len() as u64));
    image
}

fn restore_and_save(store: &mut Store, content: &Content) {
    store.restore(&mut &image_of(content)[..]).unwrap();
    store.save(b"restored").unwrap();
}
