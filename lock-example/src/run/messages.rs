//! The messages of `lock-example run` about a wait for a lock, a failure to get it, and its loss.

use std::convert::Infallible;
use std::time::Duration;

use raft_service::stdio::{one_line, quoted, tell};
use tokio::time::{sleep, timeout};

use super::Options;
use crate::fenced::{AcquireError, FencedLock, Guard, Loss};

/// A shorter wait is not reported, because cron sends a mail for any output.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// How often the reason of a wait is looked up. It is printed only if it has changed.
const LOOK_EACH: Duration = Duration::from_secs(30);

/// Says on stderr what this process waits for.
pub(super) async fn report_wait(locks: &FencedLock, name: &str) -> Infallible {
    sleep(REPORT_AFTER).await;
    let mut reported = None;
    loop {
        let reason = reason_of_wait(locks, name).await;
        if let Some(reason) = reason.as_ref().filter(|_| reason != reported) {
            tell(&format!("waiting for lock {}: {}", quoted(name), one_line(reason)));
        }
        sleep(if reason.is_some() { LOOK_EACH } else { REPORT_AFTER }).await;
        reported = reason;
    }
}

async fn reason_of_wait(locks: &FencedLock, name: &str) -> Option<String> {
    if let Some(failure) = locks.last_failure() {
        return Some(format!("the store has not answered yet: {failure}"));
    }
    match timeout(REPORT_AFTER, locks.queue_len(name)).await.ok()?.ok()? {
        0 | 1 => None,
        2 => Some("another client holds it".to_owned()),
        clients => Some(format!(
            "another client holds it, and {} clients wait, including this one",
            clients - 1
        )),
    }
}

pub(super) fn not_acquired(locks: &FencedLock, options: &Options, error: &AcquireError) -> String {
    let name = quoted(&options.name);
    let Options { wait, ttl, .. } = options;
    match error {
        AcquireError::TimedOut if wait.is_zero() => {
            format!("other clients hold lock {name} or wait for it; use --wait to wait for them")
        }
        AcquireError::TimedOut => {
            format!("other clients held lock {name} for {wait:?}; use --wait to wait longer")
        }
        AcquireError::NoAnswer => {
            let cause = locks.last_failure().unwrap_or_else(|| {
                format!(
                    "it is too slow for --wait {wait:?} and --ttl {ttl:?}; allow 20 round trips for --wait, and 8 for --ttl"
                )
            });
            format!("lock {name}: the store did not answer in time: {cause}")
        }
        AcquireError::Name { .. }
        | AcquireError::Ttl { .. }
        | AcquireError::TooMany
        | AcquireError::Client(_) => format!("lock {name}: {error}"),
    }
}

/// Describes the loss of a lock. `how` says when this process has noticed the loss.
pub(super) fn lost(locks: &FencedLock, options: &Options, guard: &Guard, how: &str) -> String {
    let name = quoted(guard.name());
    let cause = match guard.loss() {
        Loss::Entry(key) => {
            let key = quoted(&key);
            return format!("the key {key} was deleted or overwritten, so lock {name} {how}");
        }
        Loss::Ended => "the store no longer has the lease, which was probably revoked".to_owned(),
        Loss::NotRenewed => {
            let failure = locks.last_failure();
            let why = failure.as_deref().unwrap_or("this process was paused, or the store is slow");
            format!("the lease was not renewed within --ttl {:?}: {why}", options.ttl)
        }
    };
    format!("the lease of lock {name} {how}; {cause}")
}

pub(super) fn expires_while_stopped(guard: &Guard) -> String {
    let name = quoted(guard.name());
    format!("the lease of lock {name} expires while the command is stopped; it is told to end")
}
