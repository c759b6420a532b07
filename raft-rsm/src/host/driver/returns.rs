//! Lets a leader ignore that the host of a follower has returned, until its own host wakes it for this.
//!
//! A follower that catches up costs as much as several writes. Suppose that a host returns while each write goes to
//! another one of 50,000 groups. If each write began a catch-up, the hosts would lose most of their throughput.
//! The host wakes only a few leaders at a time (`host/beats.rs`), which limits the share of the catch-ups.
//!
//! Invariant: a leader ignores a return only while a wake-up with a permit is still to come. Otherwise it could
//! sleep for ever with a follower that lacks entries. To the follower, the leader's messages seem to be lost.

use raft_core::NodeId;
use raft_core::sleep::{Session, Sleeper};
use smallvec::SmallVec;

use crate::replica::driver::state::State;
use crate::replica::intake::Batch;
use crate::replica::request::Request;

#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) enum Returns {
    /// The replica has seen all sessions.
    #[default]
    Seen,
    /// A session has begun or ended, and the replica may ignore the new ones.
    Ignored,
    /// The next round must see all sessions, even if it is the first to notice their change, because this
    /// may be the last wake-up.
    Accepted,
}

impl Returns {
    pub(super) fn contacts_changed(&mut self) {
        if *self == Returns::Seen {
            *self = Returns::Ignored;
        }
    }

    pub(super) fn accept(&mut self) {
        *self = Returns::Accepted;
    }

    /// Decides whether this round ignores the returns. `has_news` is set for a signal or a full disk, after which
    /// the other followers may not suffice.
    pub(super) fn decide(
        &mut self,
        sleeper: &Sleeper,
        state: &State,
        batch: &Batch,
        has_news: bool,
        session_of: impl Fn(NodeId) -> Session,
    ) {
        let is_plain = |it: &Request| matches!(it, Request::Propose { .. } | Request::Query { .. });
        let keeps_ignoring = *self == Returns::Ignored
            && !has_news
            && batch.requests.iter().all(is_plain)
            && batch.packets.iter().all(|packet| sleeper.reaches(packet.from()))
            && has_returned_peer(sleeper, &session_of)
            && sleeper.can_do_without_absent(&state.node, &session_of);
        if !keeps_ignoring {
            *self = Returns::Seen;
        }
    }

    pub(super) fn are_ignored(self) -> bool {
        self == Returns::Ignored
    }

    /// Returns the closed sessions that the replica keeps seeing in place of the current ones.
    pub(super) fn hidden_sessions(self, sleeper: &Sleeper) -> SmallVec<[(NodeId, Session); 1]> {
        if !self.are_ignored() {
            return SmallVec::new();
        }
        sleeper.peers().filter_map(|peer| Some((peer, sleeper.closed_session(peer)?))).collect()
    }
}

/// Returns whether a host is in contact that was not in the replica's last round.
pub(super) fn has_returned_peer(sleeper: &Sleeper, session_of: impl Fn(NodeId) -> Session) -> bool {
    sleeper.peers().any(|peer| !sleeper.reaches(peer) && session_of(peer).is_open)
}
