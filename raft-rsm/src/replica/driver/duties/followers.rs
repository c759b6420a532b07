//! Tracks when each follower last answered the leader, and which followers are silent.
//!
//! Only heartbeat responses and the hosts' beats count as answers. Acknowledgements of entries do not, so this
//! duty adds no work to a write.

use std::time::Duration;

use raft_core::{Incarnation, NodeId, PeerStatus, Term};

use super::NEVER;
use crate::replica::driver::state::State;
use crate::status::{FollowerStatus, has_member};

#[derive(Default)]
pub(super) struct Followers {
    /// The term in which this node leads. `None` while it does not lead.
    leads_in: Option<Term>,
    /// The other members, sorted by id.
    watched: Vec<Watched>,
    /// Whether, since the last run, a follower has lost its connection or has begun to answer again.
    has_news: bool,
    /// The earliest time at which a follower with `is_in_contact == false` will count as silent.
    deadline: Duration,
    /// The value of [`crate::Status::silent`].
    pub(super) silent: Vec<NodeId>,
}

struct Watched {
    id: NodeId,
    /// When the follower last answered. If it has not answered yet, the earliest time at which it could have.
    heard_at: Duration,
    has_answered: bool,
    /// Whether the follower has answered since its connection last closed.
    is_connected: bool,
    /// Whether the leader would notice a failure of the follower without a timer. If not, it sets one for the
    /// moment at which the follower will count as silent, because a sleeping leader would run no pass then.
    is_in_contact: bool,
}

/// A follower is silent after this time without an answer.
pub(super) fn silence_max(state: &State) -> Duration {
    state.election_timeout().saturating_mul(2)
}

impl Followers {
    /// Records the response to a heartbeat. The response is ignored if the sender's incarnation differs from
    /// the one in the configuration, because such a sender has lost the member's data.
    pub(super) fn answered(&mut self, from: NodeId, incarnation: Incarnation, state: &State) {
        if has_member(state.node.configuration(), from, incarnation) {
            self.heard(from, state.now);
        }
    }

    pub(super) fn heard(&mut self, from: NodeId, at: Duration) {
        let Some(watched) = self.watched.iter_mut().find(|it| it.id == from) else { return };
        if at < watched.heard_at {
            return;
        }
        if !watched.is_in_contact || self.silent.contains(&from) {
            self.has_news = true;
        }
        *watched = Watched {
            id: from,
            heard_at: at,
            has_answered: true,
            is_connected: true,
            is_in_contact: true,
        };
    }

    pub(super) fn disconnected(&mut self, peer: NodeId) {
        if let Some(watched) = self.watched.iter_mut().find(|it| it.id == peer) {
            watched.is_connected = false;
        }
        self.watch_with_timer(peer);
    }

    pub(super) fn watch_with_timer(&mut self, peer: NodeId) {
        if let Some(watched) = self.watched.iter_mut().find(|it| it.id == peer) {
            watched.is_in_contact = false;
        }
        self.has_news = true;
    }

    /// Returns whether the leader has waited an election timeout for an answer of the follower.
    pub(super) fn is_overdue(&self, id: NodeId, state: &State) -> bool {
        let overdue_at = |it: &Watched| it.heard_at.saturating_add(state.election_timeout());
        self.watched.iter().any(|it| it.id == id && overdue_at(it) <= state.now)
    }

    /// Returns whether the follower is connected, and has answered within the last election timeout.
    pub(super) fn answers(&self, id: NodeId, state: &State) -> bool {
        self.watched.iter().any(|it| it.id == id && it.is_connected) && !self.is_overdue(id, state)
    }

    /// Returns whether a voter is overdue although its connection is open.
    pub(super) fn has_mute_voter(&self, state: &State) -> bool {
        let mut connected = self.watched.iter().filter(|it| it.is_connected).map(|it| it.id);
        connected.any(|id| state.node.configuration().is_voter(id) && self.is_overdue(id, state))
    }

    /// Returns whether the follower is silent, or has not answered since its connection closed.
    pub(super) fn is_down(&self, id: NodeId) -> bool {
        self.silent.contains(&id)
            || self.watched.iter().any(|it| it.id == id && it.has_answered && !it.is_connected)
    }

    /// Returns whether the follower's connection has closed, but the follower does not count as silent yet.
    pub(super) fn has_just_left(&self, id: NodeId) -> bool {
        self.is_down(id) && !self.silent.contains(&id)
    }

