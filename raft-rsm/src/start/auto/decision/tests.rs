use std::assert_matches;
use std::sync::LazyLock;

use super::super::empty::Empty;
use super::*;
use crate::testing::status::new_status;

static LIST: LazyLock<Cluster> = LazyLock::new(|| "1=h:1,2=h:2,3=h:3".parse().unwrap());

static NAMELESS: Program = Program {
    service: None,
    migrations: Vec::new(),
    commands: None,
    latest_migrations: Vec::new(),
};

static AGREED: LazyLock<Consent> = LazyLock::new(|| Consent::Only(members(&[10, 20, 30])));

/// Node `id` has the incarnation `10 * id`.
fn own(id: u64) -> Own<'static> {
    let (id, incarnation) = (NodeId(id), Incarnation(10 * id));
    Own {
        id,
        incarnation,
        address: LIST.address(id),
        list: &LIST,
        program: &NAMELESS,
        pinned: None,
        consent: &AGREED,
    }
}

fn members(incarnations: &[u64]) -> Configuration {
    let member = |(id, own): (u64, &u64)| {
        Member::of_incarnation(NodeId(id), Incarnation(*own), format!("h:{id}"))
    };
    Configuration::of_members((1..).zip(incarnations).map(member), [], [])
}

fn empty(id: u64) -> Answer {
    Answer::Empty(Empty::of(&own(id)))
}

fn silent() -> Answer {
    Answer::Silent(Cause::Unreachable.because("connection refused"))
}

fn running(cluster: ClusterId, role: Role, configuration: &Configuration) -> Answer {
    let status = new_status(NodeId(1), Configuration::default());
    let configuration = configuration.clone();
    Answer::Running(cluster, Box::new(Status { role, configuration, ..status }))
}

fn decides(own: &Own<'_>, answers: [Answer; 3]) -> Decision {
    own.decide(&(1..).zip(answers).map(|(id, a)| (NodeId(id), (format!("h:{id}"), a))).collect())
}

#[track_caller]
fn assert_waits(decision: Decision, words: &str) {
    assert_matches!(&decision, Decision::Wait(text) if text.contains(words));
}

const OURS: ClusterId = ClusterId(7);
const THEIRS: ClusterId = ClusterId(8);

#[test]
fn only_the_lowest_listed_node_founds() {
    let all = || [empty(1), empty(2), empty(3)];
    assert_eq!(decides(&own(1), all()), Decision::Found(members(&[10, 20, 30])));
    assert_waits(decides(&own(2), all()), "node 1 to found");
    assert_waits(decides(&own(4), all()), "node 4 is not listed");
}

