//! Nodes of different releases use the same files. [`write_all_formats`], compiled with the library
//! of release 0.1.0, wrote the folder `storage_released/0.1.0`. The folder `storage_released/0.1.1`
//! has the files that release 0.1.1 added for the same data.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Member, NodeId, Payload, Restored,
    SnapshotMeta, Term, Vote, Write, WriteId,
};
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::{ClusterId, Incarnation, Storage};

use crate::storage_stand::{InlineRuntime, create_files, open_files};

fn options(dir: &Path) -> FileStorageOptions {
    let mut options = FileStorageOptions::new(dir, ClusterId(7), NodeId(1));
    // Two files, without zeroes after the last record.
    options.segment_bytes = 600;
    options.preallocate_bytes = 0;
    options
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

fn command(term: u64, index: u64) -> Entry {
    Entry::command(id(term, index), format!("command {term} {index}"))
}

fn configuration(outgoing: &[u64]) -> Configuration {
    let member = |id: u64| Member::new(NodeId(id), format!("node{id}:7101"));
    let known = Member::of_incarnation(NodeId(1), Incarnation(5), "node1:7101");
    let outgoing = outgoing.iter().map(|id| member(*id));
    Configuration::of_members([known, member(2)], outgoing, [member(4)])
}

/// Writes data that contains each field of each format.
fn write_all_formats(dir: &Path) -> FileStorage {
    let storage = create_files(options(dir), configuration(&[])).unwrap();
    fill(&storage);
    storage
}

fn fill(storage: &dyn Storage) {
    let received = SnapshotMeta { last: id(2, 5), configuration: configuration(&[3]) };
    let mut snapshot = storage.create_snapshot(received.clone()).unwrap();
    // The image is longer than one block of the file.
    snapshot.write_all(&[0; 64 * 1024 + 1]).unwrap();
    snapshot.finish().unwrap();
    let vote = Vote { candidate: NodeId(2), incarnation: Incarnation(6) };
    let hard_state =
        |term, vote, commit| Some(HardState { term: Term(term), vote, commit: LogIndex(commit) });
    let change = Payload::Configuration(configuration(&[]));
    let writes = [
        (None, None, vec![command(1, 1)], hard_state(1, Some(vote), 0)),
        (Some(received), None, vec![command(2, 6), command(2, 7)], None),
        (None, Some(id(2, 6)), vec![Entry { id: id(2, 8), payload: change }], None),
        (None, None, vec![command(2, 9), command(2, 10)], hard_state(2, None, 7)),
        // These entries replace the last one.
        (
            None,
            None,
            vec![Entry { id: id(4, 10), payload: Payload::Empty }, command(4, 11)],
            hard_state(4, Some(vote), 9),
        ),
    ];
    for (number, (reset, compact, entries, hard_state)) in (1..).zip(writes) {
        let compact = compact.map(|last| SnapshotMeta { last, configuration: configuration(&[3]) });
        let entries = entries.into();
        let write = Write { id: WriteId(number), reset, compact, entries, hard_state };
        block_on(storage.write(write)).unwrap();
    }
}

/// Returns the contents of all files below `dir`.
fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        if path.is_dir() {
            files.extend(
                self::files(&path).into_iter().map(|(n, file)| (format!("{name}/{n}"), file)),
            );
        } else if cfg!(windows) && name == "lock" {
            // Windows lets no other handle read a locked file.
            files.insert(name, Vec::new());
        } else {
            files.insert(name, fs::read(path).unwrap());
        }
    }
    files
}

/// Everything that a storage returns: its state, its entries and its image.
fn contents(storage: &dyn Storage) -> (Restored, Vec<Entry>, Vec<u8>) {
    let restored = block_on(storage.load()).unwrap();
    let first = restored.start.last.index.next();
    let last = restored.terms.last().index;
    let entries = block_on(storage.read(first, last, usize::MAX)).unwrap().unwrap();
    let mut image = Vec::new();
    storage.open_snapshot().unwrap().unwrap().read_to_end(&mut image).unwrap();
    (restored, entries, image)
}

fn take<'b>(bytes: &mut &'b [u8], len: usize) -> &'b [u8] {
    bytes.split_off(..len).unwrap()
}

fn length(bytes: &[u8]) -> usize {
    u32::from_le_bytes(bytes[..4].try_into().unwrap()) as usize
}

