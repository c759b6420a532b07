//! Tells [`BirthTime`] whether the next start of this replica must be verified.

use std::sync::Arc;

use raft_core::LogIndex;

use crate::identity::GroupId;
use crate::replica::driver::state::{Action, State};
use crate::storage::birth_time::BirthTime;

#[derive(Clone)]
pub(crate) struct Suspicion {
    pub(crate) file: Arc<BirthTime>,
    group: GroupId,
    phase: Phase,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Phase {
    MayLackEntries,
    /// The replica has its entries back, and waits until this one is durable.
    Storing(LogIndex),
    Trusted,
}

impl Suspicion {
    pub(crate) fn new(file: Arc<BirthTime>, group: GroupId) -> Suspicion {
        let phase = if file.suspects(group) { Phase::MayLackEntries } else { Phase::Trusted };
        Suspicion { file, group, phase }
    }

    pub(crate) fn stands(&self) -> bool {
        self.phase != Phase::Trusted
    }

    pub(super) fn has_work(&self, state: &State) -> bool {
        self.stands() || is_forgetful(state)
    }

    pub(super) fn run(&mut self, is_verifying: bool, state: &mut State) {
        let stood = self.stands();
        let last = state.node.last().index;
        self.phase = match self.phase {
            _ if (stood && is_verifying) || is_forgetful(state) => Phase::MayLackEntries,
            Phase::Storing(index) if index.min(last) > state.node.durable() => self.phase,
            Phase::MayLackEntries if last > state.node.durable() => Phase::Storing(last),
            Phase::MayLackEntries | Phase::Storing(_) | Phase::Trusted => Phase::Trusted,
        };
        if stood != self.stands() && self.file.set_suspect(self.group, self.stands()) {
            state.actions.push(Action::SaveBirthTime(Arc::clone(&self.file)));
        }
    }
}

fn is_forgetful(state: &State) -> bool {
    !state.leads() && state.node.forgetful().next().is_some()
}
