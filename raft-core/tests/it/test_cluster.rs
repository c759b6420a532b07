//! The public cluster of the feature `testing`: its controls, and a violation for each of its checks.

use raft_core::testing::Cluster;
use raft_core::{
    Configuration, Entry, Input, Lease, LogIndex, Message, NodeId, Options, Read, Term,
};

use crate::harness::{GRANTED, S1, S2, S3, S4, append, envelope, id, led_by_s1, ms, text, voters};

fn three_with(change: fn(&mut Options)) -> Cluster {
    let mut cluster = Cluster::default();
    for node in [S3, S1, S2] {
        let mut options = Options::new(node);
        change(&mut options);
        cluster.add(options, voters(3));
    }
    cluster
}

fn replicate(cluster: &mut Cluster, command: &'static str) {
    cluster.node_mut(S1).propose(command.into()).unwrap();
    cluster.deliver(|_| true);
}

/// Node 3 is cut off, and lacks the committed entry 2.
fn with_lagging_s3() -> Cluster {
    let mut cluster = led_by_s1(3);
    cluster.partition(&[S3]);
    replicate(&mut cluster, "a");
    cluster
}

/// Gives node 3 a message that `from` has never sent.
fn forge(cluster: &mut Cluster, from: NodeId, term: u64, message: Message) {
    cluster.node_mut(S3).step(Input::Receive(envelope(from, S3, Term(term), message)));
    cluster.deliver(|_| false);
}

#[test]
fn elect_replaces_a_live_leader_after_its_lease() {
    let changes: [fn(&mut Options); 4] = [
        |_| {},
        |options| options.pre_vote = false,
        |options| options.check_quorum = false,
        |options| options.lease = Some(Lease { clock_drift_ppm: 0 }),
    ];
    for change in changes {
        let mut cluster = three_with(change);
        for (term, node) in [(1, S1), (2, S3), (2, S3), (3, S2)] {
            assert!(cluster.elect(node));
            assert_eq!(cluster.node(node).term(), Term(term));
            assert_eq!(cluster.node_mut(S1).read_by_lease(), None);
            cluster.pass(ms(300));
            assert_eq!(cluster.leaders(), [node]);
        }
    }
}

#[test]
fn delayed_message_arrives_and_lost_message_does_not() {
    let mut cluster = led_by_s1(5);
    cluster.node_mut(S1).propose("a".into()).unwrap();
    cluster.drop_messages(|envelope| envelope.to == S2);
    cluster.deliver(|_| false);
    cluster.crash(S1);
    cluster.partition(&[S3]);
    cluster.heal();
    assert_eq!(text(cluster.log(S4)), "-");
    cluster.deliver(|_| true);
    assert_eq!([S1, S2, S3, S4].map(|node| text(cluster.log(node))), ["- a", "-", "-", "- a"]);
}

#[test]
fn restart_keeps_only_the_disk() {
    let mut cluster = led_by_s1(1);
    replicate(&mut cluster, "stored");
    cluster.node_mut(S1).propose("lost".into()).unwrap();
    cluster.restart(S1);
    assert_eq!(text(cluster.applied(S1)), "- stored -");
}

#[test]
fn added_node_joins_by_a_snapshot_restarts_and_reads() {
    let mut cluster = three_with(|options| options.limits.kept_entries_max = 0);
    assert!(cluster.elect(S1));
    replicate(&mut cluster, "a");
    cluster.take_snapshot(S1);
    assert_eq!(cluster.log(S1), []);
    cluster.add(Options::new(S4), Configuration::default());
    cluster.node_mut(S1).change_membership_checked(&voters(4)).unwrap();
    cluster.pass(ms(500));
    assert_eq!(cluster.changes(S1), [Ok(voters(4))]);
    cluster.restart(S4);
    cluster.pass(ms(500));
    assert_eq!(cluster.log(S4)[0].id.index, LogIndex(3));
    assert_eq!(cluster.applied(S4), cluster.applied(S1));
    let id = cluster.node_mut(S4).read_index().unwrap();
    cluster.pass(ms(100));
    assert_eq!(cluster.reads(S4), [Read { id, index: Ok(cluster.node(S1).commit()) }]);
}

#[test]
#[should_panic(expected = "node 1 has crashed")]
fn crashed_node_takes_no_request() {
    let mut cluster = led_by_s1(1);
    cluster.crash(S1);
    replicate(&mut cluster, "a");
}

#[test]
#[should_panic(expected = "Election Safety")]
fn checker_reports_two_leaders_of_a_term() {
    Cluster::new(1).add(Options::new(S2), Configuration::new([S2], []));
}

#[test]
#[should_panic(expected = "Leader Append-Only")]
fn checker_reports_a_leader_that_forgets_an_entry() {
    let mut cluster = led_by_s1(3);
    let earlier = cluster.node(S1).clone();
    replicate(&mut cluster, "a");
    *cluster.node_mut(S1) = earlier;
    cluster.deliver(|_| true);
}

#[test]
#[should_panic(expected = "Log Matching")]
fn checker_reports_two_commands_with_one_id() {
    let other = vec![Entry::command(id(1, 2), "b")];
    forge(&mut with_lagging_s3(), S1, 1, append(id(1, 1), other, 1));
}

#[test]
#[should_panic(expected = "Log Matching")]
fn checker_reports_an_entry_with_two_predecessors() {
    let mut cluster = with_lagging_s3();
    assert!(cluster.elect(S2));
    let other = vec![Entry::command(id(2, 2), "b"), cluster.log(S2)[2].clone()];
    forge(&mut cluster, S2, 2, append(id(1, 1), other, 1));
}

#[test]
#[should_panic(expected = "Leader Completeness")]
fn checker_reports_a_leader_without_a_committed_entry() {
    let mut cluster = with_lagging_s3();
    forge(&mut cluster, S1, 1, Message::TimeoutNow);
    forge(&mut cluster, S2, 2, GRANTED);
}

#[test]
#[should_panic(expected = "State Machine Safety")]
fn checker_reports_two_applied_entries_at_one_index() {
    let other = vec![Entry::command(id(2, 2), "b")];
    forge(&mut with_lagging_s3(), S2, 2, append(id(1, 1), other, 2));
}

#[test]
#[should_panic(expected = "State Machine Safety")]
fn checker_reports_an_entry_that_is_applied_twice() {
    let mut cluster = led_by_s1(3);
    let earlier = cluster.node(S3).clone();
    replicate(&mut cluster, "a");
    *cluster.node_mut(S3) = earlier;
    forge(&mut cluster, S1, 1, append(id(1, 1), vec![Entry::command(id(1, 2), "a")], 2));
}

#[test]
#[should_panic(expected = "Persistent State")]
fn checker_reports_two_votes_in_a_term() {
    let mut cluster = Cluster::new(3);
    let earlier = cluster.node(S3).clone();
    assert!(cluster.elect(S1));
    *cluster.node_mut(S3) = earlier;
    forge(&mut cluster, S2, 1, Message::RequestVote { last: id(0, 0), transfer: false });
}
