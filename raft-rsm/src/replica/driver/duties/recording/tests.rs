use raft_core::{Configuration, Term};

use super::*;
use crate::replica::checksum::ANEW_EACH_ENTRIES;
use crate::replica::driver::fixtures::*;
use crate::replica::raft::first_status;
use crate::storage::baseline::{Accepted, Recorded};

const STEPS: usize = 20;

fn id(index: u64) -> EntryId {
    EntryId::new(Term(1), LogIndex(index))
}

fn recorded(index: u64, is_confirmed: bool) -> Recorded {
    Recorded { id: id(index), checksum: 7, is_confirmed }
}

/// The leader of three voters. Each of its checksums is 7.
struct Recorder {
    recording: Box<Recording>,
    divergence: Box<DivergenceCheck>,
    state: State,
    snapshot: LogIndex,
}

impl Recorder {
    fn with(baseline: Baseline) -> Recorder {
        let mut state = leader();
        let recording = Recording::new(&program_check(baseline), LogIndex::ZERO, &mut state);
        Recorder {
            recording,
            divergence: DivergenceCheck::new(NodeId(1)),
            state,
            snapshot: LogIndex::ZERO,
        }
    }

    fn applies(&mut self, index: u64) {
        self.state.applied = LogIndex(index);
        self.recording.applied(id(index), Some(7));
    }

    /// Applies the entries up to `index`, and hears these checksums from nodes 2 and 3.
    fn compares(&mut self, index: u64, checksums: [u32; 2]) {
        self.applies(index);
        for (peer, checksum) in (2..).zip(checksums) {
            self.recording.hear(NodeId(peer), point(index, checksum), false, &self.state);
        }
    }

    fn outvotes_node_3(&mut self) {
        self.divergence.take_own(point(10, 7), &mut self.state).unwrap();
        for (peer, checksum) in [(2, 7), (3, 8)] {
            self.divergence
                .take_of_peer(NodeId(peer), point(10, checksum), &mut self.state)
                .unwrap();
        }
    }

    /// Runs the duty once. Returns whether it needs a timer.
    fn steps(&mut self) -> bool {
        self.state.now += STEP_EACH;
        self.recording.run(self.snapshot, Some(&self.divergence), &mut self.state) != NEVER
    }

    fn status(&mut self) -> Status {
        self.steps();
        let mut status = first_status(&self.state.node, None, 0, &self.state.options);
        self.recording.publish(&mut status, &self.state);
        status
    }

    /// Runs the duty for some seconds. Returns the last baseline that it has saved.
    fn settles(&mut self) -> Option<Baseline> {
        self.state.actions.clear();
        for _ in 0..STEPS {
            self.steps();
        }
        self.state.actions.iter().rev().find_map(|action| {
            let Action::SaveBaseline(baseline) = action else { return None };
            Some(Baseline::clone(baseline))
        })
    }
}

#[test]
fn quiet_log_is_asked_about_until_all_voters_confirm_it() {
    let mut node = Recorder::with(Baseline::default());
    node.applies(10);
    assert_eq!(node.settles().unwrap().checksums, [recorded(10, false)]);
    node.recording.hear(NodeId(2), point(10, 7), false, &node.state);
    assert_eq!(node.settles().unwrap().checksums, [recorded(10, false)]);
    assert_eq!(sent(&mut node.state), [(3, PeerMessage::ResponsesQuestion(point(10, 7))); STEPS]);
    assert_eq!(node.status().responses_compared, Some(LogIndex::ZERO));
    node.recording.hear(NodeId(3), point(10, 7), false, &node.state);
    assert_eq!(node.settles().unwrap().checksums, [recorded(10, true)]);
    assert_eq!(node.status().responses_compared, Some(LogIndex(10)));
    assert!(!node.steps());
}

#[test]
fn only_a_majority_lists_a_voter_as_outvoted() {
    let mut node = Recorder::with(Baseline::default());
    node.compares(9, [7, 8]);
    assert_eq!(node.status().outvoted, [NodeId(3)]);
    node.compares(10, [6, 8]);
    let status = node.status();
    assert_eq!((status.outvoted.len(), status.diverged.is_some()), (0, true));
    node.compares(11, [7, 7]);
    assert_eq!(node.status().diverged, None);
}

