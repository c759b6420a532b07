//! Tracks the followers that still need the entries after a *streamed* snapshot that they have received. Such
//! a snapshot is sent straight from the leader's database. The leader delays the compaction of its log for
//! these followers. Otherwise its next stub would remove the entries.

use std::time::Duration;

use raft_core::{LogIndex, NodeId};

use crate::maps::SmallMap;
use crate::replica::driver::state::State;

/// The longest time for which the leader keeps its log for a follower that has received a streamed snapshot.
const CATCH_UP_MAX: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Streamed {
    followers: SmallMap<NodeId, Follower>,
}

struct Follower {
    image_bytes: u64,
    until: Duration,
    /// The index that the follower must reach next, and when this goal was set. Each goal is the leader's
    /// applied index at that time. The follower has caught up once it reaches a goal within an election
    /// timeout.
    goal: (LogIndex, Duration),
}

impl Streamed {
    pub(super) fn delivered(&mut self, to: NodeId, image_bytes: u64, state: &State) {
        let until = state.after(CATCH_UP_MAX);
        let goal = (state.applied, state.now);
        self.followers.insert(to, Follower { image_bytes, until, goal });
    }

    /// Forgets the followers that no longer need the log.
    pub(super) fn update(&mut self, state: &State) {
        if self.followers.is_empty() {
            return;
        }
        let peers = state.node.status().peers;
        self.followers.retain(|id, follower| {
            let Some(peer) = peers.iter().find(|peer| peer.id == *id) else { return false };
            let (index, since) = follower.goal;
            if peer.matched >= index {
                follower.goal = (state.applied, state.now);
                let is_quick = state.now.saturating_sub(since) < state.election_timeout();
                if is_quick || peer.matched >= state.applied {
                    return false;
                }
            }
            state.now < follower.until
        });
    }

    pub(super) fn image_bytes(&self) -> impl Iterator<Item = u64> {
        self.followers.values().map(|follower| follower.image_bytes)
    }
}
