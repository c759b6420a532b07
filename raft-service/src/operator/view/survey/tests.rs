//! Passes constructed statuses through the live page, `status` and `members`.

use std::time::UNIX_EPOCH;

use raft_dashboard::findings::{Kind, Severity};
use raft_rsm::Cause;
use raft_rsm::raft_core::Member;
use raft_rsm::testing::{Counter, TestCluster};
use raft_rsm::{Configuration, Impairment, Incarnation, LogIndex, Role, TlsStatus};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::operator::view::{View, recheck};
use crate::operator::{members, status};

/// Only `raft-rsm` can construct a [`Status`], so the tests change that of a real node.
fn template() -> Status {
    TestCluster::start(1, Counter::default).node(NodeId(1)).status()
}

fn member(id: u64) -> Member {
    Member::of_incarnation(NodeId(id), Incarnation(id), format!("n{id}:1"))
}

/// Returns the survey of healthy voters, of which node 1 leads.
fn healthy(template: &Status, count: u64) -> Survey {
    let cluster = ClusterId(7);
    let answer = |id: u64| {
        let mut status = template.clone();
        status.id = NodeId(id);
        status.incarnation = Incarnation(id);
        status.role = if id == 1 { Role::Leader } else { Role::Follower };
        status.leader = Some(NodeId(1));
        status.configuration = Configuration::of_members((1..=count).map(member), [], []);
        status.commit = LogIndex(10);
        status.applied = LogIndex(10);
        status.responses_compared = None;
        status.library_version = status.library_version_known;
        status.version_waits_for.clear();
        status.impaired.clear();
        (status.id, Ok(status))
    };
    let found = |id: u64| {
        let identity = Identity { cluster, node: NodeId(id), incarnation: Incarnation(id) };
        (NodeId(id), member(id).address, identity)
    };
    let list: Addresses = "n1:1".parse().unwrap();
    Survey {
        cluster: Some(cluster),
        statuses: (1..=count).map(answer).collect(),
        found: (1..=count).map(found).collect(),
        unknown: Vec::new(),
        earlier: None,
        links: Links::default(),
        client: ConnectOptions::new(&list).connect(),
        timeout: TIMEOUT,
        options: ConnectOptions::new(&list),
        list,
    }
}

impl Survey {
    fn at(&mut self, id: u64) -> &mut Status {
        self.statuses.get_mut(&NodeId(id)).unwrap().as_mut().unwrap()
    }

    fn fail(&mut self, id: u64, cause: Cause) {
        let error = ClientError::Unavailable { reason: "refused".to_owned(), cause };
        self.statuses.insert(NodeId(id), Err(error));
    }

    /// Adds node 4, which is no member.
    fn outsider(&mut self) -> &mut Status {
        let mut status = self.at(2).clone();
        status.id = NodeId(4);
        status.incarnation = Incarnation(4);
        status.leader = None;
        self.statuses.insert(NodeId(4), Ok(status));
        self.at(4)
    }

    /// Gives node 2 a certificate that expires after this many seconds.
    fn tls(&mut self, seconds: i64) -> &mut TlsStatus {
        let tls = self.at(2).tls.insert(TlsStatus::default());
        tls.expires_at_seconds =
            UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add_signed(seconds);
        tls
    }

    /// Lets the leader report an impairment of node 2.
    fn impair(&mut self, impairment: Impairment) {
        self.at(1).impaired.push((NodeId(2), impairment));
    }
}

/// Turns a node into a witness, and returns it as a member.
fn witness(status: &mut Status) -> Member {
    status.incarnation.0 |= u64::from_be_bytes(*b"witn\0\0\0\0");
    Member::of_incarnation(status.id, status.incarnation, member(status.id.0).address)
}

fn from_fields<T: DeserializeOwned>(fields: Value) -> T {
    serde_json::from_value(fields).unwrap()
}

