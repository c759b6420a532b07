//! The input queue of a task that writes to a connection, or that receives a snapshot.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use super::groups::turns::Turns;
use crate::identity::GroupId;
use crate::sync::lock;

/// After a burst, the consumer's buffer is shrunk to this capacity, to free memory.
const KEPT_ITEMS: usize = 256;

/// A bounded queue with one consumer. The consumer takes many items at once, so it wakes up only
/// once for a batch of items.
pub(crate) struct BatchQueue<T> {
    state: Mutex<State<T>>,
    items_max: usize,
    bytes_max: usize,
}

struct State<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
    /// A round-robin queue for long items, and for any later items from the same groups. It passes them on to
    /// `items` a few at a time, so that one group's long items do not delay the other groups. Only a host
    /// uses it. The limits apply to `turns` and `items` separately, so that long items cannot crowd out other
    /// groups' short ones.
    turns: Turns<T>,
    /// The consumer's waker, while the consumer waits.
    consumer: Option<Waker>,
    closed: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PushError {
    Full,
    Closed,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl<T> State<T> {
    fn push(&mut self, item: T, bytes: usize) {
        self.bytes += bytes;
        self.items.push_back((item, bytes));
    }

    fn wait<R>(&mut self, context: &mut Context<'_>) -> Poll<Result<R, Closed>> {
        if self.closed {
            return Poll::Ready(Err(Closed));
        }
        self.consumer = Some(context.waker().clone());
        Poll::Pending
    }
}

impl<T> BatchQueue<T> {
    /// Creates a queue for at most `items_max` items with a total size of `bytes_max`. An empty
    /// queue accepts an item of any size.
    pub(crate) fn new(items_max: usize, bytes_max: usize) -> BatchQueue<T> {
        let state = State {
            items: VecDeque::new(),
            bytes: 0,
            turns: Turns::default(),
            consumer: None,
            closed: false,
        };
        BatchQueue { state: Mutex::new(state), items_max, bytes_max }
    }

    /// Adds an item with a size of `bytes`. Never waits.
    pub(crate) fn push(&self, item: T, bytes: usize) -> Result<(), PushError> {
        self.push_of(None, item, bytes)
    }

    /// Like [`BatchQueue::push`], for an item of `group`. The item may overtake the long items of other
    /// groups.
    pub(crate) fn push_of(
        &self,
        group: Option<GroupId>,
        item: T,
        bytes: usize,
    ) -> Result<(), PushError> {
        let mut state = lock(&self.state);
        if state.closed {
            return Err(PushError::Closed);
        }
        let group = group.filter(|group| state.turns.must_wait(*group, bytes));
        let (count, held_bytes) =
            group.map_or((state.items.len(), state.bytes), |_| state.turns.load());
        let is_full = count >= self.items_max || held_bytes.saturating_add(bytes) > self.bytes_max;
        if is_full && count > 0 {
            return Err(PushError::Full);
        }
        match group {
            Some(group) => state.turns.push(group, item, bytes),
            None => state.push(item, bytes),
        }
        let consumer = state.consumer.take();
        drop(state);
        if let Some(consumer) = consumer {
            consumer.wake();
        }
        Ok(())
    }

    /// Moves items with a total size of about `bytes_max` to `out`, which must be empty. Waits
    /// while the queue is empty.
    pub(crate) fn poll_take(
        &self,
        context: &mut Context<'_>,
        out: &mut VecDeque<(T, usize)>,
        bytes_max: usize,
    ) -> Poll<Result<(), Closed>> {
        let mut state = lock(&self.state);
        // Move only about a quarter of `bytes_max` from `turns` into each batch. If long items filled the
        // whole batch, a short item that is pushed later would have to wait until all of them are written.
        let wanted_bytes = state.bytes.saturating_add(bytes_max / 4);
        while state.bytes < wanted_bytes
            && let Some((item, bytes)) = state.turns.pop()
        {
            state.push(item, bytes);
        }
        if state.items.is_empty() {
            return state.wait(context);
        }
        if state.bytes <= bytes_max {
            state.bytes = 0;
            if out.capacity() > 4 * KEPT_ITEMS {
                out.shrink_to(KEPT_ITEMS);
            }
            std::mem::swap(&mut state.items, out);
            return Poll::Ready(Ok(()));
        }
        let mut taken = 0;
        while taken < bytes_max
            && let Some((item, bytes)) = state.items.pop_front()
        {
            state.bytes -= bytes;
            taken += bytes;
            out.push_back((item, bytes));
        }
        Poll::Ready(Ok(()))
    }

    /// Takes the oldest item. Waits while the queue is empty.
    pub(crate) fn poll_pop(&self, context: &mut Context<'_>) -> Poll<Result<T, Closed>> {
        let mut state = lock(&self.state);
        match state.items.pop_front() {
            Some((item, bytes)) => {
                state.bytes -= bytes;
                Poll::Ready(Ok(item))
            }
            None => state.wait(context),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).items.is_empty()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).closed
    }

    /// Drops all items and returns their number.
    pub(crate) fn clear(&self) -> usize {
        let mut state = lock(&self.state);
        state.bytes = 0;
        let items = std::mem::take(&mut state.items);
        let turns = std::mem::take(&mut state.turns);
        drop(state);
        let (count_in_turns, _) = turns.load();
        items.len() + count_in_turns
    }

    /// Drops all items and refuses new ones.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let items = std::mem::take(&mut state.items);
        let turns = std::mem::take(&mut state.turns);
        let consumer = state.consumer.take();
        drop(state);
        drop(items);
        drop(turns);
        if let Some(consumer) = consumer {
            consumer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn take(queue: &BatchQueue<u32>, bytes_max: usize) -> Poll<Result<Vec<u32>, Closed>> {
        let mut out = VecDeque::new();
        let mut context = Context::from_waker(Waker::noop());
        queue
            .poll_take(&mut context, &mut out, bytes_max)
            .map_ok(|()| out.into_iter().map(|(item, _)| item).collect())
    }

    #[test]
    fn queue_yields_items_in_order() {
        let queue = BatchQueue::new(10, 100);
        assert!(take(&queue, 100).is_pending());
        for item in 0..5 {
            queue.push(item, 10).unwrap();
        }
        assert_eq!(take(&queue, 20), Poll::Ready(Ok(vec![0, 1])));
        assert_eq!(take(&queue, 100), Poll::Ready(Ok(vec![2, 3, 4])));
    }

    #[test]
    fn groups_with_long_items_take_turns_and_delay_no_others() {
        const LONG: usize = 100_000;
        let queue = BatchQueue::new(100, 4 * LONG + 10);
        let push = |group, item, bytes| queue.push_of(Some(GroupId(group)), item, bytes);
        (10..13).for_each(|item| push(1, item, LONG).unwrap());
        push(1, 13, 10).unwrap();
        push(2, 20, LONG).unwrap();
        assert_eq!(push(2, 21, LONG), Err(PushError::Full));
        push(3, 30, 10).unwrap();
        for batch in [&[30, 10][..], &[20], &[11], &[12], &[13]] {
            assert_eq!(take(&queue, 2 * LONG), Poll::Ready(Ok(batch.to_vec())));
        }
        push(1, 14, LONG).unwrap();
        assert_eq!(queue.clear(), 1);
        assert!(take(&queue, LONG).is_pending());
    }

    #[test]
    fn full_queue_refuses_items() {
        let queue = BatchQueue::new(3, 100);
        for item in 0..3 {
            queue.push(item, 10).unwrap();
        }
        assert_eq!(queue.push(3, 10), Err(PushError::Full), "by count");
        assert_eq!(queue.clear(), 3);
        queue.push(4, 60).unwrap();
        assert_eq!(queue.push(5, 60), Err(PushError::Full), "by bytes");
        assert_eq!(take(&queue, 100), Poll::Ready(Ok(vec![4])));
        queue.push(6, 1_000).unwrap();
        assert_eq!(
            take(&queue, 100),
            Poll::Ready(Ok(vec![6])),
            "an empty queue accepts one long item"
        );
    }

    #[test]
    fn queue_wakes_consumer_once_per_batch() {
        let queue = BatchQueue::new(10, 100);
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut out = VecDeque::new();
        assert!(queue.poll_take(&mut Context::from_waker(&waker), &mut out, 100).is_pending());
        for item in 0..5 {
            queue.push(item, 1).unwrap();
        }
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn closed_queue_stays_empty() {
        let queue = BatchQueue::new(10, 100);
        queue.push(1, 1).unwrap();
        queue.close();
        assert_eq!(take(&queue, 100), Poll::Ready(Err(Closed)));
        assert_eq!(queue.push(2, 1), Err(PushError::Closed));
    }
}
