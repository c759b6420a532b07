//! The canonical form of a node, for the model checker in `raft-model`. It exists only with the
//! feature `model`, and is not part of the public interface.
//!
//! Two nodes with the same hash behave the same from then on, as long as the checker decides when
//! time passes. The hash leaves out state that has no effect:
//!
//! - *The time.* The checker's clock moves only when the checker lets a node time out. The clock then jumps
//!   to the time that the node waits for. So the hash must only show which deadlines have
//!   passed. All other deadlines are set to the same distance from the current time.
//! - *The random number generators.* One draws the number of a leader's first heartbeat round, but
//!   within a term only the distance between rounds matters. The other draws the election timeouts,
//!   but here the checker decides when a node times out. That generator also decides whether a
//!   learner that may have to lead starts an election when its timer expires. Here such a learner
//!   always starts one, because a skipped election has the same effect as a timer that expires
//!   later.
//! - *The ids of writes and fetches*, which only assign an answer to its request, *the counters*,
//!   which the protocol does not read, and *the options*, which do not change.
//! - *State that only the limits use*: how the log is divided into runs, and which messages are in
//!   flight. It has no effect as long as no limit is reached.
//! - *The measured round trips*, which decide when rounds for reads overlap. Here a waiting read
//!   gets an overlapping round when the checker lets the leader's time pass.
//!
//! The remaining state of reads, leases and requested leadership transfers has no canonical form. It is
//! hashed as it is.

use core::hash::{Hash, Hasher};
use core::time::Duration;

use crate::node::RoleState;
use crate::random::Random;
use crate::{Node, TermRuns};

/// The time of every node after [`Node::canonicalize`]. It is large enough that computing an earlier time,
/// such as `NOW - interval`, does not underflow.
const NOW: Duration = Duration::from_hours(1);

/// A seed for which the first random number is a multiple of [`Node::LEARNER_ONE_IN`]. With it, a
/// learner never skips an election that it may start (see `Node::is_needed`).
const CAMPAIGNS: u64 = 6;

impl Node {
    /// Replaces state that has no effect by fixed values (see the documentation of this module), so that
    /// nodes can be compared by their hashes. `disks_forget` tells whether the checker may restart a node
    /// from an old copy of its disk. If not, the state that detects such a copy is replaced too.
    #[doc(hidden)]
    pub fn canonicalize(&mut self, disks_forget: bool) {
        let silence = self.options.election_timeout;
        let heard = self.hears_until();
        let before = self.now();
        self.clock = Some(NOW);
        self.random = Random::new(CAMPAIGNS);
        self.first_numbers = Random::new(0);
        self.leader_heard_until = heard.map_or(Duration::ZERO, |_| NOW + silence);
        // The timeout is longer than the time for which a leader counts as alive. So the checker can advance
        // the clock past `leader_heard_until` without making this node start an election.
        self.election_timeout = silence + silence / 2;
        self.election_deadline = NOW + self.election_timeout;
        if !disks_forget {
            self.follower.counted = crate::LogIndex::ZERO;
        }
        let interval = self.options.heartbeat_interval;
        let has_lease = self.options.lease.is_some();
        let mut fetches = self.applying.awaits_fetch();
        match &mut self.role {
            RoleState::Follower => {}
            RoleState::PreCandidate(votes) | RoleState::Candidate(votes) => {
                votes.canonicalize();
                // It does not matter when the node repeats a vote request, because the content is
                // the same.
                votes.ask_again_at = self.election_deadline;
                let is_recent = before < votes.since.saturating_add(interval);
                votes.since = if is_recent { NOW } else { NOW - interval };
            }
            RoleState::Leader(leader) => {
                leader.heartbeat_due = NOW + interval;
                leader.reads.canonicalize(NOW);
                let may_forget_rounds = !has_lease && leader.reads.is_empty();
                if let Some(change) = &mut leader.change {
                    change.canonicalize(NOW);
                }
                for peer in &mut leader.peers {
                    peer.canonicalize(NOW, may_forget_rounds);
                    if !disks_forget {
                        peer.trust = crate::loss::Trust::Intact;
                    }
                    fetches |= peer.awaits_fetch();
                }
            }
        }
        self.disk.canonicalize(NOW);
        if !fetches {
            self.next_fetch = 1;
        }
    }

    /// Returns the time until which this node considers its leader alive. Returns `None` if that
    /// time has passed, or if it has no effect with these options.
    #[doc(hidden)]
    #[must_use]
    pub fn hears_until(&self) -> Option<Duration> {
        let options = &self.options;
        let matters = options.pre_vote || options.check_quorum || options.lease.is_some();
        Some(self.leader_heard_until).filter(|until| matters && *until > self.now())
    }

    /// Returns the time of the last tick.
    #[doc(hidden)]
    #[must_use]
    pub fn time(&self) -> Duration {
        self.now()
    }

    /// Returns the terms of the log.
    #[doc(hidden)]
    #[must_use]
    pub fn terms(&self) -> &TermRuns {
        self.log.terms()
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Every field is named, so that a new field requires a decision whether it has an effect.
        let Node {
            options: _,
            incarnation,
            configurations,
            random: _,
            first_numbers: _,
            clock,
            clock_counts_suspension: _,
            early_apply: _,
            term,
            vote,
            log,
            last_before_damage,
            memory,
            vote_limits,
            commit,
            snapshot,
            disk,
            applying,
            role,
            leader,
            leader_heard_until,
            election_deadline,
            election_timeout,
            follower,
            answers,
            next_fetch,
            reads,
            reads_done,
            change_done,
            counters: _,
            stopped,
            has_news,
        } = self;
        (incarnation, configurations, clock, term, vote, log, commit, snapshot).hash(state);
        (disk, applying, role, leader, leader_heard_until, election_deadline).hash(state);
        (election_timeout, follower, answers, next_fetch, reads, reads_done).hash(state);
        (last_before_damage, memory, vote_limits, change_done, stopped, has_news).hash(state);
    }
}
