//! Changes of membership: nodes join and leave, and the callers get correct answers.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::oneshot::Receiver;
use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};
use raft_rsm::storage::MemoryStorage;
use raft_rsm::{MembershipChange, MembershipError, Options, Uncertain};
use test_cluster::{
    Command, ELECTION_TIMEOUT, LONG_ELECTION_TIMEOUT, MemoryCluster, On, slow_to_elect,
};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    empty_node_joins_and_counts_as_a_voter
    node_joins_by_snapshot_when_the_log_is_compacted
    learner_does_not_count_until_it_is_promoted
    removed_follower_learns_of_its_removal
    leader_that_removes_itself_transfers_leadership
    all_three_nodes_are_replaced_under_load
    second_concurrent_membership_change_is_refused
    unreachable_node_stays_a_learner
    membership_change_reports_lost_leadership
    membership_change_ends_at_its_deadline
    node_that_restarts_while_joining_becomes_a_voter
    wiped_node_rejoins_under_a_new_incarnation
    wiped_node_rejoins_without_a_named_incarnation
    silent_node_is_not_reported_as_added
    wiped_node_does_not_count_before_it_rejoins
    invalid_membership_changes_are_refused
    removal_that_leaves_no_answering_majority_is_refused
}

const FOUR: NodeId = NodeId(4);

fn member(id: NodeId, incarnation: u64) -> Member {
    Member::of_incarnation(id, Incarnation(incarnation), "")
}

type Outcome = Result<Configuration, MembershipError>;

fn change(cluster: &MemoryCluster, change: MembershipChange) -> Outcome {
    let leader = cluster.leader();
    cluster.block_on(cluster.raft(leader).change_membership(change))
}

fn ids(members: &[Member]) -> Vec<u64> {
    members.iter().map(|member| member.id.0).collect()
}

fn propose(cluster: &MemoryCluster, count: u64) {
    let client = cluster.client();
    for _ in 0..count {
        cluster.block_on(client.propose(&Command::Inc)).expect("applied");
    }
}

fn empty_node_joins_and_counts_as_a_voter(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    propose(&cluster, 20);
    let leader = cluster.leader();
    cluster.start_empty(FOUR, 4);
    let joins = MembershipChange::AddVoter(member(FOUR, 4));
    let joined = cluster.block_on(cluster.raft(leader).change_membership(joins)).expect("joined");
    assert_eq!(ids(joined.voters()), [1, 2, 3, 4]);
    assert!(joined.learners().is_empty());
    propose(&cluster, 1);
    cluster.all_show(21);
    // Four voters have a quorum of three, so the new node is needed after the crash of another one.
    let other = cluster.others(cluster.leader()).into_iter().find(|id| *id != FOUR);
    let _disk = cluster.crash(other.expect("a follower"));
    propose(&cluster, 1);
    cluster.all_show(22);
    for id in cluster.replicas.keys() {
        assert_eq!(cluster.status(*id).configuration, joined);
    }
}

fn node_joins_by_snapshot_when_the_log_is_compacted(runtime: On) {
    let mut cluster =
        MemoryCluster::with(3, runtime, |options| options.core.limits.kept_entries_max = 0);
    propose(&cluster, 20);
    cluster.all_show(20);
    for replica in cluster.replicas.values() {
        cluster.block_on(replica.raft.snapshot()).expect("taken");
    }
    let leader = cluster.leader();
    cluster.start_empty(FOUR, 4);
    let joins = MembershipChange::AddVoter(member(FOUR, 4));
    let joined = cluster.block_on(cluster.raft(leader).change_membership(joins)).expect("joined");
    assert_eq!(ids(joined.voters()), [1, 2, 3, 4]);
    cluster.all_show(20);
    assert_eq!(cluster.seen(FOUR).restores, 1);
}

