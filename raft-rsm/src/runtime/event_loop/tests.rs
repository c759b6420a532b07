mod lone_writes;

use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::thread;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::executor::block_on;

use super::*;
use crate::runtime::{ThreadRuntime, yield_now};
use crate::testing::fakes::Hooked;

const HANG: Duration = test_support::TIME_LIMIT;

type Socket = Registered<mio::net::TcpStream>;

/// Returns a runtime that drops the blocking work named `thread` so many times, as if no thread could start.
fn failing_to_start(thread: &'static str, times: i64) -> Hooked {
    let failures_left = AtomicI64::new(times);
    Hooked::new(Arc::new(ThreadRuntime::new())).on_work(move |name, work| {
        if name != thread {
            return Some(work);
        }
        let failures = failures_left.fetch_sub(1, Ordering::Relaxed);
        (failures <= 0).then_some(work)
    })
}

fn event_loop() -> EventLoop {
    EventLoop::new(Arc::new(ThreadRuntime::new())).unwrap()
}

pub(crate) fn threads_without(thread: &'static str) -> Arc<dyn Runtime> {
    Arc::new(failing_to_start(thread, i64::MAX))
}

fn without(thread: &'static str) -> EventLoop {
    EventLoop::new(threads_without(thread)).unwrap()
}

fn spawn<T: Send + 'static>(
    event_loop: &EventLoop,
    task: impl Future<Output = T> + Send + 'static,
) -> Receiver<T> {
    let (sender, result) = channel();
    event_loop.spawn("test", task.map(move |output| drop(sender.send(output))).boxed());
    result
}

/// Returns a socket of the loop, and a blocking socket that is connected to it.
fn pair(event_loop: &EventLoop) -> (Socket, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let theirs = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (ours, _) = listener.accept().unwrap();
    ours.set_nonblocking(true).unwrap();
    (event_loop.register(mio::net::TcpStream::from_std(ours)).unwrap(), theirs)
}

async fn read(socket: &Socket) -> io::Result<usize> {
    let read = |mut socket: &mio::net::TcpStream| socket.read(&mut [0; 8]);
    let is_drained = |got: &usize| cfg!(target_os = "linux") && *got < 8;
    poll_fn(|cx| socket.poll(Side::Read, cx, read, is_drained)).await
}

crate::runtime_conformance!(@tests Arc::new(event_loop());
    a_task_runs_until_it_completes
    tasks_run_beside_the_caller_and_each_other
    a_task_that_waits_is_woken_from_any_thread
    a_sleep_is_never_too_short
    sleeps_complete_in_the_order_of_their_ends
    a_sleep_of_no_length_completes
    a_dropped_sleep_disturbs_no_other
    a_sleep_can_be_waited_for_on_any_thread
);

#[test]
fn tasks_share_one_thread() {
    let event_loop = without("standby");
    let (wake, woken) = oneshot::channel();
    let first = spawn(&event_loop, woken.map(|other| (thread::current().id(), other.unwrap())));
    spawn(&event_loop, async { wake.send(thread::current().id()) });
    let (first, second) = first.recv_timeout(HANG).unwrap();
    assert_eq!(first, second);
}

#[test]
fn blocked_tasks_stop_neither_sockets_nor_timers() {
    const BLOCKED: usize = 20;
    let event_loop = event_loop();
    let all = Arc::new(Barrier::new(BLOCKED + 1));
    let (socket, mut other) = pair(&event_loop);
    let (has_blocked, blocked) = channel();
    for _ in 0..BLOCKED {
        let all = Arc::clone(&all);
        let has_blocked = has_blocked.clone();
        spawn(&event_loop, async move { (has_blocked.send(()), all.wait()) });
    }
    let timer = event_loop.clone();
    let got = spawn(&event_loop, async move {
        let got = read(&socket).await;
        timer.sleep(Duration::from_millis(1)).await;
        got
    });
    (0..BLOCKED).for_each(|_| blocked.recv_timeout(HANG).unwrap());
    other.write_all(b"ab").unwrap();
    assert_eq!(got.recv_timeout(HANG).unwrap().unwrap(), 2);
    all.wait();
}

#[test]
fn tasks_run_on_the_loop_if_they_get_no_thread() {
    let event_loop = without("task");
    let all = Arc::new(Barrier::new(4));
    let wait = |all: Arc<Barrier>| spawn(&event_loop, async move { all.wait() });
    for ended in [(); 4].map(|()| wait(Arc::clone(&all))) {
        ended.recv_timeout(HANG).unwrap();
    }
}

#[test]
fn one_long_iteration_gives_no_task_a_thread() {
    let (started, threads) = channel();
    let hooked = Hooked::new(Arc::new(ThreadRuntime::new())).on_work(move |name, work| {
        let _ = started.send(name.to_owned());
        Some(work)
    });
    let event_loop = EventLoop::new(Arc::new(hooked)).unwrap();
    let (sender, receiver) = channel();
    let other = event_loop.clone();
    let blocked = spawn(&event_loop, async move {
        spawn(&other, async move { sender.send(7) });
        receiver.recv()
    });
    assert_eq!(blocked.recv_timeout(HANG), Ok(Ok(7)));
    // A slow computer may cause further takeovers, and each starts a standby thread.
    let mut until_third_standby = threads.try_iter().scan(0, |count, name| {
        *count += usize::from(name == "standby");
        (*count < 3).then_some(name)
    });
    assert!(!until_third_standby.any(|name| name == "task"));
}

