//! Replication and commitment.

use raft_core::{Fetched, Input, LogIndex, Message, NodeId, Options, Replication};

use crate::harness::*;

/// The fault in Fig. 8 of the paper: a leader commits an entry of an earlier term because a
/// majority has it. The tests in `section_5_4_2` cover the whole scenario.
#[test]
fn entry_of_an_older_term_is_not_committed_by_counting() {
    let mut leader = Replica::with_log(&[1, 2], 3, 0);
    leader.elect();
    leader.acknowledge_up_to(&[2, 3], 2);
    assert_eq!(leader.node.commit().0, 0, "it is on all three disks");
    leader.receive(2, accepted(3));
    assert_eq!(leader.node.commit().0, 3);
}

/// A late or repeated AppendEntries must not remove entries that do not conflict with it. A
/// follower removes entries only "if an existing entry conflicts with a new one" (paper, Fig. 2).
#[test]
fn within_a_term_the_log_never_gets_shorter() {
    let mut replica = Replica::with_log(&[1, 1], 1, 0);
    replica.receive_in(2, 2, append(id(1, 2), entries(2, &[2, 2, 2]), 0));
    for stale in [
        append(id(0, 0), vec![], 0),
        append(id(0, 0), entries(0, &[1]), 0),
        append(id(1, 1), entries(1, &[1, 2]), 0),
        append(id(2, 3), entries(3, &[2]), 0),
    ] {
        replica.receive(2, stale);
        assert_eq!(replica.node.last(), id(2, 5));
    }
    replica.persist_all();
    assert_eq!(replica.disk.last(), id(2, 5));
    assert!(replica.has_acknowledged(2, 5));
}

/// A fault in openraft (commit 9540c904) and redis-raft (#53): an append overwrites a committed
/// entry.
#[test]
fn append_that_conflicts_with_a_committed_entry_is_refused() {
    for conflict in [
        append(id(1, 1), entries(1, &[3]), 3),
        append(id(0, 0), entries(0, &[2, 2, 2]), 3),
        append(id(2, 2), entries(2, &[3]), 0),
    ] {
        let mut replica = Replica::with_log(&[1, 1, 2], 2, 2);
        replica.read_all();
        replica.receive_in(3, 2, conflict);
        replica.persist_all();
        assert_eq!(replica.node.last(), id(2, 3));
        assert_eq!(replica.node.counters().conflicts_with_committed, 1);
        let claims = replica.sent_to(2).contains(&accepted(3));
        assert!(!claims, "{:?}", replica.sent);
    }
}

/// A fault in openraft (commit cecb5de8): a leader counts a late acknowledgement from an earlier
/// term, although the acknowledged entries were overwritten since.
#[test]
fn acknowledgement_of_an_earlier_term_moves_no_match_index() {
    let mut replica = Replica::leader_of(3);
    for command in ["a", "b", "c"] {
        replica.propose(command);
    }
    replica.persist_all();
    // Another node becomes leader and overwrites entries 2 to 4. Then this node leads again, with
    // other entries at these indexes.
    replica.receive_in(2, 3, append(id(1, 1), entries(1, &[2]), 1));
    replica.persist_all();
    replica.elect();
    replica.propose("d");
    replica.persist_all();
    replica.receive_in(1, 2, accepted(4));
    assert_eq!(replica.peer(2).matched, LogIndex(0));
    assert_eq!(replica.node.commit(), LogIndex(1));
    replica.receive(2, accepted(99));
    assert_eq!(replica.peer(2).matched, LogIndex(0), "the leader never sent that many entries");
    assert_eq!(replica.node.counters().acknowledged_unsent, 1);
}

/// The ABA race of etcd/raft's asynchronous writes: a write completes after its entries were
/// overwritten. The entries that replaced them are not durable yet.
#[test]
fn late_write_does_not_make_overwriting_entries_durable() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(1, 2, append(id(0, 0), entries(0, &[1, 1, 1]), 0));
    assert!(replica.write.is_some());
    replica.receive_in(2, 3, append(id(1, 1), entries(1, &[2, 2]), 0));
    assert_eq!(replica.node.last(), id(2, 3));
    replica.persist();
    assert_eq!(replica.node.durable(), LogIndex(1), "entries 2 and 3 of term 1 are durable");
    assert!(!replica.has_acknowledged(3, 1), "term 2 is not durable yet");
    replica.persist();
    assert_eq!(replica.node.durable(), LogIndex(3));
    assert!(replica.has_acknowledged(3, 3));
    assert_eq!(replica.disk.last(), id(2, 3));
}

