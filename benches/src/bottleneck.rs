//! One direction of a simulated link: a drop-tail queue, a wire of limited rate, and a delay.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// Computes when each packet arrives at the other end of the link.
pub(crate) struct Bottleneck {
    /// `None` means that packets take no time on the wire.
    bits_per_second: Option<NonZeroU64>,
    delay: Duration,
    queue_packets_max: usize,
    /// For each packet in the queue: the time at which its last bit will have been sent.
    queue: VecDeque<Instant>,
}

impl Bottleneck {
    pub(crate) fn new(
        bits_per_second: Option<NonZeroU64>,
        delay: Duration,
        queue_packets_max: usize,
    ) -> Bottleneck {
        Bottleneck { bits_per_second, delay, queue_packets_max, queue: VecDeque::new() }
    }

    /// Returns when a packet that is sent `now` arrives, or `None` if the queue is full.
    pub(crate) fn send(&mut self, now: Instant, bytes: usize) -> Option<Instant> {
        let Some(rate) = self.bits_per_second else { return Some(now + self.delay) };
        while self.queue.front().is_some_and(|sent_at| *sent_at <= now) {
            self.queue.pop_front();
        }
        if self.queue.len() >= self.queue_packets_max {
            return None;
        }
        let on_wire = Duration::from_nanos(bytes as u64 * 8_000_000_000 / rate);
        let sent_at = *self.queue.back().unwrap_or(&now) + on_wire;
        self.queue.push_back(sent_at);
        Some(sent_at + self.delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a packet of 1,000 bytes at each of `times`, and returns the arrival times. The link has a delay
    /// of 50 ms and a queue of three packets. All times are in milliseconds.
    fn arrivals<const N: usize>(bits_per_second: u64, times: [u64; N]) -> [Option<u128>; N] {
        let start = Instant::now();
        let rate = NonZeroU64::new(bits_per_second);
        let mut link = Bottleneck::new(rate, Duration::from_millis(50), 3);
        times.map(|time| {
            let arrival = link.send(start + Duration::from_millis(time), 1000)?;
            Some((arrival - start).as_millis())
        })
    }

    #[test]
    fn bottleneck_spaces_a_burst_by_its_rate() {
        assert_eq!(arrivals(800_000, [0, 0, 5]), [60, 70, 80].map(Some));
    }

    #[test]
    fn idle_bottleneck_saves_no_credit() {
        assert_eq!(arrivals(800_000, [0, 500, 500]), [60, 560, 570].map(Some));
    }

    #[test]
    fn full_queue_drops_until_a_packet_has_left() {
        let expected = [Some(60), Some(70), Some(80), None, Some(90), None];
        assert_eq!(arrivals(800_000, [0, 0, 0, 9, 10, 10]), expected);
    }

    #[test]
    fn unlimited_link_only_delays() {
        assert_eq!(arrivals(0, [0, 0, 0, 0, 7]), [50, 50, 50, 50, 57].map(Some));
    }
}
