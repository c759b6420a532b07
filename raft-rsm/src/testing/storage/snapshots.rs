//! The checks of the snapshots.

use std::io::{Read, Seek, SeekFrom, Write};
use std::sync::Barrier;
use std::thread;

use raft_core::SnapshotMeta;

use super::{Harness, StorageUnderTest, append, entries, faults_of, load, meta, reset, write};
use crate::Storage;
use crate::storage::{SnapshotReader, SnapshotWriter};

/// The length of a long image. It is longer than most buffers, and not a multiple of their length.
const IMAGE_BYTES: usize = 300_001;

fn image(seed: usize, len: usize) -> Vec<u8> {
    const PERIOD_BYTES: usize = 256 * 256;
    let byte = |i: usize| (i * 7 + i / 256 + seed).to_le_bytes()[0];
    let period = Vec::from_iter((0..len.min(PERIOD_BYTES)).map(byte));
    let mut image = period.repeat(len.div_ceil(PERIOD_BYTES));
    image.truncate(len);
    image
}

pub(super) fn begin(
    storage: &dyn Storage,
    meta: &SnapshotMeta,
    image: &[u8],
) -> Box<dyn SnapshotWriter> {
    let mut writer = storage.create_snapshot(meta.clone()).expect("a snapshot can be started");
    for piece in image.chunks(10_007) {
        writer.write_all(piece).expect("a snapshot can be written");
    }
    writer
}

pub(super) fn take(storage: &dyn Storage, meta: &SnapshotMeta, image: &[u8]) {
    begin(storage, meta, image).finish().expect("a snapshot can be finished");
}

fn open(storage: &dyn Storage) -> Box<dyn SnapshotReader> {
    storage.open_snapshot().expect("the snapshot can be opened").expect("there is one")
}

fn contents(reader: &mut dyn SnapshotReader) -> Vec<u8> {
    let mut contents = Vec::new();
    reader.read_to_end(&mut contents).expect("the snapshot can be read");
    assert_eq!(reader.len_bytes(), contents.len() as u64);
    contents
}

/// Checks that the newest snapshot is `expected`, before and after a crash.
fn check(test: &mut Harness<'_>, expected: Option<(&SnapshotMeta, &[u8])>) {
    let check = |storage: &dyn Storage| {
        assert_eq!(load(storage).snapshot.as_ref(), expected.map(|(meta, _)| meta));
        match expected {
            None => assert!(storage.open_snapshot().expect("can be asked for").is_none()),
            Some((meta, image)) => {
                let mut reader = open(storage);
                assert_eq!(reader.meta(), meta);
                assert!(contents(reader.as_mut()) == image, "another image");
            }
        }
    };
    check(test.storage());
    test.crash();
    check(test.storage());
}

pub(super) fn a_first_start_has_no_snapshot(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    check(&mut test, None);
}

pub(super) fn a_finished_snapshot_is_there_after_a_crash(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    for (index, len) in (1..).zip([0, 1, 65_535, 65_536, 65_537, 131_072, IMAGE_BYTES]) {
        let meta = meta(1, index);
        let image = image(len, len);
        take(test.storage(), &meta, &image);
        check(&mut test, Some((&meta, &image)));
    }
}

pub(super) fn a_snapshot_is_read_from_any_position(under_test: &mut dyn StorageUnderTest) {
    let test = Harness::new(under_test);
    let image = image(0, IMAGE_BYTES);
    take(test.storage(), &meta(1, 1), &image);
    let mut reader = open(test.storage());
    assert_eq!(reader.len_bytes(), IMAGE_BYTES as u64);
    for position in [200_000, 0, 65_536, 65_535, 131_071, IMAGE_BYTES - 1, 7, 299_999] {
        let found = reader.seek(SeekFrom::Start(position as u64)).expect("a position within");
        assert_eq!(found, position as u64);
        let mut data = vec![0; 70_000.min(IMAGE_BYTES - position)];
        reader.read_exact(&mut data).expect("the image can be read");
        assert!(data == image[position..position + data.len()], "another image at {position}");
    }
    // After a short read, a reader with a buffer is further in its file than in the image.
    reader.rewind().expect("the start");
    let mut position = 0_usize;
    for step in [0, 5, -2, 9000, -1] {
        position = position.saturating_add_signed(step);
        let found = reader.seek(SeekFrom::Current(step as i64)).expect("a position within");
        assert_eq!(found, position as u64, "the position after `SeekFrom::Current({step})`");
        let mut data = [0; 3];
        reader.read_exact(&mut data).expect("the image can be read");
        assert!(image[position..].starts_with(&data), "another image at {position}");
        position += data.len();
    }
    reader.seek(SeekFrom::End(-1)).expect("a position within");
    assert_eq!(
        reader.stream_position().expect("a position"),
        IMAGE_BYTES as u64 - 1,
        "the position after `SeekFrom::End(-1)`"
    );
    reader.seek(SeekFrom::Current(1)).expect("the end");
    assert_eq!(reader.read(&mut [0; 10]).expect("the end"), 0);
    assert!(reader.seek(SeekFrom::Current(-1 - IMAGE_BYTES as i64)).is_err(), "before the start");
}

