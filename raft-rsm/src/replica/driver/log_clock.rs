//! The log time is the total time that leaders have led so far, each measured by its own clock.
//! [`LogClock`] stamps proposals with the log time. It also decides when a leader must propose a
//! tick entry, which only advances the log time.

use std::time::Duration;

use raft_core::Term;

/// Stamps the proposals of a leader with the log time.
///
/// The clock starts when the first entry of the leader's own term is applied. Before that, the log
/// may contain entries with later stamps that are not applied yet, so the leader does not know the
/// log time. After the start, the log time advances with the leader's own clock.
#[derive(Debug, Default)]
pub(crate) struct LogClock {
    /// The term, the log time and the time on the leader's own clock when this clock started.
    /// `None` before the start.
    anchor: Option<Anchor>,
    /// The latest log time that was passed to the state machine.
    told: Duration,
    /// The log time at which something in the machine expires next.
    due: Option<Duration>,
    /// When the latest tick entry was proposed, on the leader's own clock. `None` at first, and
    /// again once that entry has had an effect.
    ticked_at: Option<Duration>,
}

/// If a tick entry has had no effect after this time, another one is proposed. The core may have
/// refused the first one, or it was lost when the leader changed.
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// While a leader waits for the next expiry, it proposes early tick entries. The time until the next
/// one is the remaining wait, divided by this number. The ticks write the log time into the log,
/// where a new leader finds it. Without them, each new leader would start the whole wait again, and
/// nothing would expire when leaders change often.
const TICK_EACH_PART: u32 = 4;

/// The shortest time between two early tick entries, which keeps their cost negligible.
const TICK_EACH_MIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Anchor {
    term: Term,
    /// The log time when the clock was started.
    time: Duration,
    /// The leader's own clock when the log clock was started.
    at: Duration,
}

impl LogClock {
    /// Starts the clock for `term`, unless it runs already. This node must lead the term, and the
    /// machine must have applied an entry of the term. The log time is `time` when the leader's own
    /// clock shows `now`.
    pub(crate) fn own_term_applied(&mut self, term: Term, time: Duration, now: Duration) {
        if self.anchor.as_ref().is_none_or(|anchor| anchor.term != term) {
            self.anchor = Some(Anchor { term, time, at: now });
        }
    }

    /// Records the log time that was passed to the machine, and the log time at which something in
    /// the machine expires next.
    pub(crate) fn told(&mut self, told: Duration, due: Option<Duration>) {
        // Something in the machine may stay overdue although the log time advances. `ticked_at`
        // then stays set, so that the leader waits for `REPEAT_AFTER` before it proposes another
        // tick entry.
        let is_told = self.told != told && due.is_some_and(|due| told < due);
        if is_told || self.due != due {
            self.ticked_at = None;
        }
        (self.told, self.due) = (told, due);
    }

    /// Returns when the leader of `term` must propose the next tick entry, on its own clock.
    pub(crate) fn tick_at(&self, term: Term) -> Option<Duration> {
        let anchor = self.anchor.as_ref().filter(|anchor| anchor.term == term)?;
        let due = self.due?;
        let part = due.saturating_sub(self.told) / TICK_EACH_PART;
        let told_by = due.min(self.told.saturating_add(part.max(TICK_EACH_MIN)));
        let told_by = anchor.at.saturating_add(told_by.saturating_sub(anchor.time));
        let repeated_at = self.ticked_at.map(|at| at.saturating_add(REPEAT_AFTER));
        Some(repeated_at.map_or(told_by, |at| at.max(told_by)))
    }

    /// Records that a tick entry was proposed, whether the core has accepted it or not.
    pub(crate) fn ticked(&mut self, now: Duration) {
        self.ticked_at = Some(now);
    }

    /// Returns whether the clock runs for `term`. The leader of this term then knows the replicated
    /// state up to an entry of its own term.
    pub(crate) fn runs_in(&self, term: Term) -> bool {
        self.anchor.as_ref().is_some_and(|anchor| anchor.term == term)
    }