fn learner_does_not_count_until_it_is_promoted(runtime: On) {
    let mut cluster = MemoryCluster::with(1, runtime, |options| {
        options.request_timeout = Duration::from_secs(2);
    });
    let leader = cluster.leader();
    cluster.start_empty(FOUR, 4);
    let learns = MembershipChange::AddLearner(member(FOUR, 4));
    let learned = cluster.block_on(cluster.raft(leader).change_membership(learns)).expect("added");
    assert_eq!((ids(learned.voters()), ids(learned.learners())), (vec![1], vec![4]));
    propose(&cluster, 3);
    cluster.all_show(3);
    let disk = cluster.crash(FOUR);
    propose(&cluster, 1);
    cluster.restart(FOUR, disk);
    let promoted = change(&cluster, MembershipChange::AddVoter(Member::new(FOUR, "")));
    let promoted = promoted.expect("promoted");
    assert_eq!((ids(promoted.voters()), ids(promoted.learners())), (vec![1, 4], vec![]));
    cluster.all_show(4);
    // Two voters have a quorum of two, so the leader alone cannot commit any more.
    let _disk = cluster.crash(FOUR);
    let before = cluster.status(leader).last;
    let caller = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("its entry", || cluster.status(leader).last > before);
    let error = cluster.as_time_flies(caller).expect("answered").unwrap_err();
    assert!(error.may_take_effect(), "{error}");
}

fn removed_follower_learns_of_its_removal(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let leaves = cluster.others(leader)[0];
    let left = change(&cluster, MembershipChange::Remove(leaves)).expect("removed");
    assert!(!left.contains(leaves));
    cluster.eventually("word of its removal", || cluster.status(leaves).configuration == left);
    let term = cluster.status(leader).term;
    propose(&cluster, 5);
    // A follower without a leader campaigns within this time. The removed node must not campaign,
    // because it knows of its removal. So the leader keeps its term (diss. §4.2.3).
    cluster.pause(2 * ELECTION_TIMEOUT);
    assert_eq!(cluster.status(leader).term, term);
    let error = cluster.block_on(cluster.raft(leaves).propose(Command::Inc)).unwrap_err();
    assert!(!error.may_take_effect());
}

fn leader_that_removes_itself_transfers_leadership(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        slow_to_elect(options);
        options.core.seed = 5;
    });
    let old = cluster.leader();
    let asked_at = cluster.runtime.now();
    let left = cluster.block_on(cluster.raft(old).change_membership(MembershipChange::Remove(old)));
    assert!(!left.expect("removed").contains(old));
    let others = cluster.others(old);
    let new = cluster.successor_among(&others);
    let took = cluster.runtime.now().saturating_sub(asked_at);
    assert!(took < LONG_ELECTION_TIMEOUT, "they waited for an election timeout: {took:?}");
    cluster.block_on(cluster.raft(new).propose(Command::Inc)).expect("applied");
    cluster.eventually("its retirement", || cluster.status(old).leader != Some(old));
}

fn all_three_nodes_are_replaced_under_load(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let load = Load::begin(&cluster);
    for (old, new) in [(1, 4), (2, 5), (3, 6)].map(|(old, new)| (NodeId(old), NodeId(new))) {
        cluster.start_empty(new, new.0);
        // The leader may change in the middle of a request, so the request is repeated until it
        // succeeds.
        cluster.eventually("joined node", || {
            change_once(&cluster, MembershipChange::AddVoter(member(new, new.0)))
        });
        load.goes_on(&cluster);
        cluster.eventually("removed node", || change_once(&cluster, MembershipChange::Remove(old)));
        let _disk = cluster.crash(old);
        load.goes_on(&cluster);
    }
    let value = load.end(&cluster);
    cluster.eventually("the value everywhere", || {
        cluster.replicas.keys().all(|id| cluster.seen(*id).value >= value)
    });
    let leader = cluster.leader();
    assert_eq!(ids(cluster.status(leader).configuration.voters()), [4, 5, 6]);
}

