//! Runtimes, connectors and a transport for this crate's own tests.
//!
//! `tests/it/main.rs` includes this file too. So the file may use only public items of the library, and each
//! name that follows `crate::` must also be imported there.
#![allow(dead_code, reason = "the unit tests and the integration tests each use only a part")]

use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{BoxFuture, lazy, ready};
use raft_core::{Member, NodeId};

use crate::transport::{CallError, Connector, IdentifyError, Inbox, Packet, Service, Transport};
use crate::{Identity, Runtime};

pub(crate) type Task = BoxFuture<'static, ()>;
pub(crate) type Work = Box<dyn FnOnce() + Send>;

/// A runtime that never waits. It runs tasks and blocking work at once, on the thread of the caller. A sleep
/// ends at its first poll, and advances the clock by its duration. All random numbers are 0.
#[derive(Default)]
pub(crate) struct Inline {
    now: Arc<Mutex<Duration>>,
}

impl Inline {
    pub(crate) fn advance(&self, time: Duration) {
        *self.now.lock().unwrap() += time;
    }
}

impl Runtime for Inline {
    fn spawn(&self, name: &str, task: Task) {
        assert!(task.now_or_never().is_some(), "the task '{name}' waits");
    }

    fn spawn_blocking(&self, _: &str, work: Work) {
        work();
    }

    fn sleep(&self, duration: Duration) -> Task {
        let now = Arc::clone(&self.now);
        lazy(move |_| *now.lock().unwrap() += duration).boxed()
    }

    fn now(&self) -> Duration {
        *self.now.lock().unwrap()
    }

    fn random(&self) -> u64 {
        0
    }
}

/// A runtime that does nothing by itself: the test advances the clock, and decides when blocking work runs.
/// Spawning a task fails the test. All random numbers are 0.
#[derive(Default)]
pub(crate) struct Manual {
    now: Mutex<Duration>,
    /// When each sleep ends. Dropping the sender ends the sleep.
    sleeps: Mutex<Vec<(Duration, oneshot::Sender<()>)>>,
    sleeps_begun: AtomicUsize,
    blocking: Mutex<Vec<Work>>,
}

impl Manual {
    pub(crate) fn advance(&self, time: Duration) {
        self.advance_to(self.now() + time);
    }

    pub(crate) fn advance_to(&self, now: Duration) {
        *self.now.lock().unwrap() = now;
        self.sleeps.lock().unwrap().retain(|(until, _)| *until > now);
    }

    pub(crate) fn sleeps_begun(&self) -> usize {
        self.sleeps_begun.load(Ordering::Relaxed)
    }

    /// Runs the blocking work that was spawned before this call.
    pub(crate) fn run_blocking_work(&self) {
        let spawned = mem::take(&mut *self.blocking.lock().unwrap());
        for work in spawned {
            work();
        }
    }
}

impl Runtime for Manual {
    fn spawn(&self, name: &str, _: Task) {
        panic!("the test expects no task, but '{name}' was spawned");
    }

    fn spawn_blocking(&self, _: &str, work: Work) {
        self.blocking.lock().unwrap().push(work);
    }

    fn sleep(&self, duration: Duration) -> Task {
        self.sleeps_begun.fetch_add(1, Ordering::Relaxed);
        if duration.is_zero() {
            return ready(()).boxed();
        }
        let until = self.now().saturating_add(duration);
        let (sender, dropped) = oneshot::channel();
        self.sleeps.lock().unwrap().push((until, sender));
        dropped.map(drop).boxed()
    }

    fn now(&self) -> Duration {
        *self.now.lock().unwrap()
    }

    fn random(&self) -> u64 {
        0
    }
}

/// A hook that receives a spawned task or blocking work, together with its name. The hook returns the task or
/// work to run instead, or `None` to run nothing.
type SpawnHook<T> = Box<dyn Fn(&str, T) -> Option<T> + Send + Sync>;
type SleepHook = Box<dyn Fn(Duration) -> Task + Send + Sync>;
type RandomHook = Box<dyn Fn() -> u64 + Send + Sync>;

/// Wraps a runtime, and overrides individual methods. The optional methods of [`Runtime`] have their default
/// behaviour, and not that of the wrapped runtime.
pub(crate) struct Hooked {
    inner: Arc<dyn Runtime>,
    on_task: SpawnHook<Task>,
    on_work: SpawnHook<Work>,
    on_sleep: Option<SleepHook>,
    on_random: Option<RandomHook>,
    wall_time: Option<SystemTime>,
}

impl Hooked {
    pub(crate) fn new(inner: Arc<dyn Runtime>) -> Hooked {
        Hooked {
            inner,
            on_task: Box::new(|_: &str, task: Task| Some(task)),
            on_work: Box::new(|_: &str, work: Work| Some(work)),
            on_sleep: None,
            on_random: None,
            wall_time: None,
        }
    }

    /// Passes each task through `hook`. The wrapped runtime spawns the result, if there is one.
    pub(crate) fn on_task(
        self,
        hook: impl Fn(&str, Task) -> Option<Task> + Send + Sync + 'static,
    ) -> Hooked {
        Hooked { on_task: Box::new(hook), ..self }
    }

    /// Like [`Hooked::on_task`], for blocking work.
    pub(crate) fn on_work(
        self,
        hook: impl Fn(&str, Work) -> Option<Work> + Send + Sync + 'static,
    ) -> Hooked {
        Hooked { on_work: Box::new(hook), ..self }
    }

    pub(crate) fn forbid_tasks(self) -> Hooked {
        self.on_task(|name, _| panic!("the test expects no task, but '{name}' was spawned"))
    }

