use raft_core::EntryId;

use super::*;
use crate::replica::driver::fixtures::SECOND;

const MB: usize = 1_000_000;
const IMAGE_BYTES: u64 = 1000;
const DELIVERED: TransferResult = TransferResult::Delivered(EntryId::ZERO);

/// A follower that answers, and of which the leader takes one sample a second.
struct Story {
    follower: Follower,
    sample: Sample,
    /// The number of entries that the follower has received, and has not stored.
    unstored: u64,
}

impl Story {
    fn lacking(entries: u64) -> Story {
        let last = LogIndex(entries);
        let sample = Sample { last, chunk_bytes: 256_000, lag_max: SECOND, ..Sample::default() };
        let mut follower = Follower::default();
        follower.observe(&sample);
        Story { follower, sample, unstored: 0 }
    }

    /// Lets one second pass, in which the leader appends entries and the follower stores some.
    fn second(&mut self, appended: u64, stored: u64) -> Option<Verdict> {
        let Sample { last, matched, .. } = &mut self.sample;
        last.0 += appended;
        matched.0 = last.0.min(matched.0 + stored);
        self.follower.answered(LogIndex(matched.0 + self.unstored), SECOND);
        self.follower.observe(&self.sample)
    }

    /// Returns the first stall within `seconds`, with the second in which it appears.
    fn first_stall(&mut self, seconds: u64, appended: u64, stored: u64) -> Option<(u64, Stall)> {
        (1..=seconds).find_map(|second| Some((second, self.second(appended, stored)?.stall?)))
    }

    /// Lets the follower have this part of a snapshot for `seconds`.
    fn receive(&mut self, received_bytes: u64, seconds: u64) -> Option<Stall> {
        self.sample.needs_snapshot = true;
        self.sample.transfer = Some(Progress { received_bytes, image_bytes: Some(IMAGE_BYTES) });
        self.first_stall(seconds, 1, 0).map(|(_, stall)| stall)
    }

    /// Runs a transfer that delivers 100 bytes every five seconds, and returns its first stall.
    fn transfer(&mut self, bytes: u64, result: TransferResult) -> Option<Stall> {
        let stalls: Vec<_> = (0..=bytes).step_by(100).map(|bytes| self.receive(bytes, 5)).collect();
        self.follower.transfer_ended(result, bytes);
        self.sample.needs_snapshot = false;
        self.sample.transfer = None;
        stalls.into_iter().flatten().next()
    }
}

#[test]
fn follower_that_keeps_up_under_load_is_not_listed() {
    let mut story = Story::lacking(500);
    story.sample.lag_max = 2 * SECOND;
    assert!((0..600).all(|_| story.second(10_000, 10_000).is_none()));
}

#[test]
fn follower_is_listed_until_it_has_caught_up() {
    let mut story = Story::lacking(1000);
    let verdicts: Vec<_> = (0..200).map(|_| story.second(10, 20)).collect();
    let gains = Some(Verdict { needs_snapshot: false, stall: None });
    assert!(verdicts[..99].iter().all(|verdict| *verdict == gains));
    assert!(verdicts[99..].iter().all(Option::is_none));
}

#[test]
fn silent_follower_is_not_stalled() {
    let mut story = Story::lacking(1000);
    assert!((0..1000).all(|_| story.follower.observe(&story.sample).is_none()));
}

#[test]
fn follower_without_gain_is_stalled_until_it_gains() {
    let mut story = Story::lacking(1000);
    assert_eq!(story.first_stall(100, 0, 0), Some((10, Stall::ReceivesNothing)));
    assert_eq!(story.first_stall(100, 0, 1), None);
}

/// The leader appends small entries meanwhile, so the follower lacks more and more entries.
#[test]
fn large_entries_on_slow_link_are_no_stall() {
    let mut story = Story::lacking(1);
    for _ in 0..20 {
        story.follower.sent(MB);
        assert_eq!(story.first_stall(34, 1, 0), None);
        story.unstored = 1;
        assert_eq!(story.first_stall(1, 1, 0), None);
        story.unstored = 0;
        assert_eq!(story.first_stall(1, 1, 1), None);
    }
    assert_eq!(story.first_stall(100, 1, 0), Some((72, Stall::ReceivesNothing)));
}