#[test]
fn brief_apply_needs_no_thread_and_may_block() {
    let event_loop = without("apply");
    let (go_on, may_go_on) = channel();
    let (has_begun, begun) = oneshot::channel();
    let (has_ended, ended) = channel();
    spawn(&event_loop, begun.map(move |_| go_on.send(7)));
    let apply = move || {
        has_begun.send(()).unwrap();
        has_ended.send(may_go_on.recv()).unwrap();
    };
    let other = event_loop.clone();
    spawn(&event_loop, async move { other.spawn_job(Job::BriefApply, Box::new(apply)) });
    assert_eq!(ended.recv_timeout(HANG), Ok(Ok(7)));
}

#[test]
fn brief_apply_leaves_a_loop_without_a_standby_thread() {
    let event_loop = without("standby");
    let other = event_loop.clone();
    let (has_run, run) = channel();
    let apply = move || has_run.send(thread::current().id()).unwrap();
    let on_loop = spawn(&event_loop, async move {
        other.spawn_job(Job::BriefApply, Box::new(apply));
        run.recv_timeout(HANG).map(|thread| thread == thread::current().id())
    });
    assert_eq!(on_loop.recv(), Ok(Ok(false)));
}

#[test]
fn standby_thread_starts_after_a_failed_attempt() {
    let threads = failing_to_start("standby", 1);
    let event_loop = EventLoop::new(Arc::new(threads)).unwrap();
    let (sender, receiver) = channel();
    let other = event_loop.clone();
    let blocked = spawn(&event_loop, async move {
        // The loop runs the task a few times in one iteration, and tries again before the next iteration.
        for _ in 0..SWEEPS_MAX {
            yield_now().await;
        }
        spawn(&other, async move { sender.send(7) });
        receiver.recv()
    });
    assert_eq!(blocked.recv_timeout(HANG), Ok(Ok(7)));
}

#[test]
fn task_is_dropped_if_the_loop_gets_no_thread() {
    let event_loop = without("loop");
    for _ in 0..2 {
        let result = spawn(&event_loop, async {}).recv_timeout(HANG);
        assert_eq!(result, Err(RecvTimeoutError::Disconnected));
    }
}

#[test]
fn task_that_is_always_ready_does_not_stop_timers() {
    let event_loop = without("standby");
    let has_slept = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_slept);
    let sleep = event_loop.sleep(Duration::from_millis(2));
    let ended = spawn(&event_loop, async move {
        while !flag.load(Ordering::Relaxed) {
            yield_now().await;
        }
    });
    spawn(&event_loop, sleep.map(move |()| has_slept.store(true, Ordering::Relaxed)));
    assert_eq!(ended.recv_timeout(HANG), Ok(()));
}

#[test]
fn panic_ends_only_its_task() {
    let event_loop = event_loop();
    let (sender, receiver) = oneshot::channel::<()>();
    let other = spawn(&event_loop, receiver);
    spawn::<()>(&event_loop, async move {
        let _sender = sender;
        std::panic::resume_unwind(Box::new("on purpose"))
    });
    assert_eq!(other.recv_timeout(HANG), Ok(Err(oneshot::Canceled)));
}

#[test]
fn threads_leave_the_loop_after_its_last_task() {
    let event_loop = event_loop();
    // The second task starts the loop again.
    for _ in 0..2 {
        spawn(&event_loop, event_loop.sleep(Duration::from_millis(1))).recv_timeout(HANG).unwrap();
        while Arc::strong_count(&event_loop.0) > 1 {
            assert!(event_loop.now() < HANG);
            thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn sleep_of_another_thread_outlives_the_loop() {
    let event_loop = event_loop();
    let (end, ended) = oneshot::channel::<()>();
    spawn(&event_loop, ended);
    spawn(&event_loop, async {}).recv_timeout(HANG).unwrap();
    let mut sleep = event_loop.sleep(Duration::from_millis(30));
    let mut end = Some(end);
    block_on(poll_fn(|cx| {
        let poll = sleep.poll_unpin(cx);
        end = None;
        poll
    }));
    assert!(event_loop.now() >= Duration::from_millis(30));
}

#[test]
fn read_is_not_repeated_without_an_event() {
    let event_loop = event_loop();
    let (socket, mut other) = pair(&event_loop);
    let (called, calls) = channel();
    let ended = spawn(&event_loop, async move {
        let read = |mut socket: &mio::net::TcpStream| {
            called.send(()).unwrap();
            socket.read(&mut [0; 8])
        };
        poll_fn(|cx| socket.poll(Side::Read, cx, &read, |_| true)).await
    });
    calls.recv_timeout(HANG).unwrap();
    spawn(&event_loop, event_loop.sleep(Duration::from_millis(5))).recv_timeout(HANG).unwrap();
    other.write_all(b"a").unwrap();
    assert_eq!(ended.recv_timeout(HANG).unwrap().unwrap(), 1);
    assert_eq!(calls.try_iter().count(), 1);
}

#[test]
fn end_that_arrives_with_the_last_data_is_read() {
    let event_loop = without("standby");
    let (socket, mut other) = pair(&event_loop);
    let got = spawn(&event_loop, async move {
        assert!(read(&socket).now_or_never().is_none());
        other.write_all(b"ab").unwrap();
        drop(other);
        [read(&socket).await.unwrap(), read(&socket).await.unwrap()]
    });
    assert_eq!(got.recv_timeout(HANG), Ok([2, 0]));
}

#[test]
fn task_that_is_cancelled_during_its_poll_is_dropped() {
    crate::sync::interleavings::explore(200, || {
        let (sender, dropped) = channel::<()>();
        let future = std::future::pending().map(move |()| drop(sender));
        let task = Task::new(1, future.boxed(), event_loop().0);
        let polled = Arc::clone(&task);
        let poller = shuttle::thread::spawn(move || polled.run());
        task.cancel();
        poller.join().unwrap();
        assert_eq!(dropped.try_recv(), Err(TryRecvError::Disconnected));
    });
}
