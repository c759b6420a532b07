use super::*;
use crate::replica::driver::fixtures::*;

#[test]
fn snapshot_is_delayed_only_if_the_free_space_is_known() {
    for (free_bytes, begun) in [(Some(1 << 40), 0), (None, 1), (Some(u64::MAX - 99), 1)] {
        let mut state = leader();
        let disk = DiskSpace::new(free_bytes);
        let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
        snapshots.restored(EntryId::ZERO, 1 << 30, &state);
        state.applied = state.node.last().index;
        state.log_bytes = 3 << 29;
        snapshots.run(&mut state, &mut Callers::default(), &disk, &SnapshotSending::new(0));
        assert_eq!(state.actions.len(), begun);
    }
}

#[test]
fn long_work_causes_a_snapshot_that_keeps_a_short_log() {
    let keeps_log = |ratio, log_bytes| {
        let mut state = leader();
        state.options_mut().snapshot_log_ratio = ratio;
        state.log_bytes = log_bytes;
        let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
        snapshots.machine_worked(u32::MAX, &state);
        // With this backlog, the size of the log alone causes no snapshot.
        for _ in 0..10 {
            state.propose(command(1)).unwrap();
        }
        let disk = DiskSpace::new(None);
        snapshots.run(&mut state, &mut Callers::default(), &disk, &SnapshotSending::new(0));
        state.actions.pop().map(|_| snapshots.keeps_log)
    };
    assert_eq!(
        [keeps_log(2, 0), keeps_log(2, 1 << 30), keeps_log(3, 0)],
        [Some(true), Some(false), None]
    );
}

#[test]
fn long_work_waits_for_room_and_for_a_trusted_state() {
    for (free_bytes, is_suspect, begun) in
        [(1 << 40, false, 1), (1 << 29, false, 0), (1 << 40, true, 0)]
    {
        let mut state = leader();
        let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
        snapshots.restored(EntryId::ZERO, 1 << 30, &state);
        snapshots.machine_worked(u32::MAX, &state);
        snapshots.is_state_suspect = is_suspect;
        let disk = DiskSpace::new(Some(free_bytes));
        snapshots.run(&mut state, &mut Callers::default(), &disk, &SnapshotSending::new(0));
        assert_eq!(state.actions.len(), begun);
    }
}

#[test]
fn refused_snapshot_is_tried_less_and_less_often() {
    let mut state = leader();
    let mut callers = Callers::default();
    let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
    let disk = DiskSpace::new(None);
    let unfit =
        UnfitState { state_type: "State", problem: crate::user_types::check::Unfit::NoThread };
    state.applied = state.node.last().index;
    state.log_bytes = 1 << 40;
    let mut attempts = Vec::new();
    for second in 0..12_000 {
        snapshots.run(&mut state, &mut callers, &disk, &SnapshotSending::new(0));
        if state.actions.pop().is_some() {
            attempts.push(second);
            snapshots.refused(&unfit, &disk, &state, &mut callers);
        }
        state.now += SECOND;
    }
    assert_eq!(attempts[..5], [0, 1, 3, 7, 15]);
    assert_eq!(attempts[12..], [4095, 7695, 11_295]);
}

#[test]
fn caller_during_a_snapshot_waits_for_the_next_one() {
    let mut state = leader();
    let mut callers = Callers::default();
    let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
    let disk = DiskSpace::new(None);
    let sending = SnapshotSending::new(0);
    let (first, mut first_receipt) = caller();
    let (second, mut second_receipt) = caller();
    for caller in [first, second] {
        callers.add_snapshot(caller, &state);
        snapshots.run(&mut state, &mut callers, &disk, &sending);
        assert_eq!(state.actions.len(), 1);
    }
    snapshots.does_not_fit(9, None, &state, &mut callers);
    assert_eq!(
        (first_receipt.error(), second_receipt.result()),
        (Some(SnapshotError::DiskFull), None)
    );
    snapshots.run(&mut state, &mut callers, &disk, &sending);
    assert_eq!(state.actions.len(), 2);
    snapshots.skipped(&mut state, &mut callers);
    assert_eq!(second_receipt.error(), Some(SnapshotError::NothingApplied));
}

#[test]
fn snapshot_fails_if_the_state_is_ahead_of_a_full_disk() {
    let mut state = leader();
    let mut callers = Callers::default();
    let mut snapshots = Snapshots::new(&Stored::default(), 1, &state);
    let mut disk = DiskSpace::new(Some(0));
    let sending = SnapshotSending::new(0);
    let (caller, mut receipt) = caller();
    state.queued = state.queued.next();
    state.writing_since = Some(state.now);
    callers.add_snapshot(caller, &state);
    disk.run(&mut state);
    snapshots.run(&mut state, &mut callers, &disk, &sending);
    assert_eq!(receipt.result(), None);
    state.now += state.election_timeout() * 2;
    snapshots.run(&mut state, &mut callers, &disk, &sending);
    assert_eq!(receipt.error(), Some(SnapshotError::DiskFull));
}
