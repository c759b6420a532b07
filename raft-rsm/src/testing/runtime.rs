//! The conformance suite for [`Runtime`]. It has a check for each sentence in the documentation of
//! the trait. A check panics if the runtime violates the sentence.
//! [`runtime_conformance!`](crate::runtime_conformance) turns each check into a test.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

use std::collections::BTreeSet;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::executor::block_on;

use crate::Runtime;
use crate::runtime::{WorkLost, blocking};
use crate::testing::channel::{Receiver, channel};
use crate::testing::rules::PATIENCE;

/// Turns each check of [`crate::testing::runtime`] into a test. The argument is an expression that
/// creates the runtime, an `Arc<dyn Runtime>`. Each test evaluates it once.
///
/// ```
/// use std::sync::Arc;
/// use raft_rsm::Runtime;
/// use raft_rsm::runtime::ThreadRuntime;
///
/// raft_rsm::runtime_conformance!(Arc::new(ThreadRuntime::new()) as Arc<dyn Runtime>);
/// ```
#[macro_export]
macro_rules! runtime_conformance {
    ($runtime:expr) => {
        $crate::runtime_conformance!(@tests $runtime;
            a_task_runs_until_it_completes
            tasks_run_beside_the_caller_and_each_other
            a_task_that_waits_is_woken_from_any_thread
            blocking_work_waits_for_no_other
            blocking_work_returns_its_result
            blocking_work_that_panics_is_lost_and_harms_no_other
            a_sleep_is_never_too_short
            sleeps_complete_in_the_order_of_their_ends
            a_sleep_of_no_length_completes
            a_dropped_sleep_disturbs_no_other
            a_sleep_can_be_waited_for_on_any_thread
            time_never_goes_back
            random_numbers_do_not_repeat
            each_bit_of_a_random_number_is_as_good_as_any_other
        );
    };
    (@tests $runtime:expr; $($check:ident)*) => {
        $(
            #[test]
            fn $check() {
                $crate::testing::runtime::$check($runtime);
            }
        )*
    };
}

/// `spawn`: the task runs until it completes, even if it waits several times.
pub fn a_task_runs_until_it_completes(runtime: Arc<dyn Runtime>) {
    let (sender, receiver) = channel();
    let inner = Arc::clone(&runtime);
    let task = async move {
        for i in 0..3 {
            inner.sleep(Duration::from_millis(1)).await;
            sender.send(i);
        }
    };
    runtime.spawn("task", task.boxed());
    for i in 0..3 {
        assert_eq!(receive(&receiver), i);
    }
    assert!(receiver.recv_timeout(PATIENCE).is_err(), "the task is dropped once it is complete");
}

/// `spawn`: returns at once. A task that waits does not delay other tasks.
pub fn tasks_run_beside_the_caller_and_each_other(runtime: Arc<dyn Runtime>) {
    const TASKS: usize = 32;
    let (done, results) = channel();
    // The tasks form a chain. Each task waits for the next one, and the last task waits for the
    // caller.
    let (mut upstream, end) = oneshot::channel::<usize>();
    let task = async move {
        done.send(end.await);
    };
    runtime.spawn("end", task.boxed());
    for _ in 0..TASKS {
        let (sender, receiver) = oneshot::channel::<usize>();
        let downstream = std::mem::replace(&mut upstream, sender);
        let task = async move {
            if let Ok(n) = receiver.await {
                let _ = downstream.send(n + 1);
            }
        };
        runtime.spawn("link", task.boxed());
    }
    assert!(upstream.send(0).is_ok(), "the last task of the chain waits");
    assert_eq!(receive(&results), Ok(TASKS));
}

/// `spawn`: a waiting task continues after another thread has woken it.
pub fn a_task_that_waits_is_woken_from_any_thread(runtime: Arc<dyn Runtime>) {
    let (wake, woken) = oneshot::channel();
    let (sender, receiver) = channel();
    let task = async move {
        sender.send(woken.await);
    };
    runtime.spawn("waiter", task.boxed());
    let work = move || {
        let _ = wake.send(7);
    };
    runtime.spawn_blocking("waker", Box::new(work));
    assert_eq!(receive(&receiver), Ok(7));
}

/// `spawn_blocking`: any number of calls run at the same time, and none waits for another.
pub fn blocking_work_waits_for_no_other(runtime: Arc<dyn Runtime>) {
    // More calls than common thread pools run at once, so that a runtime with such a pool fails the check.
    const WORKS: usize = 600;
    let all = Arc::new(Barrier::new(WORKS));
    let (sender, receiver) = channel();
    for i in 0..WORKS {
        let all = Arc::clone(&all);
        let sender = sender.clone();
        let work = move || {
            // A slow machine needs long to start all threads. This message shows its progress.
            sender.send(None);
            all.wait();
            sender.send(Some(i));
        };
        runtime.spawn_blocking("work", Box::new(work));
    }
    let done: BTreeSet<usize> = (0..2 * WORKS).filter_map(|_| receive(&receiver)).collect();
    assert_eq!(done.len(), WORKS);
}

/// `blocking`: returns the result of the work.
pub fn blocking_work_returns_its_result(runtime: Arc<dyn Runtime>) {
    for i in 0..10 {
        assert_eq!(block_on(blocking(&*runtime, "work", move || i * 2)), Ok(i * 2));
    }
}

