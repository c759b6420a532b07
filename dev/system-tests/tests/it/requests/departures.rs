//! A leader departs as planned, while its followers forward commands.

use std::future::ready;
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use futures::StreamExt;
use raft_rsm::{MembershipChange, QueryError, Raft, block_on};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::{is_long, short_or_long, wait_until};

use crate::hosts::Sum;

/// The commands have no names, so the nodes cannot repeat one whose outcome is in doubt.
fn leaves_nothing_in_doubt(kind: Kind, depart: Departure) {
    // The long form has 100 departures. A few overlap, because a new cluster waits for its first election.
    // More busy clusters would starve the other tests on two cores, so these tests also take turns.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = is_long().then(|| TURN.lock());
    let (clusters, rounds) = short_or_long((1, 1), (4, 25));
    thread::scope(|scope| {
        for _ in 0..clusters {
            scope.spawn(move || (0..rounds).for_each(|_| depart_once(kind, depart)));
        }
    });
}

/// Lets this leader of the site depart.
type Departure = fn(&Site<Sum>, &Raft<Sum>);

fn depart_once(kind: Kind, depart: Departure) {
    let mut site = Site::stopped(kind, 3 + usize::from(kind == Kind::Hosts), |_| Sum::<0>(0));
    // A drain needs a spare host.
    if kind == Kind::Hosts {
        site.start(4);
    }
    site.found_stable(&[1, 2, 3]);
    let leader = site.leader();
    let before = leader.status();
    let followers: Vec<_> = site.nodes.values().filter(|it| it.status().id != before.id).collect();
    let acknowledged = AtomicU64::new(0);
    let must_stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _ends_writers = DropGuard::new(&must_stop, |flag| flag.store(true, Relaxed));
        let write = |follower: &Raft<Sum>| {
            while !must_stop.load(Relaxed) {
                let result = block_on(follower.forwarding().propose(1));
                must_stop.fetch_or(result.is_err(), Relaxed);
                result.unwrap();
                acknowledged.fetch_add(1, Relaxed);
            }
        };
        for follower in followers.iter().cycle().take(8) {
            scope.spawn(move || write(follower));
        }
        let goes_on = || {
            let goal = acknowledged.load(Relaxed) + 20;
            let is_over = || acknowledged.load(Relaxed) >= goal || must_stop.load(Relaxed);
            wait_until("more commands", is_over);
        };
        goes_on();
        depart(&site, leader);
        goes_on();
    });
    assert_eq!(block_on(followers[0].query(())), Ok(acknowledged.into_inner()));
    assert_eq!(followers[0].status().term, before.term.next());
}

fn removal_leaves_nothing_in_doubt(kind: Kind) {
    leaves_nothing_in_doubt(kind, |_, leader| {
        block_on(leader.change_membership(MembershipChange::Remove(leader.status().id))).unwrap();
    });
}

fn transfer_leaves_nothing_in_doubt(kind: Kind) {
    leaves_nothing_in_doubt(kind, |_, leader| {
        block_on(leader.transfer_leadership(None)).unwrap();
    });
}

fn shutdown_leaves_nothing_in_doubt(kind: Kind) {
    leaves_nothing_in_doubt(kind, |_, leader| block_on(leader.shutdown()));
}

#[test]
fn drain_leaves_nothing_in_doubt() {
    leaves_nothing_in_doubt(Kind::Hosts, |site, leader| {
        block_on(site.host_client.drain(&[leader.status().id])).unwrap();
    });
}

/// The node that departs forwards the commands itself. Each is answered or definitely refused.
fn departing_node_leaves_nothing_in_doubt(kind: Kind) {
    let site = Site::<Sum>::stable(kind, 3);
    let departing = site.follower();
    let acknowledged = AtomicU64::new(0);
    thread::scope(|scope| {
        let write = || loop {
            match block_on(departing.forwarding().propose(1)) {
                Ok(_) => acknowledged.fetch_add(1, Relaxed),
                Err(error) => break assert!(!error.may_take_effect(), "{error}"),
            };
        };
        (0..8).for_each(|_| drop(scope.spawn(write)));
        wait_until("commands", || acknowledged.load(Relaxed) > 20);
        block_on(departing.shutdown());
    });
    assert_eq!(block_on(site.leader().query(())), Ok(acknowledged.into_inner()));
}

fn removed_leader_refuses_at_once(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| Sum::<0>(0));
    site.set_options(|options| options.request_timeout = Duration::from_hours(1));
    site.found_stable(&[1, 2, 3]);
    let leader = site.leader();
    block_on(leader.change_membership(MembershipChange::Remove(leader.status().id))).unwrap();
    wait_until("the removal", || leader.status().is_removed());
    assert!(block_on(leader.forwarding().propose(1)).is_err_and(|error| !error.may_take_effect()));
}

fn removed_follower_refuses_while_it_still_has_a_leader(kind: Kind) {
    let site = Site::<Sum>::stable(kind, 3);
    let follower = site.follower();
    let mut changes = follower.status_changes();
    block_on(site.leader().change_membership(MembershipChange::Remove(follower.status().id)))
        .unwrap();
    let removed = block_on(changes.by_ref().filter(|it| ready(it.is_removed())).next()).unwrap();
    // A host deletes a removed replica, and may have done so already. A stopped replica names no leader.
    assert!(removed.leader.is_some() || (kind == Kind::Hosts && !removed.running), "{removed:?}");
    block_on(site.leader().propose(1)).unwrap();
    let error = block_on(follower.query(())).unwrap_err();
    let is_deleted = kind == Kind::Hosts && error == QueryError::Stopped;
    assert!(is_deleted || error == QueryError::NotLeader { leader: None }, "{error}");
}

on_each_kind! {
    removed_leader_refuses_at_once
    ; except on own storage:
    removed_follower_refuses_while_it_still_has_a_leader
    departing_node_leaves_nothing_in_doubt
    removal_leaves_nothing_in_doubt
    transfer_leaves_nothing_in_doubt
    shutdown_leaves_nothing_in_doubt
}
