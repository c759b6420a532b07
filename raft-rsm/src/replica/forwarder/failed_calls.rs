//! Logs why a call to the leader has failed, because a `ProposeError` has no room for the connector's text.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::Forwarder;
use crate::transport::CallError;

const WARN_AGAIN_SECONDS: u32 = 60;

#[derive(Default)]
pub(super) struct FailedCalls {
    /// On the runtime's clock. A `u32` keeps an idle replica small.
    quiet_until_second: AtomicU32,
}

impl Forwarder {
    /// Warns only if the proposal ends with this failure, or has used half of its time, which ends at `ends_at`.
    /// A call also fails at an ordinary failover, but a retry then soon succeeds.
    pub(super) fn log_failed_call(
        &self,
        error: &CallError,
        is_repeatable: bool,
        now: Duration,
        ends_at: Duration,
    ) {
        let is_final = matches!(error, CallError::MaybeSent { .. }) && !is_repeatable;
        let is_late = ends_at.saturating_sub(now) <= self.request_timeout / 2;
        if (is_final || is_late) && self.failed_calls.may_warn(now) {
            tracing::warn!(%error, "cannot forward a proposal");
        } else {
            tracing::debug!(%error, "cannot forward a proposal");
        }
    }
}

impl FailedCalls {
    fn may_warn(&self, now: Duration) -> bool {
        let second = u32::try_from(now.as_secs()).unwrap_or(u32::MAX);
        let next = |until| (until <= second).then(|| second.saturating_add(WARN_AGAIN_SECONDS));
        self.quiet_until_second.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}
