use std::assert_matches;

use raft_core::{LogIndex, Term};

use super::*;
use crate::host::GroupId;

const HERE: NodeId = NodeId(1);
const GROUP: GroupId = GroupId(7);

/// Returns a replica in term 2 that follows the host `leader`, or has no leader if `leader` is 0. The
/// incarnation of each voter equals its id.
fn replica(voters: &[u64], leader: u64) -> GroupStatus {
    let member = |id: &u64| Member::of_incarnation(NodeId(*id), Incarnation(*id), "");
    GroupStatus {
        id: GROUP,
        machine: String::new(),
        leader: (leader > 0).then_some(NodeId(leader)),
        term: Term(2),
        configuration: Configuration::of_members(voters.iter().map(member), [], []),
        asleep: false,
        problem: None,
        warning: None,
        is_voter: true,
        last: EntryId::new(Term(2), LogIndex(5)),
        commit: LogIndex(5),
        origin: 0,
        first: None,
        run: 0,
    }
}

/// `own` lists the voters in the configuration of the replica on host 1. It is `None` if host 1 has no replica.
fn findings(own: Option<&[u64]>, answers: &[(u64, Answer)]) -> Findings {
    let own = own.map(|voters| Own { incarnation: Incarnation(1), status: replica(voters, 0) });
    let answers = answers.iter().map(|(host, answer)| (NodeId(*host), answer.clone())).collect();
    Findings::new(HERE, own, false, answers, BTreeMap::new())
}

fn judge(own: Option<&[u64]>, answers: &[(u64, Result<GroupStatus, GroupError>)]) -> &'static str {
    let answers = Vec::from_iter(answers.iter().map(|(host, it)| (*host, it.clone().map(Some))));
    match findings(own, &answers).verdict() {
        Verdict::Member { .. } => "member",
        Verdict::Awaited { .. } => "awaited",
        Verdict::Removed { .. } => "removed",
        Verdict::Destroyed(_) => "destroyed",
        Verdict::Undecided => "undecided",
    }
}

#[test]
fn replica_returns_only_through_a_live_majority() {
    let follower = Ok(replica(&[1, 2, 3], 2));
    assert_eq!(judge(None, &[(2, follower.clone()), (3, follower.clone())]), "awaited");
    assert_eq!(judge(None, &[(2, follower.clone())]), "undecided");
    let empty = GroupStatus { is_voter: false, ..replica(&[], 2) };
    assert_eq!(judge(None, &[(2, follower.clone()), (3, Ok(empty))]), "undecided");
    let later = GroupStatus { term: Term(3), ..replica(&[1, 2, 3], 0) };
    assert_eq!(judge(None, &[(2, follower), (3, Ok(later))]), "undecided");
}

#[test]
fn voter_is_deleted_when_its_own_voters_have_given_it_up() {
    let moved = || Ok(replica(&[2, 3, 4], 2));
    assert_eq!(judge(Some(&[1, 2, 3]), &[(2, moved()), (3, moved())]), "removed");
    assert_eq!(judge(Some(&[1, 2, 3]), &[(2, moved()), (4, moved())]), "undecided");
    let answers = [(2, Ok(None)), (3, Ok(None)), (4, Ok(Some(replica(&[4], 4))))];
    assert_matches!(findings(Some(&[1, 2, 3]), &answers).verdict(), Verdict::Removed { .. });
}

#[test]
fn wiped_host_does_not_confirm_a_sole_voter() {
    let answers = [(2, Err(GroupError::Unknown(GROUP))), (3, Ok(replica(&[3], 3)))];
    assert_eq!(judge(Some(&[1, 2]), &answers), "undecided");
}

#[test]
fn silence_of_all_other_replicas_proves_nothing() {
    let silent = || Err(GroupError::unavailable(String::new()));
    let unknown = || Err(GroupError::Unknown(GROUP));
    assert!(findings(None, &[(2, silent()), (3, unknown())]).is_blind());
    assert!(!findings(None, &[(2, unknown()), (3, unknown())]).is_blind());
    assert!(!findings(None, &[(2, silent()), (3, Ok(Some(replica(&[3], 3))))]).is_blind());
}

