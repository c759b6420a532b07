//! The node's random number generator.

use core::time::Duration;

/// A seeded generator (SplitMix64): the same seed gives the same numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random {
    state: u64,
}

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random { state: seed }
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a second generator, without changing the numbers that `self` returns later.
    pub(crate) fn fork(&self) -> Random {
        Random::new(self.state ^ 0x6a09_e667_f3bc_c908)
    }

    /// Makes all later numbers depend on `time` as well as on the seed.
    pub(crate) fn mix_in(&mut self, time: Duration) {
        let time = time.as_secs().rotate_left(32) ^ u64::from(time.subsec_nanos());
        self.state = Random::new(self.state ^ time).next();
    }

    /// Returns a random duration from `base` up to, but not including, twice `base` (§5.2).
    pub(crate) fn timeout(&mut self, base: Duration) -> Duration {
        let nanos = u64::try_from(base.as_nanos()).unwrap_or(u64::MAX / 2).max(1);
        base.saturating_add(Duration::from_nanos(self.next() % nanos))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// A seed must give the same numbers in every version, so that a run can be repeated.
    #[test]
    fn random_matches_split_mix_64() {
        let mut random = Random::new(0);
        let first = [random.next(), random.next(), random.next()];
        assert_eq!(first, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]);
    }

    #[test]
    fn fork_and_time_give_the_same_numbers_in_each_version() {
        let mut random = Random::new(0xff);
        assert_eq!(random.fork().next(), 0x41e3_2bc8_883d_6e00);
        random.mix_in(Duration::new((1 << 32) + 7, 3));
        assert_eq!(random.next(), 0x4f45_c45a_722b_a190);
    }

    #[test]
    fn stirred_generator_depends_on_each_time() {
        let first = |nanos: &[u64]| {
            let mut random = Random::new(1);
            nanos.iter().for_each(|nanos| random.mix_in(Duration::from_nanos(*nanos)));
            random.next()
        };
        let times: [&[u64]; 5] = [&[], &[0], &[0, 0], &[1, 5_000_000_000], &[2, 5_000_000_000]];
        let mut numbers: Vec<u64> = times.into_iter().map(first).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), times.len());
    }

    #[test]
    fn timeout_is_one_to_two_times_the_base() {
        let mut random = Random::new(1);
        let base = Duration::from_nanos(3);
        let drawn: Vec<u128> = (0..100).map(|_| random.timeout(base).as_nanos()).collect();
        assert!((3..6).all(|nanos| drawn.contains(&nanos)));
        assert!(drawn.iter().all(|nanos| (3..6).contains(nanos)));
    }
}
