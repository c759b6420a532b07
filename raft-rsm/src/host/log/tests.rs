//! Runs the shared log on a simulated disk, and compares each group with a [`MemoryStorage`].

mod conformance;
#[path = "../../../tests/it/storage_disk.rs"]
#[allow(dead_code, reason = "the other tests of storage use the rest")]
mod disk;
mod story;

use std::assert_matches;
use std::io::ErrorKind;

use futures::executor::block_on;
use raft_core::{Entry, EntryId, LogIndex, Term};

use self::disk::{BLOCK_BYTES, TestDisk, offsets};
use self::story::{Host, SEGMENT_BYTES, Story, View, Views, members, write_of};
use super::*;
use crate::Storage;
use crate::storage::fs::{self, FileSystem};

const LOG_DIR: &str = "/shared/log";

fn segments(disk: &TestDisk) -> Vec<PathBuf> {
    let names = disk.state_of_dir(Path::new(LOG_DIR));
    names.iter().map(|name| Path::new(LOG_DIR).join(name)).collect()
}

/// Lets a `Story` make enough random changes for the log to free at least one segment, and stops the host.
/// Returns the disk and the story.
fn small_log(seed: u64) -> (TestDisk, Story) {
    let disk = TestDisk::new(seed);
    let mut story = Story::new(seed);
    let host = Host::open(&disk).unwrap();
    (0..30).for_each(|_| story.step(&host).unwrap());
    assert!(host.log.segments.all()[0] > 1);
    drop(host);
    disk.kill();
    (disk, story)
}

#[test]
fn crash_at_each_file_operation_loses_no_acknowledged_change() {
    for seed in 0..test_support::quick_or_full(1, 3) {
        let mut operations = 0;
        'crashes: for dies_after in 1.. {
            let disk = TestDisk::new(seed + dies_after);
            let mut story = Story::new(seed);
            disk.die_after(usize::try_from(dies_after).unwrap());
            if let Ok(host) = Host::open(&disk)
                && (0..30).all(|_| story.step(&host).is_ok())
            {
                operations = dies_after;
                break 'crashes;
            }
            // A kill keeps the data that was not synced. The next start must make all data that it has seen
            // durable, so the crash after that start must change nothing.
            let is_killed = dies_after % 2 == 0;
            if is_killed {
                disk.kill()
            } else {
                disk.crash()
            }
            let seen = story.check_after_crash(&Host::open(&disk).unwrap());
            disk.crash();
            assert_eq!(Host::open(&disk).unwrap().views(), seen, "{seed} {dies_after}");
            assert_eq!(disk.rewrites(), 0, "{seed} {dies_after}");
        }
        assert!(operations > 120, "{operations}");
    }
}

#[test]
fn long_stories_survive_a_restart_after_each_step() {
    for seed in 0..8 {
        let disk = TestDisk::new(seed);
        let mut story = Story::new(seed);
        for _ in 0..40 {
            let host = Host::open(&disk).unwrap();
            assert_eq!(host.views(), story.views());
            (0..=seed).for_each(|_| story.step(&host).unwrap());
            assert_eq!(host.views(), story.views());
            drop(host);
            disk.crash();
        }
    }
}

fn repair_all(disk: &TestDisk, host: Host, story: &Story) -> BTreeSet<GroupId> {
    repair(disk, host, &story.views())
}

