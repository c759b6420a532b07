//! Faults of sleeping groups in other systems. No test sends a request to end the sleep.

use raft_core::sleep::Signal;
use raft_core::{Lease, LogIndex, Message, NodeId, Options, Term};

use super::hosts::{BEAT_MS, Hosts, Packet, TIMEOUT_MS};
use crate::harness::*;

fn with_lease(options: &mut Options) {
    options.lease = Some(Lease { clock_drift_ppm: 1000 });
}

fn is_notice(packet: &Packet) -> bool {
    matches!(packet, Packet::Signal(_, Signal::Notice))
}

/// The followers that are cut off miss an entry, so they cannot win. The last follower is still in
/// contact with the leader, and would sleep on without a notice.
#[test]
fn followers_that_are_cut_off_in_turn_elect_a_leader() {
    let mut hosts = Hosts::asleep(5);
    for id in [2, 3] {
        hosts.cut(1, &[id]);
        hosts.propose(1);
        hosts.run(4 * TIMEOUT_MS);
    }
    assert_eq!((hosts.leaders(), hosts.awake()), (vec![1], vec![2, 3]));
    hosts.crash(4);
    assert!(hosts.await_new_leader() <= 5 * TIMEOUT_MS);
    assert_eq!(hosts.leaders(), [5]);
}

/// The beats of the leader's host continue.
#[test]
fn followers_replace_a_leader_that_stops_on_a_live_host() {
    let mut hosts = Hosts::asleep(3);
    hosts.stop_replica(1);
    assert!(hosts.await_new_leader() <= 2 * TIMEOUT_MS);
}

#[test]
fn followers_replace_a_leader_whose_notices_are_lost() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses = |_, _, packet| is_notice(packet);
    hosts.stop_replica(1);
    assert!(hosts.await_new_leader() <= 2 * TIMEOUT_MS);
}

/// The leader sends no notice, and the followers never see a closed session.
#[test]
fn followers_replace_a_leader_that_stops_between_sessions() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses = |_, _, packet| matches!(packet, Packet::Raft(_));
    hosts.disconnect(1, 2);
    hosts.disconnect(1, 3);
    hosts.stop_replica(1);
    while hosts.deliver_one() {}
    hosts.heal();
    assert!(hosts.await_new_leader() <= 2 * TIMEOUT_MS + BEAT_MS);
}

#[test]
fn demoted_leader_wakes_its_followers() {
    let mut hosts = Hosts::asleep(3);
    hosts.round(1, |replica| replica.receive_in(2, 2, DENIED));
    hosts.run(0);
    assert_eq!((hosts.leaders(), hosts.awake()), (vec![], vec![1, 2, 3]));
    hosts.run(4 * TIMEOUT_MS);
    hosts.assert_settled();
}

#[test]
fn group_sleeps_again_after_a_transfer() {
    let mut hosts = Hosts::asleep(3);
    hosts.round(1, |replica| _ = replica.node.transfer_leadership(Some(NodeId(3))).unwrap());
    hosts.run(TIMEOUT_MS);
    assert_eq!(hosts.leaders(), [3]);
    hosts.assert_settled();
}

/// The proposal comes after each number of packets in turn, and its entries are lost at first.
#[test]
fn proposal_that_crosses_the_start_of_sleep_is_committed() {
    for delivered in 0..20 {
        let mut hosts = Hosts::asleep(3);
        hosts.stop_replica(3);
        hosts.start_replica(3);
        hosts.run(BEAT_MS - 10);
        hosts.now += ms(10);
        hosts.round(1, |_| {});
        (0..delivered).for_each(|_| _ = hosts.deliver_one());
        hosts.propose(1);
        hosts.loses = |_, _, packet| matches!(packet, Packet::Raft(it) if matches!(it.message, Message::AppendEntries { .. }));
        hosts.run(BEAT_MS);
        hosts.heal();
        hosts.run(2 * TIMEOUT_MS);
        hosts.assert_settled();
        assert_eq!(hosts.node(1).commit(), LogIndex(2));
    }
}

#[test]
fn leader_repeats_a_promise_whose_answer_is_lost() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses =
        |from, _, packet| from == 3 && matches!(packet, Packet::Signal(_, Signal::Promise(_)));
    hosts.disconnect(1, 3);
    hosts.run(4 * TIMEOUT_MS);
    assert_eq!(hosts.awake(), [1]);
    hosts.heal();
    hosts.run(3 * BEAT_MS);
    hosts.assert_settled();
}

#[test]
fn follower_stays_awake_while_promises_are_lost() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses =
        |_, to, packet| to == 3 && matches!(packet, Packet::Signal(_, Signal::Promise(_)));
    hosts.disconnect(1, 3);
    hosts.run(4 * TIMEOUT_MS);
    assert_eq!((hosts.awake(), hosts.node(3).leader()), (vec![1, 3], Some(NodeId(1))));
}

#[test]
fn restart_of_the_leader_between_beats_causes_an_election() {
    let mut hosts = Hosts::asleep(3);
    hosts.restart(1);
    assert!(hosts.await_new_leader() <= BEAT_MS);
    hosts.run(TIMEOUT_MS);
    hosts.assert_settled();
}

#[test]
fn follower_that_restarts_between_beats_learns_the_commit() {
    let mut hosts = Hosts::asleep(3);
    hosts.restart(3);
    assert!(hosts.node(3).commit() < hosts.node(1).commit());
    hosts.run(TIMEOUT_MS);
    hosts.assert_settled();
    assert_eq!(hosts.node(3).term(), Term(1));
}

