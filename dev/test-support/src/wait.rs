//! Waits for a condition.

use std::time::{Duration, Instant};

/// The time limit of each wait. It is reached only if a test hangs.
pub const TIME_LIMIT: Duration = Duration::from_mins(2);

/// The longest pause between two checks of a condition.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Waits until `condition` returns a value. Panics after [`TIME_LIMIT`].
#[track_caller]
pub fn eventually<T>(what: &str, condition: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll(TIME_LIMIT, Duration::from_millis(10), condition) else {
        panic!("not in time: {what}")
    };
    value
}

/// Waits until `condition` is true. Panics after [`TIME_LIMIT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, || condition().then_some(()));
}

/// Calls `condition` until it returns a value or the time is over. The pause after a call is twice as long
/// as the call, within limits. Otherwise a condition that starts a process would keep a core busy.
pub(crate) fn poll<T>(
    time_limit: Duration,
    pause_min: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + time_limit;
    loop {
        let begun = Instant::now();
        let value = condition();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        std::thread::sleep((2 * begun.elapsed()).clamp(pause_min, PAUSE_MAX));
    }
}
