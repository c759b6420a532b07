use raft_core::{Configuration, EntryId, Incarnation, NodeId, SnapshotMeta, Term};

use super::*;
use crate::storage::baseline::Outvoted;

fn valid(given: u64, hours_since_1970: u64, used: Option<u64>) -> bool {
    let used = used.map(|value| Accepted { value, agreed_at: None });
    Acceptance { given: Some(given), hours_since_1970 }.valid_value(used).is_some()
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
    let accepted = Some(Accepted { value: 500, agreed_at: None });
    for hours_since_1970 in [500, 524, 525] {
        let left = Acceptance { given: None, hours_since_1970 }.time_left(accepted);
        assert_eq!(!left.is_zero(), valid(500, hours_since_1970, None));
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

/// The baseline of a node that was outvoted at entry 16.
fn confirmed(ids: &[EntryId]) -> Baseline {
    Baseline {
        incarnation: Some(Incarnation(0)),
        checksums: ids.iter().map(|&id| Recorded { id, checksum: 7, is_confirmed: true }).collect(),
        outvoted: Some(Outvoted {
            index: LogIndex(16),
            own: Some(8),
            majority: 7,
            last: id(2, 18),
            is_committed: true,
        }),
        ..Baseline::default()
    }
}

fn begin(found: Baseline, log: &Restored, given: Option<u64>) -> ProgramCheck {
    let acceptance = Acceptance { given, hours_since_1970: 500 };
    ProgramCheck::begin(Some(found), log, CommandShapes::default(), acceptance).unwrap()
}

fn expected(check: &ProgramCheck) -> Vec<EntryId> {
    check.expected().map(|it| it.id).collect()
}

#[test]
fn checksums_of_other_entries_are_dropped() {
    let found = confirmed(&[id(1, 5), id(1, 6), id(1, 11), id(2, 21)]);
    assert_eq!(expected(&begin(found.clone(), &log(Some(id(1, 5))), None)), [id(1, 6)]);
    assert_eq!(expected(&begin(found, &log(Some(id(3, 5))), None)), []);
}

#[test]
fn later_snapshot_outdates_the_shape_and_the_verdict() {
    let found = Baseline { state: Some((id(2, 18), Default::default())), ..confirmed(&[]) };
    assert_eq!(begin(found.clone(), &log(Some(id(2, 18))), None).baseline, found);
    let later = begin(found, &log(Some(id(2, 19))), None).baseline;
    assert_eq!((later.state, later.outvoted), (None, None));
}

#[test]
fn recovery_keeps_only_the_checksums_of_earlier_terms() {
    let recovered = Restored { incarnation: Incarnation(9), ..log(None) };
    let check = begin(confirmed(&[id(1, 5), id(2, 12)]), &recovered, None);
    assert_eq!((expected(&check), check.baseline.outvoted), (vec![id(1, 5)], None));
}

#[test]
fn differing_voter_voids_the_confirmations() {
    let mut found = confirmed(&[id(1, 5)]);
    assert_eq!(begin(found.clone(), &log(None), None).last_confirmed(), LogIndex(5));
    found.differing.insert(NodeId(2), LogIndex(9));
    assert_eq!(begin(found, &log(None), None).last_confirmed(), LogIndex::ZERO);
}

#[test]
fn commit_index_rises_only_over_entries_known_as_committed() {
    for (last, is_committed, commit) in
        [(id(2, 18), true, 16), (id(2, 25), true, 16), (id(2, 18), false, 5), (id(3, 18), true, 5)]
    {
        let mut found = confirmed(&[id(1, 5)]);
        found.outvoted = found.outvoted.map(|it| Outvoted { last, is_committed, ..it });
        let mut log = log(None);
        begin(found, &log, None).raise_commit(&mut log);
        assert_eq!(log.hard_state.commit, LogIndex(commit));
    }
}

/// During a rollout, the nodes that have accepted the change earlier differ from this one.
#[test]
fn accepted_change_drops_all_records_and_names_a_new_value() {
    let mut found = confirmed(&[id(1, 5)]);
    found.differing.insert(NodeId(2), LogIndex(9));
    let check = begin(found, &log(None), Some(500));
    let accepted = Some(Accepted { value: 500, agreed_at: None });
    assert_eq!(check.baseline, Baseline { accepted, outvoted: None, ..confirmed(&[]) });
    assert!(check.how_to_accept.contains("RAFT_ACCEPT_CHANGE=501"));
}