/// The leader asks only once for this acknowledgement. The responses to its heartbeats must suffice.
#[test]
fn group_sleeps_if_an_acknowledgement_after_a_restart_is_lost() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses = |_, _, packet| matches!(packet, Packet::Raft(it) if matches!(it.message, Message::AppendResponse(_)));
    hosts.restart(3);
    hosts.run(TIMEOUT_MS);
    assert_eq!(hosts.count_sent(|it| matches!(it, Message::AppendResponse(_))), 1);
    hosts.heal();
    hosts.run(TIMEOUT_MS);
    hosts.assert_settled();
}

#[test]
fn follower_on_an_old_copy_of_its_disk_is_readmitted() {
    let mut hosts = Hosts::asleep(3);
    let copy = hosts.at(3).replica.disk.clone();
    hosts.propose(1);
    hosts.run(4 * TIMEOUT_MS);
    hosts.at(3).replica.disk = copy;
    hosts.restart(3);
    hosts.run(2 * TIMEOUT_MS);
    hosts.assert_settled();
    assert_eq!(text(&hosts.at(3).replica.applied), "- a -");
    assert_eq!(hosts.node(3).forgetful().count(), 0);
}

#[test]
fn beats_do_not_extend_a_lease() {
    let mut hosts = Hosts::asleep_with(3, with_lease);
    hosts.round(1, |replica| assert_eq!(replica.node.read_by_lease(), None));
    hosts.round(1, |replica| _ = replica.node.read_index().unwrap());
    hosts.run(0);
    assert!(hosts.node(1).read_by_lease().is_some());
}

/// The host has not woken the old leader yet, so the read begins its first round since the partition.
#[test]
fn deposed_sleeping_leader_serves_no_read() {
    let mut hosts = Hosts::asleep_with(3, with_lease);
    hosts.round(1, |replica| _ = replica.node.read_index().unwrap());
    hosts.run(0);
    hosts.at(1).wakes_late = true;
    hosts.cut(1, &[2, 3]);
    hosts.await_new_leader();
    assert!(hosts.at(1).sleeper.is_asleep() && hosts.leaders().contains(&1));
    hosts.round(1, |replica| {
        assert_eq!(replica.node.read_by_lease(), None);
        _ = replica.node.read_index();
    });
    hosts.run(4 * TIMEOUT_MS);
    assert!(hosts.at(1).replica.reads[1..].iter().all(|read| read.index.is_err()));
}

#[test]
fn end_of_a_session_does_not_cut_a_lease_short() {
    let mut hosts = Hosts::asleep_with(3, with_lease);
    hosts.round(1, |replica| _ = replica.node.read_index().unwrap());
    hosts.run(0);
    hosts.cut(1, &[2, 3]);
    hosts.disconnect(2, 1);
    hosts.disconnect(3, 1);
    hosts.await_new_leader();
    hosts.round(1, |replica| assert_eq!(replica.node.read_by_lease(), None));
}

/// The election timer counts from the last beat, not from the end of the session.
#[test]
fn failover_after_silence_takes_one_timeout() {
    for change in [|_: &mut Options| {}, with_lease] {
        let mut hosts = Hosts::asleep_with(3, change);
        hosts.crash(1);
        assert!(hosts.await_new_leader() <= TIMEOUT_MS + BEAT_MS);
    }
}

#[test]
fn failover_without_pre_vote_takes_one_random_timeout() {
    let mut hosts = Hosts::asleep_with(3, |options| options.pre_vote = false);
    hosts.crash(1);
    hosts.run(TIMEOUT_MS);
    for id in [2, 3] {
        assert!(hosts.node(id).next_tick() < hosts.now + ms(TIMEOUT_MS));
    }
    assert!(hosts.await_new_leader() <= TIMEOUT_MS);
}

#[test]
fn failover_after_closed_connections_takes_no_timeout() {
    let mut hosts = Hosts::asleep(3);
    hosts.crash(1);
    hosts.disconnect(2, 1);
    hosts.disconnect(3, 1);
    hosts.run(0);
    assert_eq!(hosts.leaders().len(), 1);
}

#[test]
fn leader_sleeps_after_the_last_acknowledgement() {
    let mut hosts = Hosts::asleep(3);
    let is_round = |message: &Message| matches!(message, Message::Heartbeat { round: Some(_), .. });
    let rounds_before = hosts.count_sent(is_round);
    hosts.propose(1);
    while hosts.deliver_one() {}
    hosts.assert_settled();
    hosts.run(10 * TIMEOUT_MS);
    assert_eq!(hosts.count_sent(is_round), rounds_before);
}

#[test]
fn follower_reminds_its_leader_of_a_lost_commit_index() {
    let mut hosts = Hosts::asleep(3);
    hosts.loses = |_, to, packet| {
        let Packet::Raft(envelope) = packet else { return false };
        to == 3 && matches!(envelope.message, Message::Heartbeat { round: None, .. })
    };
    hosts.propose(1);
    hosts.run(4 * TIMEOUT_MS);
    assert!(hosts.awake().is_empty() && hosts.node(3).commit() < hosts.node(1).commit());
    hosts.run(2 * TIMEOUT_MS);
    assert_eq!(hosts.node(3).commit(), hosts.node(1).commit());
    hosts.assert_settled();
}
