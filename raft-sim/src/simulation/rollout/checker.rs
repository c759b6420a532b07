//! Checks that a wrong state has no effect once the library can know of it, and that no other node is refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_rsm::{NodeId, StopReason};

use crate::checkers::{Checker, StateMachineSafety, View};
use crate::edited::{Conduct, Installation};
use crate::event::Event;

pub(super) const CHANGED_MACHINES: &str = "changed machines";

#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Unchanged,
    /// A changed node runs, and no comparison has shown that yet. It may still serve and store its state.
    Unnoticed,
    /// That node has the record that outvotes it.
    Outvoted,
    /// The changed nodes have an undisputed record of the affected command.
    Replay,
    /// A voter keeps the previous program. The changed nodes may be the majority, and outvote it.
    Unfinished,
    /// The changed nodes have a value that accepts the change.
    Accepted,
}

/// The checker of a rollout. All clones share their state.
#[derive(Clone, Default)]
pub(super) struct Guard(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    phase: Phase,
    nodes: BTreeMap<NodeId, Node>,
    unchanged: StateMachineSafety,
    counts: BTreeMap<String, u64>,
}

struct Node {
    installation: Installation,
    /// The number of wrong answers that the node had given before the present phase.
    earlier_answers: u64,
}

impl Guard {
    pub(super) fn installation(&self, id: NodeId) -> Installation {
        let new = || Node { installation: Installation::of(id), earlier_answers: 0 };
        self.lock().nodes.entry(id).or_insert_with(new).installation.clone()
    }

    pub(super) fn enter(&self, phase: Phase) {
        let mut state = self.lock();
        state.phase = phase;
        for node in state.nodes.values_mut() {
            node.earlier_answers = node.installation.lock().wrong_answers;
        }
    }

    pub(super) fn count(&self, name: &str) {
        *self.lock().counts.entry(name.to_owned()).or_default() += 1;
    }

    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        self.lock().counts.clone()
    }

    /// Returns whether a snapshot has given any node the state that the other program computes.
    pub(super) fn have_states_mixed(&self) -> bool {
        self.any_conduct(|it| it.has_taken_wrong_state || it.has_taken_old_state)
    }

    /// Returns whether a snapshot has carried the wrong state to an old node.
    pub(super) fn has_spread(&self) -> bool {
        self.any_conduct(|it| it.has_taken_wrong_state)
    }

    pub(super) fn any_conduct(&self, matches: fn(&Conduct) -> bool) -> bool {
        self.lock().nodes.values().any(|node| matches(&node.installation.lock()))
    }

    /// Counts a refused replay, and returns whether a changed program justifies it.
    fn justifies_refusal(&self, id: NodeId) -> bool {
        self.count("refused replays");
        let phase = self.lock().phase;
        let Conduct { is_changed, is_wrong, .. } = *self.installation(id).lock();
        // A wrong state that has spread may have become undisputed.
        let may_differ = is_changed || is_wrong || self.has_spread();
        may_differ && !matches!(phase, Phase::Unchanged | Phase::Accepted)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    /// Returns the forbidden use of a wrong state, if the node has made any.
    fn offence(&self, phase: Phase) -> Option<&str> {
        let conduct = self.installation.lock();
        let offences = [
            (conduct.wrong_answers > self.earlier_answers, "answers a query"),
            (conduct.has_taken_wrong_state, "gets a snapshot"),
        ];
        let is_known = matches!(phase, Phase::Outvoted | Phase::Replay);
        offences.into_iter().find_map(|(happens, offence)| (happens && is_known).then_some(offence))
    }
}

impl Checker for Guard {
    fn name(&self) -> &'static str {
        CHANGED_MACHINES
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "it looks at a few of all events")]
    fn observe(&mut self, now: Duration, before: &View, event: &Event) -> Result<(), String> {
        let is_unexpected_stop = match event {
            Event::Stopped { node, reason: StopReason::Unreadable { .. }, was_asked: false } => {
                !self.justifies_refusal(*node)
            }
            other => matches!(other, Event::Stopped { .. } | Event::NotStarted { .. }),
        };
        let mut state = self.lock();
        if state.phase == Phase::Unchanged || is_unexpected_stop {
            state.unchanged.observe(now, before, event)?;
        }
        for (id, node) in &state.nodes {
            if let Some(offence) = node.offence(state.phase) {
                return Err(format!("node {id} {offence} with the state of a changed machine"));
            }
        }
        Ok(())
    }
}
