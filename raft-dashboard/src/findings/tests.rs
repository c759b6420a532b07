//! Tests of the rules that involve several nodes. `raft-service` has a test with a case for each [`Kind`].

use raft_rsm::Cause;
use raft_rsm::raft_core::Member;
use raft_rsm::{Configuration, Incarnation, Trouble};

use super::*;
use crate::testing::status_of_leader;

/// Returns the answers of healthy members, of which node 1 leads.
fn healthy(members: &Configuration) -> Answers {
    let mut template = status_of_leader();
    template.configuration = members.clone();
    template.version_waits_for.clear();
    template.impaired.clear();
    let answer = |member: &Member| {
        let mut status = template.clone();
        status.id = member.id;
        status.incarnation = member.incarnation.unwrap();
        status.role = if member.id == NodeId(1) { Role::Leader } else { Role::Follower };
        (member.id, Ok(status))
    };
    members.members().into_iter().map(answer).collect()
}

fn voters(count: u64) -> Configuration {
    Configuration::new((1..=count).map(NodeId), [])
}

fn failing(mut answers: Answers, ids: &[u64], cause: Cause) -> Answers {
    for id in ids {
        answers.insert(
            NodeId(*id),
            Err(ClientError::Unavailable { reason: "refused".to_owned(), cause }),
        );
    }
    answers
}

fn status(answers: &mut Answers, id: u64) -> &mut Status {
    answers.get_mut(&NodeId(id)).unwrap().as_mut().unwrap()
}

fn judged(answers: &Answers) -> Vec<(Kind, Severity)> {
    let findings = Evidence::new(answers, SystemTime::UNIX_EPOCH).findings();
    findings.iter().map(|it| (it.kind, it.severity)).collect()
}

fn worst(members: &Configuration, down: &[u64]) -> (Kind, Severity) {
    judged(&failing(healthy(members), down, Cause::Unreachable))[0]
}

#[test]
fn healthy_cluster_of_any_size_has_no_finding() {
    for count in 1..=4 {
        assert_eq!(judged(&healthy(&voters(count))), []);
    }
}

#[test]
fn failed_voters_are_counted_in_each_set() {
    let five = Configuration::new((1..=5).map(NodeId), [NodeId(6)]);
    assert_eq!(worst(&five, &[6]), (Kind::Unreachable, Severity::Warning));
    assert_eq!(worst(&five, &[5, 6]), (Kind::Unreachable, Severity::Unsafe));
    assert_eq!(worst(&five, &[4, 5]), (Kind::LastSpareVoter, Severity::Unsafe));
    assert_eq!(worst(&five, &[1, 4, 5]), (Kind::NoMajority, Severity::Outage));
    let joint = Configuration::joint([1, 2, 3].map(NodeId), [1, 4, 5].map(NodeId), []);
    assert_eq!(worst(&joint, &[3, 5]).0, Kind::LastSpareVoter);
    assert_eq!(worst(&joint, &[1, 4]).0, Kind::NoMajority);
}

#[test]
fn nodes_that_only_the_observer_misses_are_no_outage() {
    assert_eq!(worst(&voters(3), &[2, 3]), (Kind::NoMajority, Severity::Unsafe));
    assert_eq!(worst(&voters(3), &[1]), (Kind::LastSpareVoter, Severity::Unsafe));
}

#[test]
fn busy_voter_does_not_count_as_failed() {
    let answers = failing(healthy(&voters(2)), &[2], Cause::Busy);
    assert_eq!(judged(&answers), [(Kind::Busy, Severity::Unsafe)]);
}

#[test]
fn member_that_was_not_asked_does_not_count_as_failed() {
    let mut answers = healthy(&voters(3));
    answers.retain(|id, _| *id == NodeId(2));
    assert_eq!(judged(&answers), []);
}

#[test]
fn full_disks_are_an_outage_only_if_no_command_can_commit() {
    let is_outage = |down: &[u64], full: &[u64]| {
        let mut answers = failing(healthy(&voters(3)), down, Cause::Unreachable);
        full.iter().for_each(|id| status(&mut answers, *id).disk_full = true);
        judged(&answers).contains(&(Kind::NoRoom, Severity::Outage))
    };
    assert!(!is_outage(&[], &[3]));
    assert!(is_outage(&[], &[1]) && is_outage(&[], &[2, 3]) && is_outage(&[2], &[3]));
}

#[test]
fn impairment_that_two_nodes_report_is_one_finding() {
    let mut answers = healthy(&voters(3));
    for id in [1, 2] {
        status(&mut answers, id).impaired.push((NodeId(2), Impairment::Restoring));
    }
    assert_eq!(judged(&answers), [(Kind::Restoring, Severity::Unsafe)]);
}

#[test]
fn voter_with_a_new_disk_counts_as_failed_until_it_votes() {
    let member = |id, disk| Member::of_incarnation(NodeId(id), Incarnation(disk), "");
    let kinds = |members: &Configuration| {
        let mut answers = healthy(members);
        status(&mut answers, 3).incarnation = Incarnation(31);
        Vec::from_iter(judged(&answers).into_iter().map(|(kind, _)| kind))
    };
    let voters = [member(1, 10), member(2, 20), member(3, 30)];
    let unknown = Configuration::of_members(voters.clone(), [], []);
    assert_eq!(kinds(&unknown), [Kind::LastSpareVoter, Kind::OtherIncarnation]);
    let learning = Configuration::of_members(voters, [], [member(3, 31)]);
    assert_eq!(kinds(&learning), [Kind::LastSpareVoter, Kind::NotVoterYet]);
    assert_eq!(kinds(&learning.with_voter(member(3, 31))), []);
}