/// Clients that propose and query in turn until they are stopped.
struct Load {
    done: Arc<AtomicBool>,
    /// The number of finished rounds of all clients. A round is one command and one query.
    rounds: Arc<AtomicU64>,
    clients: Vec<Receiver<u64>>,
}

impl Load {
    fn begin(cluster: &MemoryCluster) -> Load {
        let done = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let clients = (0..4).map(|_| {
            let done = Arc::clone(&done);
            let rounds = Arc::clone(&rounds);
            let client = cluster.patient_client(Duration::from_secs(1));
            cluster.in_background(async move {
                let mut value = 0;
                while !done.load(Ordering::SeqCst) {
                    // A proposal fails if it reaches only nodes that have left. The client then
                    // makes a new proposal.
                    let Ok(answered) = client.propose_until_answered(&Command::Inc).await else {
                        continue;
                    };
                    assert!(answered.response > value, "{answered:?} after {value}");
                    value = answered.response;
                    if let Ok(seen) = client.query(&()).await {
                        assert!(seen >= value, "a query sees {seen} after {value}");
                        rounds.fetch_add(1, Ordering::SeqCst);
                    }
                }
                value
            })
        });
        let clients = clients.collect();
        Load { done, rounds, clients }
    }

    fn goes_on(&self, cluster: &MemoryCluster) {
        let before = self.rounds.load(Ordering::SeqCst);
        cluster.eventually("progress", || self.rounds.load(Ordering::SeqCst) >= before + 20);
    }

    /// Stops the clients, and returns the greatest count that any of them has received.
    fn end(self, cluster: &MemoryCluster) -> u64 {
        self.done.store(true, Ordering::SeqCst);
        let values = self.clients.into_iter().map(|client| cluster.block_on(client));
        values.map(|value| value.expect("no client has failed")).max().expect("some")
    }
}

/// Sends a membership change to the current leader once. Returns whether it succeeded.
fn change_once(cluster: &MemoryCluster, change: MembershipChange) -> bool {
    let leads = |id: &NodeId| cluster.status(*id).leader == Some(*id);
    let Some(leader) = cluster.replicas.keys().copied().find(leads) else { return false };
    cluster.block_on(cluster.raft(leader).change_membership(change)).is_ok()
}

/// Asks `leader` to add node 4 as a voter, and waits until the change has begun.
fn begin_to_add_four(cluster: &MemoryCluster, leader: NodeId) -> Receiver<Outcome> {
    let raft = cluster.raft(leader).clone();
    let joins = MembershipChange::AddVoter(member(FOUR, 4));
    let outcome = cluster.in_background(async move { raft.change_membership(joins).await });
    cluster.eventually("its begin", || cluster.status(leader).configuration.contains(FOUR));
    outcome
}

fn second_concurrent_membership_change_is_refused(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    // The first change adds node 4, which is not running. The change therefore stays in progress.
    let first = begin_to_add_four(&cluster, leader);
    let configuration = cluster.status(leader).configuration;
    let second = change(&cluster, MembershipChange::Remove(cluster.others(leader)[0]));
    assert_eq!(second, Err(MembershipError::InProgress { configuration }));
    drop(first);
}

fn quick_to_give_up(options: &mut Options) {
    options.core.catch_up_max = Duration::from_millis(300);
}

fn unreachable_node_stays_a_learner(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, quick_to_give_up);
    let joins = || MembershipChange::AddVoter(member(FOUR, 4));
    let Err(MembershipError::NotCaughtUp { id, configuration }) = change(&cluster, joins()) else {
        panic!("it is not there");
    };
    assert_eq!(id, FOUR);
    assert_eq!(
        (ids(configuration.voters()), ids(configuration.learners())),
        (vec![1, 2, 3], vec![4])
    );
    propose(&cluster, 3);
    // After the node was started, it can become a voter.
    cluster.start_empty(FOUR, 4);
    cluster.all_show(3);
    assert_eq!(ids(change(&cluster, joins()).expect("joined").voters()), [1, 2, 3, 4]);
}

