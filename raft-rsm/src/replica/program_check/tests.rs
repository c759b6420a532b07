use raft_core::{Configuration, EntryId, Incarnation, NodeId, SnapshotMeta, Term};

use super::*;

fn valid(given: u64, hours_since_1970: u64, used: Option<u64>) -> bool {
    Acceptance { given: Some(given), hours_since_1970 }.unused_value(used.unwrap_or(0)).is_some()
}

#[test]
fn value_is_valid_once_and_for_a_day() {
    assert!(valid(500, 500, None) && valid(500, 524, Some(499)) && valid(501, 500, Some(500)));
    assert!(!valid(500, 500, Some(500)) && !valid(500, 525, None) && !valid(u64::MAX, 500, None));
}

#[test]
fn next_value_is_valid_with_a_wrong_or_missing_clock() {
    assert!(valid(1, 0, None) && valid(901, 500, Some(900)));
}

#[test]
fn comparisons_pause_as_long_as_the_value_is_valid() {
    for hours_since_1970 in [500, 524, 525] {
        let pauses = Duration::from_hours(hours_since_1970) < Acceptance::expiry_of(500);
        assert_eq!(pauses, valid(500, hours_since_1970, None));
    }
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

/// Entries 1 to 10 have term 1, and entries 11 to 20 have term 2.
fn log(snapshot: Option<EntryId>) -> Restored {
    let mut log = Restored::first_start(Configuration::default());
    assert!(log.terms.extend(Term(1), 10) && log.terms.extend(Term(2), 10));
    log.snapshot = snapshot.map(|last| SnapshotMeta::new(last, Configuration::default()));
    log
}

/// The baseline of a node from before version 5 of the library.
fn confirmed(ids: &[EntryId]) -> Baseline {
    Baseline {
        incarnation: Some(Incarnation(0)),
        checksums: ids.iter().map(|&id| Recorded { id, checksum: 7, is_confirmed: true }).collect(),
        ..Baseline::default()
    }
}

fn begin(found: Baseline, log: &Restored, given: Option<u64>) -> ProgramCheck {
    let acceptance = Acceptance { given, hours_since_1970: 500 };
    ProgramCheck::begin(Some(found), log, CommandShapes::default(), acceptance).unwrap()
}

fn expected(found: Baseline, log: &Restored) -> Option<EntryId> {
    begin(found, log, None).confirmed.map(|it| it.id)
}

#[test]
fn checksums_of_other_entries_are_dropped() {
    let found = confirmed(&[id(1, 5), id(1, 6), id(1, 11), id(2, 21)]);
    assert_eq!(expected(found.clone(), &log(Some(id(1, 5)))), Some(id(1, 6)));
    assert_eq!(expected(found, &log(Some(id(3, 5)))), None);
}

#[test]
fn later_snapshot_outdates_the_shape() {
    let found = Baseline { state: Some((id(2, 18), Default::default())), ..confirmed(&[]) };
    assert_eq!(begin(found.clone(), &log(Some(id(2, 18))), None).baseline, found);
    assert_eq!(begin(found, &log(Some(id(2, 19))), None).baseline.state, None);
}

#[test]
fn recovery_keeps_only_the_checksums_of_earlier_terms() {
    let recovered = Restored { incarnation: Incarnation(9), ..log(None) };
    assert_eq!(expected(confirmed(&[id(1, 5), id(2, 12)]), &recovered), Some(id(1, 5)));
}

#[test]
fn differing_voter_voids_the_confirmations() {
    let mut found = confirmed(&[id(1, 5)]);
    assert_eq!(expected(found.clone(), &log(None)), Some(id(1, 5)));
    found.differing.insert(NodeId(2), LogIndex(9));
    assert_eq!(expected(found, &log(None)), None);
}

#[test]
fn accepted_change_drops_all_checksums() {
    let check = begin(confirmed(&[id(1, 5)]), &log(None), Some(500));
    assert_eq!(check.baseline, Baseline { accepted: Some(Accepted::new(500)), ..confirmed(&[]) });
    assert!(check.confirmed.is_none());
}

#[test]
fn confirmed_checksum_stays_until_a_snapshot_covers_it() {
    let stored = begin(confirmed(&[id(1, 4), id(1, 5)]), &log(None), None).baseline;
    assert_eq!(expected(stored.clone(), &log(None)), Some(id(1, 5)));
    assert_eq!(begin(stored, &log(Some(id(1, 5))), None).baseline, confirmed(&[]));
}

#[test]
fn node_that_an_earlier_release_has_outvoted_needs_a_later_snapshot() {
    let outvoted = Some((LogIndex(5), Some(1), 2, id(1, 8), true));
    let starts_with = |snapshot| {
        let found = Baseline { outvoted, ..confirmed(&[]) };
        let acceptance = Acceptance { given: None, hours_since_1970: 500 };
        ProgramCheck::begin(Some(found), &log(snapshot), CommandShapes::default(), acceptance)
            .is_ok()
    };
    assert_eq!([None, Some(id(1, 8)), Some(id(1, 9))].map(starts_with), [false, false, true]);
}
