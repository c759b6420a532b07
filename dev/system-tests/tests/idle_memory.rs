//! Measures the memory of idle replicas. One task polls all of them, on a clock that the test moves.
//! The test counts all allocations of its process, so it is a program of its own.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test fails by a panic")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use futures::channel::oneshot;
use futures::future::{BoxFuture, join_all, poll_fn};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use peak_alloc::PeakAlloc;
use raft_rsm::raft_core::Member;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::testing::Counter;
use raft_rsm::transport::{Inbox, Packet, Service};
use raft_rsm::{Configuration, NodeId, Options, Raft, Role, Runtime, Transport, block_on};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const GROUPS: usize = 500;
const BYTES_MAX: usize = 14_900;
/// The buffer that a group's only command keeps alive, with its header. Later commands would share it.
const COMMAND_BUFFER_BYTES: usize = 512 + 24;

#[derive(Default)]
struct OneTask(Mutex<Scheduler>);

#[derive(Default)]
struct Scheduler {
    now: Duration,
    drawn: u64,
    spawned: Vec<BoxFuture<'static, ()>>,
    timers: BTreeMap<(Duration, u64), oneshot::Sender<()>>,
}

impl Runtime for OneTask {
    fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
        self.0.lock().unwrap().spawned.push(task);
    }

    fn spawn_blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let key = (self.now() + duration, self.random());
        let (fire, fired) = oneshot::channel();
        self.0.lock().unwrap().timers.insert(key, fire);
        fired.map(drop).boxed()
    }

    fn now(&self) -> Duration {
        self.0.lock().unwrap().now
    }

    /// With the real date, the speed of the machine would decide whether a command gets a date. A
    /// command with a date is copied out of its shared buffer, which is then freed.
    fn wall_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000) + self.now()
    }

    fn random(&self) -> u64 {
        let mut scheduler = self.0.lock().unwrap();
        scheduler.drawn = scheduler.drawn.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scheduler.drawn
    }
}

impl OneTask {
    /// Runs `work` together with all `tasks`. The clock moves a millisecond with each poll.
    fn run<T>(
        &self,
        tasks: &mut FuturesUnordered<BoxFuture<'static, ()>>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        block_on(poll_fn(|cx| {
            let mut scheduler = self.0.lock().unwrap();
            tasks.extend(std::mem::take(&mut scheduler.spawned));
            scheduler.now += Duration::from_millis(1);
            let first_pending = (scheduler.now + Duration::from_nanos(1), 0);
            scheduler.timers = scheduler.timers.split_off(&first_pending);
            drop(scheduler);
            while tasks.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            cx.waker().wake_by_ref();
            work.as_mut().poll(cx)
        }))
    }
}

type Receivers = BTreeMap<NodeId, (Arc<dyn Inbox>, Arc<dyn Service>)>;

/// Delivers each packet at once to another replica of the same group.
struct Direct(NodeId, Arc<Mutex<Receivers>>);

#[async_trait]
impl Transport for Direct {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        self.1.lock().unwrap().insert(self.0, (inbox, service));
    }

    fn set_peers(&self, _: &[Member]) {}

    fn send(&self, packet: Packet) {
        self.1.lock().unwrap()[&packet.to()].0.deliver(packet);
    }

    async fn shutdown(&self) {}
}

/// Starts three replicas. Their leader handles a command, and each of them a query.
async fn used_group(runtime: &Arc<OneTask>) -> Vec<Raft<Counter>> {
    let ids = [1, 2, 3].map(NodeId);
    let receivers = Arc::default();
    let mut group = Vec::new();
    for id in ids {
        let storage = Arc::new(MemoryStorage::new(Configuration::new(ids, [])));
        let transport = Arc::new(Direct(id, Arc::clone(&receivers)));
        let runtime = Arc::clone(runtime);
        group.push(
            Raft::start(Options::new(id), Counter::default(), storage, transport, runtime)
                .await
                .unwrap(),
        );
    }
    runtime.sleep(Duration::from_secs(3)).await;
    let leader = group.iter().find(|replica| replica.status().role == Role::Leader);
    assert_eq!(leader.expect("a leader").propose(7).await, Ok(7));
    for replica in &group {
        assert_eq!(replica.query(()).await, Ok(7));
    }
    runtime.sleep(Duration::from_secs(2)).await;
    group
}

#[test]
fn idle_replica_takes_less_than_15_kb() {
    let runtime = Arc::<OneTask>::default();
    let mut tasks = FuturesUnordered::new();
    let before = ALLOCATOR.current_usage();
    let groups = runtime.run(&mut tasks, join_all((0..GROUPS).map(|_| used_group(&runtime))));
    let replicas = groups.iter().flatten().count();
    let bytes = (ALLOCATOR.current_usage() - before - GROUPS * COMMAND_BUFFER_BYTES) / replicas;
    println!("an idle replica takes {bytes} bytes");
    assert_eq!(tasks.len(), replicas, "a replica has one future");
    assert!(bytes <= BYTES_MAX, "{bytes} bytes");
}
