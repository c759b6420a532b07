use raft_core::{Configuration, Term};

use super::*;
use crate::replica::checksum::ANEW_EACH_ENTRIES;
use crate::replica::driver::fixtures::*;
use crate::storage::baseline::{Accepted, Recorded};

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
            self.recording.hear(NodeId(peer), point(index, checksum), &self.state);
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

    /// Runs the duty until it needs no timer. Returns the last baseline that it has saved.
    fn settles(&mut self) -> Option<Baseline> {
        self.state.actions.clear();
        let has_settled = (0..100).any(|_| {
            self.state.now += STEP_EACH;
            self.recording.run(self.snapshot, Some(&self.divergence), &mut self.state) == NEVER
        });
        assert!(has_settled);
        self.state.actions.iter().rev().find_map(|action| {
            let Action::SaveBaseline(baseline) = action else { return None };
            Some(Baseline::clone(baseline))
        })
    }
}

#[test]
fn quiet_log_is_confirmed_by_a_late_answer() {
    let mut node = Recorder::with(Baseline::default());
    node.applies(10);
    assert_eq!(node.settles().unwrap().checksums, [recorded(10, false)]);
    let questions = [2, 3].map(|to| (to, PeerMessage::ResponsesQuestion(point(10, 7))));
    assert_eq!(sent(&mut node.state), questions.repeat(5));
    node.recording.hear(NodeId(2), point(10, 7), &node.state);
    assert_eq!(node.settles().unwrap().checksums, [recorded(10, true)]);
    assert_eq!(node.settles(), None);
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
fn voter_outvoted_after_its_restart_voids_no_confirmation() {
    let mut node = Recorder::with(Baseline::default());
    node.recording.peer_restarted(NodeId(3), &node.state);
    node.compares(9, [7, 8]);
    node.outvotes_node_3();
    assert!(node.settles().unwrap().differing.is_empty());
}

#[test]
fn voter_outvoted_long_after_its_restart_counts_as_differing() {
    let mut node = Recorder::with(Baseline::default());
    node.recording.peer_restarted(NodeId(3), &node.state);
    node.state.now += ROLLOUT_MAX;
    node.outvotes_node_3();
    assert!(node.settles().unwrap().differing.contains_key(&NodeId(3)));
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
fn voter_outvoted_before_its_restart_counts_as_differing() {
    let mut node = Recorder::with(Baseline::default());
    node.outvotes_node_3();
    assert!(node.settles().unwrap().differing.contains_key(&NodeId(3)));
    node.recording.peer_restarted(NodeId(3), &node.state);
    assert_eq!(node.settles(), None);

    node.snapshot = LogIndex(ANEW_EACH_ENTRIES);
    node.applies(ANEW_EACH_ENTRIES + 1);
    assert!(node.settles().unwrap().differing.is_empty());
    assert_eq!(node.settles(), None);
}

#[test]
fn unchecked_replay_neither_saves_nor_confirms() {
    let mut node =
        Recorder::with(Baseline { checksums: vec![recorded(10, true)], ..Baseline::default() });
    node.applies(9);
    assert_eq!(node.recording.hear(NodeId(2), point(9, 7), &node.state), None);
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
    assert!(node.recording.tolerates(LogIndex(21)));
    node.compares(20, [7, 7]);
    assert_eq!(node.settles().unwrap().accepted.unwrap().agreed_at, Some(LogIndex(20)));
    assert!(!node.recording.tolerates(LogIndex(21)));
}

#[test]
fn confirmation_needs_a_majority_of_distinct_voters() {
    let members = Configuration::new((1..=5).map(NodeId), [NodeId(6)]);
    let mut confirmations = Confirmations::new(NodeId(1), std::iter::empty());
    confirmations.add(id(10), 7);
    for (peer, checksum) in [(2, 7), (2, 7), (6, 7), (3, 8), (4, 7)] {
        confirmations.hear(NodeId(peer), point(10, checksum), &members);
        assert_eq!(confirmations.recorded().next(), Some(recorded(10, peer == 4)));
    }
}

#[test]
fn checksum_of_an_earlier_run_confirms_nothing() {
    let mut confirmations = Confirmations::new(NodeId(1), [recorded(10, false)].into_iter());
    assert_eq!(confirmations.hear(NodeId(2), point(10, 7), follower().node.configuration()), None);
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