/// Repairs the damaged groups, and returns them. Asserts that all other groups still match `views`.
fn repair(disk: &TestDisk, host: Host, views: &Views) -> BTreeSet<GroupId> {
    let mut repaired = BTreeSet::new();
    for (group, _) in views.iter().filter(|(_, view)| view.is_some()) {
        let storage = host.log.storage(*group).unwrap();
        if let Some(damage) = storage.verify(None).unwrap() {
            repaired.insert(*group);
            host.run(storage.repair(damage)).unwrap();
        }
    }
    drop(host);
    disk.crash();
    let mut found = Host::open(disk).unwrap().views();
    for (group, before) in views.clone() {
        let after = found.remove(&group).unwrap();
        let (Some(before), Some(after)) = (&before, &after) else {
            assert_eq!(after, before);
            continue;
        };
        if repaired.contains(&group) {
            let old = &before.restored;
            let new = &after.restored;
            assert!(new.hard_state.term > old.hard_state.term && new.hard_state.vote.is_none());
            assert!(after.lost.unwrap_or(new.terms.last()) >= old.terms.last());
            assert!(before.entries.starts_with(&after.entries));
            assert!(after.image.is_none() || after.image == before.image);
            assert!(after.image.is_some() || new.start.last.index == LogIndex::ZERO);
        } else if after != before {
            // Only the snapshot was damaged. The log still has all entries that the snapshot covered, so
            // `verify` has simply removed the snapshot.
            let restored = raft_core::Restored { snapshot: None, ..before.restored.clone() };
            assert_eq!(*after, View { restored, image: None, ..before.clone() });
            assert_eq!(after.restored.start.last.index, LogIndex::ZERO);
            repaired.insert(group);
        }
    }
    assert!(found.is_empty());
    repaired
}

#[test]
fn flip_of_each_byte_affects_at_most_one_group() {
    let (good, story) = small_log(1);
    let views = story.views();
    let mut flips = 0;
    let mut repairs = 0;
    for path in segments(&good).into_iter().chain(["/shared/synced".into()]) {
        let contents = good.contents(&path);
        for at in offsets(&contents) {
            let disk = good.copy(at as u64);
            let mut bytes = contents.clone();
            bytes[at] ^= 1 << (at % 8);
            disk.put(&path, &bytes);
            let affected = repair(&disk, Host::open(&disk).unwrap(), &views).len();
            assert!(affected <= 1, "{} {at}", path.display());
            assert_eq!(disk.rewrites(), 0, "{} {at}", path.display());
            flips += 1;
            repairs += affected;
        }
    }
    assert!(repairs > 0 && repairs < flips / 2, "{repairs} of {flips}");
}

#[test]
fn lost_range_is_repaired_and_lost_file_is_refused() {
    let (good, story) = small_log(2);
    let mut repairs = 0;
    for path in segments(&good) {
        let contents = good.contents(&path);
        for (at, len) in
            offsets(&contents).into_iter().step_by(40).flat_map(|at| [(at, 64), (at, 1 << 20)])
        {
            let disk = good.copy(0);
            let mut bytes = contents.clone();
            bytes.iter_mut().skip(at).take(len).for_each(|byte| *byte = 0);
            disk.put(&path, &bytes);
            repairs += repair_all(&disk, Host::open(&disk).unwrap(), &story).len();
        }
        let disk = good.copy(0);
        disk.life().remove(&path).unwrap();
        assert_matches!(Host::open(&disk).err(), Some(StorageError::Damaged { .. }), "{path:?}");
    }
    assert!(repairs > 0);
}

#[test]
fn segments_from_an_earlier_pass_of_a_copy_are_removed() {
    let (disk, mut story) = small_log(2);
    let early = Vec::from_iter(segments(&disk).into_iter().map(|it| (disk.contents(&it), it)));
    let host = Host::open(&disk).unwrap();
    (0..90).for_each(|_| story.step(&host).unwrap());
    drop(host);
    disk.kill();
    let leftovers = early.iter().filter(|(_, path)| !segments(&disk).contains(path));
    let leftovers = Vec::from_iter(leftovers);
    assert!(leftovers.len() > 1);
    for (contents, path) in &leftovers {
        disk.life().create(path).unwrap();
        disk.put(path, contents);
    }
    assert_eq!(Host::open(&disk).unwrap().views(), story.views());
    assert!(leftovers.iter().all(|(_, path)| !segments(&disk).contains(path)));
}

fn copy_of(segment: &Path) -> PathBuf {
    Path::new("/shared/lists").join(segment.file_name().unwrap())
}

fn zero(disk: &TestDisk, path: &Path, range: std::ops::Range<usize>) {
    let mut bytes = disk.contents(path);
    bytes.iter_mut().take(range.end).skip(range.start).for_each(|byte| *byte = 0);
    disk.put(path, &bytes);
}

#[test]
fn lost_block_costs_only_the_groups_with_data_in_it() {
    lose_each_block(|disk, path, block| {
        zero(disk, path, block);
        true
    });
}

