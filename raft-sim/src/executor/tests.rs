use std::assert_matches;

use futures::FutureExt;

use super::*;

const MS: Duration = Duration::from_millis(1);

fn run(executor: &Executor) {
    while !matches!(executor.step(), Step::Idle) {}
}

fn log_order(seed: u64) -> Vec<u32> {
    let executor = Executor::new(Random::new(seed));
    let log = Arc::new(Mutex::new(Vec::new()));
    for id in 0..8 {
        let log = Arc::clone(&log);
        let task = executor.clone();
        let task = async move {
            log.lock().unwrap().push(id);
            task.sleep(MS * (8 - id)).await;
            log.lock().unwrap().push(100 + id);
        };
        executor.spawn(WORLD, "task", task.boxed());
    }
    run(&executor);
    let log = log.lock().unwrap();
    log.clone()
}

#[test]
fn seed_orders_ready_tasks_and_time_orders_timers() {
    assert_eq!(log_order(1), log_order(1));
    assert_ne!(log_order(1)[..8], log_order(2)[..8]);
    assert_eq!(log_order(1)[8..], [107, 106, 105, 104, 103, 102, 101, 100]);
}

#[test]
fn idle_executor_jumps_to_next_scheduled_time() {
    let executor = Executor::new(Random::new(1));
    executor.call_at(MS * 60_000, || ());
    run(&executor);
    assert_eq!(executor.now(), MS * 60_000);
}

#[test]
fn killed_process_never_runs_and_drops_its_tasks() {
    let executor = Executor::new(Random::new(1));
    let process = executor.process();
    let held = Arc::new(());
    let in_task = Arc::clone(&held);
    let in_work = Arc::clone(&held);
    let sleep = executor.sleep(MS);
    let task = async move {
        sleep.await;
        drop(in_task);
        panic!("it was killed before");
    };
    executor.spawn(process, "task", task.boxed());
    let work = Box::new(move || {
        drop(in_work);
        panic!("it was killed before");
    });
    executor.work_after(process, "work", MS, work);
    assert_matches!(executor.step(), Step::Ran { .. });
    executor.kill(process);
    run(&executor);
    assert_eq!(Arc::strong_count(&held), 1);
    assert!(executor.is_dead(process));
}

#[test]
fn paused_process_continues_after_resume() {
    let executor = Executor::new(Random::new(1));
    let process = executor.process();
    let done = Arc::new(Mutex::new(Vec::new()));
    let by_task = Arc::clone(&done);
    let by_work = Arc::clone(&done);
    let sleeping = executor.clone();
    let task = async move {
        sleeping.sleep(MS).await;
        by_task.lock().unwrap().push(sleeping.now());
    };
    executor.spawn(process, "task", task.boxed());
    let clock = executor.clone();
    let work = Box::new(move || by_work.lock().unwrap().push(clock.now()));
    executor.work_after(process, "work", MS, work);
    executor.pause(process);
    let resuming = executor.clone();
    executor.call_at(MS * 50, move || _ = resuming.resume(process));
    run(&executor);
    // The process resumes at 50 ms. The work was due during the pause, so it is done at once. The
    // task first ran after the pause, so its sleep of 1 ms ends at 51 ms.
    assert_eq!(*done.lock().unwrap(), [MS * 50, MS * 51]);
}

#[test]
fn panic_ends_only_its_own_task() {
    let executor = Executor::new(Random::new(1));
    executor.spawn(WORLD, "bad", async { panic!("no") }.boxed());
    let Step::Panicked { name, message, .. } = executor.step() else { panic!("it panics") };
    assert_eq!((&*name, &*message), ("bad", "no"));
    assert_matches!(executor.step(), Step::Idle);
}

#[test]
fn dropped_sleep_removes_its_timer() {
    let executor = Executor::new(Random::new(1));
    let mut sleep = executor.sleep(MS).boxed();
    let mut context = Context::from_waker(Waker::noop());
    assert!(sleep.poll_unpin(&mut context).is_pending());
    drop(sleep);
    assert!(executor.lock().due.is_empty());
}

#[test]
fn timers_past_maximum_time_fire_at_maximum_time() {
    let executor = Executor::new(Random::new(1));
    executor.call_at(MS, || ());
    executor.step();
    executor.work_after(WORLD, "work", Duration::MAX, Box::new(|| ()));
    let sleep = executor.sleep(Duration::MAX);
    executor.spawn(WORLD, "sleep", sleep.boxed());
    run(&executor);
    assert_eq!(executor.now(), Duration::MAX);
}

#[test]
fn resumed_process_does_waiting_work_before_later_work() {
    let executor = Executor::new(Random::new(1));
    let process = executor.process();
    let done = Arc::new(Mutex::new(Vec::new()));
    executor.pause(process);
    let resuming = executor.clone();
    executor.call_at(MS * 3, move || _ = resuming.resume(process));
    for number in 1..=5 {
        let done = Arc::clone(&done);
        let work = Box::new(move || done.lock().unwrap().push(number));
        executor.work_after(process, "work", MS * number, work);
    }
    run(&executor);
    assert_eq!(*done.lock().unwrap(), [1, 2, 3, 4, 5]);
}
