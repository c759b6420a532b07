use std::assert_matches;

use raft_rsm::raft_core::{AppendOutcome, Configuration, Entry, SnapshotMeta};
use raft_rsm::transport::{SnapshotChunk, SnapshotResponse, SnapshotStatus};

use super::*;
use crate::event::{Digest, ParcelId};

/// Returns one packet of each kind, from node 1 to node 2.
fn packets() -> Vec<Packet> {
    let id = EntryId::new(Term(5), LogIndex(6));
    let entries = vec![Entry::command(id, "command"), Entry::command(id, "")];
    let meta = SnapshotMeta { last: id, configuration: Configuration::default() };
    let response = |status| {
        Packet::SnapshotResponse(SnapshotResponse { from: ONE, to: TWO, transfer: 99, status })
    };
    let messages = [
        Message::PreVote { campaign: Term(8), last: id },
        Message::PreVoteResponse { campaign: Term(8), granted: true },
        Message::RequestVote { last: id, transfer: false },
        Message::VoteResponse { candidate: Incarnation(0), granted: false },
        Message::AppendEntries { previous: id, entries: entries.into(), commit: LogIndex(4) },
        Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(4) }),
        Message::AppendResponse(AppendOutcome::Rejected { previous: LogIndex(4), hint: id }),
        Message::Heartbeat { commit: LogIndex(4), round: Some(3) },
        Message::Heartbeat { commit: LogIndex(4), round: None },
        Message::HeartbeatResponse { round: 3, received: LogIndex(4) },
    ];
    let mut packets: Vec<Packet> =
        messages.into_iter().map(|message| raft(ONE, TWO, message)).collect();
    packets.extend([
        Packet::SnapshotChunk(SnapshotChunk {
            from: ONE,
            to: TWO,
            transfer: 99,
            meta,
            image_bytes: 1 << 40,
            offset: 100,
            checksum: 7,
            data: Bytes::from(vec![0x5a; 300]),
        }),
        response(SnapshotStatus::Continue { reception: 7, offset: 12_345, held: vec![] }),
        response(SnapshotStatus::Continue { reception: 7, offset: 100, held: vec![400, 700] }),
        response(SnapshotStatus::Done),
        response(SnapshotStatus::Refused),
    ]);
    packets
}

#[test]
fn packets_of_all_kinds_arrive_unchanged_and_in_order() {
    let harness = Harness::new(1);
    for packet in packets() {
        harness.lives[&ONE].transport.send(packet);
    }
    harness.run();
    let arrived = std::mem::take(&mut harness.notes(TWO).packets).into_iter();
    assert_eq!(arrived.map(|(_, packet)| packet).collect::<Vec<_>>(), packets());
    let sender = harness.network.counters(ONE);
    let receiver = harness.network.counters(TWO);
    assert_eq!((sender.packets_out, receiver.packets_in), (15, 15));
    assert_eq!(sender.bytes_out, receiver.bytes_in);
    assert!(sender.bytes_out > 15 * 20 + 300);
    assert_eq!((harness.network.in_flight(), receiver.reordered, sender.lost), (0, 0, 0));
}

#[test]
fn describe_formats_every_kind_of_packet() {
    let lines: Vec<String> = packets().iter().map(describe).collect();
    assert_eq!(
        lines,
        [
            "PreVote t7 for t8 last 6.5",
            "PreVoteResponse t7 for t8 granted",
            "RequestVote t7 last 6.5",
            "VoteResponse t7 denied",
            "AppendEntries t7 after 6.5 +2 commit 4",
            "AppendResponse t7 matched 4",
            "AppendResponse t7 rejected after 4 hint 6.5",
            "Heartbeat t7 commit 4 round 3",
            "Heartbeat t7 commit 4",
            "HeartbeatResponse t7 round 3 received 4",
            "SnapshotChunk up to 6.5 bytes 100..400 of 1099511627776",
            "SnapshotResponse continue at 12345",
            "SnapshotResponse continue at 100, beyond [400, 700]",
            "SnapshotResponse done",
            "SnapshotResponse refused",
        ]
    );
}

#[test]
fn packets_arrive_only_at_their_target_node() {
    let harness = Harness::new(1);
    for (from, to) in [(ONE, TWO), (ONE, THREE), (TWO, THREE), (THREE, ONE)] {
        harness.send(from, to, from.0 * 10 + to.0);
    }
    harness.run();
    assert_eq!(harness.numbers(ONE), [31]);
    assert_eq!(harness.numbers(TWO), [12]);
    let mut at_three = harness.numbers(THREE);
    at_three.sort_unstable();
    assert_eq!(at_three, [13, 23]);
}

