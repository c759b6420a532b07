//! Proposes a tick entry, which only advances the log time, if the machine has a deadline
//! (`StateMachine::due`) and no other entry has advanced the log time. `log_clock.rs` computes when a tick
//! entry is due.

use std::mem;
use std::time::Duration;

use raft_core::{LogIndex, NodeId, Term};

use super::NEVER;
use crate::codec::payload::Draft;
use crate::maps::SmallMap;
use crate::replica::driver::state::State;

#[derive(Default)]
pub(super) struct TickEntries {
    /// When each connected follower last answered this leader, on the runtime's clock.
    heard_at: SmallMap<NodeId, Duration>,
    /// Whether, since the last run, a follower has answered again after a silence or a lost connection. Such
    /// a follower may have restarted.
    has_returned: bool,
    /// The latest term in which this node's `LogClock` was running.
    term: Term,
    /// When the next tick entry is due, as computed at the end of the last run.
    tick_at: Option<Duration>,
    /// The latest tick entry that this duty has proposed in `term`.
    proposed: Option<LogIndex>,
}

impl TickEntries {
    /// Records that a member has answered this leader.
    pub(super) fn heard(&mut self, follower: NodeId, state: &State) {
        let is_recent = |at: &Duration| state.now.saturating_sub(*at) < state.election_timeout();
        let heard_before = self.heard_at.insert(follower, state.now);
        if !heard_before.is_some_and(|at| is_recent(&at)) {
            self.has_returned = true;
            self.heard_at.retain(|_, at| is_recent(at));
        }
    }

    /// Records that a sleeping follower was alive at the time `at`.
    #[cfg(feature = "hosts")]
    pub(super) fn heard_beat(&mut self, follower: NodeId, at: Duration) {
        if let Some(heard_at) = self.heard_at.get_mut(&follower) {
            *heard_at = at.max(*heard_at);
        }
    }

    pub(super) fn disconnected(&mut self, peer: NodeId) {
        self.heard_at.remove(&peer);
    }

    /// Returns whether a tick entry may be due earlier than the last run has planned.
    pub(super) fn has_work(&self, state: &State) -> bool {
        let is_earlier = |at| self.tick_at.is_none_or(|planned| at < planned);
        keeps_time(state)
            && (self.term != state.node.term()
                || self.has_returned
                || self.next_at(state).is_some_and(is_earlier))
    }

    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        let term = state.node.term();
        let now = state.now;
        if !keeps_time(state) {
            return NEVER;
        }
        let is_new_leader = self.term != term;
        if is_new_leader {
            self.term = term;
            self.proposed = None;
        }
        let has_returned = mem::take(&mut self.has_returned);
        let is_disturbed = has_returned || is_new_leader;
        if is_disturbed {
            state.clock.disturbed(term, now);
        }
        // The expiry of client sessions and command names needs no regular tick entries, because any later
        // entry triggers the expiry. But a node that restarts forgets how much log time has passed since the
        // last entry, because it measures that time only in memory. So after a change of leader or the return
        // of a follower, the leader proposes one tick entry, which gives all nodes the current log time.
        let passes_time_on = is_disturbed
            && state.usage.sessions + state.usage.names > 0
            && state.clock.is_ahead_of_log(term, now);
        if passes_time_on || self.next_at(state).is_some_and(|at| at <= now) {
            state.clock.ticked(now);
            // If the core refuses the entry, another one is proposed after a short delay.
            if let Ok(entry) = state.propose(Draft::tick()) {
                self.proposed = Some(entry.index);
            }
        }
        self.tick_at = self.next_at(state);
        self.tick_at.unwrap_or(NEVER)
    }

    /// Returns when the next regular tick entry is due, or `None` until the previous one is applied. A lagging
    /// machine reports an old log time. Without this wait, the leader would propose a tick entry after each
    /// applied batch, and the machine might never catch up.
    fn next_at(&self, state: &State) -> Option<Duration> {
        let is_applied = self.proposed.is_none_or(|index| index <= state.applied);
        state.clock.tick_at(self.term).filter(|_| is_applied)
    }
}

/// Returns whether this node leads, and may stamp entries with the log time.
fn keeps_time(state: &State) -> bool {
    state.leads() && !state.is_founding() && state.clock.runs_in(state.node.term())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn tick_entry_is_proposed_when_due_but_not_during_a_founding() {
        let mut state = leader();
        let mut ticks = TickEntries::default();
        assert_eq!(ticks.run(&mut state), NEVER);
        let last = state.node.last().index;
        let due_at = state.after(SECOND);
        state.clock.told(Duration::ZERO, Some(SECOND));
        assert_eq!((ticks.run(&mut state), state.node.last().index), (due_at, last));
        state.now = due_at;
        state.is_founded = false;
        assert_eq!((ticks.run(&mut state), state.node.last().index), (NEVER, last));
        state.is_founded = true;
        assert!(ticks.run(&mut state) > due_at);
        assert_eq!(state.node.last().index, last.next());
    }

    #[test]
    fn next_tick_entry_waits_until_the_previous_one_is_applied() {
        let mut state = leader();
        let mut ticks = TickEntries::default();
        let first = state.node.last().index.next();
        for told in 0..5 {
            state.now += 10 * SECOND;
            state.clock.told(told * MS, Some(SECOND));
            ticks.run(&mut state);
            assert_eq!((state.node.last().index, ticks.has_work(&state)), (first, false));
        }
        state.applied = first;
        assert!(ticks.has_work(&state));
        ticks.run(&mut state);
        assert_eq!(state.node.last().index, first.next());
    }

    #[test]
    fn tick_entry_of_an_earlier_term_is_not_awaited() {
        let mut state = leader();
        let mut ticks = TickEntries { proposed: Some(LogIndex(100)), ..TickEntries::default() };
        state.clock.told(Duration::ZERO, Some(SECOND));
        assert_eq!(ticks.run(&mut state), state.after(100 * MS));
    }

    #[test]
    fn returning_follower_causes_a_tick_only_with_sessions() {
        for sessions in [0, 1] {
            let mut state = leader();
            let mut ticks = TickEntries::default();
            state.usage.sessions = sessions;
            let last = state.node.last().index;
            let mut entries_after_answer = |silence, is_disconnected| {
                state.now += silence;
                if is_disconnected {
                    ticks.disconnected(NodeId(2));
                }
                ticks.heard(NodeId(2), &state);
                assert_eq!(ticks.run(&mut state), NEVER);
                state.node.last().index.0 - last.0
            };
            assert_eq!(entries_after_answer(MS, false), 0);
            assert_eq!(entries_after_answer(200 * MS, false), 0);
            assert_eq!(entries_after_answer(200 * MS, true), sessions);
            assert_eq!(entries_after_answer(SECOND, false), 2 * sessions);
        }
    }
}
