//! Runs with fixed events, under the same checks as the random runs.

use std::time::Duration;

use raft_core::{NodeId, Options, Role};

use super::{Event, Story, tell, voters};
use crate::cluster::Cluster;

#[test]
fn long_run_without_faults_has_one_leader_and_one_term() {
    let mut cluster = Cluster::new(voters(3), 0, Options::new);
    cluster.run(Duration::from_secs(3));
    let leader = cluster.leader().expect("a leader");
    let term = cluster.servers[&leader].node.as_ref().unwrap().term();
    for _ in 0..100 {
        cluster.propose(leader, 100).expect("room");
        cluster.drain(leader);
        cluster.run(Duration::from_millis(100));
    }
    let node = cluster.servers[&leader].node.as_ref().unwrap();
    assert_eq!((node.role(), node.term()), (Role::Leader, term));
    assert!(cluster.servers.values().all(|server| server.state == cluster.servers[&leader].state));
}

/// A former bug of this library, found by a random test. An acknowledgement was lost, and the
/// leader asked for it again. But the entry had been compacted in the meantime, and replication
/// stopped.
#[test]
fn lost_acknowledgement_of_compacted_entries_is_recovered() {
    use Event::{Calm, Cut, Deliver, Persist, Propose, Snapshot, Tick};
    let events = vec![
        Tick { ms: 46 },
        Calm { ms: 113 },
        Tick { ms: 63 },
        Tick { ms: 42 },
        Cut { from: 229, to: 27 },
        Tick { ms: 49 },
        Calm { ms: 142 },
        Propose { node: 126, bytes: 212 },
        Deliver { at: 71 },
        Persist { node: 77 },
        Deliver { at: 118 },
        Persist { node: 213 },
        Snapshot { node: 66 },
    ];
    tell(&Story { settings: 8358 & 0xff, lazy: 98, events }, &voters(3), 0);
}

/// A machine comes back with its process still running, and then leads and applies early.
#[test]
fn returned_machine_keeps_applying_early() {
    let events = vec![
        Event::Wipe { node: 255, runs_on: false },
        Event::Calm { ms: 175 },
        Event::Wipe { node: 3, runs_on: true },
        Event::Change { node: 50, voters: 36, learners: 168, named: 67 },
        Event::BringBack { at: 113, as_it_was: true },
        Event::BringBack { at: 19, as_it_was: true },
        Event::Calm { ms: 134 },
        Event::Change { node: 233, voters: 106, learners: 175, named: 114 },
        Event::Calm { ms: 21 },
        Event::Change { node: 255, voters: 252, learners: 105, named: 7 },
        Event::Calm { ms: 99 },
        Event::Change { node: 55, voters: 164, learners: 253, named: 26 },
        Event::Deliver { at: 6 },
        Event::Persist { node: 42 },
        Event::Deliver { at: 104 },
        Event::Persist { node: 184 },
    ];
    let happened = tell(&Story { settings: 38569, lazy: 81, events }, &voters(3), 2);
    assert!(happened.exchanged > 0 && happened.applied_early > 0);
}

#[test]
fn only_voter_leads_although_its_disk_is_slow() {
    let mut cluster = Cluster::new(voters(1), 0, Options::new);
    // Each write takes three seconds, which is several election timeouts.
    for _ in 0..2 {
        for _ in 0..300 {
            cluster.tick(Duration::from_millis(10), true);
        }
        cluster.persist(NodeId(1), true);
    }
    assert_eq!(cluster.leader(), Some(NodeId(1)));
}

/// A former bug of this library, found by a random test. Two nodes refused each other's pre-votes:
/// a voter, and a node with an old disk that no longer had a vote. Each refusal caused another
/// request at once, without end.
#[test]
fn mutual_pre_vote_refusals_cause_no_endless_requests() {
    let story = Story {
        settings: 60169,
        lazy: 238,
        events: vec![
            Event::Wipe { node: 13, runs_on: false },
            Event::Tick { ms: 54 },
            Event::Wipe { node: 117, runs_on: false },
            Event::Tick { ms: 35 },
            Event::Tick { ms: 60 },
            Event::Tick { ms: 9 },
            Event::Tick { ms: 29 },
            Event::BringBack { at: 72, as_it_was: false },
            Event::Tick { ms: 63 },
            Event::BringBack { at: 92, as_it_was: false },
            Event::Tick { ms: 43 },
            Event::BringBack { at: 19, as_it_was: false },
            Event::Wipe { node: 214, runs_on: false },
            Event::Tick { ms: 24 },
            Event::BringBack { at: 234, as_it_was: false },
            Event::Tick { ms: 39 },
            Event::Tick { ms: 24 },
            Event::Wipe { node: 36, runs_on: false },
            Event::Tick { ms: 55 },
            Event::BringBack { at: 172, as_it_was: false },
            Event::Tick { ms: 16 },
            Event::Start { node: 39 },
            Event::Tick { ms: 27 },
            Event::Tick { ms: 56 },
            Event::Tick { ms: 12 },
            Event::Tick { ms: 11 },
            Event::Tick { ms: 55 },
            Event::Tick { ms: 11 },
            Event::Tick { ms: 187 },
            Event::Calm { ms: 23 },
            Event::Tick { ms: 62 },
            Event::Deliver { at: 159 },
            Event::Deliver { at: 15 },
            Event::Start { node: 72 },
            Event::Lose { at: 252 },
            Event::Tick { ms: 29 },
            Event::Tick { ms: 19 },
            Event::Deliver { at: 54 },
            Event::Deliver { at: 0 },
            Event::Deliver { at: 28 },
            Event::Deliver { at: 46 },
            Event::Deliver { at: 169 },
            Event::Persist { node: 255 },
            Event::Deliver { at: 255 },
            Event::Deliver { at: 250 },
            Event::Persist { node: 140 },
            Event::Deliver { at: 221 },
            Event::Deliver { at: 118 },
            Event::Deliver { at: 148 },
            Event::Persist { node: 138 },
            Event::Deliver { at: 120 },
            Event::Deliver { at: 214 },
            Event::Tick { ms: 11 },
            Event::Tick { ms: 21 },
            Event::Tick { ms: 53 },
            Event::Tick { ms: 18 },
            Event::Tick { ms: 43 },
            Event::Tick { ms: 62 },
            Event::BringBack { at: 0, as_it_was: false },
            Event::Tick { ms: 26 },
            Event::Tick { ms: 38 },
            Event::Tick { ms: 55 },
            Event::Tick { ms: 49 },
            Event::Tick { ms: 52 },
            Event::Readmit { as_learner: true },
            Event::Tick { ms: 43 },
            Event::BringBack { at: 0, as_it_was: false },
            Event::Start { node: 204 },
            Event::Calm { ms: 255 },
        ],
    };
    let _ = tell(&story, &voters(5), 1);
}
