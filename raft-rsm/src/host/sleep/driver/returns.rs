//! Lets a leader delay the catch-up of a follower whose host has *returned*, which means that a new host
//! session with this host has begun.
//!
//! Invariant: a leader ignores a returned host only while a wake-up with a permit is certain to come from the
//! leader's own host (`host/sleep/beats.rs`). That wake-up ends the delay. Without the wake-up, the leader could
//! sleep for ever although a follower lacks entries.
//!
//! The delay is needed because a catch-up costs as much as several writes. Suppose that a host returns while
//! the writes are spread evenly over 50,000 groups. If each write began the catch-up of its group, the hosts
//! would lose most of their throughput. So a leader that has a quorum without the follower acts as if the
//! host session were still closed, and sends nothing to this follower. To the follower, this looks like lost
//! messages, which Raft tolerates. The host has a limited number of permits for wake-ups, and a leader begins
//! the follower's catch-up when the leader gets a permit. So only a few catch-ups run at a time.

use raft_core::NodeId;
use raft_core::sleep::{Session, Sleeper};
use smallvec::SmallVec;

use crate::replica::driver::state::State;
use crate::replica::intake::Batch;
use crate::replica::request::Request;

/// Whether a replica acts on the current host sessions with its peers, or ignores the newly opened ones.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) enum Returns {
    /// The replica sees the current host sessions.
    #[default]
    Seen,
    /// A host session has begun or ended. The replica ignores the new host sessions for as long as
    /// [`Returns::decide`] allows it.
    Ignored,
    /// The replica has stopped ignoring the returned hosts, for example because its own host has woken it
    /// with a permit. There might be no further wake-up, so the next pass must use the current host
    /// sessions. Unlike `Seen`, this state is not changed to `Ignored` by `contacts_changed`. Otherwise the
    /// pass could ignore the very change that the replica was woken for.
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

    /// Decides whether this pass keeps ignoring the returned hosts. `has_news` is true if a signal has
    /// arrived or some host has a full disk. In either case, the leader may no longer have a quorum without
    /// the returned hosts.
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

    /// Returns the old, closed host sessions that the replica uses instead of the current ones while it
    /// ignores the returned hosts.
    pub(super) fn hidden_sessions(self, sleeper: &Sleeper) -> SmallVec<(NodeId, Session), 1> {
        if !self.are_ignored() {
            return SmallVec::new();
        }
        sleeper.peers().filter_map(|peer| Some((peer, sleeper.closed_session(peer)?))).collect()
    }
}

/// Returns whether some peer's host is in contact now, but was out of contact in the replica's previous
/// pass.
pub(super) fn has_returned_peer(sleeper: &Sleeper, session_of: impl Fn(NodeId) -> Session) -> bool {
    sleeper.peers().any(|peer| !sleeper.reaches(peer) && session_of(peer).is_open)
}
