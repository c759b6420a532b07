//! Brings the duties into states that the tests of other parts of the driver need.

use std::num::NonZeroU16;

use super::Duties;
use super::upgrade::Upgrade;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::fixtures::SECOND;
use crate::replica::driver::state::State;

impl Duties {
    pub(crate) fn begin_trial(&mut self, state: &mut State) {
        let upgrade = &mut self.upgrade;
        *upgrade = Upgrade::new(2, Some(NonZeroU16::MIN));
        upgrade.run(state);
        for id in state.other_members() {
            upgrade.heard(id, upgrade.offer(state), state);
        }
        upgrade.run(state);
    }

    pub(crate) fn begin_shutdown(&mut self, state: &mut State) {
        state.queued = state.queued.next();
        self.shutdown.begin(state.now, state, &Callers::default(), false).unwrap();
    }

    pub(crate) fn settle_versions(&mut self, state: &mut State) {
        self.upgrade.run(state);
        state.now += SECOND;
    }
}
