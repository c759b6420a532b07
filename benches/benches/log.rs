//! Measures the log in the temporary directory, with entries of 256 bytes: appending with a sync
//! for each batch, and recovery from the page cache.

#![allow(missing_docs, reason = "the macros of criterion create undocumented items")]
#![allow(clippy::expect_used, reason = "a benchmark that cannot run panics")]

mod disk;

use std::cell::LazyCell;
use std::sync::Arc;

use benches::commands;
use criterion::{
    BatchSize, BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use raft_core::{Configuration, Entry, EntryId, HardState, LogIndex, NodeId, Term, Write, WriteId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::{ClusterId, Storage, block_on};
use tempfile::TempDir;

fn options(dir: &TempDir) -> FileStorageOptions {
    FileStorageOptions::new(dir.path().join("data"), ClusterId(1), NodeId(1))
}

fn create(runtime: Arc<ThreadRuntime>) -> (FileStorage, TempDir) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let members = Configuration::new([NodeId(1)], []);
    let storage = FileStorage::create(options(&dir), members, Arc::new(StdFileSystem), runtime);
    let storage = block_on(storage).expect("a new storage");
    block_on(storage.load_partial()).expect("an empty log");
    (storage, dir)
}

/// Returns the consecutive writes of a new log.
fn writes(batch: usize) -> impl Iterator<Item = Write> {
    let entry = |(command, index)| Entry::command(EntryId::new(Term(1), LogIndex(index)), command);
    (1..).step_by(batch).map(move |first| Write {
        id: WriteId(first),
        reset: None,
        compact: None,
        entries: commands(batch, 256).zip(first..).map(entry).collect(),
        hard_state: (first == 1).then(|| HardState { term: Term(1), ..HardState::default() }),
    })
}

fn append(criterion: &mut Criterion) {
    let runtime = Arc::new(ThreadRuntime::new());
    let mut group = criterion.benchmark_group("log/append");
    for batch in [1, 64, 1024] {
        group.sampling_mode(SamplingMode::Flat).throughput(Throughput::Elements(batch as u64));
        // Criterion calls the closure for each sample, and only if the filter selects the case.
        let log = LazyCell::new(|| create(runtime.clone()));
        let mut writes = writes(batch);
        group.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
            let (storage, _) = &*log;
            bencher.iter_batched(
                || writes.next().expect("an endless iterator"),
                |write| block_on(storage.write(write)).expect("room on the disk"),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn recover(criterion: &mut Criterion) {
    let runtime = Arc::new(ThreadRuntime::new());
    let mut group = criterion.benchmark_group("log/recover");
    for entries in [10_000, 100_000] {
        let dir = LazyCell::new(|| {
            let (storage, dir) = create(runtime.clone());
            for write in writes(1000).take(entries / 1000) {
                block_on(storage.write(write)).expect("room on the disk");
            }
            dir
        });
        group.sampling_mode(SamplingMode::Flat).throughput(Throughput::Elements(entries as u64));
        group.bench_function(BenchmarkId::from_parameter(entries), |bencher| {
            let options = options(&dir);
            bencher.iter(|| {
                let open =
                    FileStorage::open(options.clone(), Arc::new(StdFileSystem), runtime.clone());
                let storage = block_on(open).expect("an intact storage");
                block_on(storage.load_partial()).expect("an intact log")
            });
        });
    }
    group.finish();
}

criterion_group!(name = benches; config = disk::short_runs(); targets = append, recover);
criterion_main!(benches);