    /// Returns whether a follower has returned, or has become silent.
    pub(super) fn has_work(&self, state: &State) -> bool {
        let is_new_silence = |it: &Watched| {
            state.now.saturating_sub(it.heard_at) >= silence_max(state)
                && !self.silent.contains(&it.id)
        };
        self.leads_in.is_some() && (self.has_news || self.watched.iter().any(is_new_silence))
    }

    pub(super) fn run(&mut self, state: &State) -> Duration {
        let leads_in = state.leads().then(|| state.node.term());
        if leads_in != self.leads_in {
            *self = Followers { leads_in, ..Followers::default() };
        }
        if leads_in.is_none() {
            return NEVER;
        }
        self.check(state);
        self.deadline
    }

    fn check(&mut self, state: &State) {
        self.has_news = false;
        self.follow_members(state);
        self.silent.clear();
        self.deadline = NEVER;
        for watched in &self.watched {
            let silent_at = watched.heard_at.saturating_add(silence_max(state));
            if silent_at <= state.now {
                self.silent.push(watched.id);
            } else if !watched.is_in_contact {
                self.deadline = self.deadline.min(silent_at);
            }
        }
    }

    fn follow_members(&mut self, state: &State) {
        self.watched.retain(|watched| state.is_member(watched.id));
        let members = state.node.configuration();
        let all = members.voters().iter().chain(members.outgoing()).chain(members.learners());
        for id in all.map(|member| member.id).filter(|id| *id != state.node.id()) {
            if let Err(at) = self.watched.binary_search_by_key(&id, |watched| watched.id) {
                let new = Watched {
                    id,
                    heard_at: state.now,
                    has_answered: false,
                    is_connected: false,
                    is_in_contact: false,
                };
                self.watched.reserve_exact(1);
                self.watched.insert(at, new);
            }
        }
    }

    /// Returns the result of [`crate::Raft::followers`].
    pub(super) fn report(&mut self, state: &State) -> Vec<FollowerStatus> {
        self.run(state);
        let status_of = |peer: PeerStatus| {
            let watched = self.watched.iter().find(|watched| watched.id == peer.id)?;
            let since_answer = state.now.saturating_sub(watched.heard_at);
            Some(FollowerStatus {
                id: peer.id,
                matched: peer.matched,
                since_answer: watched.has_answered.then_some(since_answer),
                is_silent: self.silent.contains(&peer.id),
            })
        };
        state.node.status().peers.into_iter().filter_map(status_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);

    /// Returns a leader whose two followers have just answered.
    fn in_contact() -> (State, Followers) {
        let state = leader();
        let mut followers = Followers::default();
        assert_eq!(followers.run(&state), state.after(SECOND), "none has answered yet");
        followers.answered(TWO, Incarnation(0), &state);
        followers.answered(THREE, Incarnation(0), &state);
        assert_eq!(followers.run(&state), NEVER);
        (state, followers)
    }

    #[test]
    fn follower_is_silent_from_two_timeouts_until_it_answers() {
        let (mut state, mut followers) = in_contact();
        state.now += SECOND - MS;
        followers.answered(TWO, Incarnation(0), &state);
        assert!(followers.report(&state).iter().all(|follower| !follower.is_silent));
        state.now += MS;
        let ages: Vec<_> = followers.report(&state).iter().map(|it| it.since_answer).collect();
        assert_eq!(ages, [Some(MS), Some(SECOND)]);
        assert_eq!(followers.silent, [THREE]);
        followers.answered(THREE, Incarnation(0), &state);
        followers.run(&state);
        assert_eq!(followers.silent, []);
    }

    #[test]
    fn other_incarnation_does_not_end_the_silence() {
        let (mut state, mut followers) = in_contact();
        state.now += SECOND;
        followers.answered(TWO, Incarnation(9), &state);
        followers.run(&state);
        assert_eq!(followers.silent, [TWO, THREE]);
    }

    #[test]
    fn closed_connection_sets_a_timer_for_a_sleeping_leader() {
        let (mut state, mut followers) = in_contact();
        followers.disconnected(THREE);
        state.now = followers.run(&state);
        followers.heard(TWO, state.now);
        assert_eq!(followers.run(&state), NEVER);
        assert_eq!(followers.silent, [THREE]);
    }

    #[test]
    fn node_that_does_not_lead_reports_no_followers() {
        let (mut state, mut followers) = in_contact();
        state.now += SECOND;
        followers.run(&state);
        state.node = follower().node;
        assert_eq!(followers.report(&state), []);
        assert_eq!(followers.silent, []);
    }
}
