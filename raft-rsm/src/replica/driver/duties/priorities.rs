//! Finds a healthy voter with a higher [priority](crate::Options::priority) than the leader.
//!
//! 1. A healthy follower with a priority sends its leader *offers* (`priorities/offers.rs`).
//! 2. The leader waits until the offers have arrived without a gap for a while, and the follower has kept up
//!    with the log. The wait doubles for each time that this follower has recently led or begun a probation
//!    (`priorities/attempts.rs`).
//! 3. In a *probation*, the leader appends an entry, which the follower must store quickly. Without this entry, the
//!    leader of an idle cluster would not notice that the follower has a slow disk or link. Commands continue
//!    during a probation.
//! 4. The leader transfers its leadership (`succession.rs`).
//!
//! All times are multiples of the election timeout.

mod attempts;
mod offers;

use std::time::Duration;

use raft_core::{LogIndex, NodeId};

use self::attempts::Attempts;
use self::offers::Offers;
use super::NEVER;
use crate::codec::payload::Draft;
use crate::replica::driver::state::State;

pub(super) struct Priorities {
    offers: Offers,
    attempts: Attempts,
    /// The voters whose offers this leader gets.
    successors: Vec<Successor>,
    probation: Option<Box<Probation>>,
}

struct Successor {
    id: NodeId,
    priority: u32,
    offered_at: Duration,
    /// Since when the node has sent offers without a gap, and has kept up with the log.
    steady_since: Duration,
    stored: Lag,
}

/// The node `to` gets the leadership if it stores the entry `index` before the time `until`.
#[derive(Copy, Clone)]
struct Probation {
    to: NodeId,
    index: LogIndex,
    until: Duration,
}

/// Detects when one index lags for too long behind another index that keeps growing. For example, a follower's
/// match index lags behind the leader's last index.
#[derive(Default)]
struct Lag {
    /// The value that the growing index had at the time `since`.
    goal: LogIndex,
    since: Duration,
}

impl Lag {
    fn is_too_long(&mut self, reached: LogIndex, goal: LogIndex, state: &State) -> bool {
        if reached >= self.goal {
            *self = Lag { goal, since: state.now };
        }
        state.now.saturating_sub(self.since) > lag_max(state)
    }
}

/// The longest lag that a preferred node is allowed. A slower node could not complete a leadership transfer
/// within an election timeout.
fn lag_max(state: &State) -> Duration {
    state.election_timeout() / 2
}

impl Successor {
    fn is_offering(&self, state: &State) -> bool {
        state.now.saturating_sub(self.offered_at) <= state.election_timeout()
    }
}

impl Priorities {
    pub(super) fn new(state: &State) -> Priorities {
        Priorities {
            offers: Offers::new(state),
            attempts: Attempts::default(),
            successors: Vec::new(),
            probation: None,
        }
    }

    /// Returns when this node may send its first offer, if it stays healthy.
    #[cfg(feature = "hosts")]
    pub(super) fn silent_until(&self) -> Duration {
        self.offers.silent_until
    }

    /// Must be called in each driver pass, because the call also measures how far the state machine lags. If
    /// passes were skipped, a lag that begins and ends between two calls would go unnoticed.
    pub(super) fn has_work(&mut self, state: &State) -> bool {
        self.probation.is_some() || (state.priority > 0 && self.offers.machine_lags(state))
    }

    pub(super) fn run(&mut self, state: &mut State, is_impaired: bool) -> Duration {
        self.attempts.observe(state);
        if !state.leads() {
            self.successors = Vec::new();
        }
        self.offers
            .run(state, is_impaired)
            .min(self.probation.as_ref().map_or(NEVER, |probation| probation.until))
    }

