//! Calls [`crate::Storage::check`] once a second, so that a node stops if its files are gone.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::Driver;
use crate::storage::StorageError;

const CHECK_EACH: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StorageCheck {
    /// The check in progress.
    pub(super) running: Option<BoxFuture<'static, Result<(), StorageError>>>,
    /// The earliest time of the next check, on the runtime's clock.
    next_at: Duration,
    failure: Option<StorageError>,
}

impl StorageCheck {
    pub(super) fn next_deadline(&self) -> Duration {
        if self.running.is_some() { Duration::MAX } else { self.next_at }
    }

    /// Completes when a check fails.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(running) = &mut self.running {
            self.failure = ready!(running.poll_unpin(cx)).err();
            self.running = None;
        }
        if self.failure.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Driver {
    /// Returns the error of the last check, or begins the next one if it is due.
    pub(super) fn check_storage(&mut self) -> Result<(), StorageError> {
        let check = &mut self.storage_check;
        if let Some(failure) = check.failure.take() {
            return Err(failure);
        }
        if self.now >= check.next_deadline() {
            let storage = Arc::clone(&self.parts.storage);
            check.running = Some(Box::pin(async move { storage.check().await }));
            check.next_at = self.now.saturating_add(CHECK_EACH);
        }
        Ok(())
    }
}
