//! Disks that need longer than an election timeout for a write, or that stall.

use raft_core::{LogIndex, Message, NodeId, Options, Role, Term};

use crate::harness::*;

/// Several election timeouts pass before the first write of the only voter completes. The voter
/// must stay in its term, and lead as soon as the write is durable.
#[test]
fn the_only_voter_leads_however_slow_its_disk_is() {
    for options in [Options::new(NodeId(1)), no_pre_vote()] {
        let mut replica = Replica::start(options, Disk::empty(voters(1)));
        for _ in 0..100 {
            replica.tick(10);
        }
        assert_eq!(replica.node.term(), Term(1));
        assert!(replica.node.next_tick() > replica.now, "the node needs no tick at once");
        replica.persist_all();
        assert_eq!(replica.node.role(), Role::Leader);
    }
}

/// If the candidate started a new term at each election timeout, a slow disk would never finish
/// writing a vote before the next term begins.
#[test]
fn candidate_keeps_its_term_until_its_vote_is_durable() {
    let mut replica = Replica::start(no_pre_vote(), Disk::empty(voters(3)));
    replica.time_out();
    assert_eq!(replica.node.term(), Term(1));
    for _ in 0..10 {
        replica.time_out();
    }
    assert_eq!(replica.node.term(), Term(1));
    replica.persist();
    assert_eq!(replica.sent_to(2), [Message::RequestVote { last: id(0, 0), transfer: false }]);
    replica.receive(2, GRANTED);
    assert_eq!(replica.node.role(), Role::Leader);
}

/// Lets time pass at all three nodes and delivers messages. The writes of the `stalled` nodes do
/// not complete.
fn run_with_stalled_disks(cluster: &mut Cluster, milliseconds: u64, stalled: &[u64]) {
    for _ in 0..milliseconds / 50 {
        cluster.tick(50);
        for _ in 0..4 {
            cluster.deliver();
            for node in (1..=3).filter(|node| !stalled.contains(node)) {
                cluster.at(node).persist_all();
            }
        }
    }
}

/// A fault in hashicorp/raft (#503 and #666): the leader's disk stalls while its heartbeats
/// continue. The leader answers no client, and no other node is elected.
#[test]
fn leader_with_a_stalled_disk_transfers_its_leadership() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.run(500);
    cluster.at(1).propose("a");
    run_with_stalled_disks(&mut cluster, 450, &[1]);
    assert_eq!(cluster.leaders(), [1], "a disk may be slow");
    assert_eq!(
        text(&cluster.at(1).applied),
        "-",
        "the leader applies only entries that are on its disk"
    );
    // The followers' disks have entries that the leader's disk lacks. The leader therefore
    // transfers its leadership, long before it would have to step down.
    run_with_stalled_disks(&mut cluster, 250, &[1]);
    let leaders = cluster.leaders();
    assert!(leaders.len() == 1 && leaders != [1], "{leaders:?} lead");
    assert_eq!(cluster.at(leaders[0]).node.term(), Term(2), "the first election succeeds");
    let id = cluster.at(leaders[0]).propose("b");
    run_with_stalled_disks(&mut cluster, 500, &[1]);
    assert!(cluster.at(leaders[0]).node.commit() >= id.index);
    assert_eq!(
        cluster.at(1).node.leader(),
        Some(NodeId(leaders[0])),
        "the former leader follows the new one"
    );
    // The stalled disk works again.
    cluster.run(1000);
    assert_eq!(cluster.leaders(), leaders);
    for node in 1..=3 {
        assert_eq!(text(&cluster.at(node).applied), "- a - b", "at {node}");
    }
}

/// All disks stall, for example because they share one machine. A leadership transfer would not
/// help, so the leader does not start one. It steps down after `write_stall_max`.
#[test]
fn leader_steps_down_after_write_stall_max_if_all_disks_stall() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.run(500);
    cluster.at(1).propose("a");
    run_with_stalled_disks(&mut cluster, 4950, &[1, 2, 3]);
    assert_eq!((cluster.leaders(), cluster.at(1).node.transferring()), (vec![1], None));
    run_with_stalled_disks(&mut cluster, 200, &[1, 2, 3]);
    assert!(cluster.leaders().is_empty());
    run_with_stalled_disks(&mut cluster, 5000, &[1, 2, 3]);
    assert!(cluster.leaders().is_empty(), "no vote is durable");
    cluster.run(4000);
    assert_eq!(cluster.leaders().len(), 1);
    let leader = cluster.leaders()[0];
    cluster.at(leader).propose("b");
    cluster.run(300);
    for node in 1..=3 {
        let applied = text(&cluster.at(node).applied).replace(" -", "");
        assert_eq!(applied, "- a b", "at {node}");
    }
}