fn membership_change_reports_lost_leadership(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let waits = begin_to_add_four(&cluster, leader);
    cluster.network.isolate(leader);
    let error = cluster.as_time_flies(waits).expect("answered").unwrap_err();
    assert_eq!(error, MembershipError::Maybe(Uncertain::LostLead));
}

fn membership_change_ends_at_its_deadline(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.catch_up_max = Duration::from_millis(100);
        options.request_timeout = Duration::from_millis(100);
        options.core.check_quorum = false;
    });
    let leader = cluster.leader();
    cluster.network.isolate(leader);
    let leaves = MembershipChange::Remove(cluster.others(leader)[0]);
    let raft = cluster.raft(leader).clone();
    let error = cluster.block_on(raft.change_membership(leaves)).unwrap_err();
    assert_eq!(error, MembershipError::Maybe(Uncertain::TimedOut));
    // The change is still in progress after its caller has received the timeout, so a second change
    // is refused.
    let again = cluster.block_on(raft.change_membership(MembershipChange::Remove(leader)));
    assert_matches!(again, Err(MembershipError::InProgress { .. }));
}

fn node_that_restarts_while_joining_becomes_a_voter(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    propose(&cluster, 10);
    let leader = cluster.leader();
    cluster.start_empty(FOUR, 4);
    // The new node runs, but receives no packets yet.
    cluster.network.isolate(FOUR);
    let joined = begin_to_add_four(&cluster, leader);
    cluster.network.heal();
    cluster.eventually("a first word", || cluster.status(FOUR).last.index.0 > 0);
    let disk = cluster.crash(FOUR);
    cluster.restart(FOUR, disk);
    let joined = cluster.block_on(joined).expect("answered").expect("joined");
    assert_eq!(ids(joined.voters()), [1, 2, 3, 4]);
    cluster.all_show(10);
}

/// Returns a cluster with a configuration that contains the incarnation of each member. An
/// incarnation identifies the data directory of a node, so the cluster notices a node that has lost
/// its disk. The leader adds the incarnation of a member when it first hears from this member.
fn of_named_incarnations(runtime: On) -> MemoryCluster {
    let cluster = MemoryCluster::new(3, runtime);
    propose(&cluster, 10);
    cluster.all_show(10);
    cluster
}

fn wiped_node_rejoins_under_a_new_incarnation(runtime: On) {
    let mut cluster = of_named_incarnations(runtime);
    let wiped = cluster.others(cluster.leader())[0];
    let _lost = cluster.crash(wiped);
    cluster.start_empty(wiped, 77);
    let others = cluster.others(wiped);
    let leader = cluster.leader_of(&others);
    let back = MembershipChange::AddVoter(member(wiped, 77));
    let back = cluster.block_on(cluster.raft(leader).change_membership(back)).expect("back");
    assert_eq!(ids(back.voters()), [1, 2, 3]);
    let is_named = |member: &Member| member.incarnation == Some(Incarnation(77));
    assert!(back.member(wiped).is_some_and(is_named));
    cluster.all_show(10);
    // The node must count as a voter again: after the crash of another node, there is no majority
    // without it.
    let other = others.into_iter().find(|id| *id != cluster.leader()).expect("a follower");
    let _disk = cluster.crash(other);
    propose(&cluster, 1);
    cluster.all_show(11);
}

/// The request names only the id of the node, which the configuration contains. If the leader did
/// not find out that the node has lost its disk, the change would succeed and change nothing.
fn wiped_node_rejoins_without_a_named_incarnation(runtime: On) {
    let mut cluster = of_named_incarnations(runtime);
    let wiped = cluster.others(cluster.leader())[0];
    let _lost = cluster.crash(wiped);
    cluster.start_empty(wiped, 77);
    let leader = cluster.leader_of(&cluster.others(wiped));
    let raft = cluster.raft(leader).clone();
    for change in [
        MembershipChange::AddVoter(Member::new(wiped, "")),
        // Now the node has the incarnation that the configuration names.
        MembershipChange::AddVoter(Member::new(wiped, "")),
        MembershipChange::To(cluster.status(leader).configuration.unnamed()),
    ] {
        let back = cluster.block_on(raft.change_membership(change)).expect("back");
        assert_eq!(ids(back.voters()), [1, 2, 3]);
        assert_eq!(back.member(wiped).and_then(|m| m.incarnation), Some(Incarnation(77)));
    }
    cluster.all_show(10);
}

