//! A value that other tasks watch. A watcher gets the latest value; values in between are not
//! queued.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use super::lock;

#[derive(Debug, Default)]
pub(crate) struct Watch<T> {
    inner: Mutex<Inner<T>>,
}

#[derive(Debug, Default)]
struct Inner<T> {
    value: T,
    /// A counter that grows each time a change notifies the watchers.
    version: u64,
    closed: bool,
    next_watcher: u64,
    wakers: Wakers,
}

/// The watchers that wait for a change, by their keys. This type is not generic, so that the user's crate
/// does not compile the map's code again.
#[derive(Debug, Default)]
struct Wakers(BTreeMap<u64, Waker>);

impl Wakers {
    fn insert(&mut self, key: u64, waker: &Waker) {
        self.0.insert(key, waker.clone());
    }

    fn remove(&mut self, key: u64) {
        self.0.remove(&key);
    }
}

impl<T> Watch<T> {
    pub(crate) fn new(value: T) -> Watch<T> {
        let inner =
            Inner { value, version: 0, closed: false, next_watcher: 0, wakers: Wakers::default() };
        Watch { inner: Mutex::new(inner) }
    }

    pub(crate) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&lock(&self.inner).value)
    }

    /// Changes the value. `change` returns whether to notify the watchers.
    pub(crate) fn change(&self, change: impl FnOnce(&mut T) -> bool) {
        let mut inner = lock(&self.inner);
        if change(&mut inner.value) {
            inner.version += 1;
            wake_all(inner);
        }
    }

    pub(crate) fn set(&self, new: T) {
        self.change(|value| {
            *value = new;
            true
        });
    }

    /// Ends the watch: the value does not change any more.
    pub(crate) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.closed = true;
        wake_all(inner);
    }
}

fn wake_all<T>(mut inner: MutexGuard<'_, Inner<T>>) {
    let wakers = std::mem::take(&mut inner.wakers);
    drop(inner);
    wakers.0.into_values().for_each(Waker::wake);
}

#[derive(Debug)]
pub(crate) struct Watcher<T> {
    watch: Arc<Watch<T>>,
    key: u64,
    /// The `Inner::version` of the value that this watcher returned most recently.
    seen: Option<u64>,
}

impl<T: Clone> Watcher<T> {
    pub(crate) fn new(watch: &Arc<Watch<T>>) -> Watcher<T> {
        let mut inner = lock(&watch.inner);
        inner.next_watcher += 1;
        Watcher { watch: Arc::clone(watch), key: inner.next_watcher, seen: None }
    }

    /// Waits until there is a value that this watcher has not seen, and returns the latest value. The first
    /// call returns the current value. Returns `None` once the watch is closed and its last value has been
    /// returned.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.poll_part(cx, T::clone)
    }

    /// Like [`Watcher::poll_next`], but returns only a part of the value.
    pub(crate) fn poll_part<P>(
        &mut self,
        cx: &mut Context<'_>,
        part: impl FnOnce(&T) -> P,
    ) -> Poll<Option<P>> {
        let mut inner = lock(&self.watch.inner);
        if self.seen != Some(inner.version) {
            self.seen = Some(inner.version);
            return Poll::Ready(Some(part(&inner.value)));
        }
        if inner.closed {
            return Poll::Ready(None);
        }
        inner.wakers.insert(self.key, cx.waker());
        Poll::Pending
    }

    /// Waits for a value that `is_wanted` accepts. Returns `None` if the watch is closed first.
    pub(crate) async fn until(mut self, is_wanted: impl Fn(&T) -> bool) -> Option<T> {
        loop {
            let value = poll_fn(|cx| self.poll_next(cx)).await?;
            if is_wanted(&value) {
                return Some(value);
            }
        }
    }
}

impl<T> Drop for Watcher<T> {
    fn drop(&mut self) {
        lock(&self.watch.inner).wakers.remove(self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn watcher_gets_the_current_value_and_then_the_latest() {
        let watch = Arc::new(Watch::new(1));
        let mut watcher = Watcher::new(&watch);
        assert_eq!(block_on(poll_fn(|cx| watcher.poll_next(cx))), Some(1));
        watch.change(|value| {
            *value = 2;
            true
        });
        watch.change(|value| {
            *value = 3;
            true
        });
        assert_eq!(block_on(poll_fn(|cx| watcher.poll_next(cx))), Some(3));
        watch.close();
        assert_eq!(block_on(poll_fn(|cx| watcher.poll_next(cx))), None);
    }

    #[test]
    fn dropped_watcher_leaves_no_waker() {
        let watch = Arc::new(Watch::new(1));
        let mut watcher = Watcher::new(&watch);
        block_on(poll_fn(|cx| {
            assert!(watcher.poll_next(cx).is_ready());
            assert!(watcher.poll_next(cx).is_pending());
            Poll::Ready(())
        }));
        assert_eq!(lock(&watch.inner).wakers.0.len(), 1);
        drop(watcher);
        assert_eq!(lock(&watch.inner).wakers.0.len(), 0);
    }
}
