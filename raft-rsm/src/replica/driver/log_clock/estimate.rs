//! Estimates the current log time on any node: the time of the last applied entry, plus the time
//! for which the cluster has had a leader since that entry reached this node.
//!
//! Invariant: the estimate is never too great, because a new leader continues from it. Suppose that a command
//! grants a lock for 10 s of log time. A new leader whose estimate is 3 s ahead would end the lock after 7 s,
//! while its holder still relies on it.
//!
//! The leader stamps an entry with the log time when it proposes the entry. This node begins to count only
//! later, when the entry arrives. So the node never adds more time to the stamp than has really passed.
//!
//! To keep the invariant, each entry with a time replaces the estimate, even if the estimate becomes smaller.
//! The entry may come from a leader whose log time is behind this node's estimate. The deadlines that the entry
//! sets count from that leader's time, so the greater estimate would end them early.

use std::time::Duration;

use raft_core::{EntryId, Term};

#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// The estimated log time at `contact`.
    time: Duration,
    /// How long the cluster had a leader between the last change to the log and `contact`.
    since_append: Duration,
    /// The last entry of the log.
    last: EntryId,
    /// The latest time at which the cluster is known to have had a leader. `None` before the first call of
    /// `heard`.
    contact: Option<Contact>,
    /// If a leader falls silent and is not heard again, at most this much of the silence counts as log time.
    /// A leader sends nothing between two heartbeats, so it may have led for this long after its last
    /// message.
    heartbeat_interval: Duration,
    /// If a leader falls silent and is then heard again, at most this much of the silence counts as log time.
    /// A longer gap does not count in full: this process may have been paused, and the message may be an old
    /// one from a leader that has failed since.
    election_timeout: Duration,
}

#[derive(Copy, Clone, Debug)]
struct Contact {
    term: Term,
    /// The time on the runtime's clock.
    at: Duration,
}

impl Estimate {
    pub(super) fn new(options: &raft_core::Options) -> Estimate {
        Estimate {
            heartbeat_interval: options.heartbeat_interval,
            election_timeout: options.election_timeout,
            ..Estimate::default()
        }
    }

    pub(super) fn time(&self, now: Duration) -> Duration {
        self.time.saturating_add(self.silence(now).min(self.heartbeat_interval))
    }

    /// Records a message which shows that `term` has a leader. On a follower, this is a message from the
    /// leader. On the leader, it is a response from a follower.
    pub(super) fn heard(&mut self, term: Term, now: Duration) {
        let is_same = self.contact.is_some_and(|contact| contact.term == term);
        let silence_max = if is_same { self.election_timeout } else { self.heartbeat_interval };
        self.count(self.silence(now).min(silence_max));
        self.contact = Some(Contact { term, at: now });
    }

    /// Like [`Estimate::heard`], but the whole time since `contact` counts as log time. The group was asleep,
    /// so its leader was not expected to send heartbeats.
    #[cfg(feature = "hosts")]
    pub(super) fn led_until(&mut self, term: Term, at: Duration) {
        if self.contact.is_some_and(|contact| contact.term == term && contact.at < at) {
            self.count(self.silence(at));
            self.contact = Some(Contact { term, at });
        }
    }

    /// Records the last entry of the log. Call this before [`Estimate::applied`].
    pub(super) fn log_ends_at(&mut self, last: EntryId, now: Duration) {
        if last != self.last {
            self.time = self.time(now);
            self.since_append = Duration::ZERO;
            self.last = last;
            self.contact = self.contact.map(|contact| Contact { at: now, ..contact });
        }
    }

    /// Replaces the estimate with `time`, the log time of an applied entry, plus `since_append`.
    pub(super) fn applied(&mut self, time: Duration) {
        self.time = time.saturating_add(self.since_append);
    }

    fn count(&mut self, passed: Duration) {
        self.time = self.time.saturating_add(passed);
        self.since_append = self.since_append.saturating_add(passed);
    }

    fn silence(&self, now: Duration) -> Duration {
        self.contact.map_or(Duration::ZERO, |contact| now.saturating_sub(contact.at))
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{LogIndex, NodeId};

    use super::*;
    use crate::replica::driver::fixtures::{MS, SECOND};

    /// An entry with the log time 10 s arrives at 100 s. Its leader is heard until 103 s.
    fn after_three_seconds() -> Estimate {
        let mut estimate = Estimate::new(&raft_core::Options::new(NodeId(1)));
        estimate.heard(Term(1), 100 * SECOND);
        estimate.log_ends_at(EntryId::new(Term(1), LogIndex(5)), 100 * SECOND);
        for beat in 1..=15 {
            estimate.heard(Term(1), 100 * SECOND + beat * 200 * MS);
            if beat == 2 {
                estimate.applied(10 * SECOND);
            }
        }
        estimate
    }

    #[test]
    fn estimate_counts_from_the_arrival_of_the_entry() {
        assert_eq!(after_three_seconds().time(103_050 * MS), 13_050 * MS);
    }

    #[test]
    fn estimate_stands_still_without_a_leader() {
        let mut estimate = after_three_seconds();
        assert_eq!(estimate.time(500 * SECOND), 13_100 * MS);
        estimate.heard(Term(2), 500 * SECOND);
        assert_eq!(estimate.time(500 * SECOND), 13_100 * MS);
        // This process was paused, and then reads an old message.
        estimate.heard(Term(2), 900 * SECOND);
        assert_eq!(estimate.time(900 * SECOND), 13_600 * MS);
    }

    #[test]
    fn estimate_goes_back_to_a_leader_that_has_lost_time() {
        let mut estimate = after_three_seconds();
        estimate.log_ends_at(EntryId::new(Term(2), LogIndex(7)), 103_400 * MS);
        estimate.heard(Term(1), 103_450 * MS);
        estimate.applied(10 * SECOND);
        assert_eq!(estimate.time(103_450 * MS), 10_050 * MS);
    }
}