    /// Returns the stamp for a proposal in `term`. Before the clock starts, the stamp is zero,
    /// which does not change the log time.
    pub(crate) fn stamp(&self, term: Term, now: Duration) -> Duration {
        match &self.anchor {
            Some(anchor) if anchor.term == term => {
                anchor.time.saturating_add(now.saturating_sub(anchor.at))
            }
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Returns the log time, as far as this node knows it.
    pub(crate) fn time(&self, term: Term, now: Duration) -> Duration {
        self.stamp(term, now).max(self.told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn log_clock_of_a_new_leader_continues_from_the_last_stamp() {
        let mut clock = LogClock::default();
        assert_eq!(clock.stamp(Term(3), 70 * SECOND), Duration::ZERO);
        clock.own_term_applied(Term(3), 10 * SECOND, 100 * SECOND);
        assert_eq!(clock.stamp(Term(3), 104 * SECOND), 14 * SECOND);
        // Later entries of the same term do not start the clock again.
        clock.own_term_applied(Term(3), 11 * SECOND, 104 * SECOND);
        assert_eq!(clock.stamp(Term(3), 105 * SECOND), 15 * SECOND);
        assert_eq!(clock.stamp(Term(4), 105 * SECOND), Duration::ZERO);
        clock.own_term_applied(Term(4), 16 * SECOND, 200 * SECOND);
        assert_eq!(clock.stamp(Term(4), 200 * SECOND), 16 * SECOND);
    }

    #[test]
    fn log_clock_repeats_a_tick_entry_without_effect() {
        let mut clock = LogClock::default();
        clock.told(10 * SECOND, Some(11 * SECOND));
        assert_eq!(clock.tick_at(Term(3)), None, "the clock does not run yet");
        clock.own_term_applied(Term(3), 10 * SECOND, 100 * SECOND);
        assert_eq!(clock.tick_at(Term(3)), Some(101 * SECOND));
        assert_eq!(clock.tick_at(Term(4)), None);
        clock.ticked(101 * SECOND);
        clock.told(10 * SECOND, Some(11 * SECOND));
        assert_eq!(clock.tick_at(Term(3)), Some(101 * SECOND + REPEAT_AFTER));
        clock.told(11 * SECOND, Some(12 * SECOND));
        assert_eq!(clock.tick_at(Term(3)), Some(102 * SECOND));
        // If something should have expired before the clock started, the leader proposes a tick
        // entry as soon as the clock starts.
        clock.told(11 * SECOND, Some(9 * SECOND));
        assert_eq!(clock.tick_at(Term(3)), Some(100 * SECOND));
        // Something in the machine may stay overdue forever. This must not fill the log with tick
        // entries.
        clock.ticked(100 * SECOND);
        clock.told(12 * SECOND, Some(9 * SECOND));
        assert_eq!(clock.tick_at(Term(3)), Some(100 * SECOND + REPEAT_AFTER));
        clock.told(12 * SECOND, None);
        assert_eq!(clock.tick_at(Term(3)), None);
    }

    #[test]
    fn log_clock_advances_despite_frequent_leader_changes() {
        let mut clock = LogClock::default();
        let due = Some(30 * SECOND);
        let (mut told, mut ticks) = (10 * SECOND, Vec::new());
        // Each leader leads for 6 seconds. A new leader knows only the log time that is in the log.
        for change in 1..=10_u32 {
            let (term, begin) = (Term(change.into()), 100 * change * SECOND);
            clock.told(told, due);
            clock.own_term_applied(term, told, begin);
            while let Some(at) = clock.tick_at(term).filter(|at| *at <= begin + 6 * SECOND) {
                clock.ticked(at);
                told = clock.stamp(term, at);
                ticks.push(told);
                clock.told(told, due.filter(|due| told < *due));
            }
        }
        assert_eq!(told, 30 * SECOND, "{ticks:?}");
        assert!(ticks.len() <= 16, "{ticks:?}");
    }
}
