//! The log time is the total time for which the cluster has had a leader, measured by the clocks of
//! the nodes. [`LogClock`] stamps proposals with the log time. It also decides when a leader must
//! propose a tick entry, which only advances the log time.
//!
//! A new leader continues from the log time that it has estimated as a follower: each node counts the time
//! since the last entry (`log_clock/estimate.rs`). A node loses this count when it restarts. So while the
//! machine has a deadline, the leader also writes *early* tick entries before that deadline, to store the log
//! time in the log.

mod estimate;

use std::time::Duration;

use raft_core::{EntryId, Term};

use self::estimate::Estimate;

/// Stamps the proposals of a leader with the log time.
///
/// The clock of a leader starts when all entries of earlier terms are applied. Before that, the log
/// may contain entries with later stamps, so the leader does not know the log time. After the start,
/// the log time advances with the leader's own clock.
#[derive(Debug, Default)]
pub(crate) struct LogClock {
    /// The moment at which this `LogClock` started: the term, the log time, and the time on the leader's own
    /// clock. `None` before the start.
    anchor: Option<Anchor>,
    estimate: Estimate,
    /// The latest log time that was passed to the state machine.
    told: Duration,
    /// The state machine's next deadline (`StateMachine::due`), in log time.
    due: Option<Duration>,
    /// When the latest tick entry was proposed, on the leader's own clock. While this is set, the next tick
    /// entry must wait for [`REPEAT_AFTER`]. It is reset to `None` when `due` changes, and also when `told`
    /// advances but stays before `due`.
    ticked_at: Option<Duration>,
    /// The log time of the latest call of [`LogClock::disturbed`]. Reset to `None` whenever the machine has no
    /// deadline.
    disturbed_at: Option<Duration>,
}

/// If a tick entry has had no effect after this time, another one is proposed. The core may have refused the
/// first tick entry, or the machine's deadline may still be overdue.
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// The interval between early tick entries is the time left until the machine's deadline, divided by this
/// number. The result is clamped between [`TICK_EACH_MIN`] and [`TICK_EACH_MAX`].
const TICK_EACH_PART: u32 = 4;

const TICK_EACH_MIN: Duration = Duration::from_secs(1);

/// The longest interval between early tick entries. It limits how much log time is lost if all nodes restart
/// while a deadline is pending.
const TICK_EACH_MAX: Duration = Duration::from_secs(5);

/// If all nodes kept restarting at intervals below [`TICK_EACH_MIN`], the log time could stand still. So
/// early tick entries come more often after a *disturbance*, which is a sign of a restart: a change of leader
/// or the return of a follower ([`LogClock::disturbed`]). Their interval is then capped at the time since the
/// disturbance divided by this number, but is at least [`DISTURBED_TICK_EACH_MIN`].
const DISTURBED_TICK_EACH_PART: u32 = 10;

const DISTURBED_TICK_EACH_MIN: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Anchor {
    term: Term,
    /// The log time when the clock was started.
    time: Duration,
    /// The time on the leader's own clock when the log clock was started.
    at: Duration,
}

impl LogClock {
    pub(crate) fn new(options: &raft_core::Options) -> LogClock {
        LogClock { estimate: Estimate::new(options), ..LogClock::default() }
    }

    /// Records a message which shows that `term` has a leader. On a follower, this is a message from the
    /// leader. On the leader, it is a response from a follower.
    pub(crate) fn heard(&mut self, term: Term, now: Duration) {
        self.estimate.heard(term, now);
    }

    /// Records that the leader of `term` was still leading at the time `at`, although its sleeping group has
    /// sent no messages.
    #[cfg(feature = "hosts")]
    pub(crate) fn led_until(&mut self, term: Term, at: Duration) {
        self.estimate.led_until(term, at);
    }

    /// Records the last entry of the log. Call this before the reports of the applier are taken.
    pub(crate) fn log_ends_at(&mut self, last: EntryId, now: Duration) {
        self.estimate.log_ends_at(last, now);
    }

    /// Records that the machine has applied an entry with a time, or has restored a snapshot.
    pub(crate) fn time_applied(&mut self, time: Duration) {
        self.estimate.applied(time);
    }

    /// Starts the clock for `term` at the estimated log time, unless it runs already. This node must
    /// lead the term, and the machine must have applied all entries in the log that have a time.
    pub(crate) fn start(&mut self, term: Term, now: Duration) {
        if !self.runs_in(term) {
            self.anchor = Some(Anchor { term, time: self.estimate.time(now), at: now });
        }
    }

    /// Starts the clock for `term`, unless it runs already. This node must lead the term, and the
    /// machine must have applied an entry of the term, at the log time `time`.
    ///
    /// The log may still hold commands that this leader stamped with zero before its clock started. They will
    /// be applied with the log time `time`, and their deadlines must not pass early. So the clock starts at
    /// `time` plus only the time since the last entry was appended.
    pub(crate) fn own_term_applied(&mut self, term: Term, time: Duration, now: Duration) {
        if !self.runs_in(term) {
            self.estimate.applied(time);
            self.start(term, now);
        }
    }

    /// Returns whether the machine has seen a log time above zero. Until then, the cluster is new.
    pub(crate) fn has_begun(&self) -> bool {
        !self.told.is_zero()
    }

