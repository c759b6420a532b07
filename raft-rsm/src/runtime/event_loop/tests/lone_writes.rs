//! The thread on which a lone write runs, and what the loop does meanwhile.

use std::sync::atomic::AtomicUsize;

use super::*;
use crate::sync::interleavings::explore;
use crate::testing::fakes::Inline;

fn assume_fast_disk(event_loop: &EventLoop) {
    let time = &mut lock(&event_loop.0.state).write_time;
    (0..100).for_each(|_| time.add(Duration::ZERO));
}

/// Returns a loop without threads, whose iterations the test runs. Also returns the number of writes that the loop
/// has passed to another thread. These writes run at once.
fn manual_loop() -> (EventLoop, Arc<AtomicUsize>) {
    let passed = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&passed);
    let threads = Hooked::new(Arc::new(Inline::default())).on_work(move |name, work| {
        counter.fetch_add(usize::from(name == "write"), Ordering::Relaxed);
        Some(work)
    });
    let event_loop = EventLoop::new(Arc::new(threads)).unwrap();
    lock(&event_loop.0.state).phase = Phase::Awake;
    (event_loop, passed)
}

fn spawn_write(event_loop: &EventLoop, write: impl FnOnce() + Send + 'static) {
    let own = event_loop.clone();
    spawn(event_loop, async move { own.spawn_job(Job::LoneWrite, Box::new(write)) });
}

fn run_iteration(event_loop: &EventLoop, threads: Threads) -> Phase {
    end_iteration(event_loop.0.run_iteration(0, threads).unwrap())
}

#[test]
fn write_follows_the_ready_tasks_and_precedes_its_caller() {
    let (event_loop, passed) = manual_loop();
    assume_fast_disk(&event_loop);
    let (done, steps) = channel();
    let [written, acknowledged, sent] = [done.clone(), done.clone(), done];
    let own = event_loop.clone();
    spawn(&event_loop, async move {
        spawn(&own, yield_now().map(move |()| sent.send("sent")));
        Job::LoneWrite.run(&own, move || written.send("written")).await.unwrap().unwrap();
        acknowledged.send("acknowledged")
    });
    assert!(run_iteration(&event_loop, Threads::Loop) == Phase::Waiting);
    assert_eq!(Vec::from_iter(steps.try_iter()), ["sent", "written", "acknowledged"]);
    assert_eq!(passed.load(Ordering::Relaxed), 0);
}

#[test]
fn write_goes_to_another_thread_unless_the_loop_may_block() {
    let is_passed_on = |is_fast, is_busy, threads| {
        let (event_loop, passed) = manual_loop();
        if is_fast {
            assume_fast_disk(&event_loop);
        }
        if is_busy {
            spawn(&event_loop, async {
                for _ in 0..3 * SWEEPS_MAX {
                    yield_now().await;
                }
            });
        }
        spawn_write(&event_loop, || {});
        while run_iteration(&event_loop, threads) != Phase::Waiting {}
        passed.load(Ordering::Relaxed) == 1
    };
    assert!(!is_passed_on(true, false, Threads::Loop));
    assert!(is_passed_on(false, false, Threads::Loop));
    assert!(is_passed_on(true, true, Threads::Loop));
    assert!(is_passed_on(true, false, Threads::LoopWithoutStandby));
    assert!(is_passed_on(true, false, Threads::Separate));
}

#[test]
fn hanging_write_stops_neither_sockets_nor_timers() {
    let event_loop = event_loop();
    assume_fast_disk(&event_loop);
    let (socket, mut other) = pair(&event_loop);
    let timer = event_loop.clone();
    let got = spawn(&event_loop, async move {
        let got = read(&socket).await;
        timer.sleep(Duration::from_millis(1)).await;
        got
    });
    let (has_begun, begun) = channel();
    let (release, released) = channel::<()>();
    spawn_write(&event_loop, move || {
        has_begun.send(()).unwrap();
        released.recv().unwrap_err();
    });
    begun.recv_timeout(HANG).unwrap();
    other.write_all(b"ab").unwrap();
    assert_eq!(got.recv_timeout(HANG).unwrap().unwrap(), 2);
    // Only a takeover lets the loop go on, whether this write or an earlier delay has caused it.
    assert!(lock(&event_loop.0.state).generation > 0);
    drop(release);
}

/// A task that was handed to a separate thread may start a write at any point of an iteration.
#[test]
fn loop_never_waits_while_it_holds_a_write() {
    explore(500, || {
        let (event_loop, _) = manual_loop();
        assume_fast_disk(&event_loop);
        spawn_write(&event_loop, || {});
        let own = event_loop.clone();
        let (written, is_written) = channel();
        let writer = shuttle::thread::spawn(move || {
            own.spawn_job(Job::LoneWrite, Box::new(move || written.send(()).unwrap()));
        });
        while run_iteration(&event_loop, Threads::Loop) != Phase::Waiting {}
        writer.join().unwrap();
        assert_eq!(is_written.try_recv(), Ok(()));
    });
}
