use raft_core::{EntryId, Term};

use super::*;
use crate::replica::driver::fixtures::*;
use crate::storage::baseline::Baseline;

const RIGHT: u32 = 7;
const WRONG: u32 = 8;

/// Node 1 of three voters, after a restart.
struct Restarted {
    check: Box<DivergenceCheck>,
    state: State,
}

impl Restarted {
    /// The node has a snapshot up to entry 10.
    fn with(mut state: State, baseline: Option<Baseline>) -> Restarted {
        state.options_mut().divergence_check_entries = 10;
        let snapshot = Some(EntryId::new(Term(1), LogIndex(10)));
        let stored = Stored { snapshot, check: baseline.map(program_check), ..Stored::default() };
        state.applied = LogIndex(10);
        Restarted { check: DivergenceCheck::at_start(&stored, &mut state).unwrap(), state }
    }

    fn outvoted_at(index: u64, state: State) -> Restarted {
        let outvoted = Some(outvoted_by(point(index, RIGHT), Some(WRONG), &state));
        Restarted::with(state, Some(Baseline { outvoted, ..Baseline::default() }))
    }

    /// This node and node 2 have outvoted node 3 at entry 20.
    fn in_majority() -> Restarted {
        let mut node = Restarted::with(follower(), None);
        node.reaches(20, RIGHT).unwrap();
        node.hears(2, 20, RIGHT).unwrap();
        node.hears(3, 20, WRONG).unwrap();
        node.sent_to(3);
        node
    }

    fn reaches(&mut self, index: u64, checksum: u32) -> Result<(), StopReason> {
        self.state.applied = LogIndex(index);
        self.check.take_own(point(index, checksum), &mut self.state)?;
        self.waits(Duration::ZERO)
    }

    fn hears(&mut self, peer: u64, index: u64, checksum: u32) -> Result<(), StopReason> {
        self.check.take_of_peer(NodeId(peer), point(index, checksum), &mut self.state)?;
        self.waits(Duration::ZERO)
    }

    fn is_reminded(&mut self, index: u64) -> Result<(), StopReason> {
        self.check.take_reminder(NodeId(2), point(index, RIGHT), &mut self.state)
    }

    fn waits(&mut self, time: Duration) -> Result<(), StopReason> {
        self.state.now += time;
        self.check.run(&mut self.state)
    }

    fn finds_leader(&mut self) {
        follow_node_2(&mut self.state);
        self.waits(Duration::ZERO).unwrap();
    }

    fn sent_to(&mut self, peer: u64) -> Vec<PeerMessage> {
        sent(&mut self.state).into_iter().filter(|it| it.0 == peer).map(|it| it.1).collect()
    }
}

#[test]
fn outvoted_node_returns_without_any_peer() {
    let mut node = Restarted::outvoted_at(30, follower());
    node.reaches(20, RIGHT).unwrap();
    assert!(node.state.is_outvoted);
    node.reaches(30, RIGHT).unwrap();
    assert!(!node.state.is_outvoted);
    assert!(node.sent_to(2).contains(&PeerMessage::Checksum(point(30, RIGHT))));
}

#[test]
fn two_outvoted_nodes_do_not_let_each_other_return() {
    let mut node = Restarted::outvoted_at(20, follower());
    node.reaches(20, WRONG).unwrap();
    node.hears(2, 20, WRONG).unwrap();
    node.hears(3, 20, RIGHT).unwrap();
    assert_eq!(sent(&mut node.state), []);
    node.finds_leader();
    assert!(node.waits(60 * SECOND).is_err());
}

#[test]
fn outvoted_snapshot_returns_if_the_majority_has_changed() {
    let mut node = Restarted::outvoted_at(10, follower());
    node.hears(2, 10, WRONG).unwrap();
    node.hears(3, 10, WRONG).unwrap();
    assert!(!node.state.is_outvoted);
}

#[test]
fn later_majority_lets_a_node_return_only_until_a_reset() {
    for (index, stays_out) in [(ANEW_EACH_ENTRIES, false), (ANEW_EACH_ENTRIES + 10, true)] {
        let mut node = Restarted::outvoted_at(10, follower());
        node.hears(2, index, WRONG).unwrap();
        node.hears(3, index, WRONG).unwrap();
        node.reaches(index, WRONG).unwrap();
        assert_eq!(node.state.is_outvoted, stays_out);
    }
}

#[test]
fn only_a_leaders_snapshot_lets_an_outvoted_node_return() {
    let mut node = Restarted::outvoted_at(10, follower());
    node.check.restored(LogIndex(10), &mut node.state);
    assert!(node.state.is_outvoted);
    node.check.restored(LogIndex(15), &mut node.state);
    node.is_reminded(10).unwrap();
    assert!(!node.state.is_outvoted);
    assert_eq!(node.sent_to(2), [PeerMessage::Checksum(point(10, RIGHT))]);
}

