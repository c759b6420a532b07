//! Chooses the status whose configuration and leader count, if the nodes disagree.

use std::collections::BTreeSet;

use raft_rsm::{Incarnation, Role, Status};

use super::Answers;

/// Returns the status of the leader of the newest term. If no such leader answered, returns the
/// status of the most up-to-date node.
///
/// The nodes may belong to separately founded clusters (see `foundings`), whose terms cannot be compared. So
/// this function considers the nodes of only one such cluster. It prefers a cluster with a leader, and then
/// the one with the most answering nodes.
#[must_use]
pub fn freshest(statuses: &Answers) -> Option<&Status> {
    let freshness = |status: &&Status| (status.term, status.role == Role::Leader, status.last);
    let has_leader = |group: &[&Status]| group.iter().any(|status| status.role == Role::Leader);
    let founding = foundings(statuses)
        .into_iter()
        .max_by_key(|group| (has_leader(group), group.len(), group.iter().map(freshness).max()));
    let known = founding.unwrap_or_else(|| statuses.values().flatten().collect());
    known.into_iter().max_by_key(freshness)
}

/// Sorts the nodes into one list for each founding (the first start of a cluster) that they descend from. Two
/// foundings can produce the same cluster id, but they share no incarnation, because incarnations are random.
/// A node whose configuration names no incarnation is in no list.
pub(super) fn foundings(statuses: &Answers) -> Vec<Vec<&Status>> {
    let mut groups: Vec<(BTreeSet<Incarnation>, Vec<&Status>)> = Vec::new();
    for status in statuses.values().flatten() {
        let named = status.configuration.members().into_iter().filter_map(|m| m.incarnation);
        let mut known: BTreeSet<_> = named.filter(|named| *named != Incarnation::NOBODY).collect();
        // A node with the wrong program has never taken part, so it knows only itself.
        let is_barred = status.waits_for_right_program();
        if known.is_empty() || is_barred {
            continue;
        }
        known.insert(status.incarnation);
        // Merges this node with all groups that share an incarnation with it.
        let related: Vec<_>;
        (related, groups) = groups.into_iter().partition(|(other, _)| !other.is_disjoint(&known));
        let mut nodes = Vec::new();
        for (other, others) in related {
            known.extend(other);
            nodes.extend(others);
        }
        nodes.push(status);
        groups.push((known, nodes));
    }
    groups.into_iter().map(|(_, nodes)| nodes).collect()
}