    pub(crate) fn with_sleep(
        self,
        sleep: impl Fn(Duration) -> Task + Send + Sync + 'static,
    ) -> Hooked {
        let sleep: SleepHook = Box::new(sleep);
        Hooked { on_sleep: Some(sleep), ..self }
    }

    pub(crate) fn with_random(self, random: impl Fn() -> u64 + Send + Sync + 'static) -> Hooked {
        let random: RandomHook = Box::new(random);
        Hooked { on_random: Some(random), ..self }
    }

    /// Stops the wall clock at `time`.
    pub(crate) fn with_wall_time(self, time: SystemTime) -> Hooked {
        Hooked { wall_time: Some(time), ..self }
    }
}

impl Runtime for Hooked {
    fn spawn(&self, name: &str, task: Task) {
        if let Some(task) = (self.on_task)(name, task) {
            self.inner.spawn(name, task);
        }
    }

    fn spawn_blocking(&self, name: &str, work: Work) {
        if let Some(work) = (self.on_work)(name, work) {
            self.inner.spawn_blocking(name, work);
        }
    }

    fn sleep(&self, duration: Duration) -> Task {
        match &self.on_sleep {
            Some(sleep) => sleep(duration),
            None => self.inner.sleep(duration),
        }
    }

    fn now(&self) -> Duration {
        self.inner.now()
    }

    fn wall_time(&self) -> SystemTime {
        self.wall_time.unwrap_or_else(SystemTime::now)
    }

    fn random(&self) -> u64 {
        match &self.on_random {
            Some(random) => random(),
            None => self.inner.random(),
        }
    }
}

type CallHook = Box<dyn Fn(NodeId, Bytes) -> Result<Bytes, CallError> + Send + Sync>;

/// A connector that passes each call to a closure, and records what its client does.
pub(crate) struct FnConnector {
    on_call: CallHook,
    target: Target,
    wants_to_learn: bool,
    called: Mutex<Vec<NodeId>>,
    stays: Mutex<Vec<Option<NodeId>>>,
}

enum Target {
    /// The closure stands in for these nodes, and returns their answers.
    Played(Vec<NodeId>),
    /// The closure returns a request, which is then sent through the wrapped connector.
    Forwarded(Arc<dyn Connector>),
}

impl FnConnector {
    /// Returns a connector to `nodes`. `answer` gets the node and the request of each call.
    pub(crate) fn answering(
        nodes: &[NodeId],
        answer: impl Fn(NodeId, Bytes) -> Result<Bytes, CallError> + Send + Sync + 'static,
    ) -> FnConnector {
        FnConnector::new(Box::new(answer), Target::Played(nodes.to_vec()))
    }

    /// Returns a connector that sends each request through `inner`. Before that, `change` may replace the
    /// request, or let the call fail.
    pub(crate) fn forwarding(
        inner: Arc<dyn Connector>,
        change: impl Fn(NodeId, Bytes) -> Result<Bytes, CallError> + Send + Sync + 'static,
    ) -> FnConnector {
        FnConnector::new(Box::new(change), Target::Forwarded(inner))
    }

    fn new(on_call: CallHook, target: Target) -> FnConnector {
        FnConnector {
            on_call,
            target,
            wants_to_learn: true,
            called: Mutex::default(),
            stays: Mutex::default(),
        }
    }

    /// Keeps the client from asking for the members while its calls succeed.
    pub(crate) fn without_learning(self) -> FnConnector {
        FnConnector { wants_to_learn: false, ..self }
    }

    /// Returns the target node of each call so far.
    pub(crate) fn called(&self) -> Vec<NodeId> {
        self.called.lock().unwrap().clone()
    }

    /// Removes and returns the recorded arguments of [`Connector::stay_with`].
    pub(crate) fn take_stays(&self) -> Vec<Option<NodeId>> {
        mem::take(&mut *self.stays.lock().unwrap())
    }
}

#[async_trait]
impl Connector for FnConnector {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        self.called.lock().unwrap().push(to);
        let bytes = (self.on_call)(to, request)?;
        match &self.target {
            Target::Played(_) => Ok(bytes),
            Target::Forwarded(inner) => inner.call(to, bytes, wait).await,
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        match &self.target {
            Target::Played(nodes) => nodes.clone(),
            Target::Forwarded(inner) => inner.nodes(),
        }
    }

    fn wants_to_learn(&self) -> bool {
        self.wants_to_learn
    }

    fn stay_with(&self, node: Option<NodeId>) {
        self.stays.lock().unwrap().push(node);
    }
}

type IdentifyHook = Box<dyn Fn(Duration) -> Result<Identity, &'static str> + Send + Sync>;

/// A connector that only answers [`Connector::identify`], for any address. Any use of `Connector::call` fails
/// the test.
pub(crate) struct Identifying(IdentifyHook);

impl Identifying {
    /// `answer` gets the longest time that the caller waits. It returns an identity, or the reason for a failure.
    pub(crate) fn new(
        answer: impl Fn(Duration) -> Result<Identity, &'static str> + Send + Sync + 'static,
    ) -> Identifying {
        Identifying(Box::new(answer))
    }
}

#[async_trait]
impl Connector for Identifying {
    async fn call(&self, to: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        panic!("the test expects no call, but node {to} was called")
    }

    fn nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    async fn identify(&self, address: &str, wait: Duration) -> Result<Identity, IdentifyError> {
        let address = address.to_owned();
        (self.0)(wait).map_err(|reason| IdentifyError { address, reason: reason.to_owned() })
    }
}

/// A transport that receives nothing, and drops all packets.
pub(crate) struct NoPeers;

#[async_trait]
impl Transport for NoPeers {
    fn start(&self, _: Arc<dyn Inbox>, _: Arc<dyn Service>) {}

    fn set_peers(&self, _: &[Member]) {}

    fn send(&self, _: Packet) {}

    async fn shutdown(&self) {}
}
