//! The tasks of one phase of a job.

use std::time::Duration;

use imbl::{OrdSet, Vector};
use serde::{Deserialize, Serialize};

use super::command::{Progress, WorkerId};
use super::limits::{BACKOFF, BACKOFF_MAX, STRAGGLER_AFTER, STRAGGLER_FACTOR, STRAGGLER_MIN};
use super::median::Median;
use super::offers::{Eligible, Offers};
use crate::task::{Attempt, Counts};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    /// The number of the latest attempt, or 0 before the first one. It never decreases, so attempt
    /// numbers are unique.
    pub(super) handed_out: u32,
    /// The latest attempt that finished the task but whose output was later lost, or 0 if there is none. If
    /// this attempt or an earlier one reports a success later, the report is ignored.
    pub(super) void: u32,
    /// The number of failures that count against the job.
    pub(super) failures: u32,
    /// The number of losses that count against the job. A loss is an expired lease or a lost
    /// output.
    pub(super) losses: u32,
    /// The latest failure. A reduce attempt that could not read a map output counts as a failure
    /// here.
    pub(super) failed: Option<Failed>,
    pub(super) finished: Option<Finished>,
    /// The start time of the running attempt, if exactly one runs. Not stored in snapshots: a
    /// restore derives it.
    #[serde(skip)]
    alone: Option<Duration>,
    /// The workers that may get the task, if it is pending. Not stored in snapshots: a restore
    /// derives it.
    #[serde(skip)]
    offered: Option<Eligible>,
}

/// A failure of a task.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failed {
    pub(super) worker: WorkerId,
    /// The log time of the failure.
    pub(super) at: Duration,
}

/// The attempt that finished a task.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Finished {
    pub(super) attempt: Attempt,
    pub(super) counts: Counts,
    /// How long the attempt took. `None` if its lease expired while it ran, because the coordinator then
    /// no longer knows when the attempt started.
    pub(super) took: Option<Duration>,
}

/// The tasks of one phase. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tasks {
    len: u32,
    done: u32,
    counts: Counts,
    /// All tasks. Empty once the job has ended.
    all: Vector<Task>,
    /// The pending tasks: unfinished, without a running attempt.
    pending: Offers<u32>,
    /// The pending tasks that are in their backoff, sorted by the time at which the backoff ends. During
    /// its backoff, a failed task is withheld from the worker that failed at it.
    backoffs: OrdSet<(Duration, u32)>,
    /// The unfinished tasks with exactly one running attempt, sorted by the start of the attempt.
    alone: OrdSet<(Duration, u32)>,
    took: Median,
}

impl Task {
    /// Whether this attempt was handed out and can still finish the task.
    pub(super) fn may_finish(&self, attempt: Attempt) -> bool {
        self.finished.is_none() && (self.void + 1..=self.handed_out).contains(&attempt.0)
    }

    /// The workers that may get the task at `now`.
    fn eligible(&self, now: Duration) -> Eligible {
        match self.failed {
            None => Eligible::Any,
            Some(failed) if failed.at.saturating_add(BACKOFF_MAX) <= now => Eligible::Any,
            Some(failed) if failed.at.saturating_add(BACKOFF) <= now => {
                Eligible::RatherNot(failed.worker)
            }
            Some(failed) => Eligible::Not(failed.worker),
        }
    }

    /// Returns the time at which the task's current backoff ends. `Eligible::Not` stands for the short
    /// backoff (`BACKOFF`), and `Eligible::RatherNot` for the long one (`BACKOFF_MAX`).
    fn backoff_until(&self, eligible: Eligible) -> Option<Duration> {
        let at = self.failed?.at;
        match eligible {
            Eligible::Any => None,
            Eligible::RatherNot(_) => Some(at.saturating_add(BACKOFF_MAX)),
            Eligible::Not(_) => Some(at.saturating_add(BACKOFF)),
        }
    }
}

impl Tasks {
    pub(super) fn new(len: u32) -> Tasks {
        let all = (0..len).map(|_| Task::default()).collect();
        let mut tasks = Tasks { len, all, ..Tasks::default() };
        (0..len).for_each(|number| tasks.offer(number, Some(Eligible::Any)));
        tasks
    }

    /// Restores tasks from a snapshot. The caller then has to call [`Tasks::place`] for each task.
    pub(super) fn restored(tasks: Vec<Task>) -> Option<Tasks> {
        let len = u32::try_from(tasks.len()).ok()?;
        let mut restored = Tasks { len, all: tasks.into(), ..Tasks::default() };
        for number in 0..len {
            if let Some(finished) = restored.get(number).and_then(|task| task.finished) {
                restored.add(number, &finished);
            }
        }
        Some(restored)
    }

    /// Restores the totals of a job that has ended.
    pub(super) fn ended(progress: &Progress) -> Option<Tasks> {
        let Progress { tasks: len, done, pending, counts } = *progress;
        (done <= len && pending == 0).then(|| Tasks { len, done, counts, ..Tasks::default() })
    }

    pub(super) fn is_done(&self) -> bool {
        self.done == self.len
    }

