//! Measures the time between the answers to a client.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// Counts the answers to a client. After an interruption, it measures the longest time between two
/// consecutive answers.
#[derive(Debug)]
pub(super) struct Timeline {
    half: u64,
    half_way: Notify,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    done: u64,
    last_answer: Instant,
    interrupted: bool,
    outage: Duration,
}

impl Timeline {
    /// Creates a timeline on which [`Timeline::half_way`] completes after `half` answers.
    pub(super) fn new(half: u64) -> Timeline {
        let state = State {
            done: 0,
            last_answer: Instant::now(),
            interrupted: false,
            outage: Duration::ZERO,
        };
        Timeline { half, half_way: Notify::new(), state: Mutex::new(state) }
    }

    /// Records that `done` requests have been answered.
    pub(super) fn acknowledged(&self, done: u64) {
        let mut state = self.state();
        let now = Instant::now();
        if state.interrupted {
            state.outage = state.outage.max(now.duration_since(state.last_answer));
        }
        state.done = done;
        state.last_answer = now;
        drop(state);
        if done >= self.half {
            self.half_way.notify_one();
        }
    }

    /// Waits until the half-way point is reached.
    pub(super) async fn half_way(&self) {
        self.half_way.notified().await;
    }

    /// Starts to measure the outage. Returns the number of answers so far.
    pub(super) fn interrupt(&self) -> u64 {
        let mut state = self.state();
        state.interrupted = true;
        state.done
    }

    /// Returns the longest gap between two consecutive answers. Only gaps that ended after the call of
    /// `interrupt` count.
    pub(super) fn outage(&self) -> Duration {
        self.state().outage
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Ignore a poisoned lock: the state is consistent whenever the lock is free.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
