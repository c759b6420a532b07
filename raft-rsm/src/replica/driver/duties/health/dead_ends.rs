//! Objects to a change of the members after which the return of a failed node would no longer help.

use raft_core::{Configuration, LogIndex, Member, NodeId};

use super::{Followers, Health, Impairment, Objection, State};
use crate::witness;

impl Health {
    /// A node with a full disk stores a change in its reserve, unless earlier entries wait there. If a majority
    /// needed such a node, the joint configuration could be neither committed nor undone.
    pub(super) fn check_room(
        &self,
        target: &Configuration,
        state: &State,
        followers: &Followers,
    ) -> Result<(), Objection> {
        let present = state.node.configuration();
        if present == target || present.is_joint() {
            return Ok(());
        }
        let is_stuck = |id| {
            self.of(id) == Some(Impairment::DiskFull) && stored(id, state) < state.node.last().index
        };
        let needed = [present, target].into_iter().find_map(|members| {
            let voters = || members.voters().iter().map(|voter| voter.id);
            let able = voters().filter(|id| !is_stuck(*id) && !followers.is_down(*id));
            let has_majority = 2 * able.count() > members.voters().len();
            voters().find(|id| !has_majority && is_stuck(*id))
        });
        let Some(id) = needed else { return Ok(()) };
        let down = present.voters().iter().find(|voter| followers.is_down(voter.id));
        let or_start = down.map_or_default(|voter| format!(" or start node {}", voter.id));
        Err(Objection::RefuseSoon(format!(
            "the change needs node {id}, which cannot store it, because its disk is full; enlarge that \
             disk{or_start}, and try again"
        )))
    }

    /// A witness's log may begin after a snapshot. So the witness and the full voters that lag must not become a
    /// majority: it would elect the witness, which could not bring them up to date.
    pub(super) fn check_cover(
        &self,
        target: &Configuration,
        state: &State,
        followers: &Followers,
    ) -> Result<(), Objection> {
        let present = state.node.configuration();
        let voters = target.voters();
        let is_witness = |it: &&Member| witness::is_witness(it) || state.is_witness(it.id);
        let Some(witness) = voters.iter().find(is_witness) else { return Ok(()) };
        // The same nodes need a majority of full voters to admit a new witness.
        if present.voters().iter().map(|it| it.id).eq(voters.iter().map(|it| it.id)) {
            return Ok(());
        }
        let is_stopped =
            |id| !followers.answers(id, state) || self.of(id) == Some(Impairment::DiskFull);
        // A former leader may have given the witness a later snapshot than this node has. Only a voter that stores
        // entries will soon get past that one.
        let snapshot = state.node.status().snapshot.index;
        let goal = |id| if is_stopped(id) { state.node.commit() } else { snapshot };
        // A new voter catches up before the voters change.
        let lags = |id: &NodeId| {
            *id != state.node.id() && present.is_voter(*id) && stored(*id, state) < goal(*id)
        };
        let full = voters.iter().filter(|it| !is_witness(it)).map(|it| it.id);
        let lagging = Vec::from_iter(full.filter(lags));
        if 2 * (lagging.len() + 1) <= voters.len() {
            return Ok(());
        }
        match lagging.iter().find(|id| is_stopped(**id)) {
            Some(id) => Err(Objection::RefuseSoon(format!(
                "node {id} is down or full, and lacks entries that the witness, node {}, may not have, so the \
                 change would leave too few copies of them; first let node {id} catch up, or remove it",
                witness.id
            ))),
            None => lagging.first().map_or(Ok(()), |id| Err(Objection::WaitFor(*id))),
        }
    }
}

/// Returns the last entry that this leader knows to be durable at the node.
fn stored(id: NodeId, state: &State) -> LogIndex {
    if id == state.node.id() {
        return state.node.durable();
    }
    let peer = state.node.status().peers.into_iter().find(|peer| peer.id == id);
    peer.map_or(LogIndex::ZERO, |peer| peer.matched)
}
