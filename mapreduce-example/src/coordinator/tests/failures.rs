//! A failed task goes to another worker. The worker that failed gets it again only if no other
//! worker is busy, or after a long time.

use std::assert_matches;

use super::stragglers::straggling;
use super::*;

fn failed(id: AttemptId) -> Vec<Report> {
    vec![Report::Failed(id, "the disk is full".to_owned())]
}

#[test]
fn failed_task_goes_to_another_worker_at_once() {
    let (mut table, job) = Table::with_job(spec(3, 1, 2));
    let bobs = table.begin(BOB, &[], 1);
    let anns = table.begin(ANN, &[], 1);
    let next = table.work(ANN, &[], failed(anns[0]), 1).begin;
    assert_eq!(tasks(&next), [TaskId::Map(2)], "a task that has not failed");
    table.wait(limits::BACKOFF);
    assert!(!table.is_ready_for(ANN, &next), "Bob is busy, so Ann is not alone");
    assert_eq!(table.begin(ANN, &next, 5), []);
    assert_eq!(table.begin(BOB, &bobs, 5), [id(job, TaskId::Map(1), 2)]);
}

#[test]
fn only_worker_retries_failed_task_after_a_rest() {
    let (mut table, job) = Table::with_job(spec(2, 1, 9));
    let begun = table.begin(ANN, &[], 1);
    assert_eq!(tasks(&table.work(ANN, &[], failed(begun[0]), 1).begin), [TaskId::Map(1)]);
    let second = [id(job, TaskId::Map(1), 1)];
    assert!(!table.is_ready_for(ANN, &second) && table.is_ready_for(BOB, &[]));
    assert_eq!(table.coordinator.due(), Some(limits::BACKOFF));
    table.wait(limits::BACKOFF - Duration::from_nanos(1));
    assert!(!table.is_ready_for(ANN, &second));
    table.wait(Duration::from_nanos(1));
    assert!(table.is_ready_for(ANN, &second));
    assert_eq!(table.coordinator.due(), Some(limits::LEASE), "no rest is left");
    assert_eq!(table.begin(ANN, &second, 5), [id(job, TaskId::Map(0), 2)]);
}

#[test]
fn worker_retries_failed_task_when_others_are_idle() {
    let (mut table, _) = Table::with_job(spec(2, 1, 9));
    let anns = table.begin(ANN, &[], 1);
    let bobs = table.begin(BOB, &[], 1);
    table.work(ANN, &[], failed(anns[0]), 0);
    table.wait(2 * SECOND);
    assert!(!table.is_ready_for(ANN, &[]));
    table.finish(BOB, &bobs);
    assert!(table.is_ready_for(ANN, &[]));
}

#[test]
fn failed_task_returns_to_its_worker_if_others_stay_busy() {
    let (mut table, job) = Table::with_job(spec(2, 1, 9));
    let anns = table.begin(ANN, &[], 1);
    let bobs = table.begin(BOB, &[], 1);
    table.work(ANN, &[], failed(anns[0]), 0);
    let almost = limits::BACKOFF_MAX - Duration::from_nanos(1);
    while table.time < almost {
        table.wait(SECOND.min(almost - table.time));
        table.work(BOB, &bobs, vec![], 0);
    }
    assert!(!table.is_ready_for(ANN, &[]), "Bob may still take the task");
    assert_eq!(table.coordinator.due(), Some(limits::BACKOFF_MAX));
    table.coordinator = images::restored(&table.coordinator);
    assert_eq!(table.coordinator.due(), Some(limits::BACKOFF_MAX));
    table.wait(Duration::from_nanos(1));
    assert!(table.is_ready_for(ANN, &[]));
    let again = table.begin(ANN, &[], 1);
    assert_eq!(again, [id(job, TaskId::Map(0), 2)]);
    // No task is pending now. After a while Bob's attempt becomes a straggler, so Ann gets a second
    // attempt at his task.
    while table.time < limits::STRAGGLER_AFTER {
        table.wait(SECOND);
        table.work(ANN, &again, vec![], 0);
        table.work(BOB, &bobs, vec![], 0);
    }
    assert!(table.is_ready_for(ANN, &again));
    assert_eq!(tasks(&table.begin(ANN, &again, 5)), [TaskId::Map(1)]);
}