#[test]
fn voter_stays_listed_while_a_later_answer_is_missing() {
    let mut node = Recorder::with(Baseline::default());
    node.compares(9, [7, 8]);
    node.applies(10);
    node.recording.hear(NodeId(3), point(10, 8), false, &node.state);
    let status = node.status();
    assert_eq!((status.outvoted, status.responses_compared), (vec![NodeId(3)], Some(LogIndex(9))));
}

#[test]
fn restarted_voter_is_asked_again_and_no_longer_listed() {
    let mut node = Recorder::with(Baseline::default());
    node.compares(9, [7, 8]);
    node.settles();
    node.recording.peer_restarted(NodeId(3));
    let status = node.status();
    assert_eq!((status.outvoted, status.responses_compared), (vec![], Some(LogIndex::ZERO)));
    node.settles();
    assert_eq!(sent(&mut node.state)[0], (3, PeerMessage::ResponsesQuestion(point(9, 7))));
}

#[test]
fn replay_warning_ends_only_after_a_dispute_is_over() {
    for was_disputed in [false, true] {
        let checksums = vec![Recorded { checksum: 6, ..recorded(10, false) }];
        let differing = was_disputed.then_some((NodeId(2), LogIndex(10))).into_iter().collect();
        let mut node = Recorder::with(Baseline { checksums, differing, ..Baseline::default() });
        node.compares(10, [7, 6]);
        assert_eq!(node.status().replay_differs_at, Some(LogIndex(10)));
        node.compares(10, [7, 7]);
        assert_eq!(node.status().replay_differs_at.is_none(), was_disputed);
        node.recording.peer_restarted(NodeId(3));
        assert_eq!(node.status().replay_differs_at.is_none(), was_disputed);
    }
}

#[test]
fn difference_ends_by_an_agreement_before_the_next_reset() {
    for (index, has_ended) in [(ANEW_EACH_ENTRIES, true), (ANEW_EACH_ENTRIES + 1, false)] {
        let mut node = Recorder::with(Baseline::default());
        node.compares(10, [7, 8]);
        node.compares(index, [7, 7]);
        assert_eq!(node.settles().unwrap().differing.is_empty(), has_ended);
    }
}

#[test]
fn differing_replay_keeps_the_way_back_until_a_snapshot() {
    let checksums = vec![Recorded { checksum: 6, ..recorded(10, false) }];
    let mut node = Recorder::with(Baseline { checksums, ..Baseline::default() });
    node.compares(10, [7, 7]);
    assert_eq!(program_check(node.settles().unwrap()).last_confirmed(), LogIndex::ZERO);
    node.snapshot = LogIndex(10);
    node.compares(11, [7, 7]);
    assert_eq!(program_check(node.settles().unwrap()).last_confirmed(), LogIndex(11));
}

#[test]
fn outvoted_voter_counts_as_differing_until_a_snapshot() {
    let mut node = Recorder::with(Baseline::default());
    node.outvotes_node_3();
    assert!(node.settles().unwrap().differing.contains_key(&NodeId(3)));
    node.recording.peer_restarted(NodeId(3));
    assert_eq!(node.settles(), None);

    node.snapshot = LogIndex(10);
    node.applies(11);
    assert!(node.settles().unwrap().differing.is_empty());
    assert_eq!(node.settles(), None);
}

#[test]
fn unchecked_replay_neither_saves_nor_confirms() {
    let mut node =
        Recorder::with(Baseline { checksums: vec![recorded(10, true)], ..Baseline::default() });
    node.applies(9);
    assert_eq!(node.recording.hear(NodeId(2), point(9, 7), false, &node.state), None);
    node.settles();
    node.recording.stop(LogIndex::ZERO, None, &mut node.state);
    assert!(node.state.actions.is_empty());
}

