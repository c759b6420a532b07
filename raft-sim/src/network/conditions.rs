//! The [`Conditions`] of a link say how it loses, delays, repeats and reorders packets, requests
//! and answers.

use std::ops::Range;
use std::time::Duration;

use crate::random::Random;

const MILLI: Duration = Duration::from_millis(1);

/// The latency of a network without faults.
const SMALL: Delay = Delay::Uniform(Duration::from_micros(100)..Duration::from_micros(1_000));

/// A delay belongs to the long tail if its random number begins with at least this many zero bits.
/// This is true for one delay in 16.
const TAIL_BITS: u32 = 4;

/// How a link treats parcels. A parcel is a packet between nodes, a client's request, or the answer
/// to it. Probabilities are between 0 and 1.
///
/// Responses are the answers to clients, and the packets that answer other packets, such as votes
/// and acknowledgements. All other parcels are requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Conditions {
    /// The loss and delay of requests.
    pub requests: Passage,
    /// The loss and delay of responses.
    pub responses: Passage,
    /// The probability that a packet between nodes arrives twice. Requests of clients and the
    /// answers to them never arrive twice.
    pub duplicate: f64,
    /// The bandwidth of the link. Parcels are sent one after the other. `None`: the bandwidth is
    /// unlimited.
    pub bandwidth_bytes_per_second: Option<u64>,
    /// Whether parcels arrive in the order in which they were sent. Parcels that are held back
    /// ([`Passage::hold`]) are an exception.
    pub in_order: bool,
    /// The range of times after which a client notices that a node is unreachable. The client
    /// notices it in half of the calls. In the other half, it waits for its deadline.
    pub unreachable_delay: Range<Duration>,
}

/// The loss and delay of parcels, either of requests or of responses: see [`Conditions`].
#[derive(Clone, Debug, PartialEq)]
pub struct Passage {
    /// The time from sending to arrival.
    pub latency: Delay,
    /// The probability that a parcel is lost.
    pub loss: f64,
    /// The probability that a parcel is held back, so that later ones overtake it.
    pub hold: f64,
    /// The additional delay of a parcel that is held back.
    pub hold_time: Delay,
}

/// The distribution of a delay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delay {
    /// Uniform over a range.
    Uniform(Range<Duration>),
    /// Uniform between 0.5 and 1.5 times `usual`, with a long tail: one delay in 16 is multiplied
    /// by 2 or more, one in 32 by 4 or more, and so on.
    LongTail {
        /// The typical delay.
        usual: Duration,
        /// The maximum delay.
        longest: Duration,
    },
    /// The sum of `least` and a random part. The random part is uniform between 0 and a limit,
    /// which is itself uniform between 0 and `spread`. So small delays are more frequent than large
    /// ones.
    Skewed {
        /// The minimum delay.
        least: Duration,
        /// The upper limit of the random part.
        spread: Duration,
    },
}

/// The random outcome for one parcel: loss and delay.
#[derive(Copy, Clone, Debug)]
pub(super) struct Delivery {
    pub(super) is_lost: bool,
    pub(super) is_held: bool,
    pub(super) after: Duration,
    /// The delay of the second arrival, if the parcel is duplicated.
    pub(super) again: Option<Duration>,
}

/// Whether a parcel is a request or a response.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Request,
    Response,
}

impl Default for Conditions {
    fn default() -> Conditions {
        Conditions::reliable()
    }
}

impl Conditions {
    /// Returns conditions under which everything arrives once and in order, after 0.1 to 1 ms.
    #[must_use]
    pub fn reliable() -> Conditions {
        Conditions {
            requests: Passage::through(SMALL),
            responses: Passage::through(SMALL),
            duplicate: 0.0,
            bandwidth_bytes_per_second: None,
            in_order: true,
            unreachable_delay: Duration::ZERO..MILLI * 100,
        }
    }

    /// Returns conditions under which requests take up to 27 ms and overtake each other. One
    /// request in ten is lost, and one response in ten.
    #[must_use]
    pub fn unreliable() -> Conditions {
        let request_delay = Delay::Uniform(Duration::ZERO..MILLI * 27);
        Conditions {
            requests: Passage { loss: 0.1, ..Passage::through(request_delay) },
            responses: Passage { loss: 0.1, ..Passage::through(SMALL) },
            in_order: false,
            ..Conditions::reliable()
        }
    }

    /// Holds back two thirds of the responses, for 200 ms to 2.2 s.
    #[must_use]
    pub fn with_long_reordering(mut self) -> Conditions {
        self.responses.hold = 2.0 / 3.0;
        self.responses.hold_time = Delay::Skewed { least: MILLI * 200, spread: MILLI * 2_000 };
        self
    }

    /// Lets clients take up to 7 s to notice that a node is unreachable.
    #[must_use]
    pub fn with_long_delays(mut self) -> Conditions {
        self.unreachable_delay = Duration::ZERO..MILLI * 7_000;
        self
    }

    /// Draws what happens to a parcel. This method always draws the same number of random numbers,
    /// so that a changed probability does not change the random numbers of later parcels.
    pub(super) fn draw(&self, direction: Direction, random: &mut Random) -> Delivery {
        let passage = match direction {
            Direction::Request => &self.requests,
            Direction::Response => &self.responses,
        };
        let is_lost = random.chance(passage.loss);
        let is_held = random.chance(passage.hold);
        let is_doubled = random.chance(self.duplicate);
        let latency = passage.latency.draw(random);
        let hold_time = passage.hold_time.draw(random);
        let second = passage.latency.draw(random);
        let hold_time = if is_held { hold_time } else { Duration::ZERO };
        let after = latency.saturating_add(hold_time);
        Delivery { is_lost, is_held, after, again: is_doubled.then_some(second) }
    }

    /// Returns how long the link takes to send `bytes` bytes.
    pub(super) fn transmission_time(&self, bytes: usize) -> Duration {
        const NANOS_A_SECOND: u128 = 1_000_000_000;
        match self.bandwidth_bytes_per_second {
            None => Duration::ZERO,
            Some(bandwidth) => {
                let nanos = bytes as u128 * NANOS_A_SECOND / u128::from(bandwidth.max(1));
                Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
            }
        }
    }
}

impl Passage {
    /// Returns a passage with this latency and without any loss.
    #[must_use]
    pub fn through(latency: Delay) -> Passage {
        Passage { latency, loss: 0.0, hold: 0.0, hold_time: Delay::none() }
    }
}

impl Delay {
    /// Returns a delay of zero.
    #[must_use]
    pub fn none() -> Delay {
        Delay::Uniform(Duration::ZERO..Duration::ZERO)
    }

    /// Draws a delay. This method draws two random numbers for every kind of delay. So a change of
    /// the kind does not change the random numbers of later parcels.
    pub(super) fn draw(&self, random: &mut Random) -> Duration {
        match self {
            Delay::Uniform(range) => {
                let delay = random.duration(range);
                random.next();
                delay
            }
            Delay::LongTail { usual, longest } => {
                let body = *usual / 2 + random.duration(&(Duration::ZERO..*usual));
                // The tail is computed with integers, not with a floating-point logarithm. The last bit of a
                // logarithm depends on the machine, but a seed must give the same run on every machine.
                let zeros = random.next().leading_zeros();
                let doublings = (zeros + 1).saturating_sub(TAIL_BITS).min(u32::BITS - 1);
                body.saturating_mul(1 << doublings).min(*longest)
            }
            Delay::Skewed { least, spread } => {
                let below = random.duration(&(Duration::ZERO..*spread));
                least.saturating_add(random.duration(&(Duration::ZERO..below)))
            }
        }
    }
}