#[test]
fn outvoted_node_votes_while_it_needs_a_leader_to_agree() {
    let commit = leader().node.commit().0;
    for (index, abstains) in [(commit, true), (commit + 1, false)] {
        let node = Restarted::outvoted_at(index, leader());
        assert_eq!(node.check.abstains(&node.state), abstains);
    }
}

#[test]
fn outvoted_leader_stops_as_soon_as_it_differs() {
    let mut node = Restarted::with(leader(), None);
    node.is_reminded(20).unwrap();
    assert_eq!(node.state.leadership(), None);
    assert!(node.reaches(20, WRONG).is_err());
}

#[test]
fn late_reminder_stops_only_a_node_that_differs() {
    for checksum in [RIGHT, WRONG] {
        let mut node = Restarted::with(follower(), None);
        node.reaches(20, checksum).unwrap();
        assert_eq!(node.is_reminded(20).is_err(), checksum == WRONG);
        assert_eq!(node.state.is_outvoted, checksum == WRONG);
    }
}

#[test]
fn disputed_snapshot_is_trusted_only_with_a_baseline() {
    assert!(Restarted::with(follower(), None).is_reminded(10).is_err());
    assert!(Restarted::with(follower(), Some(Baseline::default())).is_reminded(10).is_ok());
}

#[test]
fn restart_is_announced_before_the_first_checksum() {
    let mut node = Restarted::with(follower(), None);
    node.reaches(20, RIGHT).unwrap();
    assert_eq!(
        node.sent_to(2),
        [PeerMessage::Restarted(LogIndex(11)), PeerMessage::Checksum(point(20, RIGHT))]
    );
}

#[test]
fn restart_without_the_check_is_announced_too() {
    let stored = Stored { check: Some(program_check(Baseline::default())), ..Stored::default() };
    let mut state = leader();
    state.options_mut().divergence_check_entries = 0;
    DivergenceCheck::at_start(&stored, &mut state).unwrap().run(&mut state).unwrap();
    assert_eq!(sent(&mut state), [2, 3].map(|to| (to, PeerMessage::Restarted(LogIndex(1)))));
}

#[test]
fn outvoted_node_stops_only_after_it_could_ask() {
    let mut node = Restarted::outvoted_at(20, follower());
    node.reaches(20, WRONG).unwrap();
    assert!(node.waits(60 * SECOND).is_ok());
    node.finds_leader();
    assert!(node.waits(SECOND).is_ok());
    assert!(node.waits(60 * SECOND).is_err());
}

#[test]
fn only_a_silent_member_is_asked_again_and_not_for_ever() {
    let mut node = Restarted::with(leader(), None);
    node.check.peer_compared(NodeId(2));
    (0..20).for_each(|_| node.waits(60 * SECOND).unwrap());
    let question = (3, PeerMessage::Restarted(LogIndex(11)));
    assert_eq!(sent(&mut node.state), [question; QUESTIONS_MAX as usize]);
    assert_eq!(node.check.deadline, NEVER);
}

#[test]
fn outvoted_member_is_reminded_until_it_agrees() {
    let mut node = Restarted::in_majority();
    node.waits(REMIND_EACH).unwrap();
    assert_eq!(node.sent_to(3), [PeerMessage::Outvoted(point(20, RIGHT))]);
    node.hears(3, 20, RIGHT).unwrap();
    assert_eq!((node.sent_to(3), node.check.deadline), (vec![], NEVER));
}

#[test]
fn restarted_member_gets_the_verdict_and_each_reset() {
    let mut node = Restarted::in_majority();
    (0..100).for_each(|count| node.reaches(ANEW_EACH_ENTRIES + count, RIGHT).unwrap());
    node.sent_to(3);
    node.check.peer_restarted(NodeId(3), LogIndex(1), &mut node.state);
    let checksum = |count| PeerMessage::Checksum(point(ANEW_EACH_ENTRIES + count, RIGHT));
    let verdict = PeerMessage::Outvoted(point(20, RIGHT));
    assert_eq!(node.sent_to(3), [verdict, checksum(0), checksum(99), PeerMessage::Compared]);
}

#[test]
fn outvoted_member_that_still_differs_gets_a_later_verdict() {
    let mut node = Restarted::in_majority();
    node.reaches(500, RIGHT).unwrap();
    node.hears(3, 500, WRONG).unwrap();
    assert!(node.sent_to(3).contains(&PeerMessage::Outvoted(point(500, RIGHT))));
}