    /// Takes an offer. Begins a probation if the sender has waited long enough, and no better successor is nearly
    /// ready.
    pub(super) fn take_offer(
        &mut self,
        id: NodeId,
        priority: u32,
        in_contact_since: Option<Duration>,
        state: &mut State,
        may_hand_over: bool,
    ) {
        self.successors.retain(|successor| successor.is_offering(state));
        let earlier = self.successors.extract_if(.., |successor| successor.id == id).next();
        let Some(stored) = stored_by_voter(id, state) else { return };
        let now = state.now;
        let last = state.node.last().index;
        // On hosts, the sender's wait for the leadership begins at `in_contact_since`, not at its first
        // offer, because beats already show that its host has been up since then. So a host's many groups
        // need not each send offers during the whole wait.
        let since = in_contact_since.map_or(now, |since| since.max(self.attempts.began_at(id)));
        let (mut steady_since, mut lag) =
            earlier.map_or((since, Lag::default()), |it| (it.steady_since, it.stored));
        if lag.is_too_long(stored, last, state) {
            steady_since = now;
        }
        let mut successor = Successor { id, priority, offered_at: now, steady_since, stored: lag };
        if self.is_turn_of(&successor, state)
            && may_hand_over
            && let Ok(entry) = state.propose(Draft::tick())
        {
            let until = state.after(lag_max(state));
            self.probation = Some(Box::new(Probation { to: id, index: entry.index, until }));
            self.attempts.begin(id, state);
            successor.steady_since = now;
        }
        self.successors.push(successor);
    }

    fn ready_at(&self, successor: &Successor, state: &State) -> Duration {
        successor.steady_since.saturating_add(self.attempts.wait(successor.id, state))
    }

    fn is_turn_of(&self, successor: &Successor, state: &State) -> bool {
        let ready_at = self.ready_at(successor, state);
        // If a successor with a higher priority will be ready soon, the leader waits for that successor.
        // Otherwise the leadership would be transferred twice in a short time.
        let soon = ready_at.saturating_add(attempts::wait_min(state)).max(state.now);
        let is_better = |other: &Successor| {
            other.priority > successor.priority && self.ready_at(other, state) <= soon
        };
        successor.priority > state.priority
            && state.now >= ready_at
            && self.probation.is_none()
            && !self.successors.iter().any(is_better)
    }

    /// Returns the voter that has just passed its probation. Drops the probation unless `may_hand_over` agrees.
    pub(super) fn continue_probation(
        &mut self,
        state: &State,
        may_hand_over: impl FnOnce() -> bool,
    ) -> Option<NodeId> {
        let probation = self.probation.take()?;
        let Probation { to, index, until } = *probation;
        if !may_hand_over() || !self.successors.iter().any(|it| it.id == to) {
            return None;
        }
        if state.now >= until {
            tracing::warn!(node = %state.node.id(), peer = %to, "a voter with a higher priority stores entries too slowly to lead; check its disk and its link");
            return None;
        }
        if stored_by_voter(to, state) < Some(index) {
            self.probation = Some(probation);
            return None;
        }
        Some(to)
    }

    /// Forgets the peer's offers, because the peer may have crashed, or cannot serve. The peer's wait for the
    /// leadership starts over with its next offer.
    pub(super) fn forget(&mut self, peer: NodeId) {
        self.successors.retain(|successor| successor.id != peer);
    }

    /// Returns the priority of a voter that has offered to take over for long enough.
    pub(super) fn of_ready(&self, id: NodeId, state: &State) -> Option<u32> {
        let is_ready =
            |it: &&Successor| it.is_offering(state) && self.ready_at(it, state) <= state.now;
        self.successors.iter().filter(is_ready).find(|it| it.id == id).map(|it| it.priority)
    }
}

/// Returns the last entry that `id` has stored, if this node leads and `id` counts as a voter.
fn stored_by_voter(id: NodeId, state: &State) -> Option<LogIndex> {
    let node = &state.node;
    let counts = node.configuration().is_voter(id) && node.forgetful().all(|other| other != id);
    node.status().peers.iter().find(|peer| counts && peer.id == id).map(|peer| peer.matched)
}

#[cfg(test)]
mod tests;