/// A leadership transfer can fail because the message to the target is lost, or because the target
/// does not win the election. The leader then starts another transfer.
#[test]
fn leader_with_a_stalled_disk_repeats_failed_transfers() {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    let mut told_ms = Vec::new();
    for passed in (100..=5000).step_by(100) {
        leader.sent.clear();
        leader.tick(100);
        let round = leader.last_round(2).unwrap_or(0);
        let (matched, received) = if passed < 2000 { (1, 1) } else { (2, 2) };
        leader.receive(2, Message::HeartbeatResponse { round, received: LogIndex(received) });
        leader.receive(2, accepted(matched));
        if leader.sent_to(2).contains(&Message::TimeoutNow) {
            told_ms.push(passed);
        }
        assert_eq!(leader.node.role() == Role::Leader, passed < 5000, "after {passed} ms");
    }
    assert_eq!(
        told_ms.first(),
        Some(&2100),
        "the first transfer starts when the peer's disk is ahead"
    );
    assert!(told_ms.len() >= 4, "{told_ms:?}");
    assert!(told_ms.windows(2).all(|pair| pair[1] - pair[0] >= 500), "{told_ms:?}");
}

/// A leader does not step down as long as each write takes less time than `write_stall_max`.
#[test]
fn leader_with_a_slow_disk_does_not_step_down() {
    let mut leader = Replica::leader_of(3);
    for second in 0..60 {
        leader.propose("a");
        for _ in 0..10 {
            leader.sent.clear();
            leader.tick(100);
            let round = leader.last_round(2).unwrap();
            let received = LogIndex(1);
            leader.receive(2, Message::HeartbeatResponse { round, received });
        }
        if second % 4 == 3 {
            leader.persist();
        }
    }
    assert_eq!(leader.node.role(), Role::Leader, "each write took four seconds");
    let mut alone = Replica::leader_of(1);
    alone.propose("a");
    alone.tick(600_000);
    assert_eq!(alone.node.role(), Role::Leader);
}

/// The leader is the only new voter, but the old voters can still elect another one.
#[test]
fn stalled_leader_of_a_joint_configuration_steps_down() {
    let options = Options { check_quorum: false, ..Options::new(NodeId(1)) };
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    leader.change("1").unwrap();
    leader.tick(5_000);
    assert_eq!(leader.node.role(), Role::Follower);
}

#[test]
fn transfer_begins_when_a_write_takes_an_election_timeout() {
    let mut leader = Replica::leader_of(3);
    leader.propose("stalled");
    leader.tick(400);
    leader.receive(2, accepted(2));
    assert_eq!(leader.node.transferring(), None);
    leader.tick(100);
    assert_eq!(leader.node.transferring(), Some(NodeId(2)));
}

/// Returns a leader of five voters whose disk has stalled at entry 2. Its preferred successor, node 2, has
/// stored that entry, and has then stalled too. Only node 3 has the whole log.
fn stalled_leader_and_successor() -> Replica {
    let mut leader = Replica::leader_of(5);
    leader.node.prefer_successor(Some(NodeId(2)));
    for command in ["a", "b", "c"] {
        leader.propose(command);
    }
    leader
}

/// Lets the followers of [`stalled_leader_and_successor`] answer until a transfer begins, and returns its target.
fn next_target(leader: &mut Replica) -> u64 {
    let mut previous = leader.node.transferring();
    for _ in 0..40 {
        for (peer, matched) in [(2, 2), (3, 4), (4, 3), (5, 3)] {
            leader.receive(peer, accepted(matched));
        }
        leader.tick(100);
        let target = leader.node.transferring();
        if let Some(NodeId(target)) = target.filter(|_| target != previous) {
            return target;
        }
        previous = target;
    }
    panic!("the leader tries no other voter");
}

#[test]
fn stalled_leader_follows_a_new_preference_after_a_failure() {
    let mut leader = stalled_leader_and_successor();
    // The leader tries the stalled successor only once.
    assert_eq!([next_target(&mut leader), next_target(&mut leader)], [2, 3]);
    leader.node.prefer_successor(Some(NodeId(4)));
    assert_eq!(next_target(&mut leader), 4);
}