/// Causes a finding in a healthy cluster of three voters. Node 3 keeps answering, because it serves the page.
fn cause(kind: Kind, survey: &mut Survey) {
    const YEAR: i64 = 365 * 86_400;
    let two = NodeId(2);
    let new_disk = Member::of_incarnation(two, Incarnation(22), "n2:1");
    let catch_up = |stalled: Option<&str>| json!([2, 7, null, null, stalled]);
    match kind {
        Kind::Stopped => survey.at(2).running = false,
        Kind::NoMajority => {
            survey.fail(1, Cause::Unreachable);
            survey.fail(2, Cause::Unreachable);
        }
        Kind::NoLeader => {
            survey.at(1).role = Role::Candidate;
            (1..=3).for_each(|id| survey.at(id).leader = None);
        }
        Kind::NoRoom => survey.at(1).disk_full = true,
        Kind::LastSpareVoter | Kind::Unreachable => survey.fail(2, Cause::Unreachable),
        Kind::JointConfiguration => {
            survey.at(1).configuration =
                Configuration::of_members([1, 2].map(member), [1, 2, 3].map(member), []);
        }
        Kind::MixedClusters => {
            survey.cluster = None;
            survey.found[1].2.cluster = ClusterId(8);
        }
        Kind::TwoFoundings => {
            survey.at(2).incarnation = Incarnation(22);
            survey.at(2).configuration = Configuration::of_members([new_disk], [], []);
        }
        Kind::SeveralLeaders => survey.at(2).role = Role::Leader,
        Kind::SeveralWitnesses => {
            let voters = [member(1), witness(survey.at(2)), witness(survey.at(3))];
            let members = Configuration::of_members(voters, [], []);
            (1..=3).for_each(|id| survey.at(id).configuration = members.clone());
        }
        Kind::TlsRefusal => survey.fail(2, Cause::TlsRefusal),
        Kind::Busy => survey.fail(2, Cause::Busy),
        Kind::NoData => survey.fail(2, Cause::NoData),
        Kind::OtherIncarnation => survey.at(2).incarnation = Incarnation(22),
        Kind::NotVoterYet => {
            survey.at(2).incarnation = Incarnation(22);
            survey.at(1).configuration =
                Configuration::of_members([1, 2, 3].map(member), [], [new_disk]);
        }
        Kind::Waiting => survey.at(2).waits_for = Some("room\non the disk".to_owned()),
        Kind::CutLink => survey.links.cut.push([two, NodeId(3)]),
        Kind::Silent => survey.at(1).silent.push(two),
        Kind::KnowsNoLeader => survey.at(2).leader = None,
        Kind::Repairing => survey.at(2).lost = Some(Default::default()),
        Kind::DiskFull => survey.at(2).disk_full = true,
        Kind::MachineHangs => survey.at(2).machine_hangs = true,
        Kind::Restoring => survey.impair(Impairment::Restoring),
        Kind::RefusesClients => survey.impair(Impairment::RefusesClients),
        Kind::Lagging => survey.impair(Impairment::Lagging),
        Kind::Stalled => survey.at(1).catching_up.push(from_fields(catch_up(Some("why")))),
        Kind::CatchingUp => survey.at(1).catching_up.push(from_fields(catch_up(None))),
        Kind::Behind => {
            survey.earlier = Some(survey.at(1).clone());
            survey.at(2).applied = LogIndex(9);
        }
        Kind::CertificateExpired => _ = survey.tls(-YEAR),
        Kind::ForeignNode => survey.found[1].2.cluster = ClusterId(8),
        Kind::WrongId => survey.found[1].2.node = NodeId(3),
        Kind::Removed => _ = survey.outsider(),
        Kind::NotAdded => survey.outsider().configuration = Configuration::default(),
        Kind::Diverged => survey.at(2).diverged = Some(from_fields(json!([3, 7]))),
        Kind::Outvoted => survey.at(1).outvoted.push(two),
        Kind::NotCompared => (1..=3).for_each(|id| survey.at(id).library_version = 4),
        Kind::Forgetful => survey.at(1).forgetful.push(two),
        Kind::MigrationFails => {
            survey.at(2).migration_trial = Some(from_fields(json!([2, "no such table"])))
        }
        Kind::TriesMigration => survey.at(2).migration_trial = Some(from_fields(json!([2, null]))),
        Kind::UpgradeWaits => survey.at(1).version_waits_for.push(two),
        Kind::RefusesSnapshots => {
            survey.at(2).snapshot_refusal = Some(from_fields(json!(["Stock", "wrap it", null])));
        }
        Kind::SnapshotTooLong => survey.at(2).refused.snapshots_too_long = 1,
        Kind::Overloaded => {
            survey.at(1).overload = Some(from_fields(json!([[0, 20_000_000], null])))
        }
        Kind::RefusesWork => {
            survey.earlier = Some(survey.at(3).clone());
            survey.at(3).refused.requests += 1;
        }
        Kind::TableNearlyFull => {
            let names = &mut survey.at(1).remembered.names;
            names.count = names.count_max;
        }
        Kind::CertificateExpires => _ = survey.tls(5400),
        Kind::TlsFilesRefused => survey.tls(YEAR).reload_error = Some("why".to_owned()),
        Kind::AcceptsPlain => survey.tls(YEAR).accepts_plain = true,
    }
}

