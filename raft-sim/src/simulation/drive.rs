//! Runs the steps of a simulation, and ends a run that would never end by itself:
//!
//! - No task can continue, or a task loops without waiting. The executor notices both.
//! - The run goes on in virtual time long after it should have ended.
//! - A step does not return, for example because a state machine loops in `apply`. Safe code cannot interrupt
//!   such a step. So the steps run in a thread of their own, which is abandoned in this case.

use std::cell::Cell;
use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tracing::dispatcher;

use super::Run;
use crate::executor::{Step, WORLD};
use crate::expected_errors::is_damage_of_rows;
use crate::names::TaskKind;

/// How long a single step can take, in seconds of real time. A usual step takes microseconds.
const STEP_SECONDS_MAX: u32 = 30;

thread_local! {
    /// The limit for the runs that this thread starts. The test of the limit lowers it.
    static STEP_SECONDS: Cell<u32> = const { Cell::new(STEP_SECONDS_MAX) };
}

impl Run {
    /// Runs the cluster until `story` has ended or there is a violation. It is a violation if the
    /// story has not ended at the virtual time `late`. `why_late` then describes the cause.
    ///
    /// # Panics
    /// Panics if the story panics.
    pub(super) fn drive(
        &self,
        story: BoxFuture<'static, ()>,
        late: Duration,
        why_late: &dyn Fn() -> String,
    ) {
        let is_over = Arc::new(Mutex::new(false));
        let over = Arc::clone(&is_over);
        let task = async move {
            story.await;
            *over.lock().unwrap_or_else(PoisonError::into_inner) = true;
        };
        self.executor.spawn(WORLD, "story", task.boxed());
        let executor = self.executor.clone();
        let recorder = Arc::clone(&self.recorder);
        let run = Run { executor, recorder, cluster: self.cluster.clone() };
        // The new thread logs to the same `tracing` subscriber as the calling thread.
        let logs = dispatcher::get_default(Clone::clone);
        let (alive, ended) = channel::<Infallible>();
        let thread = thread::spawn(move || {
            let _alive = alive;
            dispatcher::with_default(&logs, || run.step_until(&is_over, late));
        });
        self.watch(thread, &ended);
        if !self.recorder.is_violated() && self.executor.now() > late {
            self.violate("liveness", format!("the run goes on for ever: {}", why_late()));
        }
    }

    /// Waits until the thread that runs the steps has ended, which disconnects `ended`.
    fn watch(&self, thread: JoinHandle<()>, ended: &Receiver<Infallible>) {
        let mut steps = 0;
        let mut seconds = 0;
        while let Err(RecvTimeoutError::Timeout) = ended.recv_timeout(Duration::from_secs(1)) {
            let now = self.executor.steps();
            let is_stuck = now == steps && !self.recorder.is_busy();
            steps = now;
            seconds = if is_stuck { seconds + 1 } else { 0 };
            if seconds >= STEP_SECONDS.get() {
                let problem =
                    format!("{} has not returned for {seconds} s of real time", self.last_run());
                return self.violate("liveness", problem);
            }
        }
        if let Err(panic) = thread.join() {
            resume_unwind(panic);
        }
    }

    fn step_until(&self, is_over: &Mutex<bool>, late: Duration) {
        while !self.recorder.is_violated() {
            match self.executor.step() {
                Step::Ran { process: WORLD, .. } => {
                    if *is_over.lock().unwrap_or_else(PoisonError::into_inner) {
                        return;
                    }
                }
                Step::Ran { process, name } => {
                    self.cluster.after_step(process, TaskKind::of(&name));
                    if let Some(refusal) = self.cluster.real_refusal() {
                        self.violate("readable snapshots", refusal);
                    }
                }
                Step::Time => {
                    if self.executor.now() > late {
                        return;
                    }
                }
                Step::Panicked { process: WORLD, message, .. } => {
                    self.end_all();
                    let seed_at = self.executor.now();
                    panic!("at {seed_at:?} of virtual time: {message}");
                }
                // The node stops, and the checkers then ask whether it was damaged.
                Step::Panicked { message, .. } if is_damage_of_rows(&message) => {}
                Step::Panicked { name, message, .. } => {
                    self.violate("no panics", format!("{name} panicked: {message}"));
                }
                Step::Idle => self.violate(
                    "liveness",
                    "the run hangs: no task is ready and nothing is scheduled".to_owned(),
                ),
                Step::Livelock => {
                    let problem = format!(
                        "a task loops without waiting, so virtual time stands still: {} ran last",
                        self.last_run()
                    );
                    self.violate("liveness", problem);
                }
            }
        }
    }

    /// Describes the task that runs now, or that ran last.
    fn last_run(&self) -> String {
        match self.executor.last_run() {
            Some((WORLD, name)) => format!("the task `{name}` of the simulator"),
            Some((process, name)) => match self.cluster.node_of(process) {
                Some(id) => format!("the task `{name}` of node {id}"),
                None => format!("the task `{name}` of a process without a node"),
            },
            None => "the first task".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
