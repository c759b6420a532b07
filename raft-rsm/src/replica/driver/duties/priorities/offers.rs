//! A healthy follower with a priority regularly sends its leader an offer to take over the leadership.

use std::time::Duration;

use super::{Lag, NEVER};
use crate::codec::peer_message::PeerMessage;
use crate::replica::driver::state::State;

const OFFERS_PER_TIMEOUT: u32 = 4;

/// A node sends no offer for this many election timeouts after it has started, has led or was not healthy.
/// The pause makes the leader notice the interruption: the leader transfers its leadership only after a
/// period of steady offers, and a gap of this length restarts that period. The pause also keeps a leader that
/// shuts down from getting the leadership back, because that node will have stopped by the end of the pause.
const SILENT_TIMEOUTS: u32 = 2;

pub(super) struct Offers {
    next_at: Duration,
    applied: Lag,
    pub(super) silent_until: Duration,
}

impl Offers {
    pub(super) fn new(state: &State) -> Offers {
        let silent_until = end_of_silence(state);
        Offers { next_at: silent_until, applied: Lag::default(), silent_until }
    }

    pub(super) fn machine_lags(&mut self, state: &State) -> bool {
        self.applied.is_too_long(state.applied, state.node.commit(), state)
    }

    pub(super) fn run(&mut self, state: &mut State, is_impaired: bool) -> Duration {
        let node = &state.node;
        let priority = state.priority;
        if priority == 0 {
            return NEVER;
        }
        let is_healthy = !self.machine_lags(state)
            && !is_impaired
            && node.configuration().is_voter_as(node.id(), node.incarnation())
            && node.lost().is_none()
            && node.forgetful().next().is_none();
        match node.leader().filter(|leader| is_healthy && *leader != node.id()) {
            None => {
                self.silent_until = end_of_silence(state);
                self.next_at = self.silent_until;
            }
            Some(leader) if state.settings.may_offer && state.now >= self.next_at => {
                self.next_at = state.after(state.election_timeout() / OFFERS_PER_TIMEOUT);
                state.send(leader, PeerMessage::Offer { priority });
            }
            Some(_) => {}
        }
        if state.settings.may_offer { self.next_at } else { NEVER }
    }
}

fn end_of_silence(state: &State) -> Duration {
    state.after(state.election_timeout().saturating_mul(SILENT_TIMEOUTS))
}