/// The ABA race of etcd/raft's asynchronous writes: after entries A were overwritten by B, the
/// leader sends A again. When the first write of A completes, the second A is not durable yet.
#[test]
fn entries_that_were_resent_are_durable_after_a_new_write() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(1, 2, append(id(0, 0), entries(0, &[1, 1]), 0));
    replica.receive_in(2, 3, append(id(1, 1), entries(1, &[2]), 0));
    replica.receive_in(3, 2, append(id(1, 1), entries(1, &[1]), 0));
    replica.persist();
    assert!(!replica.has_acknowledged(2, 1));
    replica.persist();
    assert!(replica.has_acknowledged(2, 2));
    assert_eq!((replica.disk.last(), replica.node.durable()), (id(1, 2), LogIndex(2)));
}

/// A fault in openraft (commit a9f696a9): the leader counts its own copy of an entry before its
/// disk has it.
#[test]
fn only_voter_commits_nothing_before_its_disk_has_it() {
    let mut leader = Replica::leader_of(1);
    leader.propose("a");
    assert_eq!(leader.node.commit().0, 1);
    leader.persist();
    assert_eq!(leader.node.commit().0, 2);
}

/// A fault in openraft (#1960): if acknowledgements arrive out of order, the leader forgets entries
/// that the peer has acknowledged.
#[test]
fn acknowledgements_that_arrive_out_of_order_lose_no_progress() {
    let mut leader = Replica::leader_of(3);
    for command in ["a", "b", "c"] {
        leader.propose(command);
    }
    leader.persist_all();
    for matched in [4, 2, 3, 1] {
        leader.receive(2, accepted(matched));
        assert_eq!(leader.peer(2).matched, LogIndex(4));
        assert_eq!(leader.node.commit(), LogIndex(4));
    }
}

/// A fault in openraft (#1802): the leader does not sort the match indexes correctly, and commits
/// an entry without a quorum.
#[test]
fn every_order_of_acknowledgements_commits_what_a_majority_has() {
    let counts = [2, 3, 4, 5, 6];
    for first in 0..625_u32 {
        // The digits of `first` in base 5 choose the match index of each follower.
        let acks: Vec<u64> =
            (0..4).map(|digit| counts[(first / 5_u32.pow(digit)) as usize % 5]).collect();
        let mut leader = Replica::leader_of(5);
        for command in ["a", "b", "c", "d", "e"] {
            leader.propose(command);
        }
        for (peer, ack) in (2..).zip(&acks) {
            leader.receive(peer, accepted(*ack));
        }
        leader.persist_all();
        let mut held = acks.clone();
        held.push(6);
        held.sort_unstable();
        assert_eq!(leader.node.commit().0, held[2], "{acks:?}");
    }
}

/// A fault in etcd/raft (PR 31): the leader waits for an acknowledgement before it sends a follower
/// more entries, and compacts its log in the meantime. The next message to this follower then names
/// 0 as the term of the previous entry.
#[test]
fn after_compaction_the_previous_term_is_the_compacted_entrys() {
    let mut leader = Replica::leader_with(|limits| {
        limits.kept_entries_max = 0;
        limits.inflight_messages_max = 1;
    });
    leader.propose("a");
    leader.propose("b");
    leader.acknowledge_up_to(&[2], 3);
    leader.take_snapshot(2);
    leader.persist_all();
    assert_eq!(leader.node.status().start, id(1, 2));
    // The answer lets the leader send to follower 3 again. The next entry comes right after the
    // compaction point.
    leader.sent.clear();
    leader.receive(3, accepted(2));
    let sent = leader.sent_to(3);
    let Some(Message::AppendEntries { previous, .. }) = sent.first() else { panic!("{sent:?}") };
    assert_eq!(*previous, id(1, 2));
}

/// A fault in raft-rs (#555): the next index of a peer falls to its match index or below.
#[test]
fn the_next_index_stays_above_the_match_index() {
    let mut leader = Replica::leader_of(3);
    for command in ["a", "b", "c", "d"] {
        leader.propose(command);
    }
    leader.persist_all();
    let check = |leader: &Replica| {
        let peer = leader.peer(2);
        assert!(peer.next > peer.matched, "{peer:?}");
    };
    leader.node.step(Input::Disconnected(NodeId(2)));
    check(&leader);
    // Several answers to earlier messages arrive out of order, before the next call of
    // `Node::drain`.
    for message in
        [accepted(2), accepted(5), rejected(3, id(1, 2)), accepted(4), rejected(4, id(0, 0))]
    {
        let envelope = envelope(S2, S1, leader.node.term(), message);
        leader.node.step(Input::Receive(envelope));
        check(&leader);
    }
    leader.sent.clear();
    leader.drain();
    check(&leader);
    assert_eq!(leader.appends_to(2), Vec::<Vec<u64>>::new(), "the follower has all entries");
}

