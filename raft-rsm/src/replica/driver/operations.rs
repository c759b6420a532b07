//! The operations that an operator can request: membership changes, leadership transfers, and the
//! shutdown of the node. `new_voters.rs` checks the programs of new voters.

use std::time::Duration;

use raft_core::{ChangeFailed, Configuration, NodeId, Role};

use super::Driver;
use super::inquiry::Inquiry;
use super::new_voters::NewVoters;
use crate::error::{MembershipError, StopReason, TransferError, Uncertain};
use crate::membership::MembershipChange;
use crate::replica::responder::{ChangeCaller, TransferCaller};
use crate::status::has_member;
use crate::sync::lock;

/// The callers of the operations in progress. There is at most one operation of each kind.
pub(super) struct Operations {
    /// The membership change that has not begun, because the leader must first hear its nodes.
    pub(super) inquiry: Option<Inquiry>,
    /// The caller of the membership change, and its deadline.
    change: Option<(ChangeCaller, Duration)>,
    /// The check of the voters that the membership change adds, until the change ends.
    pub(super) new_voters: Option<NewVoters>,
    transfer: Option<Transfer>,
    /// The latest time at which the node stops. Set only while a leader that shuts down transfers
    /// its leadership.
    leaving_until: Option<Duration>,
}

/// A leadership transfer with its caller.
struct Transfer {
    caller: TransferCaller,
    to: NodeId,
    /// Whether the caller has chosen `to`. Otherwise any other leader is a success.
    is_chosen: bool,
    deadline: Duration,
}

impl Transfer {
    /// Answers the caller. `successor` is the leader if it is another node than this one.
    fn answer(self, successor: Option<NodeId>) {
        let Transfer { caller, to, is_chosen, deadline: _ } = self;
        let successor = successor.filter(|successor| !is_chosen || *successor == to);
        caller.answer(successor.ok_or(TransferError::TimedOut { to }));
    }
}

impl Operations {
    pub(super) fn new() -> Operations {
        Operations {
            inquiry: None,
            change: None,
            new_voters: None,
            transfer: None,
            leaving_until: None,
        }
    }

    /// Returns the time of the next deadline, or `Duration::MAX` without one.
    pub(super) fn next_deadline(&self) -> Duration {
        let inquiry = self.inquiry.as_ref().map(Inquiry::until);
        let change = self.change.as_ref().map(|(_, deadline)| *deadline);
        let transfer = self.transfer.as_ref().map(|transfer| transfer.deadline);
        let new_voters = self.new_voters.as_ref().and_then(NewVoters::next_deadline);
        let all = [inquiry, change, new_voters, transfer, self.leaving_until];
        all.into_iter().flatten().min().unwrap_or(Duration::MAX)
    }

    /// Tells all callers that the node has stopped.
    pub(super) fn stop(&mut self) {
        if let Some(inquiry) = self.inquiry.take() {
            inquiry.stop();
        }
        if let Some((caller, _)) = self.change.take() {
            caller.answer(Err(MembershipError::Maybe(Uncertain::Stopped)));
        }
        if let Some(transfer) = self.transfer.take() {
            transfer.caller.answer(Err(TransferError::Stopped));
        }
    }
}

impl Driver {
    /// Begins a change of membership. The caller gets an answer by `deadline`.
    pub(super) fn begin_change(
        &mut self,
        change: MembershipChange,
        caller: ChangeCaller,
        deadline: Duration,
    ) {
        let target = change.target(self.node.configuration());
        match self.node.change_membership_checked(&target) {
            Ok(()) => {
                self.node.hold_change(true);
                self.operations.new_voters = Some(NewVoters::default());
                self.operations.change = Some((caller, deadline));
            }
            Err(error) => caller.answer(Err(error.into())),
        }
    }

    /// Reports the result of a membership change to its caller.
    pub(super) fn membership_changed(&mut self, outcome: Result<Configuration, ChangeFailed>) {
        self.end_change(outcome.map_err(MembershipError::from));
    }

    pub(super) fn end_change(&mut self, outcome: Result<Configuration, MembershipError>) {
        self.operations.new_voters = None;
        match &outcome {
            Ok(configuration) => tracing::info!(
                node = %self.node.id(), members = ?configuration, "the membership has changed"
            ),
            Err(error) => {
                tracing::warn!(node = %self.node.id(), %error, "the membership has not changed");
            }
        }
        if let Some((caller, _)) = self.operations.change.take() {
            caller.answer(outcome);
        }
    }

