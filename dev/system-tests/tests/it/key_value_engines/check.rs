//! `check_database` accepts each right glue, and names the remedy for each mistake.

use std::path::Path;

use raft_rsm::testing::check_database;

use super::glue::{Numbers, Variant};

fn check_with(variant: Variant, command: impl Fn(u64) -> u32) {
    let dir = tempfile::tempdir().unwrap();
    let open = |_: &Path| Numbers::new(variant, &Default::default());
    check_database(dir.path(), open, command, || ());
}

macro_rules! cases {
    ($($test:ident: $variant:ident $(=> $message:literal)?;)*) => {$(
        #[test]
        $(#[should_panic(expected = $message)])?
        fn $test() {
            check_with(Variant::$variant, |number| number.try_into().unwrap());
        }
    )*};
}

cases! {
    accepts_the_plain_glue: Plain;
    accepts_a_commit_that_does_nothing: EmptyCommit;
    accepts_a_reader_of_the_last_commit: ReaderOfLastCommit;
    accepts_an_interrupted_restore_as_damage: InterruptionIsDamage;
    accepts_a_lock_that_is_released_late: LateUnlock;

    finds_little_endian_pieces: LittleEndianPieces => "`u64::to_be_bytes`";
    finds_decimal_pieces: DecimalPieces => "`u64::to_be_bytes`";
    finds_pieces_that_a_save_keeps: SaveKeepsPieces => "delete all earlier pieces";
    finds_a_counter_that_restarts: CounterRestarts => "continue the numbers";
    finds_a_commit_that_replaces_the_bookmark: CommitReplacesBookmark => "followed by those of each";
    finds_a_skipped_commit_without_changes: CommitNeedsChanges => "a commit without changes";
    finds_a_truncated_bookmark: ShortPieces => "many megabytes";
    finds_a_batch_for_each_command: BatchForEachCommand => "write nothing to the engine in `apply`";
    finds_a_buffer_that_is_flushed_when_large: FlushWhenLarge => "however many changes there are";
    finds_a_query_that_misses_changes: QueryMissesChanges => "a query must see command 1";
    finds_a_query_that_misses_deletions: QueryMissesDeletions => "including deletions";
    finds_a_command_that_misses_changes: CommandMissesChanges => "must see all earlier commands";
    finds_a_view_that_misses_changes: ViewMissesChanges => "a copy of the uncommitted changes";
    finds_a_view_that_sees_later_commits: LiveView => "must keep the state of its commit";
    finds_a_view_that_works_only_once: SingleUseView => "a new iterator in each `write_to`";
    finds_a_restore_that_keeps_old_keys: RestoreKeepsKeys => "delete all old keys";
    finds_a_restore_that_keeps_changes: RestoreKeepsChanges => "drop the uncommitted changes";
    finds_an_old_bookmark_on_half_a_state: RestoreDropsBookmarkLast => "delete the whole bookmark";
    finds_the_remains_of_a_restore: OpenKeepsRemains => "empty a database that has no bookmark";
    finds_a_reader_that_sees_a_restore: ReaderOfEngine => "must not see a restore before its save";
    finds_a_reader_that_sees_changes: ReaderSeesChanges => "must not see a change before its commit";
    finds_a_reader_without_commits: ReaderWithEmptyCommit => "offer no `reader`";
    finds_files_that_stay_open: NoneKeepsFiles => "release its files in `open(None)`";
}

#[test]
fn accepts_a_machine_with_only_thirty_commands() {
    let commands = Vec::from_iter(0..=30);
    check_with(Variant::Plain, |number| commands[usize::try_from(number).unwrap()]);
}
