//! Leadership transfer (diss. §3.10): on request, when the leader's disk is too slow, and when the
//! leader was removed.
//!
//! `Node::drain_transfer` tells the target to campaign.

use core::time::Duration;

use crate::leader::Leader;
use crate::node::RoleState;
use crate::{Effects, Message, Node, NodeId, TransferError};

/// A leader that still answers its callers waits at most this many election timeouts for its disk.
const STALL_TIMEOUTS_MAX: u32 = 5;

/// A removed leader waits at most this many election timeouts for its preferred successor. That voter may answer
/// heartbeats although its disk hangs, and the cluster accepts no proposal during the wait.
const SUCCESSOR_TIMEOUTS_MAX: u32 = 2;

/// A transfer in progress. The leader refuses proposals meanwhile, so that the target can catch up.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    /// When the leader gives up the transfer and accepts proposals again.
    pub(crate) deadline: Duration,
    /// Whether the target was told to campaign.
    is_told: bool,
}

impl Leader {
    pub(crate) fn transferring(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.to)
    }

    /// Whether the target of a transfer was told to campaign, and may still do so.
    pub(crate) fn has_told_successor(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.is_told)
    }

    pub(crate) fn end_late_transfer(&mut self, now: Duration) {
        if let Some(late) = self.transfer.take_if(|transfer| transfer.deadline <= now) {
            self.has_preferred_failed |= self.preferred_successor == Some(late.to);
        }
    }
}