#[test]
fn packets_are_reported_as_sent_then_delivered_or_lost() {
    let harness = Harness::new(1);
    harness.send(ONE, TWO, 5);
    harness.send(ONE, NodeId(9), 6);
    harness.run();
    let told = harness.events(|event| {
        if let Event::Sent { parcel, packet, bytes, digest } = event {
            let encoded = raft_rsm::wire::encode_packet(packet);
            assert_eq!((*bytes, *digest), (encoded.len() + 20, Digest::of(&encoded)));
            return Some(format!("{} sent {}", parcel.0, number(packet)));
        }
        if let Event::Delivered { parcel, to } = event {
            return Some(format!("{} at {to}", parcel.0));
        }
        let Event::Lost { parcel, why } = event else { panic!("{event:?}") };
        Some(format!("{}: {why}", parcel.0))
    });
    assert_eq!(told, ["1 sent 5", "2 sent 6", "2: nobody is there", "1 at 2"]);
    let times: Vec<_> = harness.events.0.lock().unwrap().iter().map(|(at, _)| *at).collect();
    assert_eq!(times[3], harness.notes(TWO).packets[0].0);
}

#[test]
fn duplicated_packet_is_reported_with_one_id() {
    let harness = Harness::with(1, Conditions { duplicate: 1.0, ..Conditions::reliable() });
    harness.send(ONE, TWO, 1);
    harness.run();
    let told = harness.events(|event| {
        if let Event::Delivered { parcel, .. } = event { Some(*parcel) } else { None }
    });
    assert_eq!(told, [ParcelId(1); 2]);
    assert_eq!(harness.numbers(TWO), [1, 1]);
}

#[test]
fn packet_to_earlier_life_does_not_reach_next_one() {
    let mut harness = Harness::new(1);
    harness.send(ONE, TWO, 1);
    harness.network.end_life(TWO, Crash::Killed);
    harness.send(ONE, TWO, 2);
    harness.start(TWO);
    harness.send(ONE, TWO, 3);
    harness.run();
    assert_eq!(harness.numbers(TWO), [3]);
    assert_eq!(harness.network.counters(ONE).lost, 2);
    assert_eq!(harness.losses(), ["nobody is there"; 2]);
}

#[test]
fn ended_life_sends_nothing_but_earlier_packets_arrive() {
    for crash in [Crash::Killed, Crash::PowerLost] {
        let mut harness = Harness::new(1);
        harness.send(ONE, TWO, 1);
        let earlier = Arc::clone(&harness.lives[&ONE].transport);
        harness.network.end_life(ONE, crash);
        earlier.send(request(ONE, TWO, 2));
        harness.start(ONE);
        earlier.send(request(ONE, TWO, 3));
        harness.send(ONE, TWO, 4);
        harness.run();
        assert_eq!(harness.numbers(TWO), [1, 4]);
        let sent = harness.events(|event| matches!(event, Event::Sent { .. }).then_some(()));
        assert_eq!(sent.len(), 2);
    }
}

#[test]
fn dead_process_neither_sends_nor_receives() {
    let harness = Harness::new(1);
    harness.send(TWO, ONE, 1);
    harness.executor.kill(harness.lives[&ONE].process);
    harness.send(ONE, TWO, 2);
    harness.run();
    assert!(harness.numbers(ONE).is_empty() && harness.numbers(TWO).is_empty());
}

#[test]
fn transport_receives_nothing_before_its_start() {
    let harness = Harness::new(1);
    let process = harness.executor.process();
    let _transport = harness.network.transport(TWO, process);
    harness.send(ONE, TWO, 1);
    let (_, answer) = harness.called(TWO, "x");
    assert_matches!(answer, Err(CallError::NotSent { .. }));
    assert!(harness.numbers(TWO).is_empty());
}

#[test]
fn peers_learn_of_kill_after_the_last_packets() {
    let harness = Harness::new(1);
    harness.run_for(MS);
    harness.send(ONE, TWO, 1);
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    for node in [TWO, THREE] {
        let told = harness.notes(node).disconnected.clone();
        let [(at, ONE)] = told[..] else { panic!("{told:?}") };
        assert!(at > MS && at < MS * 3);
    }
    let noted = harness.notes(TWO);
    assert!(noted.packets[0].0 <= noted.disconnected[0].0);
    assert_eq!(harness.network.totals().disconnects, 2);
}

#[test]
fn peers_learn_of_power_loss_only_after_restart() {
    let mut harness = Harness::new(1);
    harness.network.end_life(ONE, Crash::PowerLost);
    harness.run();
    assert!(harness.notes(TWO).disconnected.is_empty());
    harness.start(ONE);
    harness.run();
    assert_eq!(harness.notes(TWO).disconnected.len(), 1);
    assert_eq!(harness.notes(THREE).disconnected.len(), 1);
    assert!(harness.notes(ONE).disconnected.is_empty());
}

#[test]
fn peer_behind_cut_does_not_learn_of_closed_connection() {
    let harness = Harness::new(1);
    harness.network.cut(A, B);
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    assert!(harness.notes(TWO).disconnected.is_empty());
    assert_eq!(harness.notes(THREE).disconnected.len(), 1);
}