#[test]
fn one_broken_worker_of_two_fails_no_job() {
    let mut table = Table::default();
    let jobs = [table.submit(spec(20, 5, 2)), table.submit(spec(3, 1, 2))];
    let mut anns = table.begin(ANN, &[], 2);
    let mut bobs = table.begin(BOB, &[], 2);
    while jobs.iter().any(|job| table.state(*job) == JobState::Unfinished) {
        table.wait(SECOND / 2);
        let reports = anns.iter().flat_map(|id| failed(*id)).collect();
        anns = table.work(ANN, &[], reports, 2).begin;
        let reports = bobs.iter().map(|id| Report::Finished(*id, Counts::default())).collect();
        bobs = table.work(BOB, &[], reports, 2).begin;
    }
    assert_eq!(jobs.map(|job| table.state(job)), [JobState::Succeeded, JobState::Succeeded]);
}

/// The broken workers fail each task immediately, while the third worker runs a long task.
#[test]
fn two_broken_workers_of_three_fail_no_job() {
    let (mut table, job) = Table::with_job(spec(20, 5, 4));
    let mut carls = table.begin(CARL, &[], 1);
    let mut broken = [(ANN, Vec::new()), (BOB, Vec::new())];
    let mut failures = 0;
    for step in 0_u32.. {
        for (worker, given) in &mut broken {
            failures += given.len();
            let reports = given.iter().flat_map(|id| failed(*id)).collect();
            *given = table.work(*worker, &[], reports, 2).begin;
        }
        table.wait(SECOND / 2);
        // Carl needs six hundred steps for his first task, and ten steps for each further task.
        let is_done = step > 600 && step % 10 == 0;
        let reports = carls.iter().map(|id| Report::Finished(*id, Counts::default()));
        let reports = if is_done { reports.collect() } else { vec![] };
        let running = if is_done { vec![] } else { carls.clone() };
        let instructions = table.work(CARL, &running, reports, u32::from(is_done));
        carls = if is_done { instructions.begin } else { carls };
        if table.state(job) != JobState::Unfinished {
            break;
        }
    }
    assert_eq!(table.state(job), JobState::Succeeded);
    assert!((24..200).contains(&failures), "{failures} failures");
}

/// After a failure, a worker is a suspect: it may be broken, so its further failures do not count
/// against the job. But once all workers are suspects, their failures count.
#[test]
fn job_that_always_fails_ends_soon_with_many_workers() {
    for workers in [1, 2, 5, 20] {
        let (mut table, job) = Table::with_job(spec(200, 1, 4));
        let mut given = vec![Vec::new(); workers];
        let mut calls = 0;
        while table.state(job) == JobState::Unfinished {
            for (number, given) in (1..).zip(&mut given) {
                calls += given.len();
                let reports = given.iter().flat_map(|id| failed(*id)).collect();
                *given = table.work(WorkerId(number), &[], reports, 2).begin;
            }
            table.wait(SECOND);
        }
        let most = 20 + 10 * workers;
        assert!(calls < most && table.time < 20 * SECOND, "{workers} workers: {calls} calls");
    }
}

/// Both jobs always fail, and both must end. This is hard, because a failure does not count against
/// a job while another busy worker might succeed at it. The workers start one after the other, so
/// they have failed at different jobs. For each job, there then always seems to be a worker that
/// might succeed: one that has failed only at the other job.
#[test]
fn two_jobs_that_always_fail_both_end() {
    for workers in 2..8 {
        let mut table = Table::default();
        let jobs = [table.submit(spec(2, 1, 4)), table.submit(spec(2, 1, 4))];
        let mut given = vec![Vec::new(); workers];
        while jobs.iter().any(|job| table.state(*job) == JobState::Unfinished) {
            for (number, given) in (1..).zip(&mut given) {
                let reports = given.iter().flat_map(|id| failed(*id)).collect();
                *given = table.work(WorkerId(number), &[], reports, 1).begin;
                table.wait(SECOND / 2);
            }
            assert!(table.time < 120 * SECOND, "{workers} workers");
        }
    }
}

/// One of the two jobs always fails. Ann has failed at this job, but she succeeds at the other job.
#[test]
fn job_that_always_fails_does_not_fail_another_job() {
    let mut table = Table::default();
    let bad = table.submit(spec(2, 1, 4));
    let good = table.submit(spec(6, 1, 4));
    let anns = table.begin(ANN, &[], 2);
    assert_eq!(anns, [id(bad, TaskId::Map(0), 1), id(good, TaskId::Map(0), 1)]);
    table.work(ANN, &anns[1..], failed(anns[0]), 0);
    // Bob fails each task.
    let mut bobs: Vec<AttemptId> = Vec::new();
    for _ in 0..300 {
        let reports = bobs.iter().flat_map(|id| failed(*id)).collect();
        bobs = table.work(BOB, &[], reports, 2).begin;
        table.wait(SECOND);
        table.work(ANN, &anns[1..], vec![], 0);
    }
    assert_matches!(table.state(bad), JobState::Failed(_));
    assert_eq!(table.state(good), JobState::Unfinished);
}