impl Node {
    /// Starts to transfer leadership to `to`, or to the voter with the longest log if `to` is
    /// `None`. Returns the id of the target.
    ///
    /// During the transfer ([`Node::transferring`]) this node refuses proposals. It gives up the transfer
    /// after an election timeout, or if the target ceases to be a voter. This node then stays the leader and
    /// accepts proposals again.
    ///
    /// # Errors
    /// Returns an error if no transfer was started.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let now = self.now();
        let timeout = self.options.election_timeout;
        let RoleState::Leader(leader) = &self.role else {
            return Err(TransferError::NotLeader { leader: self.leader });
        };
        if let Some(to) = leader.transferring() {
            return Err(TransferError::InProgress { to });
        }
        if to == Some(self.options.id) {
            return Err(TransferError::LeadsAlready);
        }
        let to = self.best_successor(leader, to).ok_or(TransferError::NoCandidate)?;
        let transfer = Transfer { to, deadline: now.saturating_add(timeout), is_told: false };
        if let Some(leader) = self.leader_state() {
            leader.transfer = Some(transfer);
        }
        self.has_news = true;
        Ok(to)
    }

    /// Names the voter that takes over if a change of membership removes or demotes this leader. With `None`,
    /// the default in each term, the voter with the longest log takes over at once.
    ///
    /// Once the change is committed, the leader refuses proposals, and waits until the named voter has all
    /// entries. If that voter stops responding or needs more than two election timeouts, the voter with the
    /// longest log takes over instead.
    ///
    /// The named voter is also the first choice of a leader whose own disk is too slow. If that transfer times
    /// out, the leader turns to the voter with the longest log, until you name another voter.
    pub fn prefer_successor(&mut self, id: Option<NodeId>) {
        let Some(leader) = self.leader_state() else { return };
        if core::mem::replace(&mut leader.preferred_successor, id) != id {
            leader.has_preferred_failed = false;
            self.has_news = true;
        }
    }

    /// Returns the node that this leader is transferring leadership to.
    #[must_use]
    pub fn transferring(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(leader) => leader.transferring(),
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns the voter with the longest log among those that have responded to this leader within
    /// the last election timeout. If `wanted` is given, only that voter is considered.
    fn best_successor(&self, leader: &Leader, wanted: Option<NodeId>) -> Option<NodeId> {
        let heard_since = self.now().saturating_sub(self.options.election_timeout);
        let voters = self.configuration().voters();
        let candidates = leader.peers.iter().filter(|peer| {
            wanted.is_none_or(|wanted| wanted == peer.id)
                && peer.heard_at >= heard_since
                && voters.iter().any(|voter| peer.counts_as(voter))
        });
        candidates.max_by_key(|peer| peer.matched).map(|peer| peer.id)
    }

    /// Returns how long the outstanding write has been waiting for the disk.
    pub(crate) fn write_waits(&self) -> Duration {
        self.disk.busy_since().map_or(Duration::ZERO, |since| self.now().saturating_sub(since))
    }

    /// Transfers leadership if the leader's write takes longer than an election timeout and a peer
    /// has more durable entries than the leader.
    ///
    /// A transfer interrupts the callers, so a leader that still answers them gives its disk more time. It
    /// keeps half of `write_stall_max` for transfers, because stepping down interrupts the callers for longer.
    pub(crate) fn transfer_if_disk_is_stalled(&mut self) {
        let answers_callers = self.track_early_apply();
        let is_slow = self.write_waits() >= self.options.election_timeout;
        if let Some(leader) = self.leader_state() {
            leader.has_preferred_failed &= is_slow;
        }
        let timeouts = self.options.election_timeout.saturating_mul(STALL_TIMEOUTS_MAX);
        let wait_max = timeouts.min(self.options.write_stall_max / 2);
        if answers_callers && self.write_waits() < wait_max {
            return;
        }
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.transfer.is_some() || !is_slow {
            return;
        }
        let is_ahead =
            |id: &NodeId| leader.progress(*id).is_some_and(|it| it.matched > self.disk.durable());
        // A voter whose disk has stalled later than the leader's is ahead too, and still answers heartbeats.
        let preferred = leader.preferred_successor.filter(|_| !leader.has_preferred_failed);
        let choices = [preferred, None].into_iter();
        let best = choices.filter_map(|wanted| self.best_successor(leader, wanted)).find(is_ahead);
        if best.is_some() {
            // `best_successor` has just returned this peer, so the transfer cannot fail.
            let _ = self.transfer_leadership(best);
        }
    }

    /// Tells the target to campaign once the target has all entries of this leader's log. These entries
    /// include the configuration that made the target a voter. Without that configuration, the target would
    /// ignore the message.
    ///
    /// Ends the transfer if the target no longer counts as a voter: a change of membership has removed,
    /// demoted or replaced it, or it has forgotten entries.
    #[cold]
    pub(crate) fn drain_transfer(&mut self, effects: &mut Effects) {
        let last = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let to = transfer.to;
        let voters = self.configurations.latest().voters();
        let target = leader.peers.iter().find(|peer| peer.id == to);
        match target.filter(|peer| voters.iter().any(|voter| peer.counts_as(voter))) {
            None => leader.transfer = None,
            Some(peer) if peer.matched == last && !transfer.is_told => {
                transfer.is_told = true;
                self.tell_to_campaign(to, effects);
            }
            Some(_) => {}
        }
    }

    /// Steps down if this leader is no longer a voter (§6). It first waits until two entries are
    /// committed: the configuration in which it has no vote, and an entry of its own term. Then it
    /// tells its successor to campaign.
    #[cold]
    pub(crate) fn retire(&mut self, effects: &mut Effects) {
        let RoleState::Leader(leader) = &self.role else { return };
        if !self.is_removed_leader() {
            return;
        }
        let preferred = self.awaited_successor();
        let progress = preferred.and_then(|id| leader.progress(id));
        if progress.is_some_and(|peer| peer.matched < self.log.last().index) {
            return;
        }
        if let Some(successor) = preferred.or_else(|| self.best_successor(leader, None)) {
            self.tell_to_campaign(successor, effects);
        }
        self.stop_leading();
    }

    fn is_removed_leader(&self) -> bool {
        !self.configurations.has_vote()
            && self.configuration_is_committed()
            && self.own_term_is_committed()
    }

    /// Returns the preferred successor, if this leader only stays to hand over to it. The leader must then
    /// refuse proposals, because under steady load the successor would never have all entries.
    #[cold]
    pub(crate) fn awaited_successor(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let waited =
            self.options.heartbeat_interval.saturating_mul(leader.heartbeats_since_removal);
        let wait_max = self.options.election_timeout.saturating_mul(SUCCESSOR_TIMEOUTS_MAX);
        if !self.is_removed_leader() || waited >= wait_max {
            return None;
        }
        self.best_successor(leader, Some(leader.preferred_successor?))
    }

    pub(crate) fn count_heartbeat_since_removal(&mut self) {
        let is_removed = self.is_removed_leader();
        let Some(leader) = self.leader_state() else { return };
        let count = &mut leader.heartbeats_since_removal;
        *count = if is_removed { count.saturating_add(1) } else { 0 };
    }

    /// Tells `to` to campaign. The other nodes may then elect `to` although they still hear this
    /// leader. So this leader can hold no lease for the rest of its term.
    fn tell_to_campaign(&mut self, to: NodeId, effects: &mut Effects) {
        if let Some(leader) = self.leader_state() {
            leader.lease.is_over = true;
        }
        effects.messages.push(self.envelope(to, Message::TimeoutNow));
    }

    /// Starts an election at once, because the leader asks this node to.
    #[cold]
    pub(crate) fn receive_timeout_now(&mut self, from: NodeId) {
        if self.hear_leader(from) && self.is_electable() {
            self.campaign(true);
        }
    }
}
