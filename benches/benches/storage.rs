//! Compares the speed of the storages with that of a plain file, on the disk of the temporary
//! directory. Each figure is the ratio of two speeds that were measured in the same run.

use std::error::Error;
use std::fs::{self, File};
use std::io::{Read, Seek, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use raft_core::{Configuration, Entry, EntryId, LogIndex, NodeId, Term, Write, WriteId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, RedbStorage};
use raft_rsm::{ClusterId, Runtime, Storage, block_on};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const COMMAND: &[u8] = &[7; 256];
/// The number of entries in a batch: one for each writer.
const WRITERS: usize = 64;
/// The size of a batch in the log, with all headers.
const BATCH_BYTES: usize = 33 + WRITERS * (28 + COMMAND.len());
const ROUNDS: usize = 21;
/// A round fills one file of the log, so it includes the preparation of the next file.
const BATCHES_PER_ROUND: usize = (16_usize << 20).div_ceil(BATCH_BYTES);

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

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let runtime = Arc::new(Inline(ThreadRuntime::new()));
    let disk = Arc::new(StdFileSystem);
    let cluster = ClusterId(1);
    let node = NodeId(1);
    let members = Configuration::default;
    let options = FileStorageOptions::new(dir.path().join("data"), cluster, node);
    let files =
        block_on(FileStorage::create(options.clone(), members(), disk.clone(), runtime.clone()))?;
    let redb = block_on(RedbStorage::create(
        dir.path().join("redb"),
        cluster,
        node,
        members(),
        runtime.clone(),
    ))?;

    for (name, storage) in [("FileStorage", &files as &dyn Storage), ("RedbStorage", &redb)] {
        block_on(storage.load_partial())?;
        let mut bare = File::create(dir.path().join("bare"))?;
        (0..ROUNDS * BATCHES_PER_ROUND).try_for_each(|_| bare.write_all(&[0; BATCH_BYTES]))?;
        bare.sync_all()?;
        bare.rewind()?;
        let mut batches = 0..;
        compare(
            &format!("{name}: appending, against a bare preallocated file"),
            || {
                batches
                    .by_ref()
                    .take(BATCHES_PER_ROUND)
                    .try_for_each(|batch| append(storage, batch))
            },
            || {
                Ok((0..BATCHES_PER_ROUND).try_for_each(|_| {
                    bare.write_all(&[7; BATCH_BYTES]).and_then(|()| bare.sync_data())
                })?)
            },
        )?;
    }

    println!("writing a log of 1 GiB");
    (ROUNDS * BATCHES_PER_ROUND..(1 << 30) / BATCH_BYTES)
        .try_for_each(|batch| append(&files, batch))?;
    drop(files);
    compare(
        "FileStorage: opening the log in the page cache, against reading and checksumming it",
        || {
            Ok(block_on(FileStorage::open(options.clone(), disk.clone(), runtime.clone()))
                .map(drop)?)
        },
        || checksum(&options.dir.join("log")),
    )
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

/// Runs both functions in turn, and prints the speed of `storage` divided by that of `bare`.
fn compare(
    title: &str,
    mut storage: impl FnMut() -> Result<()>,
    mut bare: impl FnMut() -> Result<()>,
) -> Result<()> {
    let time = |work: &mut dyn FnMut() -> Result<()>| {
        let began = Instant::now();
        work().map(|()| began.elapsed().as_secs_f64())
    };
    let mut ratios = (0..ROUNDS)
        .map(|_| Ok(time(&mut bare)? / time(&mut storage)?))
        .collect::<Result<Vec<_>>>()?;
    ratios.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|quarter| ratios[ROUNDS * quarter / 4]);
    println!("{title}: {median:.2} (quartiles {low:.2} to {high:.2})");
    Ok(())
}
