//! Delays the compaction after a snapshot for a moment, so that a healthy follower needs no snapshot.
//!
//! `Limits::kept_entries_max` and `kept_bytes_max` cover only a few milliseconds of fast or large commands, and a
//! database stores its snapshot almost at once. So one slow sync at a follower could cost a transfer of the whole
//! state, during which that follower answers no query.

use std::time::Duration;

use raft_core::{PeerStatus, Replication, SnapshotMeta};

use super::full_voters::FullVoters;
use super::{DiskSpace, Followers, State};

/// The longest time for which a leader waits for its followers.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

/// A follower does not know how far the others are. It waits this long, because it may be the next leader.
const FOLLOWER_WAIT: Duration = Duration::from_millis(100);

/// The size of a leader's log ends the wait only once it has this many new entries. Otherwise one large command could
/// end the wait, and a follower that lacks just that command would need a snapshot.
const NEW_ENTRIES_MIN: u64 = 16;

pub(super) struct PendingCompaction {
    pub(super) snapshot: SnapshotMeta,
    stored_at: Duration,
    /// Only a witness waits for these.
    pub(super) full_voters: FullVoters,
}

impl PendingCompaction {
    pub(super) fn new(snapshot: SnapshotMeta, state: &State) -> PendingCompaction {
        PendingCompaction { snapshot, stored_at: state.now, full_voters: FullVoters::default() }
    }

    pub(super) fn due_at(
        &self,
        state: &State,
        disk: &DiskSpace,
        followers: &Followers,
        is_log_long: bool,
    ) -> Duration {
        let needs_entries = |peer: &PeerStatus| {
            peer.matched < self.snapshot.last.index
                && peer.replication != Replication::Snapshot
                && !followers.is_down(peer.id)
        };
        let new_entries = state.node.last().index.0.saturating_sub(self.snapshot.last.index.0);
        let size_ends_wait = is_log_long && (!state.leads() || new_entries >= NEW_ENTRIES_MIN);
        let wait = if size_ends_wait || disk.is_full() || disk.free_bytes() < state.log_bytes {
            Duration::ZERO
        } else if !state.leads() {
            FOLLOWER_WAIT
        } else if state.node.status().peers.iter().any(needs_entries) {
            LEADER_WAIT_MAX
        } else {
            Duration::ZERO
        };
        self.stored_at.saturating_add(wait)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;
    use crate::replica::driver::fixtures::*;

    fn after_snapshot_of_whole_log(state: &State) -> PendingCompaction {
        let configuration = state.node.configuration().clone();
        PendingCompaction::new(SnapshotMeta { last: state.node.last(), configuration }, state)
    }

    fn wait(state: &State, free_bytes: u64, followers: &Followers) -> Duration {
        let disk = DiskSpace::new(Some(free_bytes));
        after_snapshot_of_whole_log(state).due_at(state, &disk, followers, false) - state.now
    }

    fn waits_with_long_log(
        pending: &PendingCompaction,
        state: &State,
        followers: &Followers,
    ) -> bool {
        pending.due_at(state, &DiskSpace::new(Some(u64::MAX)), followers, true) > state.now
    }

    #[test]
    fn leader_waits_only_for_a_live_follower_that_lags() {
        let (mut state, mut others) = leader_with_followers();
        let mut followers = Followers::default();
        followers.run(&state);
        assert_eq!(wait(&state, u64::MAX, &followers), Duration::ZERO);

        state.propose(command(1)).unwrap();
        exchange(&mut state, &mut others[..1]);
        followers.answered(NodeId(3), Incarnation(0), &state);
        assert_eq!(wait(&state, u64::MAX, &followers), LEADER_WAIT_MAX);

        followers.disconnected(NodeId(3));
        assert_eq!(wait(&state, u64::MAX, &followers), Duration::ZERO);
    }

    #[test]
    fn follower_waits_unless_its_disk_is_nearly_full() {
        let mut state = follower();
        state.log_bytes = 1 << 30;
        assert_eq!(wait(&state, 1 << 31, &Followers::default()), FOLLOWER_WAIT);
        assert_eq!(wait(&state, 1 << 29, &Followers::default()), Duration::ZERO);
    }

    #[test]
    fn long_log_ends_a_followers_wait() {
        let state = follower();
        let pending = after_snapshot_of_whole_log(&state);
        assert!(!waits_with_long_log(&pending, &state, &Followers::default()));
    }

    #[test]
    fn long_log_ends_a_leaders_wait_only_after_enough_new_entries() {
        let (mut state, mut others) = leader_with_followers();
        let mut followers = Followers::default();
        followers.run(&state);
        state.propose(command(0)).unwrap();
        exchange(&mut state, &mut others[..1]);
        followers.answered(NodeId(3), Incarnation(0), &state);
        let pending = after_snapshot_of_whole_log(&state);

        for _ in 0..NEW_ENTRIES_MIN {
            assert!(waits_with_long_log(&pending, &state, &followers));
            state.propose(command(1)).unwrap();
            exchange(&mut state, &mut others[..1]);
        }
        assert!(!waits_with_long_log(&pending, &state, &followers));
    }
}