    pub(super) fn get(&self, number: u32) -> Option<&Task> {
        self.all.get(index(number))
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut Task> {
        self.all.get_mut(index(number))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Task> {
        self.all.iter()
    }

    pub(super) fn progress(&self) -> Progress {
        let pending = u32::try_from(self.pending.len()).unwrap_or(u32::MAX);
        Progress { tasks: self.len, done: self.done, pending, counts: self.counts }
    }

    pub(super) fn pending(&self) -> &Offers<u32> {
        &self.pending
    }

    /// The next time at which the backoff of a failed task ends.
    pub(super) fn next_backoff_end(&self) -> Option<Duration> {
        self.backoffs.get_min().map(|(until, _)| *until)
    }

    /// How long an attempt may run before it is a straggler. `None` while tasks are pending,
    /// because pending tasks are handed out before any second attempt.
    ///
    /// The threshold is `STRAGGLER_AFTER` at first. Once half of the tasks are finished, the threshold is
    /// a multiple of their median duration, but at least `STRAGGLER_MIN` and at most `STRAGGLER_AFTER`.
    pub(super) fn straggler_threshold(&self) -> Option<Duration> {
        if !self.pending.is_empty() {
            return None;
        }
        let is_near_end = self.done >= self.len - self.done;
        let median = self.took.median().filter(|_| is_near_end);
        let of_others = median.map(|took| took.saturating_mul(STRAGGLER_FACTOR).max(STRAGGLER_MIN));
        Some(of_others.map_or(STRAGGLER_AFTER, |threshold| threshold.min(STRAGGLER_AFTER)))
    }

    /// For each task with exactly one running attempt: the attempt's start time and the task's number.
    /// The earliest start comes first.
    pub(super) fn alone(&self) -> impl Iterator<Item = (Duration, u32)> {
        self.alone.iter().copied()
    }

    /// Returns the earliest time at which an attempt becomes a straggler. This considers only tasks
    /// with exactly one running attempt.
    pub(super) fn next_straggler(&self) -> Option<Duration> {
        let (since, _) = self.alone.get_min()?;
        self.straggler_threshold().map(|threshold| since.saturating_add(threshold))
    }

    /// Updates the queues for a task. `running` holds the start times of its running attempts. The
    /// caller has to call this function after each change of the attempts or of `finished`.
    pub(super) fn place(&mut self, number: u32, running: &[Duration], now: Duration) {
        let Some(task) = self.all.get_mut(index(number)) else { return };
        let is_finished = task.finished.is_some();
        let alone = match running {
            [since] if !is_finished => Some(*since),
            [] | [_] | [_, _, ..] => None,
        };
        if let Some(before) = std::mem::replace(&mut task.alone, alone) {
            self.alone.remove(&(before, number));
        }
        if let Some(since) = alone {
            self.alone.insert((since, number));
        }
        let is_pending = !is_finished && running.is_empty();
        let eligible = is_pending.then(|| task.eligible(now));
        self.offer(number, eligible);
    }

    /// Changes which workers may get a task. `None` means that the task is not pending.
    fn offer(&mut self, number: u32, eligible: Option<Eligible>) {
        let Some(task) = self.all.get_mut(index(number)) else { return };
        let before = std::mem::replace(&mut task.offered, eligible);
        if before == eligible {
            return;
        }
        let until =
            |eligible: Option<Eligible>| eligible.and_then(|eligible| task.backoff_until(eligible));
        let old_end = until(before);
        let new_end = until(eligible);
        if let Some(before) = before {
            self.pending.remove(number, before);
        }
        if let Some(eligible) = eligible {
            self.pending.insert(number, eligible);
        }
        if let Some(until) = old_end {
            self.backoffs.remove(&(until, number));
        }
        if let Some(until) = new_end {
            self.backoffs.insert((until, number));
        }
    }

    /// Moves each task whose short backoff is over into its long backoff, and offers each task whose long
    /// backoff is over to all workers.
    pub(super) fn end_backoffs(&mut self, now: Duration) {
        while let Some((until, number)) = self.backoffs.get_min().copied()
            && until <= now
        {
            self.backoffs.remove(&(until, number));
            let eligible = self.get(number).map(|task| task.eligible(now));
            self.offer(number, eligible);
        }
    }

    /// Records a failure of a running attempt. Returns the previous failure of the task.
    pub(super) fn fail(&mut self, number: u32, failed: Failed) -> Option<Failed> {
        let task = self.get_mut(number)?;
        assert!(task.offered.is_none(), "a task with an attempt is not pending");
        task.failed.replace(failed)
    }

    /// Marks a task as finished. Only [`Tasks::take_back`] reverts this.
    pub(super) fn finish(&mut self, number: u32, finished: Finished) {
        if let Some(task) = self.get_mut(number).filter(|task| task.finished.is_none()) {
            task.finished = Some(finished);
            self.add(number, &finished);
        }
    }

    /// Makes a finished task unfinished, because its output is lost.
    pub(super) fn take_back(&mut self, number: u32, counts_as_loss: bool) {
        let Some(task) = self.get_mut(number) else { return };
        let Some(Finished { attempt, counts, took }) = task.finished.take() else { return };
        task.void = attempt.0;
        task.losses = task.losses.saturating_add(u32::from(counts_as_loss));
        self.done -= 1;
        self.counts.bytes_in -= counts.bytes_in;
        self.counts.bytes_out -= counts.bytes_out;
        self.counts.records -= counts.records;
        if let Some(took) = took {
            self.took.remove(number, took);
        }
    }

    /// Drops the tasks of a job that has ended, and keeps the totals.
    pub(super) fn end(&mut self) {
        let Tasks { len, done, counts, .. } = *self;
        *self = Tasks { len, done, counts, ..Tasks::default() };
    }

    /// Adds a finished task to the totals. Its counts are [capped](super::limits::cap), so the sums cannot
    /// overflow.
    fn add(&mut self, number: u32, finished: &Finished) {
        let Finished { attempt: _, counts, took } = finished;
        self.done += 1;
        self.counts.bytes_in += counts.bytes_in;
        self.counts.bytes_out += counts.bytes_out;
        self.counts.records += counts.records;
        if let Some(took) = took {
            self.took.insert(number, *took);
        }
    }
}

fn index(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
