//! The contact with the leader, and the change to a new term.
//!
//! A node that has heard from its leader recently does not help to elect another one.

use core::time::Duration;

use crate::node::{Follower, RoleState};
use crate::{Node, NodeId, Term};

impl Node {
    /// Whether this node leads, or has heard a leader within the last `Options::election_timeout`.
    pub(super) fn hears_a_leader(&self) -> bool {
        match self.role {
            RoleState::Leader(_) => true,
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.now() < self.leader_heard_until || self.may_have_promised()
            }
        }
    }

    /// Whether this node may have promised a leader with a lease, before a restart, not to vote. True only
    /// before the first tick, when the node has no clock to tell when such a promise ends.
    fn may_have_promised(&self) -> bool {
        let never_ran = self.term == Term(0);
        self.clock.is_none() && self.options.lease.is_some() && !never_ran
    }

    /// Keeps the promises that this node may have made to a leader before a restart. For an
    /// election timeout after the first tick, the node grants no vote, except in a leadership
    /// transfer. This is enough because no lease lasts longer than an election timeout (diss. §6.4.1).
    pub(crate) fn honour_former_leases(&mut self) {
        let never_ran = self.term == Term(0);
        if self.options.lease.is_some() && !never_ran && !self.has_no_other_leader() {
            self.leader_heard_until = self.now().saturating_add(self.options.election_timeout);
            self.election_deadline = self.election_deadline.max(self.leader_heard_until);
        }
    }

    /// Starts a pre-vote at once, because the connection to the leader's process has closed and the
    /// leader has probably failed. The pre-vote fails as long as other nodes hear the leader. With
    /// leases, the node first waits until the leader's lease has ended.
    pub(crate) fn leader_disconnected(&mut self) {
        if !self.options.pre_vote {
            // Without pre-votes, an election would depose a leader that is still alive.
            return;
        }
        self.leader = None;
        if self.options.lease.is_none() {
            self.leader_heard_until = self.now();
        }
        self.election_deadline = self.leader_heard_until.max(self.now());
        if self.election_deadline <= self.now() && self.is_electable() {
            self.pre_campaign();
        }
    }

    /// Enters a later term, and resets the state that belongs to the previous one.
    #[cold]
    pub(crate) fn enter_term(&mut self, term: Term) {
        debug_assert!(term > self.term, "terms only grow (§5.1)");
        self.term = term;
        self.vote = None;
        self.leader = None;
        if self.options.lease.is_none() {
            self.leader_heard_until = Duration::ZERO;
        }
        // Every later leader's log contains the committed entries (§5.4.3). So this node's log is
        // known to match the next leader's up to the commit index.
        self.follower =
            Follower { verified: self.commit, claimed: self.commit, ..Follower::default() };
        self.stop_leading();
    }

    /// Becomes a follower in the current term.
    pub(crate) fn stop_leading(&mut self) {
        let role = core::mem::replace(&mut self.role, RoleState::Follower);
        if let RoleState::Leader(leader) = role {
            self.leader = None;
            self.reset_election_timer();
            self.lead_lost(leader);
        }
    }

    /// Follows the sender of a leader's message, and restarts the election timer. Returns `false`
    /// if another node leads the current term. The caller must then ignore the message.
    #[inline]
    pub(crate) fn hear_leader(&mut self, from: NodeId) -> bool {
        let follows = matches!(self.role, RoleState::Follower) && self.leader == Some(from);
        if !follows && !self.follow(from) {
            return false;
        }
        let now = self.now();
        self.leader_heard_until = now.saturating_add(self.options.election_timeout);
        self.election_deadline = now.saturating_add(self.election_timeout);
        true
    }

    /// Follows `from`, unless another node leads the current term.
    #[cold]
    fn follow(&mut self, from: NodeId) -> bool {
        let leads = matches!(self.role, RoleState::Leader(_));
        if leads || self.leader.is_some_and(|leader| leader != from) {
            // Election safety (§5.2) has been violated. The node ignores the second leader.
            self.counters.second_leader += 1;
            return false;
        }
        self.role = RoleState::Follower;
        self.leader = Some(from);
        if self.election_timeout.is_zero() {
            self.reset_election_timer();
        }
        true
    }
}
