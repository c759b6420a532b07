//! The calls that a host can make to a driver.

use std::ops::Deref;
#[cfg(feature = "hosts")]
use std::time::Duration;

#[cfg(feature = "hosts")]
use raft_core::{Node, NodeId};

#[cfg(feature = "hosts")]
use crate::codec::peer_message::PeerMessage;
use crate::replica::driver::duties::Duties;
use crate::replica::driver::state::State;

/// A driver during one of its passes. It dereferences to the [`State`], but only for reading.
#[cfg_attr(not(feature = "hosts"), expect(dead_code, reason = "only a host reads it"))]
pub(crate) struct Pass<'d> {
    state: &'d mut State,
    duties: &'d mut Duties,
}

impl Deref for Pass<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl<'d> Pass<'d> {
    pub(in crate::replica::driver) fn new(state: &'d mut State, duties: &'d mut Duties) -> Self {
        Pass { state, duties }
    }
}

#[cfg(feature = "hosts")]
impl Pass<'_> {
    /// Returns the core for the functions of `raft_core::sleep`, which move its timers and evict its entries.
    pub(crate) fn core(&mut self) -> &mut Node {
        &mut self.state.node
    }

    /// Like [`Pass::core`]. Also returns a function that counts a beat of a peer's host, at the given time, as
    /// an answer of that peer.
    pub(crate) fn core_and_beats(&mut self) -> (&mut Node, impl FnMut(NodeId, Duration)) {
        let State { node, clock, .. } = &mut *self.state;
        let duties = &mut *self.duties;
        let term = node.term();
        let count_beat = move |peer, at| {
            clock.led_until(term, at);
            duties.heard_beat(peer, at);
        };
        (node, count_beat)
    }

    /// Reports that a host session has begun or ended.
    pub(crate) fn contacts_changed(&mut self) {
        self.duties.contacts_changed(self.state);
    }

    pub(crate) fn forget_version_of(&mut self, peer: NodeId) {
        self.duties.forget_version_of(peer);
    }

    pub(crate) fn heard_of_full_disk(&mut self, host: NodeId) {
        self.duties.heard_of_full_disk(host, self.state);
    }

    /// Asks the leader for the entries that the host has dropped.
    pub(crate) fn ask_to_resend(&mut self, leader: NodeId) {
        self.state.send(leader, PeerMessage::Resend);
    }

    /// Returns whether a replica that has just started may still lack entries.
    pub(crate) fn may_be_behind(&self) -> bool {
        self.duties.may_be_behind(self.state)
    }

    pub(crate) fn is_impaired(&self) -> bool {
        self.duties.is_impaired()
    }

    /// Returns the earliest time at which this follower may offer to take over the leadership.
    pub(crate) fn may_offer_at(&self) -> Duration {
        self.duties.may_offer_at()
    }
}

/// The next deadlines of a driver's duties.
#[derive(Copy, Clone)]
#[cfg_attr(not(feature = "hosts"), expect(dead_code, reason = "only a host reads it"))]
pub(crate) struct DutyTimers<'d>(pub(in crate::replica::driver) &'d Duties);

#[cfg(feature = "hosts")]
impl DutyTimers<'_> {
    pub(crate) fn awake(self) -> Duration {
        self.0.next_deadline()
    }

    /// Leaves out the periodic checks. `reaches` tells whether the host of a member is in contact.
    pub(crate) fn asleep(self, state: &State, reaches: impl Fn(NodeId) -> bool) -> Duration {
        self.0.next_deadline_asleep(state, reaches)
    }
}
