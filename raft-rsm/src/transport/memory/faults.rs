//! Random fault injection for the in-memory network.

use std::ops::Range;
use std::time::Duration;

/// The random faults that a network applies to packets, requests and answers. Probabilities are
/// between 0 and 1.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Faults {
    /// The probability that a message is lost. The caller of a lost request or answer waits until
    /// its deadline.
    pub loss: f64,
    /// The probability that a packet arrives twice.
    pub duplicate: f64,
    /// The range of delays, drawn uniformly for each message. Packets from one node to another stay
    /// in order.
    pub delay: Range<Duration>,
    /// The probability that a message is delayed by an additional time from `reorder_delay`. Later
    /// packets can overtake it.
    pub reorder: f64,
    /// The range of the additional delay for `reorder`.
    pub reorder_delay: Range<Duration>,
}

impl Faults {
    /// Returns the settings of a network without faults: all messages arrive at once and in order.
    #[must_use]
    pub fn none() -> Faults {
        Faults::default()
    }
}

/// The random delays of a message that is not lost.
pub(super) struct Arrival {
    pub(super) after: Duration,
    /// Whether the packet keeps its order among the packets from its sender to its receiver. If not,
    /// later packets can overtake it.
    pub(super) in_order: bool,
    /// The delay of a duplicate, if there is one.
    pub(super) again: Option<Duration>,
}

impl super::State {
    /// Draws the faults of one message. Returns `None` if the message is lost.
    ///
    /// Every message consumes the same number of random values. So changing the probability of one kind of
    /// fault does not change the random values for later messages.
    pub(super) fn draw(&mut self) -> Option<Arrival> {
        // A number from 0 to 1, excluding 1. An `f64` holds 53 bits exactly.
        let unit = |_| (self.random.next() >> 11) as f64 / (1u64 << 53) as f64;
        let [lost, twice, late, delay, second, hold] = std::array::from_fn(unit);
        let faults = &self.faults;
        if lost < faults.loss {
            return None;
        }
        let is_late = late < faults.reorder;
        let held = if is_late { between(&faults.reorder_delay, hold) } else { Duration::ZERO };
        Some(Arrival {
            after: between(&faults.delay, delay).saturating_add(held),
            in_order: !is_late,
            again: (twice < faults.duplicate).then(|| between(&faults.delay, second)),
        })
    }
}

fn between(range: &Range<Duration>, unit: f64) -> Duration {
    range.start + range.end.saturating_sub(range.start).mul_f64(unit)
}
