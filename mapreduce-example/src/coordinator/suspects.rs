//! Suspects: workers that have failed and have not finished a task since.
//!
//! Such a worker may be broken, or the job itself may always fail. `State::failed` and
//! `State::next_for` trust a suspect less than other workers.

use std::ops::Bound;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::command::WorkerId;
use super::limits::{BACKOFF_MAX, SUSPECTED_FOR, SUSPECTS_MAX};
use crate::task::JobId;

/// The jobs at which a suspect has failed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FailedAt {
    One(JobId),
    Several,
}

/// All suspects. For each one: the time of its latest failure, and the jobs at which it has failed.
/// Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Suspects {
    by_worker: OrdMap<WorkerId, (Duration, FailedAt)>,
    by_time: OrdSet<(Duration, WorkerId)>,
}

impl Suspects {
    pub(super) fn restored(suspects: Vec<(WorkerId, Duration, FailedAt)>) -> Suspects {
        let mut restored = Suspects::default();
        suspects.into_iter().for_each(|(worker, at, jobs)| restored.insert(worker, at, jobs));
        restored
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WorkerId, Duration, FailedAt)> {
        self.by_worker.iter().map(|(worker, (at, jobs))| (*worker, *at, *jobs))
    }

    /// The jobs at which a worker has failed, or `None` if the worker is not a suspect.
    pub(super) fn failed_at(&self, worker: WorkerId) -> Option<FailedAt> {
        self.by_worker.get(&worker).map(|(_, jobs)| *jobs)
    }

    /// Whether this worker has failed within the last [`BACKOFF_MAX`]. While other workers are
    /// busy, such a worker gets only tasks that have not failed recently.
    pub(super) fn is_in_backoff(&self, worker: WorkerId, now: Duration) -> bool {
        self.by_worker.get(&worker).is_some_and(|(at, _)| at.saturating_add(BACKOFF_MAX) > now)
    }

    /// The next time at which a suspect's backoff ends (see `is_in_backoff`). From then on, that worker can
    /// get recently failed tasks again.
    pub(super) fn next_backoff_end(&self, now: Duration) -> Option<Duration> {
        let since = now
            .checked_sub(BACKOFF_MAX)
            .map_or(Bound::Unbounded, |since| Bound::Excluded((since, WorkerId(u64::MAX))));
        let (at, _) = self.by_time.range((since, Bound::Unbounded)).next()?;
        Some(at.saturating_add(BACKOFF_MAX))
    }

    pub(super) fn failed(&mut self, worker: WorkerId, now: Duration, job: JobId) {
        let jobs = match self.failed_at(worker) {
            Some(FailedAt::One(before)) if before == job => FailedAt::One(job),
            Some(FailedAt::One(_) | FailedAt::Several) => FailedAt::Several,
            None => FailedAt::One(job),
        };
        self.insert(worker, now, jobs);
    }

    fn insert(&mut self, worker: WorkerId, now: Duration, jobs: FailedAt) {
        self.finished(worker);
        self.by_worker.insert(worker, (now, jobs));
        self.by_time.insert((now, worker));
        if self.by_worker.len() > SUSPECTS_MAX
            && let Some((_, first)) = self.by_time.get_min().copied()
        {
            self.finished(first);
        }
    }

    pub(super) fn finished(&mut self, worker: WorkerId) {
        if let Some((at, _)) = self.by_worker.remove(&worker) {
            self.by_time.remove(&(at, worker));
        }
    }

    /// Removes the suspects whose latest failure was at least [`SUSPECTED_FOR`] ago. Most of these
    /// workers have exited, and would otherwise stay in the list forever.
    pub(super) fn advance(&mut self, now: Duration) {
        while let Some((at, worker)) = self.by_time.get_min().copied()
            && at.saturating_add(SUSPECTED_FOR) <= now
        {
            self.finished(worker);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspects_are_bounded_and_listed_once() {
        let second = Duration::from_secs(1);
        let job = FailedAt::One(JobId(1));
        // A damaged snapshot may list a worker twice.
        let twice = [2, 1].map(|at| (WorkerId(7), at * second, job));
        let mut suspects = Suspects::restored(twice.into());
        suspects.advance(second + SUSPECTED_FOR);
        assert_eq!(suspects, Suspects::default());
        for worker in 0..=SUSPECTS_MAX as u64 {
            suspects.failed(WorkerId(worker), second, JobId(1));
        }
        assert_eq!(suspects.iter().count(), SUSPECTS_MAX);
        assert_eq!(suspects.by_time.len(), SUSPECTS_MAX);
        assert_eq!(suspects.failed_at(WorkerId(0)), None);
    }
}
