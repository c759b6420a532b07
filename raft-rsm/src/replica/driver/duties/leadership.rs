//! Transfers the leadership, for a caller or because the node shuts down.

use std::time::Duration;

use raft_core::NodeId;

use super::NEVER;
use super::identity_check::votes_alone;
use crate::error::{StopReason, TransferError};
use crate::replica::driver::callers::Callers;
use crate::replica::driver::peer_message::PeerMessage;
use crate::replica::driver::state::State;
use crate::replica::responder::TransferCaller;

#[derive(Default)]
pub(super) struct LeadershipTransfer {
    /// The transfer that a caller has requested.
    transfer: Option<Transfer>,
    /// The latest time at which the node stops. Set only during a shutdown.
    leaving_until: Option<Duration>,
}

struct Transfer {
    to: NodeId,
    /// Whether the caller has chosen the target `to`. If not, the transfer counts as a success as soon as any
    /// node other than this one leads.
    is_chosen: bool,
}

impl Transfer {
    /// `successor` is the current leader. It is `None` if no leader is known, or if this node leads.
    fn result(&self, successor: Option<NodeId>) -> Result<NodeId, TransferError> {
        let successor = successor.filter(|successor| !self.is_chosen || *successor == self.to);
        successor.ok_or(TransferError::TimedOut { to: self.to })
    }
}

impl LeadershipTransfer {
    /// Begins a transfer for a caller. `able` holds the voters that can serve, the best one first.
    pub(super) fn transfer(
        &mut self,
        chosen: Option<NodeId>,
        able: &[NodeId],
        caller: TransferCaller,
        state: &mut State,
        callers: &mut Callers,
    ) {
        let targets = able.iter().copied().filter(|id| chosen.is_none_or(|chosen| chosen == *id));
        let begun = match chosen {
            Some(own) if own == state.node.id() => state.node.transfer_leadership(chosen),
            Some(_) | None => begin(targets, state),
        };
        let to = match begun {
            Ok(to) => to,
            Err(error) => return caller.answer(Err(error.into())),
        };
        // The core runs only one transfer at a time, and has just accepted this one. So an earlier transfer
        // that is still in `self.transfer` must have failed.
        if let Some(earlier) = self.transfer.replace(Transfer { to, is_chosen: chosen.is_some() }) {
            callers.transfer_ended(earlier.result(None));
        }
        callers.add_transfer(caller, to, state);
        // `Chosen` tells the new leader to ignore priorities for a while, so that it does not pass the
        // leadership on at once. The message is sent even if no follower has offered to take over: a voter
        // with a priority may be down now, and make an offer when it returns.
        state.send(to, PeerMessage::Chosen);
    }

    /// Begins the shutdown. A leader first transfers its leadership to one of `successors`, for at most one
    /// election timeout, and keeps answering callers during this time. A node that has applied entries early
    /// also uses this time to write them to its disk. The only voter answers the commands in its log itself.
    /// A former leader answers the commands that it has accepted. A node with none of these tasks stops at once.
    pub(super) fn shut_down(
        &mut self,
        successors: &[NodeId],
        state: &mut State,
        callers: &Callers,
    ) -> Result<(), StopReason> {
        if self.leaving_until.is_some() {
            return Ok(());
        }
        let transfers =
            state.node.transferring().is_some() || begin(successors.iter().copied(), state).is_ok();
        let owes_answers = !state.leads() && callers.wait_for_entries();
        let wait = if answers_alone(state, callers) {
            state.options.shutdown_timeout
        } else if transfers || owes_answers || state.is_ahead_of_disk() {
            state.election_timeout()
        } else {
            return Err(StopReason::Shutdown);
        };
        self.leaving_until = Some(state.after(wait));
        Ok(())
    }

    pub(super) fn shuts_down(&self) -> bool {
        self.leaving_until.is_some()
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.leaving_until.unwrap_or(NEVER)
    }

    /// Answers the caller of a transfer that has ended. Returns [`StopReason::Shutdown`] if the node is
    /// shutting down and may stop now. The driver calls this after the round, so that the status already
    /// shows the new leader when the caller gets its answer.
    pub(super) fn settle(
        &mut self,
        state: &State,
        callers: &mut Callers,
    ) -> Result<(), StopReason> {
        let node = &state.node;
        let successor = node.leader().filter(|leader| *leader != node.id());
        let has_ended = |_: &mut Transfer| has_failed(state) || successor.is_some();
        if let Some(ended) = self.transfer.take_if(has_ended) {
            let votes = node.configuration().voters().iter().any(|voter| voter.id == ended.to)
                && node.forgetful().all(|forgetful| forgetful != ended.to);
            callers.transfer_ended(match state.leads() && !votes {
                true => Err(TransferError::NoCandidate),
                false => ended.result(successor),
            });
        }
        let Some(until) = self.leaving_until else { return Ok(()) };
        let has_handed_over = !state.leads() && !callers.wait_for_entries();
        let has_no_successor = has_failed(state) && !answers_alone(state, callers);
        let is_done = (has_handed_over || has_no_successor) && !state.is_ahead_of_disk();
        if until <= state.now && state.is_ahead_of_disk() {
            tracing::warn!(node = %node.id(), "the disk is too slow: only other nodes have the latest commands");
        }
        match until <= state.now || is_done {
            true => Err(StopReason::Shutdown),
            false => Ok(()),
        }
    }
}