    /// Reports that the cluster has removed this node. From then on, the node hears no leader.
    pub(super) fn report_removal(&mut self) {
        let node = &self.node;
        let is_member = has_member(node.configuration(), node.id(), node.incarnation());
        if self.was_member && !is_member && node.configuration_is_committed() {
            tracing::warn!(node = %node.id(), "the cluster has removed this node; stop it");
            self.was_member = false;
        }
        self.was_member |= is_member;
    }

    /// Reports the nodes that have started from an old copy of their disk, once for each case.
    pub(super) fn report_forgetful(&mut self) {
        if self.node.forgetful().eq(self.forgetful.iter().copied()) {
            return;
        }
        let before = std::mem::replace(&mut self.forgetful, self.node.forgetful().collect());
        for member in self.forgetful.iter().filter(|member| !before.contains(member)) {
            tracing::error!(
                node = %self.node.id(), %member,
                "a member has forgotten entries that it had acknowledged, probably because it runs \
                 on an old copy of its disk; it does not count or vote until the other voters have \
                 readmitted it"
            );
            self.parts.status.change(|status| {
                status.forgetful.retain(|id| id != member && status.configuration.contains(*id));
                status.forgetful.push(*member);
                false
            });
        }
        if before == [self.node.id()] {
            tracing::info!(node = %self.node.id(), "readmitted: the node has its entries again");
        }
    }

    pub(super) fn transfer_leadership(&mut self, to: Option<NodeId>, caller: TransferCaller) {
        let is_chosen = to.is_some();
        match self.node.transfer_leadership(to) {
            Ok(to) => {
                let deadline = self.deadline();
                let transfer = Transfer { caller, to, is_chosen, deadline };
                let before = self.operations.transfer.replace(transfer);
                // The core accepts a transfer only if no other one is in progress. So an earlier
                // transfer that is still stored here has just failed, and its caller has no answer
                // yet.
                if let Some(before) = before {
                    before.answer(None);
                }
            }
            Err(error) => caller.answer(Err(error.into())),
        }
    }

    /// Shuts the node down. A leader first transfers its leadership, for at most one election
    /// timeout, and keeps answering callers during this time.
    pub(super) fn shut_down(&mut self) -> Result<(), StopReason> {
        if self.operations.leaving_until.is_some() {
            return Ok(());
        }
        self.propose_all();
        if self.node.transferring().is_none() && self.node.transfer_leadership(None).is_err() {
            return Err(StopReason::Shutdown);
        }
        let until = self.now.saturating_add(self.options.core.election_timeout);
        self.operations.leaving_until = Some(until);
        Ok(())
    }

    /// Answers the callers of operations that have ended or timed out. If the node is shutting
    /// down, returns [`StopReason::Shutdown`] as soon as the node may stop.
    pub(super) fn settle_operations(&mut self) -> Result<(), StopReason> {
        let now = self.now;
        if let Some((caller, _)) = self.operations.change.take_if(|(_, deadline)| *deadline <= now)
        {
            caller.answer(Err(MembershipError::Maybe(Uncertain::TimedOut)));
        }
        let (leads, leader) = (self.node.role() == Role::Leader, self.node.leader());
        let (id, transferring) = (self.node.id(), self.node.transferring());
        let ended = self.operations.transfer.take_if(|transfer| {
            (leads && transferring.is_none())
                || leader.is_some_and(|leader| leader != id)
                || transfer.deadline <= now
        });
        let votes = |to| {
            self.node.configuration().voters().iter().any(|voter| voter.id == to)
                && self.node.forgetful().all(|forgetful| forgetful != to)
        };
        match ended {
            Some(ended) if leads && !votes(ended.to) => {
                ended.caller.answer(Err(TransferError::NoCandidate));
            }
            Some(ended) => ended.answer(leader.filter(|leader| *leader != id)),
            None => {}
        }
        let Some(until) = self.operations.leaving_until else { return Ok(()) };
        let handed_over = !leads && self.waiters.len() + lock(&self.handed_out).len() == 0;
        match until <= now || handed_over || (leads && transferring.is_none()) {
            true => Err(StopReason::Shutdown),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::oneshot;

    use super::*;
    use crate::replica::responder::Responder;

    #[test]
    fn transfer_succeeds_only_if_the_chosen_node_leads() {
        let answer = |is_chosen, successor: u64| {
            let (sender, receiver) = oneshot::channel();
            let (caller, to, deadline) = (Responder::Local(sender), NodeId(2), Duration::ZERO);
            Transfer { caller, to, is_chosen, deadline }.answer(Some(NodeId(successor)));
            receiver.now_or_never().expect("answered").expect("answered")
        };
        assert_eq!(answer(true, 2), Ok(NodeId(2)));
        assert_eq!(answer(true, 3), Err(TransferError::TimedOut { to: NodeId(2) }));
        assert_eq!(answer(false, 3), Ok(NodeId(3)));
    }
}