fn items(array: &Value) -> &[Value] {
    array.as_array().unwrap()
}

#[test]
fn page_status_and_members_show_each_finding() {
    let template = template();
    for kind in Kind::ALL.iter().copied() {
        let mut survey = healthy(&template, 3);
        cause(kind, &mut survey);
        let own = survey.at(3).clone();
        let findings = survey.evidence().findings();
        let finding = findings.iter().find(|it| it.kind == kind);
        let finding = finding.unwrap_or_else(|| panic!("no {kind:?} in {findings:?}"));
        let text = finding.to_string();
        assert!(!text.contains('\n') && !finding.remedy.is_empty(), "{text}");

        let page = raft_dashboard::state_json(&own, survey.evidence(), 0);
        assert!(items(&page["findings"]).iter().any(|it| it["kind"] == kind.code()), "{page}");
        let shown = match finding.severity {
            Severity::Outage => std::slice::from_ref(&page["outage"]),
            Severity::Unsafe | Severity::Warning => items(&page["warnings"]),
        };
        let sentence = format!("{text}.");
        let is_sentence =
            |it: &Value| it.as_str().is_some_and(|it| it.eq_ignore_ascii_case(&sentence));
        assert!(shown.iter().any(is_sentence), "{page}");
        assert_eq!(page["has_majority"], kind != Kind::NoMajority, "{page}");

        let line = format!("warning: {text}");
        for printout in
            [status::printout(&survey, false), members::printout(&survey, false).unwrap()]
        {
            assert!(printout.warnings.iter().any(|it| it.starts_with(&line)), "{line}");
        }
        let has_finding = |object: &Value| {
            items(&object["findings"]).contains(&finding.json())
                && items(&object["warnings"]).contains(&json!(text))
        };
        let rows: Value = status::printout(&survey, true).result.parse().unwrap();
        assert!(items(&rows).iter().any(has_finding), "{rows}");
        let object: Value = members::printout(&survey, true).unwrap().result.parse().unwrap();
        assert!(has_finding(&object), "{object}");

        let is_safe = finding.severity == Severity::Warning;
        assert_eq!(status::verdict(&survey).is_ok(), is_safe, "{findings:?}");
    }
}

#[test]
fn overloaded_node_shows_its_capacity_and_passes_the_check() {
    let mut survey = healthy(&template(), 3);
    cause(Kind::Overloaded, &mut survey);
    let rows: Value = status::printout(&survey, true).result.parse().unwrap();
    assert_eq!(rows[0]["overload"], json!({ "command_seconds": 0.02, "query_seconds": null }));
    assert!(rows[0]["warnings"].to_string().contains("50.0 commands a second"), "{rows}");
    assert!(status::verdict(&survey).is_ok());
}

#[test]
fn check_waits_for_the_comparison_only_if_all_voters_make_it() {
    let mut survey = healthy(&template(), 3);
    survey.earlier = Some(survey.at(1).clone());
    let commit = survey.at(1).commit;
    (1..=2).for_each(|id| survey.at(id).responses_compared = Some(commit));
    for (third, passes) in
        [(Some(commit), true), (Some(LogIndex(commit.0 - 1)), false), (None, true)]
    {
        survey.at(3).responses_compared = third;
        assert_eq!(status::verdict(&survey).is_ok(), passes, "{third:?}");
    }
}

#[test]
fn check_fails_if_followers_are_cut_in_one_direction() {
    let cluster = TestCluster::start(3, Counter::default);
    let mut survey = healthy(&template(), 3);
    survey.client = cluster.client().erased();
    cluster.network().cut(NodeId(3), NodeId(2));
    test_support::wait_until("only that link is cut", || {
        raft_rsm::block_on(survey.test_links());
        survey.links.cut == [[NodeId(2), NodeId(3)]]
    });
    let refusal = status::verdict(&survey).unwrap_err().to_string();
    assert!(refusal.contains("the link between node 2 and node 3 is cut"), "{refusal}");
}

