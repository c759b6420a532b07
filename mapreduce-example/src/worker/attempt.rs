//! Runs one attempt, from its start to its report.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::mpsc;
use futures::executor::block_on;
use futures::future::{Either, select};
use raft_rsm::runtime::blocking;
use raft_rsm::{Client, ClientError, Runtime};

use super::specs::Specs;
use super::{Event, ExecutionMode, PAUSE, WorkerOptions};
use crate::coordinator::{Answer, Coordinator, Query, Report, limits};
use crate::task::{Attempt, AttemptId, Counts, Executor, Stop, TaskError, TaskId, Work};

/// An attempt counts as hung after this many consecutive checks that find no progress. The checks are
/// `hang_max / HANG_CHECKS` apart. The worker counts checks instead of measuring elapsed time, so that an
/// attempt is not reported as hung merely because the whole process was suspended for a while.
const HANG_CHECKS: u32 = 10;

const NO_THREAD: &str = "the worker has no thread for this attempt";

/// Starts attempts. For each attempt, exactly one [`Event::Ended`] or [`Event::Hung`] arrives, also
/// after a panic.
#[derive(Clone)]
pub(super) struct Attempts {
    runtime: Arc<dyn Runtime>,
    client: Client<Coordinator>,
    executor: Arc<dyn Executor>,
    mode: ExecutionMode,
    hang_max: Duration,
    specs: Arc<Specs>,
    events: mpsc::UnboundedSender<Event>,
}

/// Tells an attempt to stop. Also records the attempt's signs of life: its calls of `is_stopped`, which show
/// that it does not hang.
#[derive(Debug, Default)]
pub(super) struct Flag {
    must_stop: AtomicBool,
    gave_sign: AtomicBool,
}

impl Flag {
    pub(super) fn stop(&self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether the attempt was told to stop. Unlike `is_stopped`, this call does not count
    /// as a sign of life.
    pub(super) fn must_stop(&self) -> bool {
        self.must_stop.load(Ordering::Relaxed)
    }

    /// Returns whether the attempt gave a sign of life since the last call.
    fn take_sign(&self) -> bool {
        self.gave_sign.swap(false, Ordering::Relaxed)
    }
}

impl Stop for Flag {
    fn is_stopped(&self) -> bool {
        self.gave_sign.store(true, Ordering::Relaxed);
        self.must_stop()
    }
}

/// Reports the end of an attempt when this value is dropped. So the end is also reported if the
/// task panics, or if the runtime has no thread for the task and drops it.
struct Ending {
    event: Option<Event>,
    events: mpsc::UnboundedSender<Event>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        let Some(event) = self.event.take() else { return };
        // The receiver is gone if the worker has ended.
        let _ = self.events.unbounded_send(event);
    }
}

