//! The checks of the log and the hard state.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, ScopedJoinHandle};

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::{Entry, EntryId, LogIndex, Payload, Term, Write};

use super::{
    Harness, StorageUnderTest, append, compact, entries, faults_of, hard_state, load, meta,
    nothing, read, read_all, reset, snapshots, write,
};
use crate::Storage;
use crate::runtime::random::hash;
use crate::storage::{StorageError, check_write};
use crate::testing::rules::not_checked;

pub(super) fn a_first_start_has_an_empty_log_and_the_first_configuration(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.check_across_crash();
}

pub(super) fn the_incarnation_never_changes(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    let first = load(test.storage()).incarnation;
    for change in [nothing(), append(entries(1, 1, 3)), compact(1, 2), reset(2, 9)] {
        test.write(change);
        assert_eq!(load(test.storage()).incarnation, first);
        test.crash();
        assert_eq!(load(test.storage()).incarnation, first);
    }
}

pub(super) fn an_intact_storage_reports_no_damage(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    for change in [append(entries(1, 1, 3)), compact(1, 2), reset(2, 9)] {
        test.write(change);
        block_on(test.storage().check()).expect("`check` has failed");
        test.crash();
        let partial = block_on(test.storage().load_partial()).expect("`load_partial` has failed");
        assert_eq!(partial, (load(test.storage()), None));
    }
}

pub(super) fn removed_data_is_reported(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 3)));
    if test.under_test.remove_data() {
        assert!(block_on(test.storage().check()).is_err(), "`check` reports nothing");
        drop(test);
        under_test.as_factory().into_iter().for_each(super::factory::replace_files);
    } else {
        let remedy = "if the storage implements it, use `FactoryUnderTest::with_check` or implement `remove_data`";
        not_checked("`Storage::check`", remedy);
    }
}

pub(super) fn what_was_written_is_there_after_a_crash(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    for i in 1..=20 {
        let hard_state = Some(hard_state(i, (i % 3 > 0).then_some(i % 3), (i - 1) * 3));
        test.write(Write { hard_state, ..append(entries(i, (i - 1) * 3 + 1, i * 3)) });
        if i % 5 == 0 {
            test.crash();
        }
        test.check();
    }
}

pub(super) fn entries_replace_those_at_their_index_and_all_after(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 20)));
    for (term, first, last) in [(2, 15, 16), (3, 16, 30), (4, 1, 5), (5, 6, 6), (6, 6, 40)] {
        test.write(append(entries(term, first, last)));
        test.check_across_crash();
        assert_eq!(read(test.storage(), last + 1, 99, usize::MAX), None);
    }
}

pub(super) fn a_compaction_drops_what_is_before_and_keeps_what_is_after(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append([entries(1, 1, 10), entries(3, 11, 20)].concat()));
    for (term, index) in [(1, 1), (1, 9), (1, 10), (3, 11), (3, 15)] {
        test.write(compact(term, index));
        for _ in 0..2 {
            test.check();
            for gone in 1..=index {
                assert_eq!(read(test.storage(), gone, 20, usize::MAX), None, "entry {gone}");
            }
            test.crash();
        }
    }
}

pub(super) fn a_compaction_of_everything_leaves_an_empty_log_that_goes_on(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 10)));
    test.write(compact(1, 10));
    test.crash();
    test.check();
    test.write(append(entries(1, 11, 12)));
    test.check_across_crash();
}

pub(super) fn a_reset_replaces_the_whole_log(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 10)));
    for (term, index) in [(2, 50), (2, 51), (3, 70)] {
        test.write(reset(term, index));
        test.check_across_crash();
        for gone in [1, 10, index - 1, index, index + 1] {
            assert_eq!(read(test.storage(), gone, 99, usize::MAX), None, "entry {gone}");
        }
        test.write(append(entries(term, index + 1, index + 5)));
        test.check();
    }
}

pub(super) fn a_write_takes_effect_in_the_order_of_its_fields(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(1, 1, 10)));
    let hard = Some(hard_state(4, Some(2), 33));
    let rest = Write { hard_state: hard, ..append(entries(4, 31, 33)) };
    test.write(Write { reset: Some(meta(2, 30)), compact: Some(meta(2, 30)), ..rest });
    test.check();
    let rest = Write { hard_state: Some(hard_state(5, None, 34)), ..append(entries(5, 33, 34)) };
    test.write(Write { compact: Some(meta(4, 32)), ..rest });
    test.check_across_crash();
}

pub(super) fn a_write_without_a_hard_state_keeps_the_last_one(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(Write { hard_state: Some(hard_state(7, Some(3), 0)), ..nothing() });
    test.write(append(entries(7, 1, 3)));
    test.check_across_crash();
}