#[cfg(unix)]
#[test]
fn unreadable_block_costs_only_the_groups_with_data_in_it() {
    lose_each_block(|disk, path, block| {
        let is_last = segments(disk).last().is_some_and(|last| last == path);
        let bytes = disk.contents(path);
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        let may_hide_records = is_last && block.start > end;
        disk.make_unreadable(path, block);
        if may_hide_records {
            let error = Host::open(disk).err().unwrap().to_string();
            assert!(error.contains("the disk cannot read it"), "{error}");
        }
        !may_hide_records
    });
}

#[cfg(unix)]
#[test]
fn unreadable_piece_does_not_stop_the_moves() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let [idle, busy] = [1, 2].map(|group| host.create(GroupId(group)));
    host.run(idle.write(write_of(2, &[7; 100]))).unwrap();
    let piece = *lock(&host.log.index).groups[&GroupId(1)].extents.values().next_back().unwrap();
    // Each write replaces the previous one, so the log fills with dead data.
    let write = || host.run(busy.write(write_of(2, &[7; 500]))).unwrap();
    while host.log.segments.all().last() == Some(&piece.segment) {
        write();
    }
    let first = piece.offset as usize;
    disk.make_unreadable(&host.log.segments.path(piece.segment), first..first + 1);
    while host.log.segments.all().contains(&piece.segment) {
        write();
    }
    assert!(idle.first_damage().unwrap().is_some() && busy.first_damage().unwrap().is_none());
}

/// Damages each block of the log in turn, and checks which groups need a repair. `lose` damages one block,
/// and returns whether the host must still be able to start.
fn lose_each_block(lose: impl Fn(&TestDisk, &Path, std::ops::Range<usize>) -> bool) {
    let good = TestDisk::new(0);
    let host = Host::with_segments_of(&good, 20 * BLOCK_BYTES as u64).unwrap();
    // The groups write one after the other, so each block holds the data of only one group.
    for group in (0..8).map(|group| host.create(GroupId(group))) {
        (2..5).for_each(|index| host.run(group.write(write_of(index, &[7; 150]))).unwrap());
    }
    let before = host.views();
    let mut extents = Vec::new();
    for (id, group) in &lock(&host.log.index).groups {
        let place = |it: &index::Extent| (*id, host.log.segments.path(it.segment), *it);
        extents.extend(group.extents.values().map(place));
    }
    drop(host);
    good.kill();
    let files = segments(&good).into_iter().flat_map(|segment| [copy_of(&segment), segment]);
    let mut blocks = 0;
    for path in files {
        for start in (0..good.contents(&path).len()).step_by(BLOCK_BYTES) {
            let disk = good.copy(0);
            if !lose(&disk, &path, start..start + BLOCK_BYTES) {
                continue;
            }
            let is_hit = |(_, file, extent): &&(GroupId, PathBuf, index::Extent)| {
                let first = extent.offset as usize;
                let bytes = extent.piece.bytes as usize;
                *file == path && first < start + BLOCK_BYTES && start < first + bytes
            };
            let hit = BTreeSet::from_iter(extents.iter().filter(is_hit).map(|it| it.0));
            let repaired = repair(&disk, Host::open(&disk).unwrap(), &before);
            assert!(repaired.is_subset(&hit) && hit.len() <= 1, "{path:?} {start}: {repaired:?}");
            blocks += usize::from(!repaired.is_empty());
        }
    }
    assert!(blocks > 10, "{blocks}");
}

#[test]
fn start_renews_the_lists_so_that_losses_do_not_add_up() {
    let (disk, story) = small_log(2);
    let segment = &segments(&disk)[0];
    // Simulate a log from release 0.1.2, which writes no file of copies.
    disk.life().remove(&copy_of(segment)).unwrap();
    for path in [&copy_of(segment), segment, &copy_of(segment)] {
        drop(Host::open(&disk).unwrap());
        disk.crash();
        zero(&disk, path, 0..usize::MAX);
    }
    let both = disk.copy(0);
    repair_all(&disk, Host::open(&disk).unwrap(), &story);
    zero(&both, segment, 0..usize::MAX);
    assert!(Host::open(&both).err().unwrap().to_string().contains(DISK_IS_LOST));
}

