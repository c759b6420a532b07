//! Checks that a wrong state has no effect once the library can know of it, and that no other node is refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_rsm::raft_core::Role;
use raft_rsm::testing::PeerMessage;
use raft_rsm::transport::Packet;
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
    /// That node has been outvoted. If its database `commits`, it makes an image after each batch of entries.
    Outvoted { commits: bool },
    /// The changed nodes have confirmed checksums of the affected command.
    Replay,
    /// A voter keeps the previous program. The changed nodes may be the majority, and outvote it.
    Unfinished,
    /// The changed nodes have a value that accepts the change.
    Accepted,
}

#[derive(Copy, Clone)]
enum Stop {
    Outvoted,
    Refused,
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
    /// The number of wrong images that the node had made before the present phase.
    earlier_images: u64,
}

impl Guard {
    pub(super) fn installation(&self, id: NodeId) -> Installation {
        let new = || Node { installation: Installation::of(id), earlier_images: 0 };
        self.lock().nodes.entry(id).or_insert_with(new).installation.clone()
    }

    pub(super) fn enter(&self, phase: Phase) {
        let mut state = self.lock();
        state.phase = phase;
        for node in state.nodes.values_mut() {
            node.earlier_images = node.installation.lock().wrong_images;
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

    /// Counts a stop, and returns whether a changed program justifies it.
    fn justifies_stop(&self, id: NodeId, stop: Stop) -> bool {
        self.count(match stop {
            Stop::Outvoted => "stops of outvoted nodes",
            Stop::Refused => "refused replays",
        });
        let phase = self.lock().phase;
        let has_spread = self.has_spread();
        let installation = self.installation(id);
        let conduct = installation.lock();
        match (phase, stop) {
            (Phase::Unfinished, Stop::Outvoted) => true,
            // A voter with the previous program has then confirmed the checksum of a wrong state.
            (Phase::Unfinished, Stop::Refused) => has_spread,
            (Phase::Accepted, Stop::Outvoted) => has_spread && !conduct.is_changed,
            (Phase::Accepted, Stop::Refused) => false,
            (Phase::Unchanged | Phase::Unnoticed | Phase::Outvoted { .. } | Phase::Replay, _) => {
                conduct.is_wrong || conduct.wrong_images > 0
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    /// Returns the forbidden use of its wrong state, if the node has made any.
    fn offence(&self, id: NodeId, phase: Phase, view: &View, event: &Event) -> Option<&str> {
        let (may_store, may_lead) = match phase {
            Phase::Unchanged | Phase::Unnoticed | Phase::Unfinished | Phase::Accepted => {
                return None;
            }
            Phase::Outvoted { commits } => (commits, false),
            // The node may win an election before its replay reaches the recorded checksum.
            Phase::Replay => (false, true),
        };
        let conduct = self.installation.lock();
        let leads = view.node(id).is_some_and(|it| it.is_running && it.role == Role::Leader);
        let sends_checksum = matches!(event, Event::Sent { packet, .. } if matches!(**packet, Packet::Peer { from, message: PeerMessage::Checksum(_), .. } if from == id));
        let offences = [
            (conduct.wrong_answers > 0, "answers a query"),
            (conduct.wrong_images > self.earlier_images && !may_store, "makes an image"),
            (conduct.is_wrong && leads && !may_lead, "leads"),
            (conduct.is_wrong && sends_checksum, "sends a checksum"),
        ];
        offences.into_iter().find_map(|(happens, offence)| happens.then_some(offence))
    }
}

impl Checker for Guard {
    fn name(&self) -> &'static str {
        CHANGED_MACHINES
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "it looks at a few of all events")]
    fn observe(&mut self, now: Duration, before: &View, event: &Event) -> Result<(), String> {
        if let Event::Started { node, .. } = event {
            self.installation(*node).lock().is_wrong = false;
        }
        let is_unexpected_stop = match event {
            Event::Stopped { node, reason: StopReason::Diverged { .. }, .. } => {
                !self.justifies_stop(*node, Stop::Outvoted)
            }
            Event::Stopped { node, reason: StopReason::Unreadable { .. }, was_asked: false } => {
                !self.justifies_stop(*node, Stop::Refused)
            }
            other => matches!(other, Event::Stopped { .. } | Event::NotStarted { .. }),
        };
        let mut state = self.lock();
        if state.phase == Phase::Unchanged || is_unexpected_stop {
            state.unchanged.observe(now, before, event)?;
        }
        for (id, node) in &state.nodes {
            if let Some(offence) = node.offence(*id, state.phase, before, event) {
                return Err(format!("node {id} {offence} with the state of a changed machine"));
            }
        }
        Ok(())
    }
}