#[test]
fn accepted_change_is_tolerated_until_all_voters_agree() {
    let accepted = Some(Accepted { value: 1, agreed_at: None });
    let mut node = Recorder::with(Baseline { accepted, ..Baseline::default() });
    node.compares(10, [7, 8]);
    assert!(node.settles().unwrap().differing.is_empty());
    assert_eq!(node.status().outvoted, []);
    assert!(node.recording.tolerates(LogIndex(21)));
    node.compares(20, [7, 7]);
    assert_eq!(node.settles().unwrap().accepted.unwrap().agreed_at, Some(LogIndex(20)));
    assert!(!node.recording.tolerates(LogIndex(21)));
}

#[test]
fn node_compares_nothing_on_the_day_of_an_accepted_change() {
    let accepted = Some(Accepted { value: 1, agreed_at: None });
    let mut node = Recorder::with(Baseline { accepted, ..Baseline::default() });
    node.recording.silent_until = node.state.after(60 * SECOND);
    node.compares(10, [7, 7]);
    assert_eq!(node.recording.hear(NodeId(2), point(10, 7), false, &node.state), None);
    assert_eq!(node.settles().unwrap().accepted, accepted);
    assert_eq!((sent(&mut node.state), node.status().responses_compared), (vec![], None));
    node.state.now += 60 * SECOND;
    node.settles();
    assert_eq!(sent(&mut node.state)[0], (2, PeerMessage::TentativeQuestion(point(10, 7))));
    assert_eq!(node.recording.hear(NodeId(2), point(10, 8), false, &node.state), None);
}

#[test]
fn node_without_a_leader_hears_no_checksum() {
    let mut node = Recorder::with(Baseline::default());
    node.compares(10, [7, 7]);
    assert_eq!(node.recording.hear(NodeId(3), point(10, 8), false, &follower()), None);
    assert_eq!(node.status().outvoted, []);
}

#[test]
fn tentative_question_counts_only_if_it_agrees() {
    let mut node = Recorder::with(Baseline::default());
    node.applies(10);
    node.recording.hear(NodeId(2), point(10, 7), false, &node.state);
    assert_eq!(node.recording.hear(NodeId(3), point(10, 8), true, &node.state), None);
    assert_eq!(node.status().outvoted, []);
    assert!(node.recording.hear(NodeId(3), point(10, 7), true, &node.state).is_some());
    assert_eq!(node.status().responses_compared, Some(LogIndex(10)));
}

#[test]
fn state_without_a_checksum_promises_no_comparison() {
    let mut node = Recorder::with(Baseline::default());
    node.compares(10, [7, 7]);
    node.recording.restored();
    node.recording.applied(id(20), None);
    assert_eq!(node.status().responses_compared, None);
}

#[test]
fn confirmation_needs_all_voters() {
    let members = Configuration::new((1..=5).map(NodeId), [NodeId(6)]);
    let mut confirmations = Confirmations::new(NodeId(1), std::iter::empty());
    confirmations.add(id(10), 7);
    for (peer, checksum) in [(2, 7), (2, 7), (3, 8), (5, 7), (3, 7), (4, 7)] {
        confirmations.hear(NodeId(peer), point(10, checksum), &members);
        assert_eq!(confirmations.recorded().next(), Some(recorded(10, peer == 4)));
    }
}

#[test]
fn checksum_of_an_earlier_run_confirms_nothing() {
    let mut confirmations = Confirmations::new(NodeId(1), [recorded(10, false)].into_iter());
    assert_eq!(confirmations.own_at(LogIndex(10)), None);
    confirmations.add(id(10), 8);
    assert_eq!(confirmations.differs_at, Some(LogIndex(10)));
}

#[test]
fn long_log_keeps_its_resets_and_its_last_confirmation() {
    let earlier = [recorded(5, true), recorded(10, true)];
    let mut confirmations = Confirmations::new(NodeId(1), earlier.into_iter());
    (0..100).for_each(|count| confirmations.add(id(ANEW_EACH_ENTRIES + count), 7));
    let kept = Vec::from_iter(confirmations.recorded().map(|it| it.id.index.0));
    assert_eq!(kept[..3], [10, ANEW_EACH_ENTRIES, ANEW_EACH_ENTRIES + 84]);
    let asked = [0, 99].map(|count| (NodeId(2), point(ANEW_EACH_ENTRIES + count, 7)));
    assert_eq!(confirmations.take_questions(&[NodeId(2)]), asked);
}