/// `blocking`: returns [`WorkLost`] if the work panics. Later work still runs.
pub fn blocking_work_that_panics_is_lost_and_harms_no_other(runtime: Arc<dyn Runtime>) {
    // This call unwinds like a panic, but does not print a panic message.
    let work = || -> u32 { std::panic::resume_unwind(Box::new("on purpose")) };
    for _ in 0..3 {
        assert_eq!(block_on(blocking(&*runtime, "work", work)), Err(WorkLost));
        assert_eq!(block_on(blocking(&*runtime, "work", || 1)), Ok(1));
    }
}

/// `sleep`: does not complete before its duration has passed on the clock of `now`.
pub fn a_sleep_is_never_too_short(runtime: Arc<dyn Runtime>) {
    for micros in [1, 100, 999, 1_001, 5_500, 20_000] {
        let duration = Duration::from_micros(micros);
        let inner = Arc::clone(&runtime);
        let slept = on_task(&*runtime, async move {
            let start = inner.now();
            inner.sleep(duration).await;
            inner.now() - start
        });
        assert!(slept >= duration, "slept {slept:?} instead of {duration:?}");
    }
}

/// `sleep`: a short sleep completes before a long one that started earlier.
pub fn sleeps_complete_in_the_order_of_their_ends(runtime: Arc<dyn Runtime>) {
    let inner = Arc::clone(&runtime);
    let first = on_task(&*runtime, async move {
        let long = inner.sleep(Duration::from_hours(1)).map(|()| "long");
        let short = inner.sleep(Duration::from_millis(20)).map(|()| "short");
        futures::future::select(long, short).await.factor_first().0
    });
    assert_eq!(first, "short");
}

/// `sleep`: a duration of zero is allowed.
pub fn a_sleep_of_no_length_completes(runtime: Arc<dyn Runtime>) {
    on_task(&*runtime, runtime.sleep(Duration::ZERO));
}

/// `sleep`: dropping a sleep does not affect the others.
pub fn a_dropped_sleep_disturbs_no_other(runtime: Arc<dyn Runtime>) {
    let inner = Arc::clone(&runtime);
    on_task(&*runtime, async move {
        let duration = Duration::from_millis(20);
        let start = inner.now();
        // On a busy machine, a short sleep may have ended before its first poll.
        let mut kept = futures::future::maybe_done(inner.sleep(duration));
        (&mut kept).now_or_never();
        for _ in 0..100 {
            inner.sleep(duration / 2).now_or_never();
            assert!(inner.sleep(Duration::from_hours(1)).now_or_never().is_none());
        }
        kept.await;
        let slept = inner.now() - start;
        assert!(slept >= duration, "slept {slept:?} instead of {duration:?}");
    });
}

/// `sleep`: wakes any caller that polls it, even on a thread outside of the runtime.
pub fn a_sleep_can_be_waited_for_on_any_thread(runtime: Arc<dyn Runtime>) {
    block_on(runtime.sleep(Duration::from_millis(5)));
}

/// `now`: never goes back.
pub fn time_never_goes_back(runtime: Arc<dyn Runtime>) {
    let mut last = runtime.now();
    for _ in 0..10_000 {
        let now = runtime.now();
        assert!(now >= last, "{now:?} after {last:?}");
        last = now;
    }
}

/// `random`: all numbers that two threads draw are different, except by chance.
pub fn random_numbers_do_not_repeat(runtime: Arc<dyn Runtime>) {
    let (sender, receiver) = channel();
    for _ in 0..2 {
        let sender = sender.clone();
        let inner = Arc::clone(&runtime);
        let work = move || {
            let numbers: Vec<u64> = (0..1_000).map(|_| inner.random()).collect();
            sender.send(numbers);
        };
        runtime.spawn_blocking("draw", Box::new(work));
    }
    let mut numbers = receive(&receiver);
    numbers.extend(receive(&receiver));
    let distinct: BTreeSet<u64> = numbers.iter().copied().collect();
    assert_eq!(distinct.len(), numbers.len());
}

/// `random`: each bit is set in about half of the numbers.
pub fn each_bit_of_a_random_number_is_as_good_as_any_other(runtime: Arc<dyn Runtime>) {
    const DRAWS: u32 = 4_096;
    let mut set = [0u32; 64];
    for _ in 0..DRAWS {
        let number = runtime.random();
        for (bit, count) in set.iter_mut().enumerate() {
            *count += u32::from(number >> bit & 1 == 1);
        }
    }
    // The limit of 384 is 12 standard deviations, so a good generator never fails by chance.
    let half = DRAWS / 2;
    for (bit, count) in set.iter().enumerate() {
        assert!(count.abs_diff(half) < 384, "bit {bit} is set in {count} of {DRAWS}");
    }
}

/// Runs `task` on the runtime, and returns its result.
fn on_task<T: Send + 'static>(
    runtime: &dyn Runtime,
    task: impl Future<Output = T> + Send + 'static,
) -> T {
    let (sender, receiver) = channel();
    runtime.spawn("sleeper", task.map(move |result| sender.send(result)).boxed());
    receive(&receiver)
}

fn receive<T>(receiver: &Receiver<T>) -> T {
    receiver.recv_timeout(PATIENCE).expect("the runtime did not do it in time")
}
