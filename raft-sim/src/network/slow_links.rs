//! Nodes behind slow links, and the heartbeats that a TCP transport repeats on such a link.

use std::time::Duration;

use raft_rsm::raft_core::NodeId;

use super::links::Departure;
use super::{Network, State};
use crate::event::Site;

/// The receiving transport begins to repeat the last heartbeat when this many bytes of a packet have arrived.
const LONG_PACKET_BYTES: usize = 1024;

/// The shortest time between two deliveries of the same heartbeat.
pub(super) const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// A slow link between one node and all other nodes. Its bandwidth limit and its delay apply in addition to
/// the network's general conditions.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlowLink {
    pub(crate) node: NodeId,
    pub(crate) bytes_per_second: u64,
    pub(crate) round_trip: Duration,
}

impl Network {
    /// Puts a node behind a slow link, or with `None` makes all links fast again. If the call ends an earlier
    /// slow link, new packets overtake those that still wait on that link.
    pub(crate) fn set_slow_link(&self, slow: Option<SlowLink>) {
        let now = self.now();
        let mut state = self.lock();
        let Some(before) = std::mem::replace(&mut state.slow_link, slow) else { return };
        let links = state.links.iter_mut().filter(|(way, _)| before.carries(**way));
        links.for_each(|(_, link)| link.stop_waiting(now));
    }

    /// Schedules repeated deliveries of the last heartbeat while the bytes of a long packet are still
    /// arriving. The TCP transport does the same, so that a follower does not time out while new heartbeats
    /// wait behind the packet.
    pub(super) fn repeat_heartbeats(
        &self,
        way: (Site, Site),
        bytes: usize,
        is_chunk: bool,
        departure: &Departure,
    ) {
        if departure.transmission.is_zero() {
            return;
        }
        let long = bytes.saturating_sub(LONG_PACKET_BYTES);
        let all = bytes.max(1);
        let share = departure.transmission.as_nanos() * long as u128 / all as u128;
        let share = Duration::from_nanos(u64::try_from(share).unwrap_or(u64::MAX));
        if is_chunk || !share.is_zero() {
            self.repeat_heartbeat_at(way, departure.at.saturating_sub(share), *departure);
        }
    }

    fn repeat_heartbeat_at(&self, way: (Site, Site), at: Duration, departure: Departure) {
        let network = self.clone();
        self.shared.executor.call_at(at, move || {
            // If the link has become fast, heartbeats no longer wait behind the packet.
            if network.lock().links.get(&way).is_none_or(|link| link.busy_until < departure.sent_at)
            {
                return;
            }
            network.repeat_heartbeat(way);
            if at < departure.at {
                network.repeat_heartbeat_at(
                    way,
                    departure.at.min(at + REPEAT_AFTER / 4),
                    departure,
                );
            }
        });
    }
}

impl SlowLink {
    fn carries(&self, way: (Site, Site)) -> bool {
        matches!(way, (Site::Node(from), Site::Node(to)) if from == self.node || to == self.node)
    }
}

impl State {
    /// Returns how long a slow link takes to send `bytes`, and its delay. Both are zero on other
    /// links.
    pub(super) fn slow_link_times(&self, way: (Site, Site), bytes: usize) -> (Duration, Duration) {
        let Some(slow) = self.slow_link.filter(|slow| slow.carries(way)) else {
            return Default::default();
        };
        let nanos = (bytes as u64).saturating_mul(1_000_000_000) / slow.bytes_per_second.max(1);
        (Duration::from_nanos(nanos), slow.round_trip / 2)
    }
}
