//! Checks for the files of a data directory. A fuzzer cannot guess a checksum, so the checks correct
//! the checksums of their input. `docs/internals/formats.md` explains the offsets.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use raft_core::{
    Effects, Entries, EntryId, Input, LogIndex, Node, NodeId, Options, Term, Write, WriteId,
};

use crate::replica::bookmark::read_state;
use crate::runtime::ThreadRuntime;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::{FileSystem, StdFileSystem};
use crate::storage::repair::{self, Examined};
use crate::storage::{Env, FileStorageOptions, SnapshotReader, snapshots};
use crate::{Runtime, Storage, block_on};

const IDENTITY: &[u8] = include_bytes!("../../tests/it/storage_released/0.1.0/identity");
pub(super) static RUNTIME: LazyLock<Arc<dyn Runtime>> =
    LazyLock::new(|| Arc::new(ThreadRuntime::new()));

/// Opens or repairs a log in the empty directory `dir`. The input is a series of log files. A log
/// that opens must return all its entries, and must be the same after a write and a restart.
pub fn log(dir: &Path, input: &[u8]) {
    ["log", "snapshots"].iter().for_each(|name| fs::create_dir(dir.join(name)).unwrap());
    fs::write(dir.join("identity"), IDENTITY).unwrap();
    let starts = (1..input.len()).filter(|at| input[*at..].starts_with(b"raft-wal"));
    let bounds: Vec<_> = [0].into_iter().chain(starts.take(3)).chain([input.len()]).collect();
    for (number, bounds) in (1..).zip(bounds.windows(2)) {
        let mut segment = input[bounds[0]..bounds[1]].to_vec();
        seal_segment(&mut segment);
        fs::write(dir.join(format!("log/{number:020}.log")), segment).unwrap();
    }
    let options = FileStorageOptions::new(dir, None, NodeId(1));
    let options = FileStorageOptions { segment_bytes: 600, preallocate_bytes: 0, ..options };
    let disk: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let open = || {
        block_on(crate::storage::FileStorage::open(options.clone(), disk.clone(), RUNTIME.clone()))
    };
    let Ok(storage) = open() else {
        let env = Env::new(options.clone(), disk.clone(), RUNTIME.clone());
        if let Ok(dir) = DataDir::open(&env)
            && let Ok(Examined::Damaged(_, repair)) = repair::examine(&env, dir)
            && repair.begin(&env).map(drop).is_ok()
        {
            open().unwrap();
        }
        return;
    };
    let mut restored = block_on(storage.load()).unwrap();
    let mut read = restored.start.last;
    let last = restored.terms.last();
    while read != last {
        for entry in block_on(storage.read(read.index.next(), last.index, 200)).unwrap().unwrap() {
            assert!(entry.id.index == read.index.next() && restored.terms.contains(entry.id));
            read = entry.id;
        }
    }
    let nothing = Write {
        id: WriteId(0),
        reset: None,
        compact: None,
        entries: Entries::new(),
        hard_state: None,
    };
    block_on(storage.write(nothing)).unwrap();
    drop(storage);
    assert_eq!(block_on(open().unwrap().load()).unwrap(), restored);

    restored.snapshot = Some(restored.start.clone());
    if let Ok(mut node) = Node::new(Options::new(NodeId(1)), restored) {
        let mut effects = Effects::default();
        for seconds in 0..4 {
            node.step(Input::Tick(Duration::from_secs(seconds)));
            node.drain(&mut effects);
            effects.write.iter().for_each(|write| node.step(Input::Persisted(write.id)));
        }
    }
}

/// Corrects the checksums, up to the first record that does not fit into the segment.
fn seal_segment(segment: &mut [u8]) -> Option<()> {
    let (header, mut records) = segment.split_at_mut_checked(64)?;
    let sum = checksum(&[&header[16..]]);
    header[12..16].copy_from_slice(&sum);
    loop {
        let (head, rest) = records.split_at_mut_checked(32)?;
        let (payload, rest) = rest.split_at_mut_checked(length(head, 8)?)?;
        let (meta, mut entries) =
            payload.split_at_mut_checked(length(head, 12)?).filter(|(meta, _)| !meta.is_empty())?;
        let mut covered = meta.to_vec();
        while let Some(payload_bytes) = length(entries, 21)
            && let Some((entry, rest)) = entries.split_at_mut_checked(28 + payload_bytes)
        {
            let sum = checksum(&[&entry[4..]]);
            entry[..4].copy_from_slice(&sum);
            covered.extend(sum);
            entries = rest;
        }
        head[28..].copy_from_slice(&checksum(&[&covered]));
        let sum = checksum(&[&header[56..], &head[8..]]);
        head[4..8].copy_from_slice(&sum);
        records = rest;
    }
}

/// Reads the input twice: first as a whole snapshot file, which is written to `dir`, and then as a bare
/// image. If the image is accepted, its session table must survive a round trip.
pub fn snapshot(dir: &Path, input: &[u8]) {
    let path = dir.join("snapshot");
    let mut file = input.to_vec();
    seal_snapshot(&mut file);
    fs::write(&path, &file).unwrap();
    let mut image = Vec::new();
    if let Ok(mut reader) =
        snapshots::read(&StdFileSystem, path, EntryId::new(Term(1), LogIndex(28)))
        && reader.read_to_end(&mut image).is_ok()
    {
        assert_eq!(image.len() as u64, reader.len_bytes());
    }

    let Ok((header, mut sessions)) = read_state(&mut { input }, u32::MAX) else { return };
    image.clear();
    let header_time = header.time;
    header.write_to(&mut image).and_then(|()| sessions.freeze().write_to(&mut image)).unwrap();
    let (same_header, same_sessions) = read_state(&mut &image[..], u32::MAX).unwrap();
    assert_eq!((same_header, same_sessions.usage()), (header, sessions.usage()));
    [header_time, Duration::MAX].into_iter().for_each(|time| sessions.expire(time));
}

/// Corrects the checksums of a snapshot with one block.
fn seal_snapshot(file: &mut [u8]) -> Option<()> {
    let (front, trailer) = file.split_last_chunk_mut::<32>()?;
    let (image, rest) = front.split_at_mut_checked(length(trailer, 16)?)?;
    let (sum, meta) = rest.split_first_chunk_mut()?;
    *sum = checksum(&[&[0; 8], image]);
    let sum = checksum(&[meta, &trailer[16..]]);
    trailer[12..16].copy_from_slice(&sum);
    Some(())
}

pub(super) fn length(bytes: &[u8], at: usize) -> Option<usize> {
    u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?).try_into().ok()
}

pub(super) fn checksum(parts: &[&[u8]]) -> [u8; 4] {
    crc32fast::hash(&parts.concat()).to_le_bytes()
}
