//! A [`Timeline`] records a run and turns it into a web page with a space-time diagram.
//!
//! - `record.rs`: the parts of an event that are kept, and the links between events.
//! - `steps.rs`: selects the events that led to the violation. `steps/answers.rs` does so for a wrong answer.
//! - `json.rs`: the data of the page.
//! - `page.html`: draws the data.
#![expect(clippy::wildcard_enum_match_arm, reason = "each search needs a few kinds of events")]

mod json;
mod record;
mod steps;

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use self::record::Record;
use crate::checkers::View;
use crate::event::Event;
use crate::plan::Plan;
use crate::recorder::Violation;
use crate::sync::lock;

const PAGE: &str = include_str!("timeline/page.html");

/// The text in `page.html` that is replaced by the recorded data.
const PLACEHOLDER: &str = "\"DATA\"";

/// The memory limit for each of a recording's two queues, `states` and `others`.
const QUEUE_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { 64 << 20 };

/// Records a run, and turns it into an HTML page that needs no other file and no network. Clones
/// share one recording, and each run replaces the previous one. A recording keeps about the last
/// 300,000 events.
///
/// ```no_run
/// use raft_sim::registers::{ReadsAndWrites, Registers};
/// use raft_sim::{Simulation, Timeline};
///
/// let timeline = Timeline::default();
/// let simulation = Simulation::new(42).timeline(&timeline).machine(Registers::default);
/// if simulation.workload(ReadsAndWrites::default()).run().is_err() {
///     std::fs::write("seed-42.html", timeline.html("cargo test registers"))?;
/// }
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Timeline {
    recording: Arc<Mutex<Recording>>,
}

#[derive(Default)]
struct Recording {
    plan: Option<Plan>,
    /// Changes of roles, crashes and faults. They have their own queue, so that the diagram still
    /// shows the state of each node after old messages were dropped.
    states: Queue,
    others: Queue,
    /// The number of events, including the dropped ones.
    events: usize,
    violation: Option<Violation>,
    /// Whether the last event caused the violation. False if the violation was found in another way, for
    /// example by a check after the run.
    is_last_event_wrong: bool,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<Record>,
    bytes: usize,
}

impl Timeline {
    /// Returns the page. It shows `replay` as the command that repeats the run.
    #[must_use]
    pub fn html(&self, replay: &str) -> String {
        PAGE.replacen(PLACEHOLDER, &json::data(&lock(&self.recording), replay), 1)
    }

    pub(crate) fn begin(&self, plan: &Plan) {
        *lock(&self.recording) = Recording { plan: Some(plan.clone()), ..Recording::default() };
    }

    pub(crate) fn record(&self, now: Duration, before: &View, event: &Event) {
        let recording = &mut *lock(&self.recording);
        let record = Record::new(recording.events, now, before, event);
        recording.events += 1;
        match record.fact.is_state() {
            true => recording.states.push(record),
            false => recording.others.push(record),
        }
    }

    /// Only the first violation is kept.
    pub(crate) fn violate(&self, violation: &Violation, is_last_event_wrong: bool) {
        let mut recording = lock(&self.recording);
        if recording.violation.is_none() {
            recording.violation = Some(violation.clone());
            recording.is_last_event_wrong = is_last_event_wrong;
        }
    }
}

impl Recording {
    fn records(&self) -> Vec<&Record> {
        let mut records: Vec<_> = self.states.records.iter().chain(&self.others.records).collect();
        records.sort_by_key(|record| record.number);
        records
    }
}

impl Queue {
    fn push(&mut self, record: Record) {
        self.bytes += record.bytes();
        self.records.push_back(record);
        while self.bytes > QUEUE_BYTES_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

impl fmt::Debug for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timeline")
            .field("events", &lock(&self.recording).events)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_timeline_drops_old_events_but_keeps_faults() {
        let timeline = Timeline::default();
        let record = |event: &Event| timeline.record(Duration::ZERO, &View::default(), event);
        record(&Event::Fault { kind: "pause", what: "node 1".to_owned() });
        let long = Event::OperationBegan { client: 0, operation: "€".repeat(1000) };
        (0..5000).for_each(|_| record(&long));
        let recording = lock(&timeline.recording);
        let records = recording.records();
        assert_eq!(records[0].text, "FAULT pause: node 1");
        assert!(records[1].number > 1 && records[1].text.ends_with("€…"));
        assert_eq!(records.last().unwrap().number, 5000);
    }
}
