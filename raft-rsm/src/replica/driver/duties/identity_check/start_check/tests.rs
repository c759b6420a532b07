use super::super::fixtures::{entry, members, status};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const OWN_LAST: EntryId = EntryId { term: Term(1), index: LogIndex(5) };

fn three() -> Configuration {
    members(&[10, 20, 30], &[])
}

/// The check of node 1, whose list has the nodes 1 to 3.
fn check(configuration: Configuration, verifies: bool) -> StartCheck {
    let listed = [1, 2, 3].map(NodeId).to_vec();
    let wait_until = (!verifies).then_some(SECOND);
    StartCheck::new(NodeId(1), (OWN_LAST, configuration), listed, wait_until, SECOND)
}

fn at(number: u64, configuration: &Configuration, commit: u64, last: EntryId) -> Status {
    Status { term: last.term, commit: LogIndex(commit), last, ..status(number, configuration) }
}

fn answer(check: &mut StartCheck, status: Status) -> Option<Term> {
    let term = check.answered(status, true, Duration::ZERO);
    check.advance(OWN_LAST, false, Duration::ZERO);
    term
}

#[test]
fn node_waits_until_all_have_answered_or_failed() {
    let mut check = check(three(), false);
    assert_eq!(check.unanswered(), [2, 3].map(NodeId));
    assert_eq!(answer(&mut check, at(20, &three(), 5, entry(4, 5))), Some(Term(4)));
    assert!(check.is_waiting());
    assert_eq!(check.vote_limit().1, LogIndex(u64::MAX));
    check.failed(NodeId(3));
    check.advance(OWN_LAST, false, Duration::ZERO);
    assert!(!check.is_waiting());
    assert_eq!(check.unanswered(), [NodeId(3)]);
}

#[test]
fn node_without_peers_does_not_wait() {
    for wait_until in [None, Some(SECOND)] {
        let log = (OWN_LAST, members(&[10], &[]));
        assert!(!StartCheck::new(NodeId(1), log, vec![NodeId(1)], wait_until, SECOND).is_waiting());
    }
}

#[test]
fn silent_node_delays_the_start_and_its_late_answer_counts() {
    let mut check = check(three(), false);
    assert_eq!(check.next_deadline(), SECOND);
    check.advance(OWN_LAST, false, SECOND);
    assert_eq!((check.is_waiting(), check.vote_limit()), (false, (entry(0, 0), LogIndex(0))));
    assert_eq!(answer(&mut check, at(20, &three(), 9, entry(2, 9))), Some(Term(2)));
    assert_eq!(check.vote_limit(), (entry(2, 9), LogIndex(9)));
    check.advance(OWN_LAST, true, SECOND);
    assert_eq!(check.unanswered(), []);
}

#[test]
fn uncommitted_entry_limits_votes_only_for_a_while() {
    let mut check = check(three(), false);
    answer(&mut check, at(20, &three(), 8, entry(2, 9)));
    answer(&mut check, at(30, &three(), 5, entry(1, 5)));
    assert_eq!(
        (check.vote_limit(), check.next_deadline()),
        ((entry(2, 9), LogIndex(8)), 4 * SECOND)
    );
    check.advance(OWN_LAST, false, 4 * SECOND);
    assert_eq!(check.vote_limit(), (entry(1, 5), LogIndex(8)));
}

#[test]
fn unrelated_node_limits_only_a_sole_voter() {
    for (own, limit) in [(three(), 0), (members(&[10], &[]), 9)] {
        let mut check = check(own, false);
        check.answered(at(21, &members(&[21, 31], &[]), 9, entry(2, 9)), false, Duration::ZERO);
        check.advance(OWN_LAST, false, SECOND);
        assert_eq!(check.vote_limit().1, LogIndex(limit));
    }
}

#[test]
fn verified_start_waits_for_all_current_members() {
    let mut check = check(three(), true);
    let now = members(&[10, 20, 40], &[50]);
    check.failed(NodeId(3));
    check.advance(OWN_LAST, false, 99 * SECOND);
    assert_eq!(check.overdue(), [NodeId(3)]);
    answer(&mut check, at(20, &now, 8, entry(2, 8)));
    answer(&mut check, at(40, &now, 8, entry(2, 9)));
    answer(&mut check, at(51, &members(&[], &[]), 0, entry(0, 0)));
    assert_eq!(check.overdue(), [NodeId(5)], "another incarnation knows nothing");
    answer(&mut check, at(50, &now, 8, entry(2, 8)));
    check.advance(OWN_LAST, true, 99 * SECOND);
    assert_eq!((check.is_waiting(), check.vote_limit().0), (false, entry(2, 9)));
    check.advance(entry(2, 9), true, 99 * SECOND);
    assert_eq!(check.unanswered(), []);
}

