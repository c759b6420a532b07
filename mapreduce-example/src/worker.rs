//! A worker: asks the coordinator for attempts, runs them and reports the results.
//!
//! | file | contents |
//! |---|---|
//! | `worker.rs` | the communication with the coordinator, and the end of the worker |
//! | `worker/attempt.rs` | one attempt, from its start to its report |
//! | `worker/specs.rs` | a cache of job specifications |
//!
//! [`Worker::run`] is a loop that sends one command at a time. It uses a client session, so the
//! coordinator applies each command exactly once. If the coordinator has no room for another
//! session, the worker sends commands without one. A command may then be applied twice, which
//! wastes work but causes no errors.
//!
//! The worker sends a command whenever an attempt has ended or the coordinator has new work. It also sends
//! one regularly, to renew its task leases. While the worker cannot reach the coordinator, it keeps trying
//! and continues its attempts. The coordinator can still accept the results of these attempts later, for two
//! reasons. While the coordinator has no leader, its log time stands still, so no lease expires. And even
//! after the lease has expired, an attempt that succeeds finishes the task, unless another attempt was
//! faster. When the coordinator answers again, it tells the worker to stop the attempts that other workers
//! have taken over.
//!
//! A running attempt frequently asks whether it must stop. The worker treats each of these calls as
//! a sign of life. If the calls cease for a long time, the worker reports the attempt as hung. Only
//! the end of the process can stop such an attempt, so the worker gives back its other attempts and
//! ends.
//!
//! The [`Executor`] reads and writes the data.

mod attempt;
mod specs;

use std::collections::BTreeMap;
use std::future::Future;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use raft_rsm::{Client, ClientError, Runtime, Session};

use self::attempt::{Attempts, Flag};
use crate::coordinator::limits::SLOTS_MAX;
use crate::coordinator::{
    Answer, Command, Coordinator, Instructions, Query, Report, Response, WorkerId,
};
use crate::task::{AttemptId, Executor};

/// How many times a worker renews its task leases within the duration of one lease. If one renewal fails,
/// there is time for another.
const RENEWED_TIMES: u32 = 3;

/// The time after which an idle worker repeats its request for work, since the request or its
/// answer may have been lost.
const IDLE_WAIT: Duration = Duration::from_secs(5);

/// How long the worker waits before it asks the coordinator again, after a request has failed despite the
/// client's own retries.
const PAUSE: Duration = Duration::from_millis(200);

/// The time after which the worker logs why a command has no answer yet.
const WARN_AFTER: Duration = Duration::from_secs(8);

/// The time limit for each step of a worker's shutdown: telling the coordinator, waiting for the attempts to
/// stop, and closing the session. If the coordinator does not answer, the task leases and the client session
/// expire by themselves.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

/// The default time after which an attempt that reports no progress counts as hung. Hadoop uses the
/// same value. It is much longer than any access to a store takes, including all retries.
pub const HANG_MAX: Duration = Duration::from_mins(10);

/// Options of a worker.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct WorkerOptions {
    /// The number of attempts that run at the same time: at least 1, at most `SLOTS_MAX`.
    pub slots: u32,
    /// Whether the attempts run on threads or as async tasks.
    pub mode: ExecutionMode,
    /// An attempt counts as hung if it reports no progress for this time (see
    /// [`Stop`](crate::task::Stop)). Must not be zero. The usual value is [`HANG_MAX`].
    pub hang_max: Duration,
}

/// The execution mode of a worker: whether its attempts run on threads or as async tasks.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ExecutionMode {
    /// Each attempt runs on its own thread ([`Runtime::spawn_blocking`]). This is for executors
    /// that compute or block.
    Threads,
    /// Each attempt runs as an async task ([`Runtime::spawn`]). This is for executors that only
    /// await other futures.
    Tasks,
}

/// The reason why a worker has ended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The coordinator is closed and all jobs are done.
    AllDone,
    /// The program [asked](WorkerHandle::stop) the worker to stop.
    Stopped,
    /// This attempt hangs. It occupies its thread forever, so the process should exit.
    Hung(AttemptId),
}

/// A worker. [`Worker::run`] does the work.
pub struct Worker {
    id: WorkerId,
    runtime: Arc<dyn Runtime>,
    client: Client<Coordinator>,
    session: Session<Coordinator>,
    /// Whether commands are sent through the session. After each failed command, the worker
    /// switches between sending with and without the session, because the coordinator's session
    /// table may be full.
    is_in_session: bool,
    attempts: Attempts,
    slots: usize,
    events: mpsc::UnboundedReceiver<Event>,
    running: BTreeMap<AttemptId, Arc<Flag>>,
    /// Results that the coordinator has not received yet.
    reports: Vec<Report>,
    /// The data for scheduling the next renewal of the task leases. The first value is the time at which the
    /// worker sent its latest answered command, by this process's clock. The second value is the lease
    /// duration that the answer granted.
    lease: Option<(Duration, Duration)>,
    /// Whether the coordinator might have assigned attempts that this worker has not started, for example in
    /// an answer that was lost.
    is_unsettled: bool,
    /// Whether the latest command got no answer.
    is_cut_off: bool,
    /// The reason why the worker must end. `None` while it continues.
    ending: Option<Ended>,
}

