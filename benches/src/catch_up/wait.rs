//! Polling loops that stop at a time limit or on a Unix signal. After a signal, each loop returns an error.
//! The callers then drop their processes and files, as after any other error.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

static HAS_SIGNAL: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

pub(super) fn catch_signals() -> Result<()> {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&HAS_SIGNAL))?;
    }
    Ok(())
}

pub(super) fn check_signals() -> Result<()> {
    ensure!(!HAS_SIGNAL.load(Ordering::Relaxed), "stopped by a signal");
    Ok(())
}

/// Calls `poll` until it returns a value. Returns `None` after `timeout`.
///
/// The pause between two calls is 0.5 % of the time waited so far, but at least 5 ms and at most 100 ms. So a
/// long wait is still measured precisely, and takes little processor time.
pub(super) fn until<T>(
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let start = Instant::now();
    while start.elapsed() < timeout {
        check_signals()?;
        if let Some(value) = poll()? {
            return Ok(Some(value));
        }
        let pause = start.elapsed() / 200;
        thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
    Ok(None)
}