/// Begins a transfer to the first of `targets` that has answered lately.
fn begin(
    mut targets: impl Iterator<Item = NodeId>,
    state: &mut State,
) -> Result<NodeId, raft_core::TransferError> {
    if !state.leads() {
        return Err(raft_core::TransferError::NotLeader { leader: state.node.leader() });
    }
    if let Some(to) = state.node.transferring() {
        return Err(raft_core::TransferError::InProgress { to });
    }
    let begun = targets.find_map(|to| state.node.transfer_leadership(Some(to)).ok());
    begun.ok_or(raft_core::TransferError::NoCandidate)
}

/// Whether this node leads as the only voter, and callers wait for entries in its log.
fn answers_alone(state: &State, callers: &Callers) -> bool {
    state.leads()
        && votes_alone(state.node.configuration(), state.node.id())
        && callers.wait_for_entries()
}

/// Whether the node still leads, and the core has given up the transfer.
fn has_failed(state: &State) -> bool {
    state.leads() && state.node.transferring().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;
    use crate::replica::responder::Proposer;

    #[test]
    fn transfer_succeeds_only_if_the_chosen_node_leads() {
        let answer = |is_chosen, successor: u64| {
            Transfer { to: NodeId(2), is_chosen }.result(Some(NodeId(successor)))
        };
        assert_eq!(answer(true, 2), Ok(NodeId(2)));
        assert_eq!(answer(true, 3), Err(TransferError::TimedOut { to: NodeId(2) }));
        assert_eq!(answer(false, 3), Ok(NodeId(3)));
    }

    #[test]
    fn leader_without_priorities_tells_the_chosen_node() {
        let mut state = leader();
        let (caller, _receipt) = caller();
        let mut leadership = LeadershipTransfer::default();
        let mut callers = Callers::default();
        leadership.transfer(Some(NodeId(3)), &[NodeId(3)], caller, &mut state, &mut callers);
        assert_eq!(sent(&mut state), [(3, PeerMessage::Chosen)]);
    }

    /// A host stops a removed leader at once, and an operator stops a leader right after its transfer.
    #[test]
    fn former_leader_stops_after_it_has_answered_its_commands() {
        let (mut state, mut others) = leader_with_followers();
        let mut callers = Callers::default();
        let (caller, _receipt) = caller();
        callers.add_proposal(state.node.last(), Proposer::Command(caller), &state);
        state.node.transfer_leadership(Some(NodeId(3))).unwrap();
        exchange(&mut state, &mut others);
        assert!(!state.leads());
        let mut leadership = LeadershipTransfer::default();
        assert_eq!(leadership.shut_down(&[], &mut state, &callers), Ok(()));
        assert_eq!(leadership.settle(&state, &mut callers), Ok(()));
        assert_eq!(leadership.settle(&state, &mut Callers::default()), Err(StopReason::Shutdown));
    }

    #[test]
    fn leader_stops_after_the_handover_and_a_follower_at_once() {
        assert_eq!(
            LeadershipTransfer::default().shut_down(&[], &mut follower(), &Callers::default()),
            Err(StopReason::Shutdown)
        );
        let (mut state, mut others) = leader_with_followers();
        let mut leadership = LeadershipTransfer::default();
        let mut callers = Callers::default();
        let (caller, mut receipt) = caller();
        leadership.transfer(Some(NodeId(3)), &[2, 3].map(NodeId), caller, &mut state, &mut callers);
        assert_eq!(leadership.shut_down(&[], &mut state, &callers), Ok(()));
        assert_eq!(leadership.next_deadline(), state.after(state.election_timeout()));
        assert_eq!(leadership.settle(&state, &mut callers), Ok(()));
        exchange(&mut state, &mut others);
        assert_eq!(leadership.settle(&state, &mut callers), Err(StopReason::Shutdown));
        assert_eq!(receipt.result(), Some(Ok(NodeId(3))));
    }
}