/// Asks a worker to stop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WorkerHandle {
    events: mpsc::UnboundedSender<Event>,
}

/// An event inside the worker's process. The queue of events needs no limit, because each attempt
/// and each request to stop sends only one event.
#[derive(Debug)]
enum Event {
    Ended(Report),
    /// The attempt hangs. The report describes it to the coordinator as failed.
    Hung(Report),
    Stop,
}

impl WorkerHandle {
    /// Asks the worker to give back its attempts and to end. [`Worker::run`] returns when the
    /// worker has ended.
    pub fn stop(&self) {
        // The receiver is gone if the worker has ended.
        let _ = self.events.unbounded_send(Event::Stop);
    }
}

impl Worker {
    /// Creates a worker that asks `client` for work and runs it with `executor`.
    #[must_use]
    pub fn new(
        runtime: Arc<dyn Runtime>,
        client: Client<Coordinator>,
        executor: Arc<dyn Executor>,
        options: WorkerOptions,
    ) -> (Worker, WorkerHandle) {
        let (sender, events) = mpsc::unbounded();
        let handle = WorkerHandle { events: sender.clone() };
        let slots = usize::try_from(options.slots).unwrap_or(SLOTS_MAX).clamp(1, SLOTS_MAX);
        let attempts =
            Attempts::new(Arc::clone(&runtime), client.clone(), executor, options, sender);
        let worker = Worker {
            id: WorkerId(runtime.random()),
            session: client.session(),
            is_in_session: true,
            runtime,
            client,
            attempts,
            slots,
            events,
            running: BTreeMap::new(),
            reports: Vec::new(),
            lease: None,
            is_unsettled: false,
            is_cut_off: false,
            ending: None,
        };
        (worker, handle)
    }

    /// Returns the ID of this worker at the coordinator.
    #[must_use]
    pub fn id(&self) -> WorkerId {
        self.id
    }

    /// Works until all jobs are done, the program asks the worker to stop, or an attempt hangs.
    pub async fn run(mut self) -> Ended {
        let ended = loop {
            let instructions = self.report().await;
            if let Some(ended) = self.ending {
                break ended;
            }
            match instructions {
                Some(instructions) if instructions.ends => break Ended::AllDone,
                Some(instructions) => self.obey(instructions),
                None => {
                    let pause = self.runtime.sleep(PAUSE);
                    self.meanwhile(pause, Until::Stop).await;
                    if let Some(ended) = self.ending {
                        break ended;
                    }
                    continue;
                }
            }
            self.wait().await;
            if let Some(ended) = self.ending {
                break ended;
            }
        };
        self.leave().await;
        ended
    }

    /// Sends the state of all attempts to the coordinator. Returns `None` if the coordinator does
    /// not answer.
    async fn report(&mut self) -> Option<Instructions> {
        let begun = self.runtime.now();
        let sent = self.reports.len().min(SLOTS_MAX);
        let free = self.slots.saturating_sub(self.running.len());
        let command = Command::Work {
            worker: self.id,
            running: self.wanted(),
            reports: self.reports.iter().take(sent).cloned().collect(),
            slots: u32::try_from(free).unwrap_or(u32::MAX),
        };
        self.is_unsettled = true;
        let mut told = pin!(self.tell_and_warn(command));
        let answered = match self.meanwhile(&mut told, Until::Stop).await {
            Some(answered) => answered,
            // The worker must end, but the coordinator may have assigned attempts in its answer to
            // this command. Wait a little longer for the answer, so that `leave` also gives back
            // these attempts.
            None => self.within(told).await?,
        };
        match answered {
            Ok(Response::Work(instructions)) => {
                self.reports.drain(..sent);
                self.lease = Some((begun, instructions.lease));
                self.is_unsettled = !instructions.begin.is_empty();
                if mem::take(&mut self.is_cut_off) {
                    tracing::warn!("the coordinator answers again");
                }
                Some(instructions)
            }
            Ok(other) => {
                tracing::warn!(?other, "the coordinator sent an answer of the wrong type");
                None
            }
            Err(error) => {
                if !mem::replace(&mut self.is_cut_off, true) {
                    if error.is_tls_refusal() || matches!(error, ClientError::NotAdmitted { .. }) {
                        tracing::warn!(%error, "the worker has no access; trying again");
                    } else {
                        tracing::warn!(%error, "the coordinator does not answer; trying again");
                    }
                }
                self.is_in_session = !self.is_in_session;
                None
            }
        }
    }