#[test]
fn witness_founds_no_cluster_of_two_services() {
    let named = |id, name: &str| {
        let program = &Program {
            service: Some(name.to_owned()),
            migrations: Vec::new(),
            commands: None,
            ..Program::default()
        };
        Answer::Empty(Empty::of(&Own { program, ..own(id) }))
    };
    let decide = |third| decides(&own(1), [empty(1), named(2, "apples"), third]);
    assert_waits(decide(named(3, "pears")), r#"service "apples", but node 3 runs "pears""#);
    assert_matches!(decide(named(3, "apples")), Decision::Found(_));
    assert_matches!(decide(empty(3)), Decision::Found(_));
}

#[test]
fn founding_needs_one_consent_and_the_agreement_of_all() {
    let with = |id, consent| Own { consent, ..own(id) };
    let earlier = Consent::Only(members(&[11, 20, 30]));
    let decide = |first, third| {
        let [two, three] =
            [with(2, &Consent::Missing), with(3, third)].map(|it| Answer::Empty(Empty::of(&it)));
        decides(&with(1, first), [empty(1), two, three])
    };
    let agree = Decision::Agree(members(&[10, 20, 30]));
    assert_waits(decide(&Consent::Missing, &Consent::Missing), "raftctl init");
    assert_waits(decide(&Consent::Missing, &earlier), "raftctl init");
    assert_eq!(decide(&Consent::Missing, &Consent::Any), agree);
    assert_eq!(decide(&Consent::Any, &earlier), agree);
    assert_eq!(decide(&earlier, &AGREED), agree);
    assert_waits(decide(&AGREED, &AGREED), "node 2 to found");
}

#[test]
fn silent_node_prevents_the_founding() {
    assert_waits(decides(&own(1), [empty(1), empty(2), silent()]), "node 3 does not answer");
}

#[test]
fn other_list_prevents_the_founding() {
    let other = Answer::Empty(Empty { list: THEIRS, ..Empty::of(&own(3)) });
    assert_waits(decides(&own(1), [empty(1), empty(2), other]), "another list");
}

#[test]
fn pinned_id_on_any_node_prevents_the_founding() {
    let pinned = |id| Own { pinned: Some(OURS), ..own(id) };
    assert_waits(decides(&pinned(1), [empty(1), empty(2), empty(3)]), "a node of cluster");
    let third = Answer::Empty(Empty::of(&pinned(3)));
    assert_waits(decides(&own(1), [empty(1), empty(2), third]), "joins only cluster");
}

#[test]
fn founder_must_be_at_its_listed_address() {
    let elsewhere = Own { address: Some("other:1"), ..own(1) };
    assert_waits(decides(&elsewhere, [silent(), empty(2), empty(3)]), "its own answer");
    assert_waits(decides(&own(1), [empty(9), empty(2), empty(3)]), "its own answer");
    let first = Decision::Found(members(&[10, 20, 30]));
    assert_eq!(decides(&elsewhere, [empty(1), empty(2), empty(3)]), first);
    assert_eq!(decides(&own(1), [silent(), empty(2), empty(3)]), first);
}

#[test]
fn named_node_begins_with_the_first_configuration() {
    let first = members(&[10, 20, 30]);
    let id = founding_id(&first);
    let successor = Member::of_incarnation(NodeId(3), Incarnation(31), "h:3");
    let staged = Configuration::of_members(first.voters().to_vec(), [], [successor]);
    for latest in [first.clone(), staged, members(&[10, 20, 30, 40, 50]), members(&[11, 20])] {
        let answers = [running(id, Role::Follower, &latest), empty(2), silent()];
        assert_eq!(decides(&own(2), answers), Decision::Join(id, first.clone()));
    }
}

#[test]
fn named_node_never_begins_with_a_later_configuration() {
    let id = founding_id(&members(&[10, 20, 30]));
    for latest in [members(&[10, 20, 31]), members(&[10, 20])] {
        let answers = [running(id, Role::Follower, &latest), empty(2), silent()];
        let without_record = Own { consent: &Consent::Missing, ..own(2) };
        assert_eq!(decides(&without_record, answers), Decision::Join(id, Configuration::default()));
    }
}

#[test]
fn founding_id_is_the_same_in_all_releases() {
    assert_eq!(
        founding_id(&members(&[10, 20])),
        hash("1=h:1/000000000000000a,2=h:2/0000000000000014,")
    );
}

#[test]
fn wiped_node_joins_only_a_leader_that_has_its_place() {
    let with = |role, configuration: &Configuration| {
        decides(&own(2), [running(OURS, role, configuration), empty(2), silent()])
    };
    let old = members(&[10, 21, 30]);
    assert_eq!(with(Role::Leader, &old), Decision::Join(OURS, Configuration::default()));
    assert_waits(with(Role::Follower, &old), "a leader");
    assert_waits(with(Role::Leader, &old.without_member(NodeId(2))), "has no node 2");
    let moved = old.with_voter(Member::of_incarnation(NodeId(2), Incarnation(21), "other:2"));
    assert_waits(with(Role::Leader, &moved), "has node 2 at other:2");
}

#[test]
fn wiped_node_advises_a_backup_if_only_a_witness_has_data() {
    let incarnation = witness::new_incarnation(30, true);
    let status = new_status(NodeId(3), Configuration::default());
    let witness = Answer::Running(OURS, Box::new(Status { incarnation, ..status }));
    assert_waits(decides(&own(2), [empty(1), empty(2), witness]), "or else restore a backup");
}

#[test]
fn wiped_node_ignores_a_foreign_cluster() {
    let foreign = running(THEIRS, Role::Leader, &members(&[11]));
    let ours = |role| running(OURS, role, &members(&[10, 21, 30]));
    let joins = Decision::Join(OURS, Configuration::default());
    assert_eq!(decides(&own(2), [foreign.clone(), empty(2), ours(Role::Leader)]), joins);
    assert_waits(decides(&own(2), [foreign, empty(2), ours(Role::Follower)]), "a leader");
}

#[test]
fn wiped_node_does_not_choose_between_two_clusters() {
    let answers = || {
        let ours = running(OURS, Role::Leader, &members(&[10, 21, 30]));
        [running(THEIRS, Role::Leader, &members(&[11, 22, 33])), empty(2), ours]
    };
    assert_waits(decides(&own(2), answers()), "a choice between the clusters");
    let pinned = Own { pinned: Some(OURS), ..own(2) };
    assert_eq!(decides(&pinned, answers()), Decision::Join(OURS, Configuration::default()));
}

#[test]
fn second_process_does_not_replace_a_running_node() {
    let old = members(&[10, 21, 30]);
    let answers =
        [running(OURS, Role::Leader, &old), running(OURS, Role::Follower, &old), silent()];
    assert_waits(decides(&own(2), answers), "the other process");
}