    /// Records the log time that was passed to the machine, and the machine's next deadline.
    pub(crate) fn told(&mut self, told: Duration, due: Option<Duration>) {
        // Clearing `ticked_at` allows the next tick entry at once. But a deadline of the machine may stay
        // overdue although the log time advances, and the leader would then propose tick entries without a
        // pause. So in that case `ticked_at` stays set, and the leader waits for `REPEAT_AFTER`.
        let has_made_progress = self.told != told && due.is_some_and(|due| told < due);
        if has_made_progress || self.due != due {
            self.ticked_at = None;
        }
        self.told = told;
        self.due = due;
        self.disturbed_at = due.and(self.disturbed_at);
    }

    /// Records that this node has become the leader of `term`, or that a follower has returned. Both events
    /// suggest that a node has restarted, and so has lost its count of the time since the last entry. Further
    /// restarts are then likely.
    pub(crate) fn disturbed(&mut self, term: Term, now: Duration) {
        self.disturbed_at = self.due.map(|_| self.stamp(term, now));
    }

    /// Returns whether the clock of the leader of `term` is so far ahead of the applied entries that a tick
    /// entry is worthwhile.
    pub(crate) fn is_ahead_of_log(&self, term: Term, now: Duration) -> bool {
        self.stamp(term, now).saturating_sub(self.told) >= DISTURBED_TICK_EACH_MIN
            && self.ticked_at.is_none_or(|at| now.saturating_sub(at) >= REPEAT_AFTER)
    }

    /// Returns the time, on the leader's own clock, at which the leader of `term` must propose the next tick
    /// entry.
    pub(crate) fn tick_at(&self, term: Term) -> Option<Duration> {
        let anchor = self.anchor.as_ref().filter(|anchor| anchor.term == term)?;
        let due = self.due?;
        let part = due.saturating_sub(self.told) / TICK_EACH_PART;
        let mut each = part.clamp(TICK_EACH_MIN, TICK_EACH_MAX);
        if let Some(disturbed_at) = self.disturbed_at {
            let part = self.told.saturating_sub(disturbed_at) / DISTURBED_TICK_EACH_PART;
            each = each.min(part.max(DISTURBED_TICK_EACH_MIN));
        }
        let told_by = due.min(self.told.saturating_add(each));
        let told_by = anchor.at.saturating_add(told_by.saturating_sub(anchor.time));
        let repeated_at = self.ticked_at.map(|at| at.saturating_add(REPEAT_AFTER));
        Some(repeated_at.map_or(told_by, |at| at.max(told_by)))
    }

    /// Records that a tick entry was proposed, whether the core has accepted it or not.
    pub(crate) fn ticked(&mut self, now: Duration) {
        self.ticked_at = Some(now);
    }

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

    /// Returns the log time, as far as this node knows it. `led` is the term that this node leads.
    pub(crate) fn time(&self, led: Option<Term>, now: Duration) -> Duration {
        match led.filter(|term| self.runs_in(*term)) {
            Some(term) => self.stamp(term, now),
            None => self.estimate.time(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{LogIndex, NodeId};

    use super::*;
    use crate::replica::driver::fixtures::{MS, SECOND};

    fn clock() -> LogClock {
        LogClock::new(&raft_core::Options::new(NodeId(1)))
    }

    /// Returns the `LogClock` of a new leader. When the node's own clock shows 100 s, the log time is 10 s.
    /// The node follows the leader of term 1 for three more seconds, and is then elected in term 2.
    fn elected() -> LogClock {
        let mut clock = clock();
        clock.time_applied(10 * SECOND);
        (0..=30).for_each(|beat| clock.heard(Term(1), 100 * SECOND + beat * 100 * MS));
        clock.log_ends_at(EntryId::new(Term(2), LogIndex(7)), 103 * SECOND);
        clock
    }

    #[test]
    fn new_leader_counts_the_time_since_the_last_entry() {
        let mut clock = elected();
        clock.start(Term(2), 103 * SECOND);
        clock.own_term_applied(Term(2), 10 * SECOND, 104 * SECOND);
        assert_eq!(clock.stamp(Term(2), 105 * SECOND), 15 * SECOND);
    }

    #[test]
    fn new_leader_counts_no_time_before_an_unstamped_command() {
        let mut clock = elected();
        assert_eq!(clock.stamp(Term(2), 103_020 * MS), Duration::ZERO);
        clock.log_ends_at(EntryId::new(Term(2), LogIndex(8)), 103_020 * MS);
        clock.own_term_applied(Term(2), 10 * SECOND, 103_050 * MS);
        assert_eq!(clock.stamp(Term(2), 103_050 * MS), 10_030 * MS);
    }

    #[test]
    fn early_ticks_are_frequent_only_after_a_disturbance() {
        let mut clock = clock();
        let due = Some(3600 * SECOND);
        clock.told(Duration::ZERO, due);
        clock.start(Term(1), Duration::ZERO);
        assert_eq!(clock.tick_at(Term(1)), Some(5 * SECOND));
        clock.disturbed(Term(1), Duration::ZERO);
        for (told_ms, tick_ms) in [(0, 100), (900, 1000), (20_000, 22_000), (90_000, 95_000)] {
            clock.told(told_ms * MS, due);
            assert_eq!(clock.tick_at(Term(1)), Some(tick_ms * MS));
        }
    }

    #[test]
    fn log_clock_of_a_new_leader_continues_from_the_last_stamp() {
        let mut clock = clock();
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
        let mut clock = clock();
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
        let mut clock = clock();
        let due = Some(30 * SECOND);
        let mut told = 10 * SECOND;
        let mut ticks = Vec::new();
        // Each leader leads for 6 seconds. A new leader knows only the log time that is in the log.
        for change in 1..=10_u32 {
            let term = Term(change.into());
            let begin = 100 * change * SECOND;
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
