//! A queue of proposals, limited in bytes and in time.

use std::collections::VecDeque;
use std::time::Duration;

pub(super) struct Held<T> {
    /// Each item with its length in bytes and its deadline. The deadlines ascend.
    items: VecDeque<(T, usize, Duration)>,
    bytes: usize,
    bytes_max: usize,
}

impl<T> Held<T> {
    pub(super) fn new(bytes_max: usize) -> Held<T> {
        Held { items: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.items.front().map_or(Duration::MAX, |(_, _, deadline)| *deadline)
    }

    /// Returns the item if the queue is full. An empty queue takes an item of any length.
    pub(super) fn push(&mut self, item: T, bytes: usize, deadline: Duration) -> Result<(), T> {
        if !self.is_empty() && self.bytes.saturating_add(bytes) > self.bytes_max {
            return Err(item);
        }
        self.bytes += bytes;
        self.items.push_back((item, bytes, deadline));
        Ok(())
    }

    /// Removes the items whose deadline is at most `time`, in the order of their arrival.
    pub(super) fn take_until(&mut self, time: Duration) -> Vec<T> {
        let count = self.items.partition_point(|(_, _, deadline)| *deadline <= time);
        let taken = self.items.drain(..count).map(|(item, bytes, _)| {
            self.bytes -= bytes;
            item
        });
        taken.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_items_are_limited_in_bytes_and_time() {
        let (mut held, at) = (Held::new(10), Duration::from_secs);
        assert_eq!(held.push('a', 6, at(1)), Ok(()));
        assert_eq!(held.push('b', 4, at(2)), Ok(()));
        assert_eq!(held.push('c', 1, at(3)), Err('c'));
        assert_eq!((held.take_until(at(1)), held.next_deadline()), (vec!['a'], at(2)));
        assert_eq!(held.push('d', 6, at(3)), Ok(()));
        assert_eq!(held.take_until(Duration::MAX), ['b', 'd']);
        assert_eq!(held.push('e', 99, at(4)), Ok(()));
    }
}
