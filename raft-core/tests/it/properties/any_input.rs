//! No order of calls and inputs causes a panic, even if the driver breaks every rule. The numbers lie near
//! the node's own, because the node rejects absurd ones early.

use std::time::Duration;

use quickcheck::{Arbitrary, Gen};
use raft_core::{
    Configuration, Effects, Entry, EntryId, Fetched, Input, LogIndex, Message, Node, NodeId,
    Payload, SnapshotOutcome, Term,
};

use super::{ArbitraryEnvelope, options};
use crate::harness::*;

fn below(g: &mut Gen, end: u8) -> u64 {
    (u8::arbitrary(g) % end).into()
}

fn near(g: &mut Gen, value: u64) -> u64 {
    value.saturating_add_signed(*g.choose(&[-3, -2, -1, 0, 0, 0, 0, 0, 0, 1]).unwrap())
}

fn near_last(g: &mut Gen, node: &Node) -> EntryId {
    id(near(g, node.last().term.0), near(g, node.last().index.0))
}

fn any_members(g: &mut Gen) -> Configuration {
    let [a, b, c, learner] = [(); 4].map(|()| NodeId(1 + below(g, 4)));
    let members = Configuration::new([a, b, c], [learner]);
    if bool::arbitrary(g) { members.unnamed() } else { members }
}

fn any_message(g: &mut Gen, node: &Node, round: u64) -> Message {
    let last = near_last(g, node);
    match below(g, 16) {
        0 => ArbitraryEnvelope::arbitrary(g).0.message,
        1 => rejected(last.index.0, near_last(g, node)),
        2 | 3 => Message::HeartbeatResponse { round: near(g, round), received: last.index },
        4 => heartbeat(last.index.0, round),
        5 | 6 => {
            let mut new = entries(last.index.0, &[node.term().0; 2]);
            if bool::arbitrary(g) {
                new[0].payload = Payload::Configuration(any_members(g));
            }
            append(last, new, near(g, last.index.0))
        }
        7 => Message::PreVoteResponse { campaign: node.term().next(), granted: true },
        8 => GRANTED,
        _ => accepted(last.index.0),
    }
}

fn any_call(g: &mut Gen, node: &mut Node) {
    let peer = NodeId(below(g, 5));
    let is_on = bool::arbitrary(g);
    let last = near_last(g, node);
    let members = if is_on { any_members(g) } else { node.configuration().clone() };
    let outcome = if is_on { SnapshotOutcome::Delivered(last) } else { SnapshotOutcome::Failed };
    match below(g, 20) {
        0 => node.prefer_successor(is_on.then_some(peer)),
        1 => node.set_early_apply(is_on),
        2 => node.set_clock_counts_suspension(is_on),
        3 => drop(node.change_membership(&members)),
        4 => drop(node.change_membership_checked(&members)),
        5 => node.hold_change(is_on),
        6 => node.extend_catch_up(),
        7 => drop(node.cancel_change()),
        8 => drop(node.transfer_leadership(is_on.then_some(peer))),
        9 => drop((node.read_index(), node.read_by_lease())),
        10 => node.set_lost(last),
        11 => node.set_vote_limit(last, last.index),
        12 => node.trust_vote_limit(),
        13 => node.skip_term(last.term),
        14 => node.step(Input::Applied(last.index)),
        15 => node.step(Input::SnapshotTaken(snapshot(last, &members))),
        16 => node.step(Input::SnapshotReceived(snapshot(last, &members))),
        17 => node.step(Input::SnapshotSent { to: peer, outcome }),
        18 => node.step(Input::Disconnected(peer)),
        _ => drop((node.status(), node.forgetful().count(), node.joining_voters().count())),
    }
}

fn drive(g: &mut Gen) {
    let options = options(NodeId(1), u32::arbitrary(g));
    let Replica { mut node, mut now, disk, .. } =
        Replica::leader(options, Disk::empty(voters(1 + below(g, 3))));
    node.set_early_apply(true);
    let mut effects = Effects::default();
    let mut written = disk.entries;
    let mut write = None;
    let mut fetches = Vec::new();
    let mut round = 0;
    for _ in 0..300 {
        match below(g, 16) {
            0 => {
                now += Duration::from_millis(below(g, 255));
                node.step(Input::Tick(now));
            }
            1 | 2 => drop(node.propose(vec![0; 3 * usize::from(u8::arbitrary(g))].into())),
            3 | 4 => {
                node.drain(&mut effects);
                fetches.append(&mut effects.fetches);
                write = effects.write.take().or(write);
                for sent in &effects.messages {
                    if let Message::Heartbeat { round: Some(number), .. } = sent.message {
                        round = number;
                    }
                }
            }
            5 => {
                let Some(write) = write.take() else { continue };
                written.extend(write.entries.iter().cloned());
                node.step(Input::Persisted(write.id));
            }
            6 => {
                let Some(fetch) = fetches.pop().filter(|it| node.awaits_fetch(it.id)) else {
                    continue;
                };
                let read = |at| written.iter().rfind(|it: &&Entry| it.id.index == LogIndex(at));
                let found = (fetch.first.0..=near(g, fetch.last.0 + 1)).filter_map(read);
                let result = Fetched::Entries(found.cloned().collect());
                node.step(Input::Fetched { id: fetch.id, result });
            }
            7..11 => any_call(g, &mut node),
            _ => {
                let term = Term(node.term().0 + u64::from(below(g, 64) == 9));
                let message = any_message(g, &node, round);
                node.step(Input::Receive(envelope(
                    NodeId(2 + below(g, 3)),
                    node.id(),
                    term,
                    message,
                )));
            }
        }
    }
}

#[test]
fn random_calls_in_any_order_cause_no_panic() {
    for seed in test_support::seeds(0..20_000) {
        let outcome = std::panic::catch_unwind(|| drive(&mut Gen::from_size_and_seed(100, seed)));
        assert!(outcome.is_ok(), "seed {seed}");
    }
}