#[test]
fn damaged_piece_stays_damaged_when_it_moves() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let [idle, busy] = [1, 2].map(|group| host.create(GroupId(group)));
    host.run(idle.write(write_of(2, b"rare bytes"))).unwrap();
    let path = &segments(&disk)[0];
    let mut bytes = disk.contents(path);
    let at = bytes.windows(4).position(|it| it == b"rare").unwrap();
    bytes[at] ^= 1;
    disk.put(path, &bytes);
    (2..100).for_each(|index| host.replace_log(&busy, index).unwrap());
    assert_ne!(segments(&disk)[0], *path);
    assert_matches!(idle.read_now(LogIndex(2), LogIndex(2), 1), Err(StorageError::Damaged { .. }));
    assert_eq!(idle.verify(None).unwrap().unwrap().loss.last.index, LogIndex(2));
    assert!(busy.verify(None).unwrap().is_none());
}

#[test]
fn stuck_and_idle_groups_do_not_pin_the_log() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let groups: Vec<_> = (0..100).map(|group| host.create(GroupId(group))).collect();
    host.run(host.log.delete(GroupId(100), b"destroyed")).unwrap();
    // Group 0 never compacts its log.
    let mut entry_bytes = 0;
    for index in 2..1500 {
        host.replace_log(&groups[1], index).unwrap();
        if index < 300 {
            host.run(groups[0].write(write_of(index, &[7; 200]))).unwrap();
            entry_bytes += 200;
        }
        let Usage { bytes, live_bytes, .. } = host.log.usage();
        assert!(bytes <= 3 * live_bytes + 4 * SEGMENT_BYTES, "{bytes} {live_bytes}");
        assert!(live_bytes <= entry_bytes * 3 / 2 + 500 * groups.len() as u64, "{live_bytes}");
    }
    let on_disk: usize = segments(&disk).iter().map(|path| disk.contents(path).len()).sum();
    assert_eq!(on_disk as u64, host.log.usage().bytes);
    assert!(host.log.segments.all()[0] > 500, "the segments with the idle groups are gone");
    drop(groups);
    let before = host.views();
    drop(host);
    disk.crash();
    assert_eq!(Host::open(&disk).unwrap().views(), before);
    assert_eq!(before[&GroupId(100)], None);
}

#[test]
fn tiny_writes_keep_the_log_within_its_bound() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let group = host.create(GroupId(0));
    let before = group.log_bytes();
    for index in 2..502 {
        host.run(group.write(write_of(index, b"x"))).unwrap();
        let Usage { bytes, live_bytes, .. } = host.log.usage();
        assert!(bytes <= 3 * live_bytes + 4 * SEGMENT_BYTES, "{bytes} {live_bytes}");
    }
    assert_eq!((group.log_bytes() - before, disk.rewrites()), (500 * 25, 0));
}

#[test]
fn log_without_padding_continues_in_a_new_segment() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let place = record::Place { sequence: 1, offset: 0, salt: host.log.segments.salt(1) };
    drop(host);
    let deletion = Sections::default().with(GroupId(5), base(b"destroyed", None));
    let old = record::encode_without_padding(place, &deletion);
    disk.put(&segments(&disk)[0], &[&old[..], b"torn"].concat());
    for group in [1, 2] {
        disk.crash();
        Host::open(&disk).unwrap().create(GroupId(group));
    }
    assert_eq!((disk.rewrites(), segments(&disk).len()), (0, 2));
    assert_eq!(Host::open(&disk).unwrap().views().len(), 3);
}

#[test]
fn writes_of_many_groups_share_one_sync() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let groups: Vec<_> = (0..50).map(|group| host.create(GroupId(group))).collect();
    let before = host.log.usage().syncs;
    let writes = groups.iter().map(|group| group.write(write_of(2, b"command")));
    host.run(futures::future::try_join_all(writes)).unwrap();
    assert_eq!(host.log.usage().syncs, before + 1);
}

