//! Calls [`crate::Storage::check`] once a second, so that a node stops if its files are gone.

use std::time::Duration;

use super::NEVER;
use crate::replica::driver::state::{Action, State};

const CHECK_EACH: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StorageCheck {
    is_running: bool,
    /// The earliest time of the next check, on the runtime's clock.
    next_at: Duration,
}

impl StorageCheck {
    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        if !self.is_running && state.now >= self.next_at {
            self.next_at = state.after(CHECK_EACH);
            self.is_running = state.has_files;
            if state.has_files {
                state.actions.push(Action::CheckStorage);
            }
        }
        if self.is_running { NEVER } else { self.next_at }
    }

    pub(super) fn passed(&mut self) {
        self.is_running = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn storage_is_checked_each_second_and_once_at_a_time() {
        let mut check = StorageCheck::default();
        let mut state = follower();
        assert_eq!((check.run(&mut state), state.actions.len()), (NEVER, 1));
        check.passed();
        assert_eq!((check.run(&mut state), state.actions.len()), (SECOND, 1));
        for second in [1, 9] {
            state.now = second * SECOND;
            assert_eq!((check.run(&mut state), state.actions.len()), (NEVER, 2));
        }
    }
}
