//! Proposes a tick entry, which only advances the log time, if something in the machine waits for
//! the log time and no other entry has advanced it. `log_clock.rs` computes when.

use std::time::Duration;

use super::NEVER;
use crate::codec::payload::Draft;
use crate::replica::driver::state::State;

pub(super) fn run(state: &mut State) -> Duration {
    if !state.leads() || state.is_founding() {
        return NEVER;
    }
    let term = state.node.term();
    if state.clock.tick_at(term).is_some_and(|at| at <= state.now) {
        state.clock.ticked(state.now);
        // If the core refuses the entry, another one is proposed after a short delay.
        let _ = state.propose(Draft::tick());
    }
    state.clock.tick_at(term).unwrap_or(NEVER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn tick_entry_is_proposed_when_due_but_not_during_a_founding() {
        let mut state = leader();
        let (last, due_at) = (state.node.last().index, state.after(SECOND));
        state.clock.told(Duration::ZERO, Some(SECOND));
        assert_eq!((run(&mut state), state.node.last().index), (due_at, last));
        (state.now, state.is_founded) = (due_at, false);
        assert_eq!((run(&mut state), state.node.last().index), (NEVER, last));
        state.is_founded = true;
        assert!(run(&mut state) > due_at);
        assert_eq!(state.node.last().index, last.next());
    }
}