#[test]
fn failed_sync_stops_all_groups_until_a_restart() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let [one, two, starting] = [1, 2, 3].map(|group| host.create(GroupId(group)));
    disk.fail("sync", ErrorKind::StorageFull);
    for group in [one, two] {
        let error = host.run(group.write(write_of(2, b"command"))).unwrap_err().to_string();
        assert!(error.contains("cannot sync") && error.contains("restart the host"), "{error}");
    }
    assert!(block_on(host.log.failure()).is_some());
    let error = host.run(starting.load()).unwrap_err().to_string();
    assert!(error.contains("restart the host"), "{error}");
    drop((host, starting));
    disk.kill();
    let seen = Host::open(&disk).unwrap().views();
    disk.crash();
    assert_eq!(Host::open(&disk).unwrap().views(), seen);
}

#[test]
fn full_disk_delays_writes_and_refuses_snapshots() {
    for free_bytes in (0..40_000).step_by(997) {
        let disk = TestDisk::new(free_bytes);
        let mut story = Story::new(free_bytes);
        let host = Host::open(&disk).unwrap();
        let other = host.create(GroupId(9));
        (0..20).for_each(|_| story.step(&host).unwrap());
        disk.set_free_bytes(Some(free_bytes));
        let mut writes = (2..).map(|index| (index, other.write(write_of(index, &[7; 50]))));
        let (last, waiting) = writes
            .find_map(|(index, mut write)| {
                let result = host.try_run(&mut write).map(Result::unwrap);
                result.is_none().then_some((index, write))
            })
            .unwrap();
        assert!(last > 2, "the reserve has room for a write");
        let last = EntryId::new(Term(1), LogIndex(last));
        let meta = raft_core::SnapshotMeta { last, configuration: members() };
        let is_taken = other.create_snapshot(meta).unwrap().finish().is_ok();
        disk.set_free_bytes(None);
        host.run(waiting).unwrap();
        (0..20).for_each(|_| story.step(&host).unwrap());
        drop((other, host));
        disk.crash();
        let mut views = Host::open(&disk).unwrap().views();
        let other = views.remove(&GroupId(9)).flatten().unwrap();
        assert_eq!((other.restored.terms.last(), other.image.is_some()), (last, is_taken));
        assert_eq!(views, story.views());
    }
}

#[test]
fn deletion_passes_entries_that_do_not_fit() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let [large, _] = [1, 2].map(|group| host.create(GroupId(group)));
    disk.set_free_bytes(Some(1000));
    let mut waiting = large.write(write_of(2, &vec![7; 100_000]));
    assert!(host.try_run(&mut waiting).is_none());
    host.run(host.log.delete(GroupId(2), b"destroyed")).unwrap();
    disk.set_free_bytes(None);
    host.run(waiting).unwrap();
    drop((large, host));
    disk.crash();
    let views = Host::open(&disk).unwrap().views().into_values();
    assert_eq!(Vec::from_iter(views.map(|it| Some(it?.entries.len()))), [Some(2), None]);
}

#[test]
fn full_log_frees_its_only_segment_after_deletions() {
    let disk = TestDisk::new(0);
    let host = Host::with_segments_of(&disk, 1 << 20).unwrap();
    let groups = Vec::from_iter((0..8).map(|group| host.create(GroupId(group))));
    disk.set_free_bytes(Some(1_200_000));
    let mut writes = (2..).flat_map(|index| groups.iter().map(move |group| (group, index)));
    // The write that does not fit is dropped, as when its replica stops.
    writes.find(|(it, index)| host.try_run(&mut it.write(write_of(*index, &[7; 3000]))).is_none());
    assert_eq!(host.log.usage().room_bytes, 0);
    let full_bytes = host.log.usage().bytes;
    drop(groups);
    (1..8).for_each(|group| host.run(host.log.delete(GroupId(group), b"destroyed")).unwrap());
    host.log.flush(&mut lock(&host.log.writer), true);
    let usage = host.log.usage();
    let kept_bytes = usage.live_bytes * 3 / 2 + reserve::reserve_bytes(&host.log.env);
    assert!(usage.bytes <= kept_bytes && kept_bytes < full_bytes / 3, "{usage:?} of {full_bytes}");
    assert_eq!(host.views().values().flatten().count(), 1);
}

