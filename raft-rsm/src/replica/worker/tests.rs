//! Tests the timer and the memory of a worker, and the hand-overs between callers, a worker and appliers.
//!
//! `shuttle` runs the tests of the hand-overs with many orders of their threads. Their clock stands still, so
//! no timer makes up for a lost wake-up. Such a test would wait for ever, which `shuttle` reports as a deadlock.

use std::future::{pending, poll_fn};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_core::{Configuration, NodeId};
use shuttle::future::block_on;
use shuttle::thread::{self, ThreadId};

use super::{SHRINK_EACH, Worker, WorkerHandle};
use crate::replica::driver::Parts;
use crate::replica::intake::Completion;
use crate::replica::raft::Starting;
use crate::replica::raft::database::StartingMachine;
use crate::storage::MemoryStorage;
use crate::sync::interleavings::explore;
use crate::sync::lock;
use crate::testing::Counter;
use crate::testing::fakes::{Hooked, Inline, Manual, NoPeers};
use crate::{Options, Raft, Runtime, StopReason};

const ORDERS: usize = 300;
const ID: NodeId = NodeId(1);

/// Returns a runtime with a thread for each task.
fn threads() -> Arc<dyn Runtime> {
    let runtime = Hooked::new(Arc::new(Manual::default()))
        .on_task(|_, task| {
            thread::spawn(|| block_on(task));
            None
        })
        .on_work(|_, work| {
            thread::spawn(work);
            None
        });
    Arc::new(runtime)
}

/// Starts a sole voter, and waits until it leads.
async fn start(worker: WorkerHandle) -> Raft<Counter> {
    let options = Options { batch_delay_max: Duration::ZERO, ..Options::new(ID) };
    let runtime = threads();
    let storage = Arc::new(MemoryStorage::new(Configuration::new([ID], [])));
    let machine = Counter::default();
    let mut starting = Starting::on_worker(options, &machine, &runtime, worker, None).unwrap();
    let parts = Parts::new(storage, Arc::new(NoPeers), None, runtime);
    starting.launch(StartingMachine::new(Box::new(machine)), parts).await.unwrap();
    let mut changes = starting.replica.raft.status_changes();
    while changes.next().await.unwrap().leader.is_none() {}
    starting.replica.typed()
}

/// Two callers use a replica at the same time. A snapshot and a shutdown follow.
fn use_replica(worker: WorkerHandle) {
    let raft = block_on(start(worker));
    let other = raft.clone();
    let other = thread::spawn(move || block_on(other.propose(1)).unwrap());
    block_on(async {
        raft.propose(2).await.unwrap();
        assert!(raft.query(()).await.unwrap() >= 2);
    });
    other.join().unwrap();
    block_on(async {
        raft.snapshot().await.unwrap();
        assert_eq!(raft.query(()).await, Ok(3));
        raft.shutdown().await;
        assert_eq!(raft.stopped().await, StopReason::Shutdown);
    });
}

/// Runs three replicas on one worker. The third one may get the slot of one that has stopped.
fn use_replicas(run: fn(Worker)) {
    let (worker, handle) = Worker::new(threads());
    let worker = thread::spawn(move || run(worker));
    let other = handle.clone();
    let other = thread::spawn(move || use_replica(other));
    use_replica(handle.clone());
    use_replica(handle);
    other.join().unwrap();
    worker.join().unwrap();
}

#[test]
fn worker_loses_no_wake_up_in_any_order() {
    let orders = test_support::quick_or_full(ORDERS / 3, ORDERS);
    explore(orders, || use_replicas(|worker| block_on(worker.run())));
}

/// A waker that ignores wake-ups from other threads while the worker is polled. This imitates a faulty
/// mailbox that first looks for inputs, and only then stores the waker.
struct DeafWaker {
    waker: Waker,
    polled_by: Arc<Mutex<Option<ThreadId>>>,
}

impl Wake for DeafWaker {
    fn wake(self: Arc<Self>) {
        if lock(&self.polled_by).is_none_or(|id| id == thread::current().id()) {
            self.waker.wake_by_ref();
        }
    }
}

#[test]
#[should_panic(expected = "deadlock")]
fn exploration_finds_a_planted_lost_wake_up() {
    fn run(mut worker: Worker) {
        let polled_by = Arc::<Mutex<Option<ThreadId>>>::default();
        block_on(poll_fn(|cx| {
            let deaf = DeafWaker { waker: cx.waker().clone(), polled_by: Arc::clone(&polled_by) };
            *lock(&polled_by) = Some(thread::current().id());
            let polled = worker.poll(&mut Context::from_waker(&Arc::new(deaf).into()));
            *lock(&polled_by) = None;
            polled
        }));
    }
    explore(ORDERS, || use_replicas(run));
}

/// Returns a worker with one replica, which never hears from the other voter. Also returns the replica's handle.
fn lone_follower(runtime: Arc<dyn Runtime>) -> (Worker, Raft<Counter>) {
    let (worker, handle) = Worker::new(Arc::clone(&runtime));
    let storage = Arc::new(MemoryStorage::new(Configuration::new([ID, NodeId(2)], [])));
    let machine = Counter::default();
    let mut starting =
        Starting::on_worker(Options::new(ID), &machine, &runtime, handle, None).unwrap();
    let parts = Parts::new(storage, Arc::new(NoPeers), None, runtime);
    crate::block_on(starting.launch(StartingMachine::new(Box::new(machine)), parts)).unwrap();
    (worker, starting.replica.typed())
}

#[test]
fn worker_replaces_a_timer_that_is_behind_the_clock() {
    const HOUR: Duration = Duration::from_hours(1);
    let clock = Arc::new(Inline::default());
    let fires_at = Arc::new(Mutex::new(Duration::ZERO));
    // The timers never fire, like those that stand still during a suspension of the machine.
    let suspended = Hooked::new(clock.clone()).forbid_tasks().with_sleep({
        let clock = Arc::clone(&clock);
        let fires_at = Arc::clone(&fires_at);
        move |duration| {
            *lock(&fires_at) = clock.now() + duration;
            pending().boxed()
        }
    });
    let (mut worker, _raft) = lone_follower(Arc::new(suspended));
    let cx = &mut Context::from_waker(Waker::noop());
    assert!(worker.poll(cx).is_pending());
    assert!(*lock(&fires_at) < HOUR);
    clock.advance(HOUR);
    assert!(worker.poll(cx).is_pending());
    assert!(*lock(&fires_at) > HOUR);
}

/// Sends `count` inputs to the only replica, and polls the worker. Returns how many such inputs the worker's list
/// has space for afterwards.
fn capacity_after_inputs(worker: &mut Worker, count: usize) -> usize {
    for _ in 0..count {
        worker.sole_driver().intake().complete(Completion::Awaited);
    }
    assert!(worker.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    worker.lists.batch.completions.capacity()
}

#[test]
fn worker_frees_its_lists_after_a_burst() {
    const BURST: usize = 500;
    let clock = Arc::new(Manual::default());
    let (mut worker, _raft) = lone_follower(clock.clone());
    assert!(capacity_after_inputs(&mut worker, 0) < BURST);
    // The worker and the mailbox swap their lists, so two bursts leave a large list in each of them.
    for _ in 0..2 {
        assert!(capacity_after_inputs(&mut worker, BURST) >= BURST);
    }
    clock.advance(SHRINK_EACH);
    assert!(capacity_after_inputs(&mut worker, 0) < BURST, "the worker has kept its list");
    assert!(capacity_after_inputs(&mut worker, 1) < BURST, "the mailbox has kept its list");
}