#[test]
fn check_fails_if_a_test_of_a_link_gives_no_result() {
    let mut cluster = TestCluster::start(3, Counter::default);
    let mut survey = healthy(&template(), 3);
    survey.client = cluster.client().erased();
    cluster.ids().into_iter().for_each(|id| cluster.stop(id));
    raft_rsm::block_on(survey.test_links());
    assert!(survey.links.cut.is_empty());
    assert!(status::verdict(&survey).unwrap_err().to_string().contains("could not be tested"));
}

#[test]
fn status_names_a_witness_that_is_down() {
    let mut survey = healthy(&template(), 3);
    let voters = [member(1), member(2), witness(survey.at(3))];
    survey.at(1).configuration = Configuration::of_members(voters, [], []);
    survey.fail(3, Cause::Unreachable);
    assert!(status::printout(&survey, false).result.lines().last().unwrap().contains("witness"));
    let rows: Value = status::printout(&survey, true).result.parse().unwrap();
    assert_eq!([&rows[1]["witness"], &rows[2]["witness"]], [false, true]);
}

#[test]
fn healthy_cluster_of_any_size_passes_without_warning() {
    let template = template();
    for count in 1..=3 {
        let survey = healthy(&template, count);
        assert!(status::printout(&survey, false).warnings.is_empty());
        assert!(members::printout(&survey, false).unwrap().warnings.is_empty());
        assert_eq!(status::verdict(&survey).unwrap().contains("pauses"), count < 3);
    }
}

#[test]
fn leader_is_confirmed_only_by_a_majority_of_its_term() {
    let mut survey = healthy(&template(), 3);
    let leader = |survey: &Survey| recheck::confirmed_leader(&survey.statuses).map(|it| it.id);
    survey.fail(3, Cause::Unreachable);
    assert_eq!(leader(&survey), Some(NodeId(1)));
    survey.at(2).term.0 += 1;
    assert_eq!(leader(&survey), None);
    survey.fail(2, Cause::Unreachable);
    assert_eq!(leader(&survey), None);
}

#[test]
fn leader_vouches_only_for_voters_that_cannot_be_asked() {
    let mut survey = healthy(&template(), 3);
    let leader = |survey: &Survey| recheck::leader_in_contact(&survey.statuses).map(|it| it.id);
    survey.fail(3, Cause::Unreachable);
    survey.at(1).silent = vec![NodeId(3)];
    survey.at(2).leader = None;
    assert_eq!(leader(&survey), None);
    survey.fail(2, Cause::Unreachable);
    assert_eq!(leader(&survey), Some(NodeId(1)));
    survey.at(1).silent = vec![NodeId(2), NodeId(3)];
    assert_eq!(leader(&survey), None);
}

#[test]
fn voter_with_another_incarnation_supports_no_leader() {
    let mut survey = healthy(&template(), 2);
    let voter = |it: &Status| Member::of_incarnation(it.id, it.incarnation, "a:1");
    let voters = [voter(survey.at(1)), voter(survey.at(2))];
    survey.at(1).configuration = Configuration::of_members(voters, [], []);
    assert!(recheck::leader_in_contact(&survey.statuses).is_some());
    survey.at(2).incarnation.0 ^= 8;
    assert!(recheck::leader_in_contact(&survey.statuses).is_none());
}

#[test]
fn claim_needs_a_new_commit_or_a_lasting_term() {
    let mut survey = healthy(&template(), 3);
    let leader = survey.at(1);
    let start = Instant::now();
    let later = start + Duration::from_secs(5);
    let claim = recheck::Claim::of(leader, None, start);
    leader.commit = leader.last.index;
    assert!(!claim.is_proven_by(leader) && !claim.has_lasted(start));
    leader.last.index = leader.last.index.next();
    leader.commit = leader.last.index;
    let claim = recheck::Claim::of(leader, Some(claim), later);
    assert!(claim.is_proven_by(leader) && claim.has_lasted(later));
    leader.term.0 += 1;
    let claim = recheck::Claim::of(leader, Some(claim), later);
    assert!(!claim.is_proven_by(leader) && !claim.has_lasted(later));
}

#[test]
fn refused_transfer_names_the_impairment_of_its_target() {
    let mut survey = healthy(&template(), 3);
    survey.impair(Impairment::Restoring);
    let view = View::from_statuses(survey.statuses).unwrap();
    let names_it = |to: Option<u64>| {
        members::why_no_candidate(&view, to.map(NodeId)).contains("node 2 still restores")
    };
    assert_eq!([Some(2), None, Some(3)].map(names_it), [true, true, false]);
}