#[test]
fn full_disk_refuses_a_backup_and_ends_without_a_write() {
    let disk = TestDisk::new(0);
    let host = Host::open(&disk).unwrap();
    let group = host.create(GroupId(1));
    let check = || (0..2).for_each(|_| _ = host.log.flush(&mut lock(&host.log.writer), true));
    disk.set_free_bytes(Some(0));
    let sections =
        Sections::default().with_write(GroupId(1), write_of(2, &vec![7; 100_000])).unwrap();
    assert!(host.log.write_now(sections, &group.claim).unwrap_err().is_full());
    check();
    assert!(group.export().err().unwrap().to_string().contains("needs room"));
    disk.set_free_bytes(None);
    check();
    assert!(host.log.usage().room_bytes > 0);
}

#[test]
fn restore_that_fills_the_disk_leaves_no_live_data() {
    let is_restored = |free_bytes| {
        let disk = TestDisk::new(0);
        let host = Host::open(&disk).unwrap();
        let old = host.create(GroupId(1));
        let new = host.log.storage(GroupId(2)).unwrap();
        host.run(old.write(write_of(2, &vec![7; 100_000]))).unwrap();
        crate::storage::data_dir::create_dirs(&*host.log.env.fs, &new.dir()).unwrap();
        assert!(crate::storage::export::write_copy(&old, None, &old.log.env, &new.dir()).unwrap());
        let live_bytes = host.log.usage().live_bytes;
        disk.set_free_bytes(Some(free_bytes));
        let is_restored = new.import(b"restored").is_ok();
        disk.set_free_bytes(None);
        while host.log.flush(&mut lock(&host.log.writer), false) == Flushed::Record {}
        assert_eq!(host.log.usage().live_bytes > live_bytes, is_restored, "{free_bytes}");
        is_restored
    };
    assert!((0..1_000_000).step_by(4000).position(is_restored) > Some(10));
}

#[test]
fn group_cannot_start_while_its_earlier_write_waits() {
    let host = Host::open(&TestDisk::new(0)).unwrap();
    let storage = host.create(GroupId(1));
    assert!(futures::FutureExt::now_or_never(storage.write(write_of(2, b"late"))).is_none());
    drop(storage);
    assert_matches!(host.log.storage(GroupId(1)).err(), Some(StorageError::InUse { .. }));
    host.log.flush(&mut lock(&host.log.writer), false);
    let entries = host.views().remove(&GroupId(1)).flatten().unwrap().entries;
    assert_eq!(entries[1], Entry::command(EntryId::new(Term(1), LogIndex(2)), &b"late"[..]));
}

#[test]
fn removed_file_stops_the_log() {
    let (good, _) = small_log(1);
    let files = segments(&good).into_iter().flat_map(|segment| [copy_of(&segment), segment]);
    for path in files.chain(["/shared/identity".into()]) {
        let disk = good.copy(0);
        let host = Host::open(&disk).unwrap();
        disk.life().remove(&path).unwrap();
        host.log.flush(&mut lock(&host.log.writer), true);
        assert!(host.log.problem().unwrap().contains("removed or renamed"), "{path:?}");
    }
}

#[cfg(unix)]
#[test]
fn files_are_private_when_new_and_after_a_start() {
    use test_support::{open_to_all, readable_by_others};

    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let options = crate::storage::FileStorageOptions::new(dir, crate::ClusterId(7), NodeId(1));
    let runtime = Arc::new(crate::runtime::ThreadRuntime::new());
    let env = Env::new(options, Arc::new(fs::StdFileSystem), runtime);
    open_to_all(dir);
    drop(SharedLog::open(&env).unwrap());
    assert_eq!(readable_by_others(dir), [""; 0]);

    std::fs::create_dir_all(dir.join("groups/7/state")).unwrap();
    for name in ["groups/7/state/table", "notes"] {
        std::fs::write(dir.join(name), "data").unwrap();
    }
    open_to_all(dir);
    drop(SharedLog::open(&env).unwrap());
    assert_eq!(readable_by_others(dir), ["notes"]);
}