#[test]
fn suspect_gets_failed_tasks_when_others_are_idle() {
    let (mut table, job) = Table::with_job(spec(3, 1, 9));
    let anns = table.begin(ANN, &[], 1);
    let bobs = table.begin(BOB, &[], 1);
    table.work(ANN, &[], failed(anns[0]), 0);
    let carls = table.begin(CARL, &[], 1);
    assert_eq!(carls, [id(job, TaskId::Map(0), 2)]);
    table.work(CARL, &[], failed(carls[0]), 0);
    // Ann has failed at a task before. So she gets only the one remaining task that has not failed.
    assert_eq!(tasks(&table.begin(ANN, &[], 5)), [TaskId::Map(2)]);
    table.work(ANN, &[], failed(id(job, TaskId::Map(2), 1)), 0);
    assert_eq!(table.begin(ANN, &[], 5), []);
    table.work(BOB, &[], vec![Report::GaveBack(bobs[0])], 0);
    assert_eq!(tasks(&table.begin(ANN, &[], 5)), [TaskId::Map(0), TaskId::Map(1)]);
}

#[test]
fn suspect_is_cleared_when_it_finishes_a_task() {
    let (mut table, _) = Table::with_job(spec(4, 1, 9));
    let anns = table.begin(ANN, &[], 2);
    let _bobs = table.begin(BOB, &[], 1);
    let carls = table.begin(CARL, &[], 1);
    table.work(CARL, &[], failed(carls[0]), 0);
    table.work(ANN, &anns[1..], failed(anns[0]), 0);
    assert_eq!(table.begin(ANN, &anns[1..], 5), []);
    table.finish(ANN, &anns[1..]);
    assert_eq!(table.begin(ANN, &[], 5).first().map(|id| id.task), Some(carls[0].task));
}

#[test]
fn repeated_failures_of_one_worker_fail_no_job() {
    let (mut table, job) = Table::with_job(spec(2, 1, 2));
    let mut anns = table.begin(ANN, &[], 1);
    let bobs = table.begin(BOB, &[], 1);
    for _ in 0..5 {
        assert_eq!(tasks(&anns), [TaskId::Map(0)]);
        table.work(ANN, &[], failed(anns[0]), 0);
        let until = table.time + limits::BACKOFF_MAX;
        while table.time < until {
            table.wait(SECOND);
            table.work(BOB, &bobs, vec![], 0);
        }
        anns = table.begin(ANN, &[], 1);
    }
    assert_eq!(table.state(job), JobState::Unfinished);
    // Bob gives back his attempt. Ann is now the only busy worker, so her failures count against
    // the job.
    table.work(BOB, &[], vec![Report::GaveBack(bobs[0])], 0);
    table.work(ANN, &[], failed(anns[0]), 0);
    assert_matches!(table.state(job), JobState::Failed(_), "{:?}", table.state(job));
}

#[test]
fn worker_gets_next_job_if_first_has_no_task_for_it() {
    let (mut table, first) = Table::with_job(spec(1, 1, 2));
    let anns = table.begin(ANN, &[], 1);
    table.work(ANN, &[], failed(anns[0]), 0);
    let second = table.submit(spec(1, 1, 2));
    assert_eq!(table.begin(ANN, &[], 1)[0].job, second);
    assert_eq!(table.begin(BOB, &[], 1)[0].job, first);
}

#[test]
fn second_attempt_avoids_worker_that_failed_the_task() {
    let (mut table, maps) = straggling();
    table.wait(SECOND);
    let second = table.begin(BOB, &[], 1);
    table.work(BOB, &[], failed(second[0]), 0);
    table.wait(2 * SECOND);
    table.work(ANN, &maps[3..], vec![], 0);
    assert!(!table.is_ready_for(BOB, &[]) && table.is_ready_for(CARL, &[]));
    // After a long time Bob gets the task again. Otherwise the job could wait forever if Ann's
    // attempt hangs and there is no third worker.
    for _ in 0..50 {
        table.work(ANN, &maps[3..], vec![], 0);
        table.wait(SECOND);
    }
    assert!(table.is_ready_for(BOB, &[]));
}

#[test]
fn restored_table_withholds_task_from_worker_that_failed() {
    let (mut table, _) = Table::with_job(spec(2, 1, 2));
    let (anns, _) = (table.begin(ANN, &[], 1), table.begin(BOB, &[], 1));
    table.work(ANN, &[], failed(anns[0]), 0);
    for seconds in [0, 2] {
        table.wait(seconds * SECOND);
        table.coordinator = images::restored(&table.coordinator);
        assert!(!table.is_ready_for(ANN, &[]) && table.is_ready_for(CARL, &[]));
    }
}
