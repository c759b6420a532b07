//! The links between sites: whether and when a packet, request or answer arrives.

use std::time::Duration;

use super::State;
use super::conditions::{Conditions, Delivery, Direction};
use super::packets::Flight;
use crate::event::Site;

/// The maximum number of packets, requests and answers in flight. Any more are lost.
pub(super) const IN_FLIGHT_MAX: usize = 64 * 1024;

/// The link from one site to another, in one direction.
#[derive(Default)]
pub(super) struct Link {
    /// The conditions of this link, if they differ from the general ones.
    pub(super) conditions: Option<Box<Conditions>>,
    /// How many times `Network::close_connection` has closed the connection. A packet in flight
    /// contains the count at its departure, and is lost if the count has changed when it arrives.
    pub(super) connection: u64,
    /// The latest arrival time of all data that was sent so far. If the link keeps the order, later
    /// data does not arrive before this time.
    last_arrival: Duration,
    /// The time at which the link will have transmitted all data that was sent so far. Further data has to
    /// wait until then, because the bandwidth can be limited.
    pub(super) busy_until: Duration,
    /// The highest id of the packets that have arrived. A packet that arrives with a lower id was
    /// overtaken.
    pub(super) last_arrived: u64,
    /// The last heartbeat that has arrived, and the time of its latest delivery.
    pub(super) heartbeat: Option<(Flight, Duration)>,
}

impl Link {
    /// Lets later data leave and arrive without waiting for earlier data.
    pub(super) fn stop_waiting(&mut self, now: Duration) {
        self.busy_until = self.busy_until.min(now);
        self.last_arrival = self.last_arrival.min(now);
    }
}

/// The future arrival of a packet, request or answer that was just sent.
#[derive(Copy, Clone)]
pub(super) struct Departure {
    pub(super) at: Duration,
    /// The time of the second arrival, if the packet is duplicated.
    pub(super) again: Option<Duration>,
    /// When the last byte leaves the sender.
    pub(super) sent_at: Duration,
    /// The time from the arrival of the first byte to that of the last.
    pub(super) transmission: Duration,
    pub(super) connection: u64,
}

/// Why a packet, request or answer was lost.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Chance,
    Cut,
    Absent,
    Closed,
    Congested,
    Unreadable,
}

impl Cause {
    pub(super) fn why(self) -> &'static str {
        match self {
            Cause::Chance => "by chance",
            Cause::Cut => "the way is cut",
            Cause::Absent => "nobody is there",
            Cause::Closed => "its connection was closed",
            Cause::Congested => "too much is on its way",
            Cause::Unreadable => "it cannot be read",
        }
    }
}

impl State {
    /// Decides at random whether and when the next packet, request or answer on this link arrives.
    pub(super) fn draw(&mut self, from: Site, to: Site, direction: Direction) -> Delivery {
        let link = self.links.entry((from, to)).or_default();
        let conditions = link.conditions.as_deref().unwrap_or(&self.conditions);
        match (from, to) {
            (Site::Node(_), Site::Node(_)) => conditions.draw(direction, &mut self.random.packets),
            // A connection carries each request and each answer only once, so neither is ever
            // duplicated.
            (Site::Client(_), _) | (_, Site::Client(_)) => {
                Delivery { again: None, ..conditions.draw(direction, &mut self.random.calls) }
            }
        }
    }

    /// Sends a packet, request or answer, and returns when it will arrive. It counts as in flight
    /// until then. A duplicated packet counts twice.
    pub(super) fn depart(
        &mut self,
        now: Duration,
        (from, to): (Site, Site),
        bytes: usize,
        delivery: Delivery,
    ) -> Result<Departure, Cause> {
        if self.topology.is_cut(from, to) {
            return Err(Cause::Cut);
        }
        if delivery.is_lost {
            return Err(Cause::Chance);
        }
        if self.in_flight >= IN_FLIGHT_MAX {
            return Err(Cause::Congested);
        }
        let (slow_transmission, slow_delay) = self.slow_link_times((from, to), bytes);
        let link = self.links.entry((from, to)).or_default();
        let conditions = link.conditions.as_deref().unwrap_or(&self.conditions);
        let transmission = conditions.transmission_time(bytes).max(slow_transmission);
        let sent_at = link.busy_until.max(now).saturating_add(transmission);
        link.busy_until = sent_at;
        let sent = sent_at.saturating_add(slow_delay);
        let mut at = sent.saturating_add(delivery.after);
        if conditions.in_order && !delivery.is_held {
            at = at.max(link.last_arrival);
            link.last_arrival = at;
        }
        let again = delivery.again.map(|after| sent.saturating_add(after));
        let connection = link.connection;
        self.in_flight += 1 + usize::from(again.is_some());
        Ok(Departure { at, again, sent_at, transmission, connection })
    }

    /// Ends the flight of a parcel (a packet, request or answer). Returns an error if the parcel is lost,
    /// because the link is cut or because `connection`, over which it was sent, was closed in the meantime.
    pub(super) fn land(
        &mut self,
        (from, to): (Site, Site),
        connection: u64,
    ) -> Result<&mut Link, Cause> {
        self.in_flight -= 1;
        if self.topology.is_cut(from, to) {
            return Err(Cause::Cut);
        }
        let link = self.links.entry((from, to)).or_default();
        if link.connection == connection { Ok(link) } else { Err(Cause::Closed) }
    }

    /// Returns when the other side learns that a connection was closed. If the link keeps the
    /// order, everything that was sent before arrives first.
    pub(super) fn closing_time(&mut self, now: Duration, from: Site, to: Site) -> Duration {
        let link = self.links.entry((from, to)).or_default();
        let conditions = link.conditions.as_deref().unwrap_or(&self.conditions);
        let at = now.saturating_add(conditions.responses.latency.draw(&mut self.random.closings));
        if conditions.in_order { at.max(link.last_arrival) } else { at }
    }
}
