//! Texts that the page, the metrics and `raft-service` share: the names of roles and refusals.

use raft_rsm::raft_core::Member;
use raft_rsm::{CatchUp, ClusterId, Identity, NodeId, Role, Status};

/// Returns how many messages and requests the node has refused, by reason. In a healthy cluster,
/// these numbers do not grow.
#[must_use]
pub fn refused(status: &Status) -> [(&'static str, u64); 14] {
    let refused = &status.refused;
    let counters = &status.counters;
    [
        ("packets", refused.packets),
        ("packets_senseless", refused.packets_senseless),
        ("chunks_damaged", refused.chunks_damaged),
        ("snapshots_too_long", refused.snapshots_too_long),
        ("snapshots_by_peers", refused.snapshots_by_peers),
        ("requests", refused.requests),
        ("misaddressed", counters.misaddressed),
        ("forgotten_incarnations", counters.forgotten_incarnations),
        ("malformed", counters.malformed),
        ("second_leader", counters.second_leader),
        ("conflicts_with_committed", counters.conflicts_with_committed),
        ("acknowledged_unsent", counters.acknowledged_unsent),
        ("appends_dropped", counters.appends_dropped),
        ("snapshots_refused", counters.snapshots_refused),
    ]
}

/// All values that [`role`] returns.
pub const ROLES: [&str; 5] = ["follower", "pre-candidate", "candidate", "leader", "stopped"];

/// Returns the role of a node as one word.
#[must_use]
pub fn role(status: &Status) -> &'static str {
    if !status.running {
        return "stopped";
    }
    match status.role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    }
}

/// Returns whether the configuration shows that this member is a witness.
#[must_use]
pub fn is_witness(member: &Member) -> bool {
    let identity = |incarnation| Identity { cluster: ClusterId(0), node: member.id, incarnation };
    member.incarnation.is_some_and(|it| identity(it).is_witness())
}

/// Returns the progress of node `id`, if it is catching up. The leader knows more than the node itself, so
/// the report of the leader with the highest term in `statuses` is preferred. The node's own report is the
/// fallback.
pub fn catch_up_of<'s>(
    id: NodeId,
    statuses: impl IntoIterator<Item = &'s Status>,
) -> Option<&'s CatchUp> {
    let statuses = Vec::from_iter(statuses);
    let leaders = statuses.iter().filter(|status| status.role == Role::Leader);
    let leader = leaders.max_by_key(|status| status.term);
    let own = statuses.iter().find(|status| status.id == id);
    leader.into_iter().chain(own).flat_map(|status| &status.catching_up).find(|it| it.id == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_lists_the_label_of_each_state() {
        let mut status = crate::testing::status_of_leader();
        let states = [
            (Role::Follower, true),
            (Role::PreCandidate, true),
            (Role::Candidate, true),
            (Role::Leader, true),
            (Role::Leader, false),
        ];
        let labels = states.map(|(state, is_running)| {
            status.role = state;
            status.running = is_running;
            role(&status)
        });
        assert_eq!(labels, ROLES);
    }
}
