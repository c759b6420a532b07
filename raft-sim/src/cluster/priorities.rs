//! Draws the priorities of the nodes, and checks that the leadership settles on a preferred voter
//! after the faults.

use raft_rsm::Status;
use raft_rsm::raft_core::{Member, NodeId};

use super::AnyCluster;
use crate::event::{Event, TransferReason};
use crate::report::{HAND_OVER, WITNESS_HAND_OVER};
use crate::sync::lock;

/// The share of the runs with priorities.
const SHARE: f64 = 0.25;

/// The chance that a node restarts with a newly drawn priority.
const CHANGE_CHANCE: f64 = 0.25;

/// The number of election timeouts within which the leadership must settle. A leader that the operator has
/// chosen keeps its role for 120 timeouts. Each hand-over to a voter with a higher priority then takes at
/// most 194 timeouts. There are three priorities, so two hand-overs can follow each other. This limit covers
/// the sum, 120 + 2 * 194 = 508 timeouts.
const SETTLED_WITHIN_TIMEOUTS: u32 = 600;

/// For how many election timeouts the leader must keep its role once the leadership has settled. The wait
/// must be long enough to reveal a needless hand-over, so it is twice the time that a first hand-over would
/// take.
const STAYS_TIMEOUTS: u32 = 16;

#[derive(Default)]
pub(super) struct Priorities {
    are_drawn: bool,
    /// The number of transfers that leaders have begun, for any reason.
    transfers: u64,
}

impl AnyCluster {
    /// In some runs, lets the nodes draw priorities at their starts, unless the plan already sets priorities.
    pub(crate) fn draw_priorities(&self) {
        let are_drawn = self.shared.random.fork("priorities").chance(SHARE);
        lock(&self.shared.priorities).are_drawn = are_drawn && !self.has_priorities();
    }

    /// Sets the priority of a node that is about to start.
    pub(super) fn draw_priority(&self, id: NodeId) {
        if lock(&self.shared.priorities).are_drawn
            && self.life(id).is_none()
            && !self.is_witness(id)
        {
            let mut random = self.random_of(id, "priority");
            if self.lives(id) == 0 || random.chance(CHANGE_CHANCE) {
                let priority = *random.choose(&[0, 0, 1, u32::MAX]);
                self.set_up(id, |setup| setup.options.priority = priority);
            }
        }
    }

    /// Reports the start of a leadership transfer. The status does not show the reason. So the transfer
    /// counts as a hand-over by priority if the operator did not ask for it, and the target has a higher
    /// priority than the leader.
    pub(super) fn emit_transfer(&self, leader: &Status, to: NodeId, was_asked: bool) {
        lock(&self.shared.priorities).transfers += 1;
        let node = leader.id;
        let priority = self.nodes().get(&to).map_or(0, |target| target.setup.options.priority);
        if leader.is_witness() {
            self.emit_fault(WITNESS_HAND_OVER, format!("node {node} to node {to}"));
        } else if !was_asked && priority > leader.priority {
            self.emit_fault(HAND_OVER, format!("node {node} to node {to}"));
        } else {
            let why = if was_asked { TransferReason::Asked } else { TransferReason::SickDisk };
            self.emit(Event::HandingOver { node, to, why });
        }
    }

    /// Waits until a voter with the highest priority is the leader and keeps that role. Call it after all
    /// faults have ended. The priorities no longer change from then on.
    pub(crate) async fn settle_leadership(&self) {
        lock(&self.shared.priorities).are_drawn = false;
        if !self.has_priorities() {
            return;
        }
        let timeouts =
            self.ids().into_iter().map(|id| self.nodes()[&id].setup.options.core.election_timeout);
        let timeout = timeouts.max().unwrap_or_default();
        let until = self.now() + timeout * SETTLED_WITHIN_TIMEOUTS;
        let problem = loop {
            if self.now() >= until {
                break "the leadership does not settle on a voter with the highest priority"
                    .to_owned();
            }
            let Some(leader) = self.preferred_leader() else {
                self.sleep(timeout).await;
                continue;
            };
            let transfers = lock(&self.shared.priorities).transfers;
            self.sleep(timeout * STAYS_TIMEOUTS).await;
            if lock(&self.shared.priorities).transfers > transfers {
                break format!(
                    "node {} has the highest priority, but does not stay the leader",
                    leader.id
                );
            }
            if self.preferred_leader().is_some_and(|now| now.term == leader.term) {
                return;
            }
        };
        self.report_liveness(problem);
    }

    /// Returns the status of the leader, if all voters follow it and none has a higher priority.
    fn preferred_leader(&self) -> Option<Status> {
        let leader = self.status(self.leader()?)?;
        let agrees = |voter: &Member| {
            self.status(voter.id).is_some_and(|voter| {
                voter.priority <= leader.priority && voter.leader == Some(leader.id)
            })
        };
        leader.configuration.voters().iter().all(agrees).then_some(leader)
    }

    fn has_priorities(&self) -> bool {
        !self.all_allow(&|options| options.priority == 0)
    }
}
