//! Founds a cluster in which no election timeout ends.
//!
//! The first leader needs a short timeout to be elected. It hands over, and then restarts with a long timeout. On a
//! slow machine, its timeout may end before that restart. It can then depose its successor, although its own log is
//! too old to win. In this case, the replica with the most up-to-date log gets the short timeout instead.

use futures::FutureExt;
use raft_rsm::{NodeId, Raft, Role, StateMachine, Status, block_on};
use test_support::{eventually, wait_until};

use super::{Elections, Site};

impl<M: StateMachine> Site<M> {
    /// Like [`Site::found`], but afterwards no election timeout ends, however slow the machine is. The second of
    /// `ids` leads, and the leader changes only if it hands over. The test must keep a majority running, and must
    /// stop the leader only while another voter can succeed it.
    pub fn found_stable(&mut self, ids: &[u64]) {
        let [mut candidate, second, ..] = *ids else { return self.found(ids) };
        self.set_elections(Elections::OnlyBy(candidate)).found(ids);
        wait_until("a leader without a short timeout", || {
            hand_over(&self.nodes[&candidate].erased(), &self.replicas(ids), NodeId(second));
            self.set_elections(Elections::Never).restart(candidate);
            let Some(next) = next_candidate(&self.replicas(ids)) else { return true };
            candidate = next.0;
            self.set_elections(Elections::OnlyBy(candidate)).restart(candidate);
            false
        });
        // A transfer sends its request only once, so the restarted replica must be connected.
        self.wait_for_voters(ids);
        eventually("the transfer", || {
            let _ = block_on(self.leader().transfer_leadership(Some(NodeId(second))));
            self.nodes[&second].leadership()
        });
        self.wait_for_voters(ids);
    }
}

/// Requests transfers until another replica leads, or has a more up-to-date log than the candidate.
fn hand_over(candidate: &Raft<()>, replicas: &[Raft<()>], preferred: NodeId) {
    let id = candidate.status().id;
    let successor = (preferred != id).then_some(preferred);
    wait_until("a successor", || {
        // The answer would come only with the next leader.
        let _ = candidate.transfer_leadership(successor).now_or_never();
        let mut others = replicas.iter().filter(|it| it.status().id != id);
        others.any(|it| it.leadership().is_some() || it.status().last > candidate.status().last)
    });
}

/// Returns the replica with the most up-to-date log, unless the latest term has a leader.
fn next_candidate(replicas: &[Raft<()>]) -> Option<NodeId> {
    // At its restart, a leader of an earlier term would wait in vain for a successor.
    let statuses = eventually("the end of earlier terms", || {
        let statuses: Vec<Status> = replicas.iter().map(Raft::status).collect();
        let term = statuses.iter().map(|it| it.term).max()?;
        statuses.iter().all(|it| it.role != Role::Leader || it.term == term).then_some(statuses)
    });
    let has_leader = statuses.iter().any(|it| it.role == Role::Leader);
    statuses.iter().max_by_key(|it| it.last).filter(|_| !has_leader).map(|it| it.id)
}
