//! A running median of durations, with insertion and removal.

use std::time::Duration;

use imbl::OrdSet;

/// The durations of tasks, in two halves. No duration in `lower` is greater than any duration in
/// `upper`, and `lower` has as many entries as `upper`, or one more. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Median {
    lower: OrdSet<(Duration, u32)>,
    upper: OrdSet<(Duration, u32)>,
}

impl Median {
    /// The median. For an even number of durations, the lower one of the two in the middle.
    pub(super) fn median(&self) -> Option<Duration> {
        self.lower.get_max().map(|(took, _)| *took)
    }

    pub(super) fn insert(&mut self, task: u32, took: Duration) {
        let one = (took, task);
        match self.lower.get_max() {
            Some(middle) if one > *middle => self.upper.insert(one),
            Some(_) | None => self.lower.insert(one),
        };
        self.balance();
    }

    pub(super) fn remove(&mut self, task: u32, took: Duration) {
        let one = (took, task);
        if self.lower.remove(&one).is_none() {
            self.upper.remove(&one);
        }
        self.balance();
    }

    fn balance(&mut self) {
        if self.lower.len() > self.upper.len() + 1
            && let Some(middle) = self.lower.remove_max()
        {
            self.upper.insert(middle);
        }
        if self.lower.len() < self.upper.len()
            && let Some(middle) = self.upper.remove_min()
        {
            self.lower.insert(middle);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    test_support::properties! {
        fn median_matches_a_sorted_list(changes: Vec<(u8, Option<usize>)>) -> bool {
            let mut median = Median::default();
            let mut plain = Vec::new();
            changes.into_iter().zip(0u32..).all(|((took, removed), task)| {
                let took = Duration::from_secs(took.into());
                plain.push((took, task));
                median.insert(task, took);
                if let Some(position) = removed.filter(|it| it % 2 == 0) {
                    let (took, task) = plain.remove(position / 2 % plain.len());
                    median.remove(task, took);
                }
                plain.sort_unstable();
                let middle = plain.get(plain.len().saturating_sub(1) / 2);
                median.median() == middle.map(|(took, _)| *took)
            })
        }
    }
}
