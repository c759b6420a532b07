//! The properties that must hold at the end of each run, even if a crash or a partition has not been healed.

use raft_core::{NodeId, Role};

use super::{IDS, LINKS, State};

/// Whether the properties must hold now: the run has ended, and no driver pass is still delayed. A delayed
/// driver pass can hold up an election, and that must not count as a violation.
pub(super) fn is_due(state: &State) -> bool {
    state.is_at_end() && state.delayed.iter().all(|event| event.link().is_some())
}

/// If two running replicas are connected, one replica leads and is connected to a running follower.
pub(super) fn has_leader(state: &State) -> bool {
    let has_majority = LINKS.into_iter().any(|(a, b)| can_talk(state, a, b));
    let leaders: Vec<NodeId> = leaders(state).collect();
    !has_majority || matches!(leaders[..], [leader] if followers(state, leader).count() > 0)
}

/// A leader and the replicas that it reaches have applied its whole log, and no read waits.
pub(super) fn has_caught_up(state: &State) -> bool {
    leaders(state).all(|leader| {
        let term = state.node(leader).term();
        let last = state.node(leader).last();
        let has_all = |id| {
            let node = state.node(id);
            (node.leader(), node.term(), node.last(), node.handed_out())
                == (Some(leader), term, last, last.index)
        };
        has_all(leader) && followers(state, leader).all(has_all)
    }) && state.raft.past.reads.iter().all(|(id, ..)| !state.runs(*id))
}

/// All running replicas sleep. There are two exceptions, in which a replica stays awake because it keeps
/// trying to reach a peer. In the first, the peer has stopped, but its host is up. In the second, all three
/// hosts are up, and exactly one link is cut.
pub(super) fn sleeps(state: &State) -> bool {
    let has_stopped = IDS.into_iter().any(|id| state.is_up(id) && !state.runs(id));
    let links = LINKS.into_iter().filter(|(a, b)| state.connects(*a, *b)).count();
    has_stopped || links == 2 || IDS.into_iter().all(|id| !state.runs(id) || state.is_asleep(id))
}

fn leaders(state: &State) -> impl Iterator<Item = NodeId> {
    IDS.into_iter().filter(|id| state.runs(*id) && state.node(*id).role() == Role::Leader)
}

fn followers(state: &State, leader: NodeId) -> impl Iterator<Item = NodeId> {
    IDS.into_iter().filter(move |id| *id != leader && can_talk(state, leader, *id))
}

fn can_talk(state: &State, a: NodeId, b: NodeId) -> bool {
    state.runs(a) && state.runs(b) && state.connects(a, b)
}
