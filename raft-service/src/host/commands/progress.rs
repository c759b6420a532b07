//! Applies one operation, such as `create`, to many groups, and reports progress and errors.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use raft_dashboard::hosts::counted;
use raft_rsm::host::{GroupError, GroupId};
use serde_json::json;

use super::{Common, warn};
use crate::failure::Failure;
use crate::stdio::tell;

/// The most groups that change at the same time.
const CHANGING_MAX: usize = 128;
const COPYING_MAX: usize = 16;

/// After this many errors, a command skips the remaining groups, because the errors probably share a cause.
const ERRORS_MAX: usize = 1000;

/// The maximum number of errors that are printed as warnings while a command runs.
const ERRORS_SHOWN_MAX: usize = 5;

const REPORT_EACH: Duration = Duration::from_secs(3);

/// Runs `work`, and regularly prints the result of `state` on stderr.
pub(super) async fn reporting<T>(work: impl Future<Output = T>, state: impl Fn() -> String) -> T {
    let mut work = pin!(work);
    let began = Instant::now();
    loop {
        match tokio::time::timeout(REPORT_EACH, &mut work).await {
            Ok(result) => return result,
            Err(_) => tell(&format!("after {} s: {}", began.elapsed().as_secs(), state())),
        }
    }
}

#[derive(Default)]
pub(super) struct Progress {
    /// The change in the past tense, such as `created`.
    verb: &'static str,
    /// The most groups that [`Progress::each`] changes at the same time.
    at_once: usize,
    /// The number of all groups, or 0 before the first result.
    all: Cell<usize>,
    done: Cell<usize>,
    failed: Cell<usize>,
}

impl Progress {
    pub(super) fn new(verb: &'static str) -> Progress {
        Progress { verb, at_once: CHANGING_MAX, ..Progress::default() }
    }

    /// Like [`Progress::new`], but handles fewer groups at a time. This is for backups and restores, which
    /// need open files and a thread for each group.
    pub(super) fn of_copies(verb: &'static str) -> Progress {
        Progress { at_once: COPYING_MAX, ..Progress::new(verb) }
    }

    /// Records the result for one group. `all` is the total number of groups.
    pub(super) fn count(&self, result: &Result<(), GroupError>, all: usize) {
        self.all.set(all);
        let Err(error) = result else { return self.done.update(|done| done + 1) };
        self.failed.update(|failed| failed + 1);
        if all > 1 && self.failed.get() <= ERRORS_SHOWN_MAX {
            warn(&error.to_string());
        }
    }

    fn text(&self) -> String {
        let verb = self.verb;
        let done = self.done.get();
        match (self.all.get(), self.failed.get()) {
            (0, _) => format!("{verb} no group yet"),
            (all, 0) => format!("{verb} {done} of {all} groups"),
            (all, failed) => format!("{verb} {done} of {all} groups, {failed} failed"),
        }
    }

    /// Runs `work`, which calls [`Progress::count`], and prints the result of the command.
    pub(super) async fn watch(
        &self,
        common: &Common,
        work: impl Future<Output = Result<(), GroupError>>,
    ) -> Result<(), Failure> {
        let error = reporting(work, || self.text()).await.err();
        let verb = self.verb;
        let done = self.done.get();
        let failure = match error {
            None => {
                let text = format!("{verb} {}", counted(done, "group"));
                return common.print(&text, &json!({ verb.replace(' ', "_"): done }));
            }
            Some(GroupError::Unavailable(why, _)) => {
                Failure::environment(format!("{why}; run the command again to continue"))
            }
            Some(error) => error.into(),
        };
        Err(if self.all.get() > 1 { failure.after(&self.text()) } else { failure })
    }

    /// Changes each group, and prints the result of the command.
    pub(super) async fn each(
        &self,
        common: &Common,
        groups: &[GroupId],
        change: impl AsyncFn(GroupId) -> Result<(), GroupError>,
    ) -> Result<(), Failure> {
        self.watch(common, self.change_all(groups, change)).await
    }

    /// Changes each group. Returns the first error.
    pub(super) async fn change_all(
        &self,
        groups: &[GroupId],
        change: impl AsyncFn(GroupId) -> Result<(), GroupError>,
    ) -> Result<(), GroupError> {
        let begun = groups.iter().take_while(|_| self.failed.get() < ERRORS_MAX);
        let results = stream::iter(begun).map(|id| change(*id)).buffer_unordered(self.at_once);
        let results = results.inspect(|result| self.count(result, groups.len()));
        results.fold(Ok(()), async |first, next| first.and(next)).await
    }
}
