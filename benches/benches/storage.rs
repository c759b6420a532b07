//! Compares the speed of the storages with that of a plain file, on the disk of the temporary
//! directory. The cases `plain_file` do the least that any storage must do.

#![allow(missing_docs, reason = "the macros of criterion create undocumented items")]
#![allow(clippy::expect_used, reason = "a benchmark that cannot run panics")]

mod disk;

use std::cell::LazyCell;
use std::error::Error;
use std::fs::{self, File};
use std::io::{Read, Seek, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use criterion::{Criterion, SamplingMode, Throughput, criterion_group, criterion_main};
use futures::future::BoxFuture;
use raft_core::{Configuration, Entry, EntryId, LogIndex, NodeId, Term, Write, WriteId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, RedbStorage};
use raft_rsm::{ClusterId, Runtime, Storage, block_on};
use tempfile::TempDir;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const COMMAND: &[u8] = &[7; 256];
/// The number of entries in a batch: one for each writer.
const WRITERS: usize = 64;
/// The size of a batch in the log, with all headers.
const BATCH_BYTES: usize = 33 + WRITERS * (28 + COMMAND.len());
/// This many batches fill one file of the log.
const BATCHES_PER_FILE: usize = (16 << 20) / BATCH_BYTES;

/// Runs the storage's blocking work on the caller's thread, where the plain file is written too.
struct Inline(ThreadRuntime);

impl Runtime for Inline {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.spawn(name, task);
    }
    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        if ["write", "open storage"].contains(&name) {
            work()
        } else {
            self.0.spawn_blocking(name, work)
        }
    }
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }
    fn now(&self) -> Duration {
        self.0.now()
    }
    fn random(&self) -> u64 {
        self.0.random()
    }
}

fn runtime() -> Arc<Inline> {
    Arc::new(Inline(ThreadRuntime::new()))
}

fn options(dir: &TempDir) -> FileStorageOptions {
    FileStorageOptions::new(dir.path().join("data"), ClusterId(1), NodeId(1))
}

fn files(dir: &TempDir) -> Result<Box<dyn Storage>> {
    let members = Configuration::default();
    let storage = FileStorage::create(options(dir), members, Arc::new(StdFileSystem), runtime());
    Ok(Box::new(block_on(storage)?))
}

fn redb(dir: &TempDir) -> Result<Box<dyn Storage>> {
    let members = Configuration::default();
    let path = dir.path().join("redb");
    Ok(Box::new(block_on(RedbStorage::create(path, ClusterId(1), NodeId(1), members, runtime()))?))
}

type Create = fn(&TempDir) -> Result<Box<dyn Storage>>;

fn filled(create: Create, batches: usize) -> Result<(Box<dyn Storage>, TempDir)> {
    let dir = tempfile::tempdir()?;
    let storage = create(&dir)?;
    block_on(storage.load_partial())?;
    (0..batches).try_for_each(|batch| append(&*storage, batch))?;
    Ok((storage, dir))
}

fn preallocated() -> Result<File> {
    let mut file = tempfile::tempfile()?;
    (0..BATCHES_PER_FILE).try_for_each(|_| file.write_all(&[0; BATCH_BYTES]))?;
    file.sync_all()?;
    Ok(file)
}

/// One iteration makes one batch durable. A case creates its files only if the filter selects it.
fn appending(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("storage/append");
    group.sampling_mode(SamplingMode::Flat).throughput(Throughput::Elements(WRITERS as u64));
    for (name, create) in [("FileStorage", files as Create), ("RedbStorage", redb)] {
        let log = LazyCell::new(|| filled(create, 0).expect("a new storage"));
        let mut batch = 0;
        group.bench_function(name, |bencher| {
            let (storage, _) = &*log;
            bencher.iter(|| {
                append(&**storage, batch).expect("room on the disk");
                batch += 1;
            });
        });
    }
    let file = LazyCell::new(|| preallocated().expect("room on the disk"));
    let mut batches = (0..BATCHES_PER_FILE).cycle();
    group.bench_function("plain_file", |bencher| {
        let mut file = &*file;
        bencher.iter(|| {
            if batches.next() == Some(0) {
                file.rewind().expect("a regular file");
            }
            file.write_all(&[7; BATCH_BYTES])
                .and_then(|()| file.sync_data())
                .expect("a sound disk");
        });
    });
    group.finish();
}

/// One iteration reads and checks a log of 32 MiB in the page cache.
fn opening(criterion: &mut Criterion) {
    let dir = LazyCell::new(|| filled(files, 2 * BATCHES_PER_FILE).expect("room on the disk").1);
    let mut group = criterion.benchmark_group("storage/open");
    group.sampling_mode(SamplingMode::Flat);
    group.bench_function("FileStorage", |bencher| {
        let options = options(&dir);
        let runtime = runtime();
        bencher.iter(|| {
            let open = FileStorage::open(options.clone(), Arc::new(StdFileSystem), runtime.clone());
            block_on(open).expect("an intact storage")
        });
    });
    group.bench_function("plain_file", |bencher| {
        let log = options(&dir).dir.join("log");
        bencher.iter(|| checksum(&log).expect("readable files"));
    });
    group.finish();
}

fn append(storage: &dyn Storage, batch: usize) -> Result<()> {
    let id = |writer| EntryId::new(Term(1), LogIndex((batch * WRITERS + writer) as u64));
    let entries = (1..=WRITERS)
        .map(|writer| Entry::command(id(writer), Bytes::from_static(COMMAND)))
        .collect();
    Ok(block_on(storage.write(Write {
        id: WriteId(0),
        reset: None,
        compact: None,
        entries,
        hard_state: None,
    }))?)
}

fn checksum(dir: &Path) -> Result<()> {
    let mut buffer = vec![0; 256 * 1024];
    for file in fs::read_dir(dir)? {
        let mut file = File::open(file?.path())?;
        while let read @ 1.. = file.read(&mut buffer)? {
            std::hint::black_box(crc32fast::hash(&buffer[..read]));
        }
    }
    Ok(())
}

criterion_group!(name = benches; config = disk::short_runs(); targets = appending, opening);
criterion_main!(benches);
