//! Starts, repairs and writes on a full disk that needs room even to overwrite data.

use std::io::Write as _;

use super::*;

const RESERVE_BYTES: usize = 128 * 1024;

/// Options with a reserve of [`RESERVE_BYTES`].
fn large() -> FileStorageOptions {
    FileStorageOptions { segment_bytes: 16 * RESERVE_BYTES as u64, ..options() }
}

fn start(disk: &TestDisk, peer: &Peer) -> Result<FileStorage, ServeError> {
    let cluster = "1=a:1".parse().unwrap();
    let runtime = Arc::new(InlineRuntime::default());
    block_on(Begin::Again.storage(&cluster, large(), peer, disk.life(), runtime))
}

fn reserve(disk: &TestDisk) -> Vec<u8> {
    disk.contents(&options().dir.join("reserve"))
}

/// Returns the full disk of a stopped node that has its reserve.
fn full() -> (TestDisk, Peer) {
    let (disk, peer) = stopped();
    block_on(start(&disk, &peer).unwrap().room_bytes());
    disk.set_free_bytes(Some(0));
    (disk, peer)
}

fn last_segment(disk: &TestDisk) -> PathBuf {
    let log = options().dir.join("log");
    log.join(disk.state_of_dir(&log).last().unwrap())
}

#[test]
fn each_kind_of_start_takes_a_part_of_the_reserve() {
    let changes: [fn(&TestDisk); 4] = [
        |_| {},
        // Release 0.1.0 has no sync marker.
        |disk| disk.life().remove(&options().dir.join("synced")).unwrap(),
        |disk| {
            let path = last_segment(disk);
            disk.put(&path, &[&disk.contents(&path)[..], b"torn"].concat());
        },
        |disk| damage(disk, "command 9"),
    ];
    for change in changes {
        let (disk, peer) = full();
        change(&disk);
        disk.set_free_bytes(Some(0));
        check(&start(&disk, &peer).unwrap());
        assert!((RESERVE_BYTES / 2..RESERVE_BYTES).contains(&reserve(&disk).len()));
    }
}

#[test]
fn least_reserve_suffices_to_start_vote_and_lead() {
    let (disk, peer) = stopped();
    block_on(super::start(&disk, &peer).unwrap().room_bytes());
    // Without the marker, the start must write the last record again.
    disk.put(&options().dir.join("synced"), &[]);
    disk.set_free_bytes(Some(0));
    let storage = super::start(&disk, &peer).unwrap();
    assert_eq!(block_on(storage.room_bytes()), Some(0));
    for round in 1..=3 {
        let term = Term(TERM.0 + round);
        let hard_state = Some(HardState { term, vote: None, commit: LogIndex(LAST) });
        let first = Entry::command(EntryId::new(term, LogIndex(LAST + round)), "");
        for write in [Write { hard_state, ..write_of(Vec::new()) }, write_of(vec![first])] {
            futures::FutureExt::now_or_never(storage.write(write)).unwrap().unwrap();
        }
    }
}

#[test]
fn start_does_not_rewrite_a_record_that_was_synced() {
    let (disk, peer) = full();
    disk.set_free_bytes(None);
    let entries = vec![Entry::command(entry(LAST + 1).id, vec![7; 160_000])].into();
    block_on(start(&disk, &peer).unwrap().write(Write { entries, ..append(0) })).unwrap();
    disk.set_free_bytes(Some(0));
    let restored = block_on(start(&disk, &peer).unwrap().load()).unwrap();
    assert_eq!(restored.terms.last(), entry(LAST + 1).id);
}

#[test]
fn start_removes_an_unfinished_snapshot_before_the_reserve() {
    let (disk, peer) = full();
    disk.set_free_bytes(None);
    let storage = start(&disk, &peer).unwrap();
    let meta = SnapshotMeta::new(entry(LAST).id, Configuration::default());
    let mut unfinished = storage.create_snapshot(meta).unwrap();
    unfinished.write_all(&vec![1; 100_000]).unwrap();
    std::mem::forget(unfinished);
    disk.kill();
    disk.set_free_bytes(Some(0));
    check(&start(&disk, &peer).unwrap());
    assert_eq!(reserve(&disk).len(), RESERVE_BYTES);
}

#[test]
fn repair_without_room_for_copies_survives_each_crash() {
    let (damaged, peer) = full();
    damaged.set_free_bytes(None);
    let path = last_segment(&damaged);
    damaged.put(&path, &[damaged.contents(&path), vec![0; 160_000]].concat());
    damage(&damaged, "command 9");
    damaged.crash();
    for operation in 1.. {
        let disk = damaged.copy(operation as u64);
        disk.set_free_bytes(Some(100_000));
        disk.die_after(operation);
        let has_ended = start(&disk, &peer).is_ok();
        disk.crash();
        assert_eq!(check(&start(&disk, &peer).unwrap()), Some(8), "operation {operation}");
        assert!(disk.state_of_dir(&options().dir.join("damaged")).is_empty());
        if has_ended {
            break;
        }
    }
}

/// The room ends in the record, or at each byte of the sync marker and the new identity in turn.
#[test]
fn write_that_ends_a_repair_goes_on_wherever_room_ends() {
    let (damaged, peer) = full();
    damage(&damaged, "command 12");
    for free_bytes in (0..20).chain(BLOCK_BYTES as u64 - 20..BLOCK_BYTES as u64 + 200) {
        let disk = damaged.copy(0);
        let storage = start(&disk, &peer).unwrap();
        // The end of the repair frees the copies, but another program may take their space.
        let copies = options().dir.join("damaged");
        disk.state_of_dir(&copies).iter().for_each(|name| disk.put(&copies.join(name), &[]));
        disk.set_free_bytes(Some(free_bytes));
        block_on(storage.room_bytes());
        block_on(storage.write(append(LAST))).unwrap();
        block_on(storage.check()).unwrap();
        assert_eq!(check(&storage), None);
        drop(storage);
        assert_eq!(check(&start(&disk, &peer).unwrap()), None, "{free_bytes} bytes");
    }
}

#[test]
fn reserve_of_zeroes_is_replaced_by_incompressible_bytes() {
    let (disk, peer) = full();
    disk.set_free_bytes(None);
    disk.put(&options().dir.join("reserve"), &vec![0; RESERVE_BYTES]);
    block_on(start(&disk, &peer).unwrap().room_bytes());
    let reserve = reserve(&disk);
    let words: std::collections::BTreeSet<_> = reserve.chunks(8).collect();
    assert_eq!(words.len(), RESERVE_BYTES / 8);
}