#[test]
fn sole_voter_notices_a_leader_of_other_voters() {
    let leader_of = |voters| [(2, Ok(Some(replica(voters, 2))))];
    assert_eq!(findings(Some(&[1]), &leader_of(&[2, 3])).other_leader(None), Some(NodeId(2)));
    assert_eq!(findings(Some(&[1]), &leader_of(&[1, 2])).other_leader(None), None);
    let known = Some(NodeId(2));
    let silent = [(2, Err(GroupError::unavailable(String::new())))];
    assert_eq!(findings(Some(&[1]), &silent).other_leader(known), known);
    assert_eq!(findings(Some(&[1]), &[(2, Ok(None))]).other_leader(known), None);
    assert_eq!(findings(Some(&[1, 2]), &leader_of(&[2, 3])).other_leader(None), None);
}

#[test]
fn sole_voter_on_an_old_copy_deletes_no_true_voter() {
    let old_copy = || (2, Ok(replica(&[2], 2)));
    assert_eq!(judge(Some(&[1]), &[old_copy()]), "undecided");
    assert_eq!(judge(Some(&[1, 2]), &[old_copy()]), "undecided");
    let answers = [old_copy(), (3, Ok(replica(&[1, 2, 3], 0)))];
    assert_eq!(judge(Some(&[1, 2, 3]), &answers), "undecided");
}

#[test]
fn only_the_origin_in_a_tombstone_proves_a_destruction() {
    for (origin, is_proof) in [(Some(0), true), (Some(1), false), (None, false)] {
        for own in [Some(&[1, 2, 3][..]), None] {
            let answers =
                [(2, Err(GroupError::Destroyed(GROUP))), (3, Ok(Some(replica(&[1, 2, 3], 0))))];
            let tombstones = [(NodeId(2), Tombstone { origin })].into();
            let findings = Findings { tombstones, ..findings(own, &answers) };
            assert_eq!(matches!(findings.verdict(), Verdict::Destroyed(_)), is_proof);
            assert_eq!(findings.conflict(None, |_| true).is_none(), is_proof);
        }
    }
}

#[test]
fn empty_host_joins_only_the_one_group_that_names_it() {
    let own = || Ok(Some(replica(&[1, 2, 3], 2)));
    let beside = |voters| {
        let other = GroupStatus { origin: 1, ..replica(voters, 4) };
        findings(None, &[(2, own()), (3, own()), (4, Ok(Some(other)))])
    };
    assert_matches!(beside(&[4]).verdict(), Verdict::Awaited { .. });
    assert_eq!(beside(&[1, 4]).verdict(), Verdict::Undecided);
    assert!(beside(&[1, 4]).is_disputed());
}

#[test]
fn other_group_with_the_same_id_decides_nothing() {
    let other = || Ok(GroupStatus { origin: 1, ..replica(&[2, 3], 2) });
    assert_eq!(judge(Some(&[1, 2, 3]), &[(2, other()), (3, other())]), "undecided");
}

#[test]
fn learner_that_knows_none_of_the_voters_begins_anew() {
    let learner = Member::of_incarnation(HERE, Incarnation(1), "");
    let leader = |id| {
        let status = replica(&[id], id);
        let voters = status.configuration.voters().to_vec();
        let configuration = Configuration::of_members(voters, [], [learner.clone()]);
        Ok(Some(GroupStatus { configuration, ..status }))
    };
    let is_removed =
        |answers| matches!(findings(Some(&[1, 2, 3]), answers).verdict(), Verdict::Removed { .. });
    let all_replaced = [(2, Ok(None)), (3, Ok(None)), (4, leader(4))];
    let one_remains = [(2, Ok(None)), (3, leader(3))];
    assert!(is_removed(&all_replaced) && !is_removed(&one_remains));
}

#[test]
fn voter_that_lacks_committed_entries_is_no_source() {
    let has_source = |index| {
        let last = EntryId::new(Term(2), LogIndex(index));
        let other = || Ok(Some(GroupStatus { last, ..replica(&[1, 2, 3], 2) }));
        findings(Some(&[1, 2, 3]), &[(2, other()), (3, other())]).has_source()
    };
    assert_eq!([4, 5].map(has_source), [false, true]);
}