#[test]
fn shutdown_stops_delivery_and_disconnects_peers() {
    let harness = Harness::new(1);
    harness.send(ONE, TWO, 1);
    harness.lives[&TWO].transport.shutdown().now_or_never().expect("a shutdown completes at once");
    harness.send(TWO, ONE, 2);
    harness.lives[&TWO]
        .transport
        .shutdown()
        .now_or_never()
        .expect("a second shutdown completes at once");
    harness.run();
    assert!(harness.numbers(ONE).is_empty() && harness.numbers(TWO).is_empty());
    assert_eq!(harness.notes(ONE).disconnected.len(), 1);
}

#[test]
fn shutdown_of_earlier_life_does_not_affect_next_one() {
    let mut harness = Harness::new(1);
    let earlier = Arc::clone(&harness.lives[&TWO].transport);
    harness.start(TWO);
    earlier.shutdown().now_or_never().expect("a shutdown completes at once");
    harness.send(ONE, TWO, 1);
    harness.run();
    assert_eq!(harness.numbers(TWO), [1]);
}

#[test]
fn closed_connection_loses_packets_and_notifies_both_ends() {
    let harness = Harness::new(1);
    harness.send(ONE, TWO, 1);
    harness.send(TWO, ONE, 2);
    harness.send(ONE, THREE, 3);
    harness.network.close_connection(A, B);
    harness.send(ONE, TWO, 4);
    harness.run();
    assert!(harness.numbers(ONE).is_empty());
    assert_eq!((harness.numbers(TWO), harness.numbers(THREE)), (vec![4], vec![3]));
    assert_eq!(harness.notes(ONE).disconnected, [(Duration::ZERO, TWO)]);
    assert_eq!(harness.notes(TWO).disconnected, [(Duration::ZERO, ONE)]);
    assert_eq!(harness.losses(), ["its connection was closed"; 2]);
}

#[test]
fn number_of_packets_in_flight_is_limited() {
    let harness = Harness::new(1);
    for sent in 0..IN_FLIGHT_MAX as u64 + 10 {
        harness.send(ONE, TWO, sent);
    }
    assert_eq!(harness.network.in_flight(), IN_FLIGHT_MAX);
    let call = harness.call(TWO, "x", SECOND);
    harness.run();
    assert_matches!(ended(&call), (Duration::ZERO, Err(CallError::NotSent { .. })));
    assert_eq!(harness.numbers(TWO).len(), IN_FLIGHT_MAX);
    assert_eq!(harness.network.counters(ONE).lost, 10);
    assert_eq!(harness.losses(), ["too much is on its way"; 11]);
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn cleared_network_holds_nothing_and_reports_nothing() {
    let harness = Harness::new(1);
    let call = harness.call(TWO, "x", SECOND);
    harness.run_for(Duration::from_micros(50));
    harness.send(ONE, TWO, 1);
    let told = harness.events.0.lock().unwrap().len();
    harness.network.clear();
    let [one, two] = [ONE, TWO].map(|node| Arc::strong_count(&harness.lives[&node].notes));
    assert_eq!((one, two), (1, 1));
    harness.send(ONE, TWO, 2);
    harness.run();
    assert!(ended(&call).1.is_err() && harness.numbers(TWO).is_empty());
    assert_eq!(harness.events.0.lock().unwrap().len(), told);
}

#[test]
fn network_behaves_identically_for_the_same_seed() {
    let run = |seed| {
        let conditions = Conditions { duplicate: 0.1, ..Conditions::unreliable() };
        let harness = Harness::with(seed, conditions.with_long_reordering());
        for sent in 0..200 {
            harness.send(ONE, TWO, sent);
            harness.respond(TWO, THREE, sent);
            harness.call(TWO, "x", SECOND);
            harness.run_for(MS);
        }
        harness.network.end_life(TWO, Crash::Killed);
        harness.run();
        format!("{:?}", harness.events.0.lock().unwrap())
    };
    assert!(run(1) == run(1), "the same seed ran differently");
    assert!(run(1) != run(2), "the seed makes no difference");
}

#[test]
fn client_calls_do_not_change_which_packets_are_lost() {
    let run = |calls| {
        let harness = Harness::with(1, Conditions::unreliable());
        for sent in 0..200 {
            harness.send(ONE, TWO, sent);
            (0..calls).for_each(|_| drop(harness.call(TWO, "x", SECOND)));
            harness.run_for(MS);
        }
        harness.run();
        harness.numbers(TWO)
    };
    assert_eq!(run(0), run(3));
}

#[test]
fn resumed_node_receives_waiting_packets_in_order() {
    let harness = Harness::new(1);
    let process = harness.lives[&TWO].process;
    harness.executor.pause(process);
    for number in 0..50 {
        harness.send(ONE, TWO, number);
        harness.run_for(MS / 10);
        if number == 40 {
            assert!(harness.numbers(TWO).is_empty());
            harness.executor.resume(process);
        }
    }
    harness.run();
    assert!(harness.numbers(TWO).into_iter().eq(0..50));
}