impl Attempts {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        client: Client<Coordinator>,
        executor: Arc<dyn Executor>,
        options: WorkerOptions,
        events: mpsc::UnboundedSender<Event>,
    ) -> Attempts {
        let WorkerOptions { slots: _, mode, hang_max } = options;
        Attempts { runtime, client, executor, mode, hang_max, specs: Arc::default(), events }
    }

    pub(super) fn begin(&self, id: AttemptId) -> Arc<Flag> {
        let flag = Arc::new(Flag::default());
        let attempts = self.clone();
        let stop = Arc::clone(&flag);
        let failed = move |why| Some(Event::Ended(Report::Failed(id, format!("{id}: {why}"))));
        let ending = Ending { event: failed(NO_THREAD), events: self.events.clone() };
        let task = async move {
            // Move `ending` itself into the task, and not only its fields, so that it is dropped
            // when the task ends.
            let mut ending = ending;
            ending.event = failed("it panicked");
            ending.event = Some(attempts.carry_out(id, stop).await);
        };
        self.runtime.spawn("attempt", task.boxed());
        flag
    }

    async fn carry_out(&self, id: AttemptId, flag: Arc<Flag>) -> Event {
        let Some(work) = self.prepare(id, &flag).await else {
            return Event::Ended(Report::GaveBack(id));
        };
        let inputs = Arc::clone(&work.inputs);
        let place = work.spec.place(id.task);
        let executed = pin!(self.execute(work, Arc::clone(&flag)));
        let executed = match select(executed, pin!(self.hangs(&flag))).await {
            Either::Left((executed, _)) => executed,
            Either::Right(((), _)) => {
                // Tell the attempt to stop, in case it continues later.
                flag.stop();
                let seconds = self.hang_max.as_secs_f64();
                let text = format!("{id} ({place}) hung: no sign of life for {seconds} seconds");
                return Event::Hung(Report::Failed(id, limits::cut(text)));
            }
        };
        Event::Ended(match executed {
            Ok(counts) => Report::Finished(id, counts),
            Err(TaskError::Failed(text)) => Report::Failed(id, limits::cut(text)),
            Err(TaskError::Stopped) => Report::GaveBack(id),
            Err(TaskError::LostMap(map)) => {
                // A faulty executor could report the loss of a map output that this task does not read. The
                // coordinator must not run that map task again, so in this case the report names attempt 0,
                // which does not exist.
                let number = usize::try_from(map).unwrap_or(usize::MAX);
                let lost = inputs.get(number).copied().unwrap_or(Attempt(0));
                Report::LostMap { attempt: id, map, lost }
            }
        })
    }

    async fn execute(&self, work: Work, flag: Arc<Flag>) -> Result<Counts, TaskError> {
        let id = work.id;
        let executor = Arc::clone(&self.executor);
        match self.mode {
            ExecutionMode::Tasks => executor.execute(work, flag).await,
            ExecutionMode::Threads => {
                let work = move || block_on(executor.execute(work, flag));
                let executed = blocking(&*self.runtime, "attempt", work).await;
                // `executor` returns an error if the job panics. So an error of `blocking` means
                // that no thread could be started.
                executed.unwrap_or_else(|_| Err(TaskError::Failed(format!("{id}: {NO_THREAD}"))))
            }
        }
    }

    /// Completes when the attempt has given no sign of life for `hang_max`.
    async fn hangs(&self, flag: &Flag) {
        let mut silent = 0;
        while silent < HANG_CHECKS {
            self.runtime.sleep(self.hang_max / HANG_CHECKS).await;
            silent = if flag.take_sign() { 0 } else { silent + 1 };
        }
    }

    /// Fetches the data that the executor needs. Returns `None` if the attempt must stop, or if the
    /// coordinator does not know it any more.
    async fn prepare(&self, id: AttemptId, stop: &Flag) -> Option<Work> {
        let mut pause = Duration::ZERO;
        loop {
            self.runtime.sleep(pause).await;
            if stop.must_stop() {
                return None;
            }
            match self.ask(id).await {
                Ok(work) => return work,
                Err(error) => {
                    tracing::debug!(%id, %error, "a request to the coordinator has failed")
                }
            }
            pause = PAUSE;
        }
    }

    async fn ask(&self, id: AttemptId) -> Result<Option<Work>, ClientError> {
        let Some(spec) = self.specs.find(&self.client, id.job).await? else { return Ok(None) };
        let inputs = match id.task {
            TaskId::Map(_) => Some(Vec::new()),
            TaskId::Reduce(_) | TaskId::Publish => {
                let answer = self.client.query(&Query::Inputs(id)).await?;
                let Answer::Inputs(inputs) = answer else { return Ok(None) };
                inputs
            }
        };
        Ok(inputs.map(|inputs| Work { id, spec, inputs: inputs.into() }))
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use futures::StreamExt;
    use futures::future::BoxFuture;

    use super::*;
    use crate::client::{TIMEOUT, worker_client};
    use crate::task::JobId;
    use crate::worker::HANG_MAX;

    /// A runtime that cannot start threads.
    struct Exhausted(Arc<dyn Runtime>);

    impl Runtime for Exhausted {
        fn now(&self) -> Duration {
            self.0.now()
        }

        fn random(&self) -> u64 {
            self.0.random()
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.0.sleep(duration)
        }

        fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
            drop(task);
        }

        fn spawn_blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) {
            drop(work);
        }
    }

    struct Idle;

    #[async_trait]
    impl Executor for Idle {
        async fn execute(&self, _: Work, _: Arc<dyn Stop>) -> Result<Counts, TaskError> {
            Ok(Counts::default())
        }
    }

    #[test]
    fn attempt_fails_without_thread() {
        let (runtime, client) = worker_client("1=127.0.0.1:1".parse().unwrap(), TIMEOUT);
        let runtime = Arc::new(Exhausted(runtime));
        let options = WorkerOptions { slots: 1, mode: ExecutionMode::Threads, hang_max: HANG_MAX };
        let (events, mut heard) = mpsc::unbounded();
        let attempts = Attempts::new(runtime, client, Arc::new(Idle), options, events);
        let id = AttemptId { job: JobId(7), task: TaskId::Map(3), attempt: Attempt(1) };
        attempts.begin(id);
        // Close the other sender, so that `heard` ends after the last event.
        drop(attempts);
        let event = block_on(heard.next());
        let Some(Event::Ended(Report::Failed(failed, why))) = event else { panic!("{event:?}") };
        assert_eq!(failed, id);
        assert!(why.contains("no thread"), "{why}");
    }
}
