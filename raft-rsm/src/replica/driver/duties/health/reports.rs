//! The impairments that the followers have reported to this leader.
//!
//! A follower reports each change, and repeats an impairment with each answer to a heartbeat. A report ends
//! when several answers have come without it. So a lost message cannot mislead the leader for long, and a
//! sleeping group needs no timer.

use raft_core::NodeId;

use crate::replica::driver::node_map::NodeMap;
use crate::status::Impairment;

/// A report lasts for this many answers, so that it outlasts the loss of a few repetitions.
const ANSWERS_MAX: u8 = 4;

/// Each report has the number of answers for which it still lasts.
#[derive(Default)]
pub(super) struct Reports(NodeMap<(Impairment, u8)>);

impl Reports {
    pub(super) fn set(&mut self, follower: NodeId, impairment: Option<Impairment>) {
        match impairment {
            Some(impairment) => _ = self.0.insert(follower, (impairment, ANSWERS_MAX)),
            None => self.0.remove(follower),
        }
    }

    /// Counts an answer to a heartbeat. Returns whether this has ended the follower's report.
    pub(super) fn answered(&mut self, follower: NodeId) -> bool {
        let Some((_, answers_left)) = self.0.get_mut(follower) else { return false };
        let Some(left) = answers_left.checked_sub(1) else {
            self.0.remove(follower);
            return true;
        };
        *answers_left = left;
        false
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(NodeId) -> bool) {
        let gone: Vec<NodeId> = self.iter().map(|(id, _)| id).filter(|id| !keeps(*id)).collect();
        gone.into_iter().for_each(|id| self.0.remove(id));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, Impairment)> {
        self.0.iter().map(|(id, (impairment, _))| (*id, *impairment))
    }
}
