//! Decides into which entries a leader writes the date, which is the time on its wall clock.
//!
//! Most entries have no date. For such an entry, the replicas take the latest date in the log, and add the
//! log time that has passed since that date was written. This result can be wrong, because the log time
//! stands still without a leader, and a wall clock can be set. So a leader writes its date into its first
//! entry of the term. It writes the date again whenever the date that the replicas would compute differs from
//! its own wall clock. A node with a wrong clock therefore causes a wrong date only while that node leads.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core::Term;

/// The wall clock is read again after this time.
const READ_AGAIN: Duration = Duration::from_millis(100);

/// The maximum difference between the date that the replicas compute and the leader's wall clock.
const ERROR_MAX: Duration = Duration::from_millis(50);

/// A leader's view of the date. A date is a `Duration` since 1970.
#[derive(Default)]
pub(super) struct DateClock {
    /// The latest reading of the wall clock, and the time that the runtime's clock showed at that moment.
    read: Option<(Duration, Duration)>,
    /// The latest entry into which this node has written a date.
    told: Option<Dated>,
}

#[derive(Copy, Clone)]
pub(super) struct Dated {
    term: Term,
    log_time: Duration,
    pub(super) date: Duration,
}

impl DateClock {
    #[inline]
    pub(super) fn follow(&mut self, now: Duration, wall_time: impl FnOnce() -> SystemTime) {
        if self.read.is_none_or(|(_, at)| now.saturating_sub(at) >= READ_AGAIN) {
            self.read = Some((wall_time().duration_since(UNIX_EPOCH).unwrap_or_default(), now));
        }
    }

    /// Returns the latest reading of the wall clock.
    pub(super) fn latest(&self) -> Option<Duration> {
        self.read.map(|(date, _)| date)
    }

    /// Returns the date to write into an entry with this log time. Returns `None` if the entry needs no date,
    /// because the replicas would compute nearly the same one.
    #[inline]
    pub(super) fn correction(
        &self,
        term: Term,
        log_time: Duration,
        now: Duration,
    ) -> Option<Dated> {
        let (read, at) = self.read?;
        let date = read.saturating_add(now.saturating_sub(at));
        let is_right = |told: Dated| {
            let computed = told.date.saturating_add(log_time.saturating_sub(told.log_time));
            told.term == term && computed.abs_diff(date) <= ERROR_MAX
        };
        (!self.told.is_some_and(is_right)).then_some(Dated { term, log_time, date })
    }

    /// Records that an entry with this date was appended to the log.
    pub(super) fn told(&mut self, dated: Dated) {
        self.told = Some(dated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_a_date_in_a_new_term_and_after_a_jump() {
        let mut clock = DateClock::default();
        let mut date_of_entry = |term, seconds, wall_seconds| {
            let now = Duration::from_secs(seconds);
            clock.follow(now, || UNIX_EPOCH + Duration::from_secs(wall_seconds));
            let dated = clock.correction(Term(term), now, now)?;
            clock.told(dated);
            Some(dated.date.as_secs())
        };
        assert_eq!(date_of_entry(1, 0, 9000), Some(9000));
        assert_eq!(date_of_entry(1, 5, 9005), None);
        assert_eq!(date_of_entry(1, 6, 1006), Some(1006));
        assert_eq!(date_of_entry(2, 7, 1007), Some(1007));
    }
}
