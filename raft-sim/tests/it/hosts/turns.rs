//! Hosts with far more replicas awake than they have turns.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::Message;
use raft_rsm::transport::Packet;
use raft_sim::event::Crash;
use raft_sim::hosts::{BEATS, Setup, World};

use super::traps::{Count, ONE, SECOND, Story, leads, with_groups_in, write};

const GROUPS: u64 = 40;

fn with_one_turn(story: impl Story) {
    let mut setup = Setup::plain(3);
    setup.turns_max = 1;
    // The replicas of a wiped host must stay lost.
    setup.heals = false;
    with_groups_in(setup, GROUPS, story);
}

/// Returns how many groups send a packet within a second. These packets are lost.
async fn active_groups(world: &World) -> usize {
    let groups = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&groups);
    world.filter_packets(move |group, _| {
        seen.lock().unwrap().extend((group != BEATS).then_some(group));
        group == BEATS
    });
    world.sleep(SECOND).await;
    world.filter_packets(|_, _| true);
    groups.lock().unwrap().len()
}

/// Lost packets stand for the late ones of an overloaded host.
#[test]
fn failing_elections_take_turns_and_then_succeed() {
    with_one_turn(async |world, groups| {
        world.ids.iter().for_each(|host| world.crash(*host, Crash::Killed));
        world.heal();
        world.filter_packets(|group, _| group == BEATS);
        world.sleep(100 * SECOND).await;
        // On each host, one turn can end and the next one can begin.
        let active = active_groups(world).await;
        assert!((1..=6).contains(&active), "{active}");
        world.settle(groups, &[]).await;
    });
}

#[test]
fn leaders_with_a_lost_follower_take_turns() {
    with_one_turn(async |world, groups| {
        world.wipe(ONE);
        world.sleep(200 * SECOND).await;
        let terms = || Vec::from_iter(groups.iter().map(|id| world.leader(*id).unwrap().term));
        let before = terms();
        let active = active_groups(world).await;
        assert!((1..=4).contains(&active), "{active}");
        write(world, groups, 1).await;
        assert_eq!(terms(), before);
    });
}

/// Wipes a host. Returns a group that this host has led, and that has not had a turn since.
async fn group_without_leader(world: &World, groups: &[GroupId]) -> GroupId {
    let led = Vec::from_iter(groups.iter().copied().filter(|id| leads(world, &[*id], ONE)));
    world.wipe(ONE);
    world.sleep(SECOND).await;
    led.into_iter().find(|id| world.leader(*id).is_none()).unwrap()
}

#[test]
fn forwarded_proposal_waits_for_no_turn() {
    with_one_turn(async |world, groups| {
        let id = group_without_leader(world, groups).await;
        let began = world.now();
        let raft = world.host(NodeId(2)).unwrap().group::<Count>(id).unwrap();
        assert_eq!(raft.forwarding().propose(String::new()).await, Ok(1));
        assert!(world.now() - began < 2 * SECOND);
    });
}

#[test]
fn placement_waits_for_no_turn() {
    with_one_turn(async |world, groups| {
        let id = group_without_leader(world, groups).await;
        let began = world.now();
        world.patient_client().place(id, &world.ids).await.unwrap();
        assert!(world.now() - began < 4 * SECOND);
    });
}

/// The answers of the returning host are lost at first, so each of its catch-ups lasts for a whole turn.
#[test]
fn writes_begin_no_catch_ups_on_a_returning_host() {
    with_one_turn(async |world, groups| {
        world.crash(ONE, Crash::Killed);
        write(world, groups, 1).await;
        world.sleep(10 * SECOND).await;
        let called = Arc::new(Mutex::new(BTreeSet::new()));
        let seen = Arc::clone(&called);
        world.filter_packets(move |group, packet| {
            if group != BEATS && packet.to() == ONE {
                seen.lock().unwrap().insert(group);
            }
            group == BEATS || packet.from() != ONE
        });
        world.start(ONE);
        world.sleep(SECOND).await;
        called.lock().unwrap().clear();
        // Each leader has more writes than it has timers without a turn.
        for _ in 0..3 {
            write(world, groups, 1).await;
        }
        let called = called.lock().unwrap().len();
        assert!((1..=10).contains(&called), "{called}");
        world.filter_packets(|_, _| true);
        world.settle(groups, &[]).await;
    });
}

#[test]
fn returning_follower_needs_few_heartbeats() {
    // Every follower must catch up from the log. A snapshot would need a further round.
    let mut setup = Setup::plain(3);
    setup.snapshot_log_bytes = 16 << 20;
    // So would the check that compares the results of that follower.
    setup.divergence_check_entries = 0;
    with_groups_in(setup, GROUPS, async |world, groups| {
        let followed =
            Vec::from_iter(groups.iter().copied().filter(|id| !leads(world, &[*id], ONE)));
        world.crash(ONE, Crash::Killed);
        write(world, groups, 1).await;
        world.sleep(10 * SECOND).await;
        let heartbeats = Arc::new(Mutex::new(0));
        let counted = Arc::clone(&heartbeats);
        let watched = followed.clone();
        world.filter_packets(move |group, packet| {
            if let Packet::Raft(envelope) = packet
                && matches!(envelope.message, Message::Heartbeat { round: Some(_), .. })
                && envelope.to == ONE
                && watched.contains(&group)
            {
                *counted.lock().unwrap() += 1;
            }
            true
        });
        world.start(ONE);
        world.sleep(10 * SECOND).await;
        world.settle(groups, &[]).await;
        let heartbeats = *heartbeats.lock().unwrap();
        assert!(heartbeats <= 2 * followed.len(), "{heartbeats} for {} groups", followed.len());
    });
}