pub(super) fn a_write_that_does_not_fit_is_an_error_and_the_last(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    test.write(append(entries(2, 1, 5)));
    let wrong = [
        append(entries(2, 7, 8)),
        append(entries(1, 6, 6)),
        append([entries(2, 6, 6), entries(2, 8, 8)].concat()),
        append(entries(2, 0, 3)),
        compact(2, 6),
        compact(1, 3),
        Write { hard_state: Some(hard_state(2, None, 7)), ..append(entries(2, 6, 6)) },
    ];
    for wrong in wrong {
        let reason = check_write(&test.model.restored(), &wrong).expect_err("the write is wrong");
        let Err(error) = block_on(test.storage().write(wrong.clone())) else {
            panic!("`write` succeeds, although {reason}");
        };
        assert!(!matches!(error, StorageError::Stopped), "{error} of {wrong:?}");
        let error = block_on(test.storage().write(append(entries(2, 6, 6))))
            .expect_err("a write succeeds after a refused one");
        std::assert_matches!(error, StorageError::Stopped, "{error} after {wrong:?}");
        test.crash();
        test.check();
    }
}

pub(super) fn every_range_is_read_without_a_gap(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    for (first, last) in [(1, 1), (2, 7), (8, 8), (9, 20)] {
        test.write(append(entries(1, first, last)));
    }
    for _ in 0..2 {
        for first in 1..=20 {
            for last in first..=22 {
                let expected = entries(1, first, last.min(20));
                let found = read(test.storage(), first, last, usize::MAX).expect("in the log");
                assert!(!found.is_empty());
                assert_eq!(found, expected[..found.len()], "{first} to {last}");
                assert_eq!(read_all(test.storage(), first, last.min(20)), expected);
            }
        }
        test.crash();
    }
}

pub(super) fn a_read_stops_before_the_bytes_exceed_the_limit_but_not_before_the_first_entry(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    let all: Vec<Entry> = (1..=30_u64)
        .map(|index| {
            let len = usize::try_from(index * 37 % 1000).unwrap_or(0);
            Entry::command(EntryId::new(Term(1), LogIndex(index)), vec![1; len])
        })
        .collect();
    for batch in all.chunks(7) {
        test.write(append(batch.to_vec()));
    }
    for bytes_max in [0, 1, 64, 500, 5_000, 20_000] {
        for first in 1..=30 {
            let found = read(test.storage(), first, 30, bytes_max).expect("in the log");
            let cost: usize = found.iter().map(Entry::cost_bytes).sum();
            assert!(cost <= bytes_max || found.len() == 1, "{cost} bytes of {bytes_max}");
            assert_eq!(found[0].id.index, LogIndex(first));
            let exact = read(test.storage(), first, 30, cost).expect("in the log").len();
            assert!(
                exact >= found.len(),
                "{exact} entries, although {} cost exactly the limit",
                found.len()
            );
        }
    }
}

pub(super) fn what_the_log_does_not_hold_is_read_as_none(under_test: &mut dyn StorageUnderTest) {
    let mut test = Harness::new(under_test);
    assert_eq!(read(test.storage(), 1, 5, 100), None);
    test.write(append(entries(1, 1, 10)));
    test.write(compact(1, 4));
    test.write(append(entries(2, 8, 8)));
    for index in [1, 4, 9, 10, 11, u64::MAX] {
        assert_eq!(read(test.storage(), index, u64::MAX, 100), None, "entry {index}");
    }
    assert_eq!(read_all(test.storage(), 8, 8), entries(2, 8, 8));
}

pub(super) fn entries_come_back_byte_for_byte_whatever_their_length(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    let lengths = [0, 1, 63, 64, 4096, 65_535, 65_536, 65_537, 300_000, 0, 3_000_000, 1];
    let mut all = Vec::new();
    for (index, len) in (1..).zip(lengths) {
        let id = EntryId::new(Term(1), LogIndex(index));
        let byte = |i: usize| u8::try_from((i * 31 + len) % 251).unwrap_or(0);
        let mut command = Vec::from_iter((0..251).map(byte)).repeat(len.div_ceil(251));
        command.truncate(len);
        all.push(Entry::command(id, Bytes::from(command)));
    }
    let next = EntryId::new(Term(1), LogIndex(lengths.len() as u64 + 1));
    all.push(Entry { id: next, payload: Payload::Empty });
    test.write(append(all));
    test.check_across_crash();
    // Each entry is read in a separate call, so the storage must find each one by its index.
    for entry in &test.model.entries {
        let index = entry.id.index.0;
        assert_eq!(read(test.storage(), index, index, 1), Some(vec![entry.clone()]));
    }
}

