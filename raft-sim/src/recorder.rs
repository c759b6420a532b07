//! The [`Recorder`] receives all events of a run and passes them to the checkers, the digest, the
//! counts and the trace.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use crate::checkers::linearizability::Applications;
use crate::checkers::{Checker, Longest, View};
use crate::event::{Digest, Event, Fnv, Listener};
use crate::report::{Counting, Counts};
use crate::timeline::Timeline;
use crate::trace;

/// A violation that a checker found.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Violation {
    /// The name of the checker.
    pub checker: String,
    /// A description of the violation.
    pub problem: String,
    /// The virtual time of the violation.
    pub at: Duration,
}

/// Receives the lines of a trace.
pub type TraceTo = Arc<dyn Fn(&str) + Send + Sync>;

/// The listener of a run, which keeps its digest, counts and first violation.
pub(crate) struct Recorder {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    digest: Fnv,
    events: u64,
    counts: Counts,
    counting: Counting,
    longest: Longest,
    checkers: Vec<Box<dyn Checker>>,
    /// The state of the cluster after the events so far, for the checkers.
    view: View,
    applications: Applications,
    trace: Option<TraceTo>,
    timeline: Option<Timeline>,
    violation: Option<Violation>,
    is_closed: bool,
}

impl Recorder {
    /// Creates a recorder with these checkers. `trace` receives one line for each event.
    #[must_use]
    pub(crate) fn new(checkers: Vec<Box<dyn Checker>>, trace: Option<TraceTo>) -> Recorder {
        let inner = Inner { checkers, trace, ..Inner::default() };
        Recorder { inner: Mutex::new(inner) }
    }

    pub(crate) fn with_timeline(self, timeline: Option<Timeline>) -> Recorder {
        self.lock().timeline = timeline;
        self
    }

    /// Adds the lines that `lines` returns to the trace, if the run has one.
    pub(crate) fn trace(&self, lines: impl FnOnce() -> Vec<String>) {
        let trace = self.lock().trace.clone();
        if let Some(trace) = trace {
            lines().iter().for_each(|line| trace(line));
        }
    }

    /// Returns the first violation, if there was one.
    #[must_use]
    pub(crate) fn violation(&self) -> Option<Violation> {
        self.lock().violation.clone()
    }

    /// Returns whether there was a violation.
    #[must_use]
    pub(crate) fn is_violated(&self) -> bool {
        self.lock().violation.is_some()
    }

    /// Records a violation that was found outside the checkers. Only the first violation is kept.
    pub(crate) fn violate(&self, now: Duration, checker: &str, problem: String) {
        self.lock().violate(now, checker, problem);
    }

    /// Lets the checkers make their final checks, at the end of the run.
    pub(crate) fn finish(&self, now: Duration) {
        let mut inner = self.lock();
        let mut checkers = std::mem::take(&mut inner.checkers);
        for checker in &mut checkers {
            if let Err(problem) = checker.finish(now, &inner.view) {
                inner.violate(now, checker.name(), problem);
            }
        }
        inner.checkers = checkers;
    }

    /// Ignores all later events, such as those of the run's cleanup.
    pub(crate) fn close(&self) {
        let mut inner = self.lock();
        inner.is_closed = true;
        if let (Some(timeline), Some(violation)) = (&inner.timeline, &inner.violation) {
            timeline.violate(violation, false);
        }
    }

    /// Returns the digest of all events so far. Equal runs have equal digests.
    #[must_use]
    pub(crate) fn digest(&self) -> Digest {
        self.lock().digest.digest()
    }

    /// Returns the number of events so far.
    #[must_use]
    pub(crate) fn events(&self) -> u64 {
        self.lock().events
    }

    /// Returns the counts of what happened so far.
    #[must_use]
    pub(crate) fn counts(&self) -> Counts {
        self.lock().counts.clone()
    }

    pub(crate) fn longest(&self) -> Longest {
        self.lock().longest
    }

    /// Returns the commands in the order in which they were applied.
    #[must_use]
    pub(crate) fn applications(&self) -> Applications {
        self.lock().applications.clone()
    }

    /// Returns whether an event is being recorded. Recording can block for a long time if the
    /// reader of the trace has stopped reading.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.inner.try_lock(), Err(TryLockError::WouldBlock))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn violate(&mut self, at: Duration, checker: &str, problem: String) {
        if let Some(trace) = &self.trace {
            trace(&format!("{} VIOLATION of {checker}: {problem}", trace::time(at)));
        }
        if self.violation.is_none() {
            self.violation = Some(Violation { checker: checker.to_owned(), problem, at });
        }
    }
}

/// An [`Event::Fault`] of this kind means that the library has failed to notice an operator's mistake. The
/// recorder reports it as a violation at once, because the harm would no longer be visible to the checkers
/// once the faults have ended.
pub(crate) const UNNOTICED: &str = "unnoticed mistake";

impl Listener for Recorder {
    fn event(&self, now: Duration, event: Event) {
        let mut guard = self.lock();
        let inner = &mut *guard;
        if inner.is_closed || inner.violation.is_some() {
            return;
        }
        inner.events += 1;
        inner.digest.write_u64(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
        event.write_to(&mut inner.digest);
        inner.counts.count(&event);
        inner.longest.observe(&event);
        inner.counting.count(&mut inner.counts, now, &inner.view, &event);
        if let Some(trace) = &inner.trace {
            trace(&format!("{} {}", trace::time(now), trace::line(&event)));
        }
        let mut checkers = std::mem::take(&mut inner.checkers);
        for checker in &mut checkers {
            if let Err(problem) = checker.observe(now, &inner.view, &event) {
                inner.violate(now, checker.name(), problem);
            }
        }
        inner.checkers = checkers;
        if let Event::Fault { kind: UNNOTICED, what } = &event {
            inner.violate(now, "noticed mistakes", what.clone());
        }
        if let Some(timeline) = &inner.timeline {
            timeline.record(now, &inner.view, &event);
            if let Some(violation) = &inner.violation {
                timeline.violate(violation, true);
            }
        }
        inner.view.apply(&event);
        inner.applications.observe(&event);
    }
}