#[test]
fn patience_for_large_entry_ends_once_it_has_arrived() {
    let mut story = Story::lacking(1);
    story.follower.sent(4 * MB);
    assert_eq!(story.first_stall(140, 0, 0), None);
    assert_eq!(story.first_stall(2, 0, 1), None);
    assert_eq!(story.first_stall(100, 1, 0), Some((10, Stall::ReceivesNothing)));
}

#[test]
fn follower_with_blocked_disk_is_stalled_soon() {
    let mut story = Story::lacking(1000);
    story.follower.sent(MB);
    story.unstored = 5;
    assert_eq!(story.first_stall(100, 0, 0), Some((10, Stall::StoresNothing)));
}

#[test]
fn lag_that_does_not_shrink_is_a_stall_until_the_load_ends() {
    for appended in [10, 11, 20] {
        let mut story = Story::lacking(150);
        let stall = story.first_stall(100, appended, 10).map(|(_, stall)| stall);
        assert_eq!(stall, Some(Stall::LagGrows), "{appended}");
        story.first_stall(20, 0, 100);
        assert_eq!(story.first_stall(100, 0, 10), None);
    }
}

#[test]
fn burst_of_commands_is_no_stall() {
    let mut story = Story::lacking(0);
    assert_eq!(story.first_stall(30, 100, 10), None);
    assert_eq!(story.first_stall(1000, 1, 10), None);
    assert_eq!(story.second(1, 10), None);
}

#[test]
fn slow_snapshot_is_stalled_only_when_it_stands_still() {
    let mut story = Story::lacking(1000);
    assert!((1..100).all(|bytes| story.receive(bytes, 20).is_none()));
    assert_eq!(story.receive(100, 30), Some(Stall::ReceivesNothing));
    assert_eq!(story.receive(IMAGE_BYTES, 60), None, "the follower syncs the snapshot");
    assert_eq!(story.receive(IMAGE_BYTES, 20), Some(Stall::ReceivesNothing));
}

#[test]
fn follower_that_waits_for_its_turn_is_not_stalled() {
    let mut story = Story::lacking(1000);
    story.sample.needs_snapshot = true;
    story.sample.waits_for_leader = true;
    assert_eq!(story.first_stall(1000, 1, 0), None);
    assert_eq!(story.transfer(IMAGE_BYTES, DELIVERED), None);
}

#[test]
fn failing_transfers_are_a_stall_until_one_gets_further() {
    let mut story = Story::lacking(1000);
    for bytes in [500, 300, 400] {
        assert_eq!(story.transfer(bytes, TransferResult::Failed), None);
    }
    let between = Verdict { needs_snapshot: true, stall: Some(Stall::TransfersFail) };
    assert_eq!(story.second(0, 0), Some(between));
    assert_eq!(story.receive(500, 1), Some(Stall::TransfersFail));
    assert_eq!(story.receive(600, 1), None);
}

#[test]
fn refused_snapshot_is_a_stall_with_its_own_remedy() {
    let mut story = Story::lacking(1000);
    story.transfer(
        0,
        TransferResult::TooLong { last: EntryId::ZERO, image_bytes: 9, image_bytes_max: 8 },
    );
    assert_eq!(story.first_stall(100, 0, 0), Some((5, Stall::SnapshotTooLong)));
    assert_eq!(story.receive(100, 1), None);
}

#[test]
fn third_snapshot_of_one_catch_up_is_a_stall() {
    let mut story = Story::lacking(1000);
    for _ in 0..2 {
        for expected in [None, None, Some(Stall::SnapshotAfterSnapshot)] {
            assert_eq!(story.transfer(IMAGE_BYTES, DELIVERED), expected);
            story.second(0, 10);
        }
        assert_eq!(story.second(0, 10_000), None);
    }
}