pub(super) fn a_read_runs_beside_writes(under_test: &mut dyn StorageUnderTest) {
    const WRITES_MIN: u64 = 40;
    const READS_MIN: u64 = 200;
    let test = Harness::new(under_test);
    faults_of(test.under_test).inspect(|faults| faults.slow_down());
    let storage = test.storage();
    write(storage, append(entries(1, 1, 50)));
    let done = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    thread::scope(|scope| {
        let reader = || {
            scope.spawn(|| {
                while !done.load(Ordering::Acquire) {
                    reads.fetch_add(1, Ordering::AcqRel);
                    read_overwritten(storage);
                    block_on(storage.check()).expect("`check` reports intact data during a write");
                    let first = load(storage).start.last.index.0 + 1;
                    let Some(found) = read(storage, first, u64::MAX, 2000) else {
                        continue;
                    };
                    let mut next = EntryId::new(Term(0), LogIndex(first));
                    for entry in found {
                        assert_eq!(entry.id.index, next.index, "without a gap");
                        assert!(entry.id.term >= next.term, "terms never decrease along a log");
                        let id = entry.id;
                        assert_eq!(entry, entries(id.term.0, id.index.0, id.index.0)[0]);
                        next = EntryId::new(id.term, id.index.next());
                    }
                }
            })
        };
        let readers = [reader(), reader()];
        // A reader thread ends early only if it has found an error. The loop below then ends, too.
        let go_on = |reader: &ScopedJoinHandle<'_, ()>| !reader.is_finished();
        let goes_on = |i| {
            i < WRITES_MIN
                || (reads.load(Ordering::Acquire) < READS_MIN && readers.iter().all(go_on))
        };
        // The readers must end even if a write panics.
        let _done = DropGuard::new((), |()| done.store(true, Ordering::Release));
        let mut i = 0;
        while goes_on(i) {
            i += 1;
            // Each write replaces the last ten entries and adds ten. Every fifth write is followed
            // by a compaction.
            let last = 50 + i * 10;
            write(storage, append(entries(1 + i, last - 19, last)));
            if i % 5 == 0 {
                let restored = load(storage);
                let index = last - 40;
                let term = restored.terms.term(LogIndex(index)).expect("in the log").0;
                snapshots::take(storage, &meta(term, index), b"a state");
                write(storage, compact(term, index));
            }
        }
    });
}

/// Reads the entries that the next write replaces. They are in the log before and after that write.
fn read_overwritten(storage: &dyn Storage) {
    let last = load(storage).terms.last().index.0;
    let Some(found) = read(storage, last - 9, last, usize::MAX) else {
        // Several writes and a compaction may have completed since the `load` above.
        let start = load(storage).start.last.index.0;
        return assert!(start >= last - 9, "entry {} is missing during a write", last - 9);
    };
    let is_of_one_write = found.iter().all(|entry| entry.id.term == found[0].id.term);
    assert!(is_of_one_write, "the entries up to {last} are partly old and partly new");
}

pub(super) fn the_size_of_the_log_grows_with_entries_and_shrinks_with_a_compaction(
    under_test: &mut dyn StorageUnderTest,
) {
    let mut test = Harness::new(under_test);
    // A storage may compress its entries, so their bytes must look random.
    let entry = |index| {
        let noise = (0..1_250).flat_map(|word| hash([index, word]).to_le_bytes());
        Entry::command(EntryId::new(Term(1), LogIndex(index)), noise.collect::<Bytes>())
    };
    for first in (1..=100).step_by(5) {
        test.write(append((first..first + 5).map(entry).collect()));
    }
    for _ in 0..2 {
        let bytes = test.storage().log_bytes();
        assert!((1_000_000..2_000_000).contains(&bytes), "{bytes} bytes");
        test.crash();
    }
    test.write(compact(1, 90));
    for _ in 0..2 {
        let bytes = test.storage().log_bytes();
        assert!((100_000..300_000).contains(&bytes), "{bytes} bytes");
        test.crash();
    }
    test.write(reset(1, 200));
    let bytes = test.storage().log_bytes();
    assert!(bytes < 10_000, "{bytes} bytes");

    test.write(append((201..=235).map(entry).collect()));
    test.write(append(entries(2, 201, 202)));
    test.write(compact(2, 202));
    let bytes = test.storage().log_bytes();
    assert!(bytes < 300_000, "{bytes} bytes after all entries were replaced or compacted");
}