    /// Like `tell`, but logs why the answer is late.
    fn tell_and_warn(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Response, ClientError>> + Send + use<> {
        let told = self.tell(command);
        let late = self.runtime.sleep(WARN_AFTER);
        let client = self.client.clone();
        let has_warned = self.is_cut_off;
        async move {
            let told = match select(Box::pin(told), late).await {
                Either::Left((answer, _)) => return answer,
                Either::Right(((), told)) => told,
            };
            if let Some(failure) = client.last_failure().filter(|_| !has_warned) {
                tracing::warn!("waiting for the coordinator: {failure}");
            }
            told.await
        }
    }

    fn tell(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Response, ClientError>> + Send + use<> {
        let session = self.session.clone();
        let is_in_session = self.is_in_session;
        async move {
            match is_in_session {
                true => session.propose(&command).await,
                false => {
                    let told = session.client().propose_until_answered(&command).await;
                    told.map(|answered| answered.response)
                }
            }
        }
    }

    fn obey(&mut self, instructions: Instructions) {
        for id in instructions.stop {
            if let Some(flag) = self.running.get(&id) {
                flag.stop();
            }
        }
        for id in instructions.begin {
            let flag = self.attempts.begin(id);
            self.running.insert(id, flag);
        }
    }

    /// Waits until the worker has something to report, must renew its leases, or must end.
    async fn wait(&mut self) {
        loop {
            self.handle_events();
            let now = self.runtime.now();
            let running = self.wanted();
            let left = match self.lease {
                Some((begun, lease)) if !running.is_empty() => {
                    begun.saturating_add(lease / RENEWED_TIMES).saturating_sub(now)
                }
                Some(_) | None => IDLE_WAIT,
            };
            if self.ending.is_some() || !self.reports.is_empty() || left.is_zero() {
                return;
            }
            let is_free = self.running.len() < self.slots;
            let query = Query::WorkFor { worker: self.id, running, is_free };
            let asked = ask(self.client.clone(), Arc::clone(&self.runtime), query, left);
            if self.meanwhile(asked, Until::Event).await == Some(true) {
                return;
            }
        }
    }

    /// Waits for `work`, and handles events meanwhile. Returns `None` if an event has ended the
    /// wait.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>, until: Until) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let event = match select(&mut work, self.events.next()).await {
                Either::Left((done, _)) => return Some(done),
                Either::Right((event, _)) => event,
            };
            // `attempts` holds a sender, so the channel stays open, and `event` is never `None`.
            let Some(event) = event else { continue };
            self.handle_event(event);
            match until {
                Until::Event => return None,
                Until::Stop if self.ending.is_some() => return None,
                Until::Stop => {}
            }
        }
    }

    /// Handles all pending events.
    fn handle_events(&mut self) {
        while let Some(Some(event)) = self.events.next().now_or_never() {
            self.handle_event(event);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Ended(report) => {
                self.running.remove(&report.attempt());
                self.reports.push(report);
            }
            Event::Hung(report) => {
                self.ending = Some(Ended::Hung(report.attempt()));
                self.running.remove(&report.attempt());
                self.reports.push(report);
            }
            Event::Stop => {
                self.ending.get_or_insert(Ended::Stopped);
            }
        }
    }

    /// Returns the running attempts that have not been told to stop.
    fn wanted(&self) -> Vec<AttemptId> {
        let wanted = self.running.iter().filter(|(_, flag)| !flag.must_stop());
        wanted.map(|(id, _)| *id).collect()
    }

    /// Gives back all attempts, and waits for a limited time until they have stopped.
    async fn leave(&mut self) {
        self.handle_events();
        self.running.values().for_each(|flag| flag.stop());
        if self.is_unsettled || !self.running.is_empty() || !self.reports.is_empty() {
            let reports = self.reports.iter().take(SLOTS_MAX).cloned().collect();
            let command = Command::Leave { worker: self.id, reports };
            if self.within(self.tell(command)).await.is_none() {
                tracing::info!("the coordinator did not confirm in time that this worker leaves");
            }
        }
        let runtime = Arc::clone(&self.runtime);
        let ended = async {
            while !self.running.is_empty()
                && let Some(event) = self.events.next().await
            {
                self.handle_event(event);
            }
        };
        select(pin!(ended), runtime.sleep(LEAVE_WITHIN)).await;
        let session = self.session.clone();
        // If this request is lost, the session expires.
        let _ = self.within(session.close()).await;
    }

    async fn within<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), self.runtime.sleep(LEAVE_WITHIN)).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(((), _)) => None,
        }
    }
}

/// Which event ends a wait.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Until {
    /// Any event.
    Event,
    /// An event after which the worker must end.
    Stop,
}

/// Waits until the coordinator has new instructions for the worker, but not longer than `wait`. Returns
/// false if there are no new instructions, or no answer.
async fn ask(
    client: Client<Coordinator>,
    runtime: Arc<dyn Runtime>,
    query: Query,
    wait: Duration,
) -> bool {
    let asked = async {
        match client.query_when_ready(&query, wait).await {
            Ok(Answer::WorkFor(is_new)) => is_new,
            Ok(_) | Err(_) => {
                runtime.sleep(PAUSE).await;
                false
            }
        }
    };
    match select(pin!(asked), runtime.sleep(wait)).await {
        Either::Left((is_new, _)) => is_new,
        Either::Right(((), _)) => false,
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker")
            .field("id", &self.id)
            .field("running", &self.running.keys())
            .finish_non_exhaustive()
    }
}
