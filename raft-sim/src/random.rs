//! [`Random`] is the only source of randomness in a run.

use std::ops::Range;
use std::time::Duration;

/// A seeded random generator (splitmix64). Each part of the simulator has its own generator, so
/// additional draws in one part do not change the numbers in the others.
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
}

impl Random {
    /// Creates a generator. The same seed always gives the same numbers.
    #[must_use]
    pub fn new(seed: u64) -> Random {
        Random { state: seed }
    }

    /// Creates an independent generator for the part of the simulator called `name`. It does not
    /// change this generator.
    #[must_use]
    pub fn fork(&self, name: &str) -> Random {
        let mut seed = self.state ^ 0x5851_f42d_4c95_7f2d;
        for byte in name.bytes() {
            seed = Random { state: seed ^ u64::from(byte) }.next();
        }
        Random { state: seed }
    }

    /// Returns 64 random bits.
    #[expect(
        clippy::should_implement_trait,
        reason = "the numbers never end, so an iterator would not fit"
    )]
    pub fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `range`, or its start if the range is empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        let span = range.end.saturating_sub(range.start);
        let product = u128::from(self.next()) * u128::from(span);
        // The upper 64 bits of the product are a random number below `span`.
        range.start + u64::try_from(product >> 64).unwrap_or(0)
    }

    /// Returns an index below `len`, or 0 if `len` is 0.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.within(0..len as u64)).unwrap_or(0)
    }

    /// Returns true with this probability, from 0 to 1.
    pub fn chance(&mut self, probability: f64) -> bool {
        // Draw one number even if the probability is 0 or 1. So a changed probability does not
        // change the numbers of later draws.
        let unit = (self.next() >> 11) as f64 / (1u64 << 53) as f64;
        unit < probability
    }

    /// Returns a duration in `range`, or its start if the range is empty.
    pub fn duration(&mut self, range: &Range<Duration>) -> Duration {
        let span = range.end.saturating_sub(range.start);
        let nanos = u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        range.start + Duration::from_nanos(self.within(0..nanos))
    }

    /// Returns one of `choices`.
    ///
    /// # Panics
    /// Panics if `choices` is empty.
    pub fn choose<'c, T>(&mut self, choices: &'c [T]) -> &'c T {
        &choices[self.index(choices.len())]
    }

    /// Puts `items` into a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for end in (1..items.len()).rev() {
            items.swap(end, self.index(end + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_repeats_for_same_seed_despite_forks() {
        let mut one = Random::new(7);
        let mut other = Random::new(7);
        let mut fork = one.fork("disk");
        assert_ne!(fork.next(), one.clone().next());
        for _ in 0..100 {
            assert_eq!(one.next(), other.next());
        }
    }

    #[test]
    fn random_numbers_cover_exactly_their_range() {
        let mut random = Random::new(1);
        let drawn: std::collections::BTreeSet<u64> =
            (0..1000).map(|_| random.within(5..8)).collect();
        assert_eq!(drawn.into_iter().collect::<Vec<_>>(), [5, 6, 7]);
        assert_eq!(random.within(5..5), 5);
        assert!(!random.chance(0.0) && random.chance(1.0));
    }
}
