//! Plants errors that hosts do not tolerate. The checks must find each of them.

use raft_rsm::raft_core::sleep::Signal;
use raft_rsm::raft_core::{Envelope, Message};
use raft_rsm::testing::{HostMessage, PeerMessage};
use raft_rsm::transport::Packet;
use raft_sim::hosts::{Setup, World, run_groups};
use raft_sim::{disk, network};

use crate::planted::search_order;

#[track_caller]
fn finds(words: &str, plant: fn(&World)) {
    finds_from(0, words, plant);
}

#[track_caller]
fn finds_from(likely_seed: u64, words: &str, plant: fn(&World)) {
    let is_found = |seed| run_groups(Setup::draw(seed), plant).is_err_and(|it| it.contains(words));
    assert!(search_order(likely_seed, 200).any(is_found), "no seed reports: {words}");
}

#[test]
fn disk_that_loses_synced_records_is_found() {
    finds("durability", |world| {
        world.disks.values().for_each(|it| it.lie(Some(disk::Lie::FallsBack { syncs: 20 })));
    });
}

#[test]
fn second_vote_in_a_term_is_found() {
    finds_from(5, "election safety", |world| {
        world.filter_packets(|_, packet| {
            if let Packet::Raft(Envelope { message: Message::VoteResponse { granted, .. } | Message::PreVoteResponse { granted, .. }, .. }) = packet {
                *granted = true;
            }
            true
        });
    });
}

#[test]
fn changed_entry_is_found() {
    finds("log matching", |world| {
        world.filter_packets(|_, packet| {
            if let Packet::Raft(Envelope {
                message: Message::AppendEntries { entries, .. }, ..
            }) = packet
            {
                *entries = entries
                    .iter()
                    .map(|it| raft_rsm::raft_core::Entry::command(it.id, vec![]))
                    .collect();
            }
            true
        });
    });
}

#[test]
fn repeated_command_is_found() {
    finds("repeats", |world| world.network.lie(Some(network::Lie::RepeatsRequests)));
}

#[test]
fn group_that_elects_no_leader_is_found() {
    finds("has no leader without a request", |world| {
        // The first election works.
        world.filter_packets(|_, packet| !matches!(packet, Packet::Raft(Envelope { message: Message::PreVote { campaign, .. }, .. }) if campaign.0 > 2));
    });
}

#[test]
fn replica_that_does_not_catch_up_is_found() {
    finds("does not catch up", |world| {
        world.filter_packets(|_, packet| !matches!(packet, Packet::SnapshotChunk(_)))
    });
}

#[test]
fn group_that_never_sleeps_is_found() {
    finds("does not sleep", |world| {
        world.filter_packets(|_, packet| {
            let Packet::Host { message, .. } = packet else { return true };
            !matches!(message, HostMessage::Signal { signal: Signal::Promise(_), .. })
        });
    });
}

#[test]
fn changed_replica_that_is_not_outvoted_is_found() {
    finds_from(5, "the changed machine is not kept out", |world| {
        world.filter_packets(|_, packet| {
            !matches!(packet, Packet::Peer { message: PeerMessage::Checksum(_), .. })
        });
    });
}
