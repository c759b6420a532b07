//! Work that only the leader does. The driver publishes the fencing number of the current
//! leadership in the [`Handle`].

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::{Either, select};

use crate::error::ConfirmError;
use crate::replica::handle::Handle;
use crate::replica::request::Request;
use crate::sync::Watcher;

/// One period in which a node leads: see [`crate::Raft::while_leading`]. Holding this value does not keep the
/// node the leader, so the leadership can end while you hold the value.
#[derive(Clone)]
pub struct Leadership {
    handle: Arc<Handle>,
    fencing_number: u64,
}

impl Leadership {
    pub(crate) fn current(handle: &Arc<Handle>) -> Option<Leadership> {
        let fencing_number = handle.fencing_number.read(|number| *number)?;
        Some(Leadership { handle: Arc::clone(handle), fencing_number })
    }

    /// Returns a number that is greater than that of each earlier leadership in the cluster.
    ///
    /// Send this number with each call to an outside receiver. The receiver stores the greatest number that
    /// it has seen, and refuses calls with a smaller one. A former leader then cannot interfere with its
    /// successor, even if its process was paused or its call was delayed.
    ///
    /// The number is the [`crate::Context::index`] of an entry of this leader. So, unlike the term, the
    /// number also grows when you recover a cluster or restore a backup, provided that you do so on a
    /// computer with a correct clock ([`crate::storage::Recovery::begin_cluster`]). The number stays below
    /// 2^53, so JSON carries it exactly.
    #[must_use]
    pub fn fencing_number(&self) -> u64 {
        self.fencing_number
    }

    /// Confirms with a majority of the voters that no later leadership had begun when this method
    /// was called. The confirmation needs no write, only one round of heartbeats. Concurrent calls share that
    /// round.
    ///
    /// The leadership can end right after the confirmation. So only a receiver that checks the
    /// [fencing number](Leadership::fencing_number) can refuse every stale call.
    ///
    /// # Errors
    /// The leadership has ended, or was not confirmed within [`crate::Options::request_timeout`].
    /// The call has no effect, so it can always be repeated.
    pub async fn confirm(&self) -> Result<(), ConfirmError> {
        let (respond, result) = oneshot::channel();
        let fencing_number = self.fencing_number;
        self.handle.intake.request(Request::Confirm { fencing_number, respond });
        result.await.unwrap_or(Err(ConfirmError::Ended))
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leadership").field(&self.fencing_number).finish()
    }
}

pub(crate) async fn while_leading<F: Future<Output = ()>>(
    handle: &Arc<Handle>,
    mut work: impl FnMut(Leadership) -> F,
) {
    let mut changes = Watcher::new(&handle.fencing_number);
    // `None` means that the replica has stopped. `Some(None)` means that it runs, but does not lead.
    let mut latest = Some(None);
    while let Some(fencing_number) = latest {
        let change = poll_fn(|cx| changes.poll_next(cx));
        let Some(fencing_number) = fencing_number else {
            latest = change.await;
            continue;
        };
        let leadership = Leadership { handle: Arc::clone(handle), fencing_number };
        // `select` polls `change` before `work`. So `work` is not polled again once this node knows that the
        // leadership has ended.
        let first = match select(change, pin!(work(leadership))).await {
            Either::Left((changed, _)) => Either::Left(changed),
            Either::Right(((), change)) => Either::Right(change),
        };
        latest = match first {
            Either::Left(changed) => changed,
            Either::Right(change) => change.await,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::mem::DropGuard;
    use std::sync::Mutex;

    use futures::FutureExt;
    use raft_core::{Configuration, NodeId};

    use super::*;
    use crate::options::Options;
    use crate::testing::status::new_status;

    fn handle() -> Arc<Handle> {
        let options = Options::new(NodeId(1));
        let status = new_status(NodeId(1), Configuration::default());
        let intake = crate::replica::intake::Intake::new(&options);
        Handle::new(&options, status, intake, false)
    }

    #[test]
    fn work_restarts_if_leadership_changes_between_polls() {
        let handle = handle();
        let log = &Mutex::new(Vec::new());
        let mut task = pin!(while_leading(&handle, |leadership| {
            log.lock().unwrap().push(format!("start {}", leadership.fencing_number()));
            let end = format!("end {}", leadership.fencing_number());
            let running = DropGuard::new(end, |end| log.lock().unwrap().push(end));
            pending().map(move |()| drop(running))
        }));
        let mut poll_after = |numbers: &[Option<u64>]| {
            numbers.iter().for_each(|number| handle.fencing_number.set(*number));
            assert_eq!(task.as_mut().now_or_never(), None);
            std::mem::take(&mut *log.lock().unwrap()).join(", ")
        };
        assert_eq!(poll_after(&[]), "");
        assert_eq!(poll_after(&[Some(3)]), "start 3");
        assert_eq!(poll_after(&[]), "");
        assert_eq!(poll_after(&[None, Some(7)]), "end 3, start 7");
        assert_eq!(poll_after(&[None, Some(8), None]), "end 7");
        assert_eq!(poll_after(&[Some(9)]), "start 9");
        handle.close();
        assert_eq!(task.now_or_never(), Some(()));
        assert_eq!(*log.lock().unwrap(), ["end 9"]);
    }

    #[test]
    fn completed_work_runs_again_only_in_the_next_leadership() {
        let handle = handle();
        let started = &Mutex::new(Vec::new());
        handle.fencing_number.set(Some(3));
        let mut task = pin!(while_leading(&handle, |leadership| async move {
            started.lock().unwrap().push(leadership.fencing_number());
        }));
        (0..2).for_each(|_| assert_eq!(task.as_mut().now_or_never(), None));
        handle.fencing_number.set(Some(4));
        assert_eq!(task.now_or_never(), None);
        assert_eq!(*started.lock().unwrap(), [3, 4]);
    }

    #[test]
    fn stopped_replica_has_no_leadership_to_confirm() {
        let handle = handle();
        handle.fencing_number.set(Some(3));
        let leadership = Leadership::current(&handle).unwrap();
        handle.close();
        assert!(Leadership::current(&handle).is_none());
        assert_eq!(leadership.confirm().now_or_never(), Some(Err(ConfirmError::Ended)));
    }
}