/// A fault in openraft (#1795): if the leader cannot read its log, it sends entries without naming
/// the entry that precedes them.
#[test]
fn when_the_log_cannot_be_read_nothing_is_sent() {
    let mut leader = Replica::with_log(&[1; 5], 1, 0);
    leader.elect();
    leader.receive(2, rejected(5, id(0, 0)));
    let fetch = leader.fetches.pop().unwrap();
    leader.sent.clear();
    leader.step(Input::Fetched { id: fetch.id, result: Fetched::Failed });
    leader.tick(1000);
    assert_eq!(leader.sent, []);
    assert!(leader.node.is_stopped());
}

/// A fault in raft-rs (#465): a leader sends entries that it read from its disk in an earlier term,
/// although the log may have changed since.
#[test]
fn a_fetch_that_completes_in_a_later_term_is_not_used() {
    let mut leader = Replica::with_log(&[1; 5], 1, 0);
    leader.elect();
    leader.persist_all();
    leader.receive(2, rejected(5, id(0, 0)));
    let fetch = leader.fetches.pop().unwrap();
    let result = leader.disk.read(&fetch);
    // The leader is deposed, its log is overwritten, and it is elected again.
    leader.receive_in(9, 3, append(id(1, 2), entries(2, &[9]), 0));
    leader.persist_all();
    leader.elect();
    leader.step(Input::Fetched { id: fetch.id, result });
    assert_eq!(leader.appends_to(2), Vec::<Vec<u64>>::new());
    assert!(!leader.node.is_stopped(), "the entries were correct when they were read");
}

/// A fault in openraft (#1828): if the whole log is compacted, a follower never gets a snapshot as
/// long as the leader does not know the follower's log.
#[test]
fn unknown_follower_gets_the_snapshot_of_a_compacted_log() {
    let configuration = voters(3);
    let last = snapshot(id(2, 10), &configuration);
    let mut disk = Disk::with_log(configuration, &[], 2, 0);
    disk.hard_state.commit = LogIndex(10);
    disk.start = last.clone();
    disk.snapshot = Some(last);
    let mut cluster = Cluster::new([
        Replica::start(Options::new(NodeId(1)), disk),
        Replica::start(Options::new(NodeId(2)), Disk::empty(voters(3))),
        Replica::start(Options::new(NodeId(3)), Disk::empty(voters(3))),
    ]);
    cluster.elect(1);
    cluster.run(1000);
    for node in [2, 3] {
        assert_eq!(cluster.at(node).restores[0].last, id(2, 10));
        assert_eq!(cluster.at(node).node.commit(), LogIndex(11));
    }
}

/// A fault in openraft (#1828), here after a lost answer: the leader wants to ask the follower
/// about an entry again, but this entry is compacted by now. The follower then gets neither entries
/// nor a snapshot.
#[test]
fn lost_answer_about_compacted_entries_strands_no_follower() {
    for window in [1, 64] {
        let mut leader = Replica::leader_with(|limits| {
            limits.kept_entries_max = 0;
            limits.inflight_messages_max = window;
        });
        leader.propose("a");
        leader.persist_all();
        // Follower 3 has received entry 2, but its answer is lost. The other nodes commit all
        // entries, which are then compacted.
        for command in ["b", "c"] {
            leader.propose(command);
        }
        leader.acknowledge_up_to(&[2], 2);
        leader.receive(2, accepted(4));
        leader.take_snapshot(4);
        leader.persist_all();
        leader.tick(100);
        let round = leader.last_round(3).unwrap();
        leader.sent.clear();
        let received = LogIndex(2);
        leader.receive(3, Message::HeartbeatResponse { round, received });
        let send_more_messages = !leader.appends_to(3).is_empty() || !leader.snapshots.is_empty();
        assert!(send_more_messages, "{:?}", leader.peer(3));
    }
}

/// A fault in raft-rs (#419) and tikv (#19593): buffers and logs never shrink.
#[test]
fn memory_is_given_back_after_a_burst() {
    let mut leader = Replica::leader_with(|limits| limits.tail_bytes_max = 100_000);
    let size = |leader: &Replica| format!("{:?}", leader.node).len();
    let before = size(&leader);
    for _ in 0..50 {
        for _ in 0..500 {
            leader.node.propose("0123456789".into()).unwrap();
        }
        leader.drain();
        leader.persist_all();
        let last = leader.node.last().index.0;
        leader.receive(2, accepted(last));
        leader.receive(3, accepted(last));
        leader.sent.clear();
        leader.take_snapshot(last);
        leader.persist_all();
    }
    leader.tick(100);
    // The node may keep 100,000 bytes of entries in memory. `size` measures the debug output, in
    // which a byte can take several characters.
    assert!(size(&leader) < before + 100_000 * 4, "{} bytes", size(&leader));
}

