//! Starts, repairs and writes on a full disk that needs room even to overwrite data.

use std::io::Write as _;

use super::*;

/// Options with a reserve of 16 KiB.
fn large() -> FileStorageOptions {
    FileStorageOptions { segment_bytes: 256 * 1024, ..options() }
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
        assert!((8 * 1024..16 * 1024).contains(&reserve(&disk).len()));
    }
}

#[test]
fn start_does_not_rewrite_a_record_that_was_synced() {
    let (disk, peer) = full();
    disk.set_free_bytes(None);
    let entries = vec![Entry::command(entry(LAST + 1).id, vec![7; 20_000])].into();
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
    assert_eq!(reserve(&disk).len(), 16 * 1024);
}

#[test]
fn repair_without_room_for_its_copies_changes_nothing() {
    let (disk, peer) = full();
    let path = last_segment(&disk);
    disk.put(&path, &[disk.contents(&path), vec![0; 20_000]].concat());
    damage(&disk, "command 12");
    let before = (files(&disk), reserve(&disk));
    let error = raft_rsm::with_causes(&start(&disk, &peer).unwrap_err());
    assert!(error.contains("the copies of the damaged files need"), "{error}");
    assert!((files(&disk), reserve(&disk)) == before);
    disk.set_free_bytes(Some(20_000));
    assert_eq!(check(&start(&disk, &peer).unwrap()), Some(11));
}

/// The room ends at each byte in turn: in the record, the sync marker, or the new identity.
#[test]
fn write_that_ends_a_repair_goes_on_wherever_room_ends() {
    let (damaged, peer) = full();
    damage(&damaged, "command 12");
    for free_bytes in 0..300 {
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
    disk.put(&options().dir.join("reserve"), &[0; 16 * 1024]);
    block_on(start(&disk, &peer).unwrap().room_bytes());
    let reserve = reserve(&disk);
    let words: std::collections::BTreeSet<_> = reserve.chunks(8).collect();
    assert_eq!(words.len(), 16 * 1024 / 8);
}