#[test]
fn outvoted_voter_is_unsafe_and_a_learner_is_a_warning() {
    let members = Configuration::new((1..=3).map(NodeId), [NodeId(4)]);
    for (id, severity) in [(3, Severity::Unsafe), (4, Severity::Warning)] {
        for reporter in [2, id] {
            let mut answers = healthy(&members);
            status(&mut answers, reporter).outvoted.push(NodeId(id));
            status(&mut answers, id).impaired.push((NodeId(id), Impairment::Restoring));
            assert_eq!(judged(&answers), [(Kind::Outvoted, severity)]);
        }
    }
}

#[test]
fn outvoted_voter_that_is_down_is_the_first_finding() {
    let mut answers = failing(healthy(&voters(3)), &[3], Cause::Unreachable);
    status(&mut answers, 2).outvoted.push(NodeId(3));
    assert_eq!(judged(&answers)[0], (Kind::Outvoted, Severity::Unsafe));
}

#[test]
fn removed_node_cannot_report_an_outvoted_voter() {
    let mut answers = healthy(&voters(4));
    (1..=4).for_each(|id| status(&mut answers, id).configuration = voters(3));
    status(&mut answers, 4).outvoted.push(NodeId(3));
    assert!(judged(&answers).iter().all(|(kind, _)| *kind != Kind::Outvoted));
}

#[test]
fn only_the_outvoted_node_itself_is_unready() {
    let mut answers = healthy(&voters(3));
    let codes = [2, 3].map(|id| {
        let status = status(&mut answers, id);
        status.outvoted.push(NodeId(3));
        status.troubles().find_map(Trouble::unready_code)
    });
    assert_eq!(codes, [None, Some("outvoted")]);
}

#[test]
fn links_of_running_members_with_a_voter_are_tested() {
    let members = Configuration::new((1..=3).map(NodeId), [4, 5].map(NodeId));
    let mut answers = failing(healthy(&members), &[3], Cause::Unreachable);
    let tested = |answers: &Answers| {
        Vec::from_iter(links::testable(answers).iter().map(|it| it.map(|id| id.0)))
    };
    assert_eq!(tested(&answers), [[1, 2], [1, 4], [1, 5], [2, 4], [2, 5]]);
    status(&mut answers, 4).configuration = Configuration::default();
    status(&mut answers, 5).waits_for = Some("room".to_owned());
    assert_eq!(tested(&answers), [[1, 2]]);
}

#[test]
fn cut_link_is_unsafe_only_between_voters() {
    let members =
        Configuration::joint([1, 2, 3, 4, 5].map(NodeId), [1, 6].map(NodeId), [NodeId(7)]);
    let answers = healthy(&members);
    let severities = [3, 6, 7].map(|other| {
        let cut = [[NodeId(2), NodeId(other)]];
        let evidence = Evidence { cut: &cut, ..Evidence::new(&answers, SystemTime::UNIX_EPOCH) };
        evidence.findings().iter().find(|it| it.kind == Kind::CutLink).unwrap().severity
    });
    assert_eq!(severities, [Severity::Unsafe, Severity::Unsafe, Severity::Warning]);
}

#[test]
fn remedies_know_that_a_witness_has_no_state() {
    let disks = [1, 2, u64::from_be_bytes(*b"witness!")].map(Incarnation);
    let voters = (1..).zip(disks).map(|(id, disk)| Member::of_incarnation(NodeId(id), disk, ""));
    let mut answers = healthy(&Configuration::of_members(voters, [], []));
    status(&mut answers, 3).disk_full = true;
    for (down, kind, remedy) in [
        (&[1, 2][..], Kind::NoMajority, "only a backup helps"),
        (&[1, 3], Kind::NoMajority, "recover from a full node"),
        (&[2], Kind::NoRoom, "start each full node"),
        (&[2], Kind::DiskFull, "start each full node"),
    ] {
        let answers = failing(answers.clone(), down, Cause::Unreachable);
        let findings = Evidence::new(&answers, SystemTime::UNIX_EPOCH).findings();
        assert!(
            findings.iter().any(|it| it.kind == kind && it.remedy.contains(remedy)),
            "{findings:?}"
        );
    }
}

#[test]
fn manual_explains_each_kind() {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/findings.md");
    let manual = std::fs::read_to_string(manual).unwrap();
    for kind in Kind::ALL {
        assert!(manual.contains(&format!("`{}`", kind.code())), "{kind:?}");
    }
}

#[test]
fn page_leaves_out_only_the_first_sample_of_an_election() {
    let calm = healthy(&voters(3));
    let mut electing = calm.clone();
    status(&mut electing, 2).leader = None;
    let mut agreement = crate::cluster::Agreement::default();
    let left_out =
        [&calm, &electing, &electing, &calm, &electing].map(|it| agreement.has_just_ended(it));
    assert_eq!(left_out, [false, true, false, false, true]);
}