/// A fault in cockroach (#104402): a candidate loads all entries that are not applied yet into
/// memory.
#[test]
fn a_campaign_reads_no_log() {
    let mut replica = Replica::with_log(&[1; 100], 1, 50);
    let to_apply = replica.fetches.pop().unwrap();
    assert_eq!(to_apply.last, LogIndex(50));
    replica.elect();
    assert_eq!(replica.fetches, []);
}

/// A fault in openraft (#1810 and #833): one slow or hung peer blocks the loop that serves all
/// peers.
#[test]
fn peer_that_never_answers_does_not_delay_commits() {
    let mut leader = Replica::leader_of(3);
    for i in 0..1000 {
        leader.propose(&i.to_string());
        leader.persist_all();
        let last = leader.node.last().index.0;
        leader.receive(2, accepted(last));
        assert_eq!(leader.node.commit().0, last);
    }
    let window = leader.options.limits.inflight_messages_max;
    assert!(
        leader.appends_to(3).len() <= window,
        "the silent peer gets at most one window of messages"
    );
}

/// A fault in r-nacos (#96): the leader sends the next message to a peer only after the peer has
/// answered the previous one. Under load, the peer falls behind.
#[test]
fn entries_leave_while_earlier_ones_are_on_their_way() {
    let mut leader = Replica::leader_of(3);
    for command in ["a", "b", "c"] {
        leader.propose(command);
    }
    assert_eq!(leader.appends_to(2), [[2], [3], [4]]);
}

/// A fault in openraft (#54): new entries are sent only with the next heartbeat.
#[test]
fn a_command_is_committed_everywhere_without_a_tick() {
    let mut cluster = led_by_s1(3);
    cluster.node_mut(S1).propose("a".into()).unwrap();
    cluster.deliver(|_| true);
    for node in (1..=3).map(NodeId) {
        assert_eq!(cluster.node(node).commit(), LogIndex(2), "at {node}");
        assert_eq!(text(cluster.applied(node)), "- a");
    }
}

/// The leader must detect a lost message, and send its entries again, even if answers take longer
/// than a heartbeat interval.
#[test]
fn lost_message_is_sent_again_although_answers_are_late() {
    for lost_probe in [true, false] {
        let mut leader = match lost_probe {
            true => Replica::first_of(3),
            false => Replica::leader_of(3),
        };
        if lost_probe {
            leader.elect();
            leader.persist_all();
        } else {
            leader.propose("a");
            leader.persist_all();
        }
        // The last message that the leader sent to each follower is lost. The followers answer each
        // heartbeat two rounds late.
        let received = LogIndex(u64::from(!lost_probe));
        let mut rounds = std::collections::VecDeque::new();
        let mut again = 0;
        for _ in 0..6 {
            leader.sent.clear();
            leader.tick(100);
            rounds.extend(leader.last_round(2));
            if rounds.len() > 2 {
                let round = rounds.pop_front().unwrap();
                leader.receive(2, Message::HeartbeatResponse { round, received });
                leader.receive(3, Message::HeartbeatResponse { round, received });
            }
            again += leader.appends_to(2).len();
        }
        assert!(again > 0, "a lost probe: {lost_probe}");
    }
}

/// A fault in etcd: after a connection was lost, the leader sends one message at a time until the
/// peer accepts an AppendEntries, although a heartbeat response shows that the peer lacks nothing.
#[test]
fn peer_that_lacks_nothing_is_not_probed() {
    let mut leader = Replica::leader_of(3);
    leader.step(Input::Disconnected(NodeId(2)));
    leader.tick(100);
    let round = leader.last_round(2).unwrap();
    leader.receive(2, Message::HeartbeatResponse { round, received: LogIndex(1) });
    leader.sent.clear();
    leader.propose("a");
    leader.propose("b");
    assert_eq!(leader.appends_to(2), [[2], [3]]);
    assert_eq!(leader.peer(2).replication, Replication::Replicate);
}

#[test]
fn truncation_keeps_the_unwritten_entries_before_it() {
    let mut follower = Replica::first_of(3);
    // The write of the new term keeps the disk busy.
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.receive(2, append(id(0, 0), entries(0, &[1, 1, 1]), 0));
    follower.receive_in(2, 3, append(id(1, 2), entries(2, &[2]), 0));
    follower.persist_all();
    assert_eq!(follower.disk.entries, entries(0, &[1, 1, 2]));
}