/// The configuration contains the node, but the node may have lost its disk.
fn silent_node_is_not_reported_as_added(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, |options| {
        // The leader waits no longer than this for the node.
        options.request_timeout = Duration::from_millis(200);
    });
    let leader = cluster.leader();
    let id = cluster.others(leader)[0];
    let _disk = cluster.crash(id);
    // The node's last packet must not arrive after the request.
    cluster.network.isolate(id);
    cluster.drain_inputs(leader);
    let configuration = cluster.status(leader).configuration;
    let raft = cluster.raft(leader);
    let adds = MembershipChange::AddVoter(Member::new(id, ""));
    let error = cluster.block_on(raft.change_membership(adds)).unwrap_err();
    assert_eq!(error, MembershipError::NotHeard { id, configuration });
}

/// A node that lost its disk has forgotten its votes and acknowledgements. So its new votes and
/// acknowledgements must not count (diss. §11.7.2).
fn wiped_node_does_not_count_before_it_rejoins(runtime: On) {
    let mut cluster = of_named_incarnations(runtime);
    let leader = cluster.leader();
    let [wiped, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    let _lost = cluster.crash(wiped);
    let configuration =
        Configuration::of_members([1, 2, 3].map(|id| Member::new(NodeId(id), "")), [], []);
    // The wiped node starts with the configuration of the cluster, so it considers itself a member.
    cluster.restart(wiped, MemoryStorage::of_incarnation(Incarnation(77), configuration));
    propose(&cluster, 1);
    let disk = cluster.crash(other);
    cluster.loses_its_leader(leader);
    let error = cluster.block_on(cluster.raft(leader).propose(Command::Inc)).unwrap_err();
    assert!(!error.may_take_effect(), "{error}");
    cluster.restart(other, disk);
    cluster.leader_of(&[leader, other]);
    propose(&cluster, 1);
}

fn invalid_membership_changes_are_refused(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    let leaves = || MembershipChange::Remove(follower);
    let error = cluster.block_on(cluster.raft(follower).change_membership(leaves())).unwrap_err();
    assert_eq!(error, MembershipError::NotLeader { leader: Some(leader) });
    let nobody = MembershipChange::To(Configuration::default());
    assert_matches!(change(&cluster, nobody), Err(MembershipError::Invalid { .. }));
    // If the requested configuration is already in force, the change succeeds at once.
    let configuration = cluster.status(leader).configuration;
    assert_eq!(change(&cluster, MembershipChange::To(configuration.clone())), Ok(configuration));
    let stopped = cluster.raft(follower);
    cluster.block_on(stopped.shutdown());
    let error = cluster.block_on(stopped.change_membership(leaves())).unwrap_err();
    assert_eq!(error, MembershipError::Stopped);
}

fn removal_that_leaves_no_answering_majority_is_refused(runtime: On) {
    let mut cluster = of_named_incarnations(runtime);
    let [live, dead] = cluster.others(cluster.leader())[..] else { panic!("three nodes") };
    let _disk = cluster.crash(dead);
    let error = change(&cluster, MembershipChange::Remove(live)).unwrap_err();
    let MembershipError::Invalid { problem } = error else { panic!("{error}") };
    assert!(problem.contains(&format!("no answer from node {dead};")), "{problem}");
    propose(&cluster, 1);
    let left = change(&cluster, MembershipChange::Remove(dead)).expect("removed");
    assert!(left.is_voter(live) && !left.contains(dead));
}