pub(super) fn an_unfinished_snapshot_leaves_nothing(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    drop(begin(test.storage(), &meta(1, 5), &image(1, IMAGE_BYTES)));
    check(&mut test, None);
    let old = meta(1, 3);
    let old_image = image(2, 1000);
    take(test.storage(), &old, &old_image);
    drop(begin(test.storage(), &meta(1, 5), &image(1, IMAGE_BYTES)));
    check(&mut test, Some((&old, &old_image)));
    take(test.storage(), &meta(1, 5), b"short");
    check(&mut test, Some((&meta(1, 5), b"short")));
}

pub(super) fn the_snapshot_that_ends_last_is_the_newest(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    let late = meta(3, 20);
    let late_image = image(1, IMAGE_BYTES);
    take(test.storage(), &meta(2, 10), &image(2, 500));
    take(test.storage(), &late, &late_image);
    check(&mut test, Some((&late, &late_image)));
    take(test.storage(), &meta(2, 15), &image(3, 500));
    check(&mut test, Some((&late, &late_image)));
    let again = image(4, 700);
    take(test.storage(), &late, &again);
    check(&mut test, Some((&late, &again)));
}

pub(super) fn several_snapshots_are_written_at_once(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    let late = meta(1, 9);
    let late_image = image(1, IMAGE_BYTES);
    let first = begin(test.storage(), &meta(1, 5), &image(2, 5000));
    let dropped = begin(test.storage(), &late, &image(3, 5000));
    let last = begin(test.storage(), &late, &late_image);
    let same = begin(test.storage(), &late, &late_image);
    last.finish().expect("a snapshot can be finished");
    drop(dropped);
    first.finish().expect("an older one is no error");
    same.finish().expect("the same one again is no error");
    check(&mut test, Some((&late, &late_image)));
}

pub(super) fn snapshots_are_finished_beside_other_calls(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    let simulated = faults_of(test.under_test).inspect(|faults| faults.slow_down());
    let rounds = if simulated.is_some() { 24 } else { 4 };
    test.write(append(entries(1, 1, 100)));
    test.take_snapshot(&meta(1, 1), &1_u64.to_le_bytes());
    for round in 1..=rounds {
        let storage = test.storage();
        let newest = 3 * round + 2;
        let change = append(entries(1, 100 + round, 100 + round));
        let writers = [0, 1, 2].map(|number| {
            let index = newest - (round + number) % 3;
            begin(storage, &meta(1, index), &index.to_le_bytes())
        });
        let start = &Barrier::new(writers.len() + 1);
        thread::scope(|scope| {
            let threads = writers.map(|writer| {
                scope.spawn(move || {
                    start.wait();
                    writer.finish().expect("a snapshot can be finished");
                })
            });
            scope.spawn(|| {
                start.wait();
                write(storage, change.clone());
            });
            while !threads.iter().all(|thread| thread.is_finished()) {
                let mut reader = open(storage);
                let expected = reader.meta().last.index.0.to_le_bytes();
                assert!(contents(reader.as_mut()) == expected, "the image of another snapshot");
                thread::yield_now();
            }
        });
        test.model.write(&change);
        test.model.finish_snapshot(&meta(1, newest), &newest.to_le_bytes());
        test.check();
    }
    test.check_across_crash();
}

pub(super) fn a_snapshot_stays_readable_while_a_newer_one_replaces_it(
    under_test: &mut dyn StorageUnderTest,
) {
    let test = Harness::new(under_test);
    let old = image(1, IMAGE_BYTES);
    take(test.storage(), &meta(1, 1), &old);
    let mut reader = open(test.storage());
    let mut front = vec![0; 1000];
    reader.read_exact(&mut front).expect("the image can be read");
    for index in 2..5 {
        take(test.storage(), &meta(1, index), &image(5, 2000));
    }
    assert_eq!(reader.meta(), &meta(1, 1));
    let mut rest = Vec::new();
    reader.read_to_end(&mut rest).expect("the image can be read");
    assert!([front, rest].concat() == old, "another image");
}

pub(super) fn a_crash_between_a_snapshot_and_its_reset_leaves_the_log_as_it_was(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 5)));
    test.take_snapshot(&meta(2, 40), &image(1, 3000));
    test.crash();
    test.check();
    test.write(reset(2, 40));
    test.crash();
    test.check();
}