#[test]
fn verified_start_forgets_entry_that_its_holder_has_lost() {
    let mut check = check(three(), true);
    answer(&mut check, at(20, &three(), 5, entry(1, 7)));
    answer(&mut check, at(30, &three(), 5, entry(1, 6)));
    assert_eq!(answer(&mut check, at(20, &three(), 5, entry(1, 6))), None);
    assert_eq!(check.vote_limit().0, entry(1, 6));
}

#[test]
fn verified_start_keeps_its_limit_when_a_wiped_node_answers_for_a_respondent() {
    let mut check = check(three(), true);
    answer(&mut check, at(20, &three(), 9, entry(2, 9)));
    answer(&mut check, at(30, &three(), 5, entry(1, 5)));
    assert_eq!(check.vote_limit(), (entry(2, 9), LogIndex(9)));
    let wiped = Status { incarnation: Incarnation(99), ..at(20, &three(), 0, EntryId::ZERO) };
    answer(&mut check, wiped);
    assert_eq!(check.vote_limit(), (entry(2, 9), LogIndex(9)));
}

#[test]
fn verified_start_of_sole_voter_waits_for_its_list() {
    let mut check = check(members(&[10], &[]), true);
    answer(&mut check, at(20, &members(&[], &[]), 0, entry(0, 0)));
    assert!(check.is_waiting());
    answer(&mut check, at(30, &members(&[], &[]), 0, entry(0, 0)));
    assert!(!check.is_waiting());
}

#[test]
fn verification_needs_any_answer_of_each_named_learner() {
    let configuration = members(&[10, 20], &[3, 40]);
    let mut check = check(configuration.clone(), true);
    answer(&mut check, at(20, &configuration, 5, entry(1, 5)));
    answer(&mut check, status(41, &Configuration::default()));
    assert_eq!(check.overdue(), [NodeId(4)]);
    check.answered(at(40, &members(&[50], &[]), 1, entry(1, 1)), false, Duration::ZERO);
    check.advance(OWN_LAST, false, Duration::ZERO);
    assert!(!check.is_waiting());
}

/// The silent voter may be the candidate that has got the forgotten vote.
#[test]
fn majority_of_the_other_voters_verifies_no_start() {
    let five = members(&[10, 20, 30, 40, 50], &[]);
    let mut check = check(five.clone(), true);
    for voter in [20, 30, 40, 50] {
        assert!(check.is_waiting(), "before the answer of {voter}");
        answer(&mut check, at(voter, &five, 5, entry(1, 5)));
    }
    assert!(check.is_verified());
}

#[test]
fn sole_voter_waits_for_a_dialer_only_while_it_sends() {
    let log = (OWN_LAST, members(&[10], &[]));
    let mut check = StartCheck::new(NodeId(1), log, Vec::new(), None, SECOND);
    check.hold_until(DIALED_WITHIN);
    check.heard(NodeId(2), 2 * SECOND);
    for (seconds, waits) in [(4, true), (5, false)] {
        check.failed(NodeId(2));
        check.advance(OWN_LAST, false, seconds * SECOND);
        assert_eq!(check.is_waiting(), waits);
    }
}

#[test]
fn stranger_limits_a_sole_voter_until_the_true_node_returns() {
    let own = members(&[10], &[20, 30]);
    let mut check = check(own.clone(), false);
    check.answered(at(21, &members(&[21, 31], &[]), 9, entry(1, 9)), false, Duration::ZERO);
    answer(&mut check, at(30, &own, 5, entry(1, 5)));
    assert_eq!((check.vote_limit().1, check.unanswered()), (LogIndex(9), &[NodeId(2)][..]));
    answer(&mut check, at(20, &own, 5, entry(1, 5)));
    assert_eq!((check.vote_limit().1, check.unanswered()), (LogIndex(5), &[][..]));
}
