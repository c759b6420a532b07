//! Immutable maps from small numbers to counts. To save memory, maps share the parts in which they
//! are equal.

use super::FixedHashMap;

/// Identifies a map of counts. Equal maps have equal IDs. In the default map all counts are zero.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CountsId(u32);

/// All maps of one search. Each map is a binary tree: the bits of a number lead from the root to
/// the leaf with its count. Equal trees are stored once. A tree in which all counts are zero has
/// the ID 0, and the ID of a leaf is its count.
pub(super) struct Counts {
    /// The two subtrees of each stored tree, by their IDs. The tree with the ID `n` is at the index
    /// `n - 1`.
    halves: Vec<[u32; 2]>,
    names: FixedHashMap<[u32; 2], u32>,
    /// The length of the numbers in bits, which is the depth of each tree.
    bits: u32,
}

impl Counts {
    /// Creates a store of counts for numbers below `limit`.
    pub(super) fn below(limit: usize) -> Counts {
        let bits = usize::BITS - limit.leading_zeros();
        Counts { halves: Vec::new(), names: FixedHashMap::default(), bits }
    }

    /// The number of stored trees, which determines the memory use.
    pub(super) fn len(&self) -> usize {
        self.halves.len()
    }

    /// Returns `counts` with the count of `number` increased by one.
    pub(super) fn with(&mut self, counts: CountsId, number: u32) -> CountsId {
        CountsId(self.add(counts.0, self.bits, number))
    }

    /// The count of `number` in `counts`.
    pub(super) fn count(&self, counts: CountsId, number: u32) -> u32 {
        (0..self.bits).rev().fold(counts.0, |tree, bit| self.halves(tree)[half_of(number, bit)])
    }

    /// Whether each count in `part` is at most the count in `whole`.
    pub(super) fn is_within(&self, part: CountsId, whole: CountsId) -> bool {
        self.is_tree_within(part.0, whole.0, self.bits)
    }

    fn add(&mut self, tree: u32, bits: u32, number: u32) -> u32 {
        let Some(bit) = bits.checked_sub(1) else { return tree + 1 };
        let mut halves = self.halves(tree);
        let half = &mut halves[half_of(number, bit)];
        *half = self.add(*half, bit, number);
        let all = &mut self.halves;
        *self.names.entry(halves).or_insert_with(|| {
            all.push(halves);
            u32::try_from(all.len()).unwrap_or(u32::MAX)
        })
    }

    fn is_tree_within(&self, part: u32, whole: u32, bits: u32) -> bool {
        if part == whole || part == 0 {
            return true;
        }
        if whole == 0 {
            return false;
        }
        let Some(bit) = bits.checked_sub(1) else { return part <= whole };
        let [part_low, part_high] = self.halves(part);
        let [low, high] = self.halves(whole);
        self.is_tree_within(part_low, low, bit) && self.is_tree_within(part_high, high, bit)
    }

    fn halves(&self, tree: u32) -> [u32; 2] {
        (tree as usize).checked_sub(1).map_or([0, 0], |place| self.halves[place])
    }
}

fn half_of(number: u32, bit: u32) -> usize {
    usize::from(number >> bit & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_counts_have_equal_ids() {
        let mut counts = Counts::below(100);
        let count = |counts: &mut Counts, numbers: &[u32]| {
            numbers.iter().fold(CountsId::default(), |id, number| counts.with(id, *number))
        };
        let one = count(&mut counts, &[99, 0, 7, 7]);
        assert_eq!(one, count(&mut counts, &[7, 0, 7, 99]));
        assert_eq!([0, 7, 8, 99].map(|number| counts.count(one, number)), [1, 2, 0, 1]);
        assert_eq!(count(&mut counts, &[]), CountsId::default());
    }

    #[test]
    fn is_within_compares_count_of_each_number() {
        let mut counts = Counts::below(4);
        let none = CountsId::default();
        let one = counts.with(none, 1);
        let two = counts.with(one, 1);
        let other = counts.with(one, 3);
        for (part, whole) in [(none, none), (none, one), (one, two), (one, other), (two, two)] {
            assert!(counts.is_within(part, whole));
        }
        for (part, whole) in [(one, none), (two, one), (two, other), (other, two)] {
            assert!(!counts.is_within(part, whole));
        }
    }

    #[test]
    fn counts_support_limits_of_zero_and_one() {
        let mut counts = Counts::below(1);
        let one = counts.with(CountsId::default(), 0);
        assert_eq!((counts.count(one, 0), Counts::below(0).count(CountsId::default(), 0)), (1, 0));
    }
}