/// Removes a record from `segment`. Returns its sequence number and count of entries, its metadata and its entries.
fn take_record<'b>(segment: &mut &'b [u8]) -> [&'b [u8]; 3] {
    let header = take(segment, 32);
    let (meta, entries) = take(segment, length(&header[8..])).split_at(length(&header[12..]));
    [&header[16..28], meta, entries]
}

fn take_snapshot<'b>(meta: &mut &'b [u8]) -> &'b [u8] {
    let len = length(take(meta, 4));
    take(meta, len)
}

/// Asserts that the segment `new` differs from `old` only by padding that every release ignores: bytes after a value
/// in postcard, and a compaction up to `start`, which is the encoded start of the log.
fn assert_only_padded(mut new: &[u8], mut old: &[u8], start: &mut Vec<u8>) {
    assert_eq!(take(&mut new, 64), take(&mut old, 64));
    while !old.is_empty() {
        let [new_numbers, mut new_meta, new_entries] = take_record(&mut new);
        let [old_numbers, mut old_meta, old_entries] = take_record(&mut old);
        assert_eq!((new_numbers, new_entries), (old_numbers, old_entries));
        let flags = take(&mut old_meta, 1)[0];
        let has_filler = flags & 0b1011 == 0;
        assert_eq!(take(&mut new_meta, 1), [if has_filler { flags | 2 } else { flags }]);
        if flags == 8 {
            assert!(new_meta.starts_with(old_meta));
            continue;
        }
        if has_filler {
            assert!(take_snapshot(&mut new_meta).starts_with(start));
        }
        for _ in 0..(flags & 0b11).count_ones() {
            *start = take_snapshot(&mut old_meta).to_vec();
            assert!(take_snapshot(&mut new_meta).starts_with(start));
        }
        assert_eq!(new_meta, old_meta);
    }
    assert!(new.is_empty());
}

#[test]
fn storage_reads_and_writes_the_files_of_release_0_1_0() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/storage_released/0.1.0");
    let written = tempfile::tempdir().unwrap();
    let copied = tempfile::tempdir().unwrap();
    let storage = write_all_formats(written.path());
    // Release 0.1.0 ignores this file.
    assert_eq!(files(written.path())["synced"], include_bytes!("storage_released/0.1.1/synced"));
    let mut known_files = files(written.path());
    known_files.remove("synced");
    let old_files = files(&released);
    assert!(known_files.keys().eq(old_files.keys()));
    let mut start = Vec::new();
    for ((name, new), old) in known_files.iter().zip(old_files.values()) {
        match name.starts_with("log/") {
            true => assert_only_padded(new, old, &mut start),
            false => assert!(new == old, "the formats of {name} differ"),
        }
    }

    for (name, file) in files(&released) {
        let path = copied.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    let opened = open_files(options(copied.path())).unwrap();
    assert_eq!(contents(&opened), contents(&storage));
}

#[test]
fn storage_continues_the_repair_in_identity_format_3() {
    let dir = tempfile::tempdir().unwrap();
    drop(write_all_formats(dir.path()));
    fs::write(dir.path().join("identity"), include_bytes!("storage_released/0.1.1/identity"))
        .unwrap();
    let opened = open_files(options(dir.path())).unwrap();
    let (restored, lost) = block_on(opened.load_partial()).unwrap();
    assert_eq!((restored.hard_state.term, lost), (Term(9), Some(id(5, 20))));
}

#[cfg(feature = "redb")]
#[test]
fn redb_storage_reads_the_database_of_release_0_1_1() {
    use raft_rsm::storage::RedbStorage;

    let dir = tempfile::tempdir().unwrap();
    let runtime = Arc::new(InlineRuntime::default());
    let new = dir.path().join("new.redb");
    let old = dir.path().join("old.redb");
    let create =
        RedbStorage::create(new, ClusterId(7), NodeId(1), configuration(&[]), runtime.clone());
    let written = block_on(create).unwrap();
    fill(&written);
    fs::copy(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/storage_released/0.1.1/raft.redb"),
        &old,
    )
    .unwrap();
    let opened = block_on(RedbStorage::open(old, NodeId(1), runtime)).unwrap();
    assert_eq!(contents(&opened), contents(&written));
}
