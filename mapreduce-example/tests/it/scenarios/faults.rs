//! Tests of faults that a job must survive, and of faults that must fail it.

use std::assert_matches;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use mapreduce_example::coordinator::{JobState, Phase};
use mapreduce_example::swarm::fake::{Call, Outcome, job};
use mapreduce_example::task::{Attempt, TaskId, Work};
use mapreduce_example::worker::Ended;
use raft_sim::event::Crash;

use super::harness::{Harness, MS, SECOND, TIME_LIMIT, drawing, is_map, play, takes};

/// Each attempt at a map or reduce task crashes its worker with a probability of 1/3, or pauses it
/// for up to ten seconds with the same probability.
#[test]
fn job_survives_random_crashes_and_hangs() {
    play(3, |harness| async move {
        let plan = drawing(harness.random.fork("luck"), |random, work| {
            let pause = random.duration(&(Duration::ZERO..10 * SECOND));
            let drawn =
                *random.choose(&[Outcome::Succeeds, Outcome::Crashes, Outcome::Hangs(pause)]);
            let outcome = if work.id.task == TaskId::Publish { Outcome::Succeeds } else { drawn };
            Call { takes: 100 * MS, outcome }
        });
        drop(harness.pool(1, plan).keep(3));
        let id = harness.submit(&job(1, 8, 10, 1_000)).await;
        let verdict = harness.expect(id).await;
        assert!(verdict.handed_out.len() > 19, "no fault occurred");
        assert!(verdict.finished.values().all(|times| *times == 1));
    });
}

/// Kills the leader, and starts it again 3 s later.
async fn kill_leader(harness: &Harness) {
    let leader = harness.cluster.wait_for_leader().await;
    harness.cluster.crash(leader, Crash::Killed);
    harness.sleep(3 * SECOND).await;
    harness.cluster.start(leader);
}

/// Kills the leader once in the map phase and once in the reduce phase.
#[test]
fn finished_tasks_survive_leader_crash() {
    play(3, |harness| async move {
        drop(harness.pool(1, takes(SECOND)).keep(3));
        let id = harness.submit(&job(1, 12, 12, 1)).await;
        for phase in [Phase::Map, Phase::Reduce] {
            let of_phase = |view: &mapreduce_example::coordinator::JobView| match phase {
                Phase::Map => view.summary.maps.done,
                Phase::Reduce | Phase::Publish => view.summary.reduces.done,
            };
            harness.until(id, |view| of_phase(view) >= 3).await;
            assert_eq!(harness.view(id).await.summary.phase, phase);
            let done = of_phase(&harness.view(id).await);
            kill_leader(&harness).await;
            assert!(of_phase(&harness.view(id).await) >= done);
        }
        let verdict = harness.expect(id).await;
        // The count covers 12 map tasks and 12 reduce tasks. It omits the publish task, because
        // that task ends the job, and the checker does not count the tasks of an ended job.
        assert_eq!(verdict.finished.len(), 24);
        assert!(verdict.finished.values().all(|times| *times == 1));
        let log = harness.done(id, |_| true);
        let written = log.iter().filter(|done| done.written.is_some()).count();
        assert_eq!(written, 25, "a finished task ran again");
    });
}

/// All coordinator nodes lose power and stay down for 60 s, which is much longer than a lease.
#[test]
fn finished_tasks_survive_crash_of_all_nodes() {
    play(3, |harness| async move {
        drop(harness.pool(2, takes(2 * SECOND)).keep(2));
        let id = harness.submit(&job(1, 12, 4, 1)).await;
        harness.until(id, |view| view.summary.maps.done >= 3).await;
        let done = harness.view(id).await.summary.maps.done;
        for node in harness.cluster.ids() {
            harness.cluster.crash(node, Crash::PowerLost);
        }
        harness.sleep(60 * SECOND).await;
        harness.cluster.start_all();
        assert!(harness.view(id).await.summary.maps.done >= done);
        let verdict = harness.expect(id).await;
        assert!(verdict.finished.values().all(|times| *times == 1));
    });
}

/// The only coordinator node is down for 40 s, which is longer than a lease. The map tasks end
/// during this time or after it. In both cases their results count, so no task runs twice.
#[test]
fn worker_continues_tasks_without_coordinator() {
    for seconds in [20, 55] {
        play(1, move |harness| async move {
            drop(harness.pool(2, takes(seconds * SECOND)).keep(2));
            let id = harness.submit(&job(1, 4, 1, 1)).await;
            harness.until(id, |view| view.running.len() == 4).await;
            let leader = harness.cluster.wait_for_leader().await;
            harness.cluster.crash(leader, Crash::PowerLost);
            harness.sleep(40 * SECOND).await;
            harness.cluster.start(leader);
            let verdict = harness.expect(id).await;
            assert!(verdict.finished.values().all(|times| *times == 1));
            let maps = harness.done(id, is_map);
            assert!(maps.iter().all(|done| done.written.is_some()), "{maps:?}");
            assert_eq!(maps.len(), 4, "a task ran twice");
        });
    }
}

/// One of two workers runs a map task that takes much longer than the others. The other worker
/// makes a second attempt at this task, and finishes first.
#[test]
fn slow_task_gets_backup_attempt() {
    play(1, |harness| async move {
        let plan = |work: &Work| match (work.id.task, work.id.attempt) {
            (TaskId::Map(3), Attempt(1)) => {
                Call { takes: 300 * SECOND, outcome: Outcome::Succeeds }
            }
            _ => Call { takes: SECOND, outcome: Outcome::Succeeds },
        };
        drop(harness.pool(1, plan).keep(2));
        let id = harness.submit(&job(1, 6, 2, 1)).await;
        let begun = harness.now();
        harness.expect(id).await;
        assert!(harness.now() - begun < 20 * SECOND, "after {:?}", harness.now() - begun);
        let third = harness.done(id, |task| task == TaskId::Map(3));
        assert_eq!(third.len(), 2);
        assert!(third[0].written.is_none() && third[1].written.is_some());
        assert_ne!(third[0].worker, third[1].worker);
        // The worker of the slow attempt has only one slot, and it has run a later task. This
        // proves that it has stopped the slow attempt.
        let reduces = harness.done(id, |task| task != TaskId::Map(3) && !is_map(task));
        assert!(reduces.iter().any(|done| done.worker == third[0].worker));
    });
}

#[test]
fn only_lost_map_task_runs_again() {
    play(1, |harness| async move {
        let plan = |work: &Work| {
            let loses = (work.id.task, work.id.attempt) == (TaskId::Reduce(1), Attempt(1));
            let outcome = if loses { Outcome::Loses } else { Outcome::Succeeds };
            Call { takes: SECOND, outcome }
        };
        drop(harness.pool(1, plan).keep(2));
        let id = harness.submit(&job(1, 4, 3, 1)).await;
        let verdict = harness.expect(id).await;
        assert_eq!(harness.store.lost(), 1);
        let again: Vec<_> = verdict.finished.iter().filter(|(_, times)| **times > 1).collect();
        assert_matches!(again[..], [((_, TaskId::Map(_)), 2)], "{again:?}");
        assert_eq!(harness.view(id).await.failures, []);
    });
}

#[test]
fn cancelled_job_stops_and_frees_its_workers() {
    play(3, |harness| async move {
        let long = job(1, 4, 1, 1);
        let long_job = long.clone();
        let plan = move |work: &Work| match *work.spec == long_job {
            true => Call { takes: 3600 * SECOND, outcome: Outcome::Succeeds },
            false => Call { takes: 100 * MS, outcome: Outcome::Succeeds },
        };
        drop(harness.pool(2, plan).keep(2));
        let first = harness.submit(&long).await;
        harness.until(first, |view| view.running.len() == 4).await;
        harness.clerk.cancel(first).await.unwrap();
        let cancelled = harness.now();
        assert_eq!(harness.end(first).await, JobState::Cancelled);
        let second = harness.submit(&job(2, 4, 1, 1)).await;
        harness.expect(second).await;
        assert!(harness.now() - cancelled < 5 * SECOND, "the workers continued the cancelled job");
        assert!(harness.done(first, |_| true).iter().all(|done| done.written.is_none()));
    });
}

/// The error message of the job contains the error message of the task.
#[test]
fn repeated_task_failure_fails_only_its_job() {
    play(1, |harness| async move {
        let bad = job(1, 3, 1, 3);
        let bad_job = bad.clone();
        let plan = move |work: &Work| {
            let fails = *work.spec == bad_job && work.id.task == TaskId::Map(1);
            let outcome = if fails { Outcome::Fails } else { Outcome::Succeeds };
            Call { takes: 200 * MS, outcome }
        };
        drop(harness.pool(1, plan).keep(2));
        let first = harness.submit(&bad).await;
        let second = harness.submit(&job(2, 3, 1, 3)).await;
        let JobState::Failed(why) = harness.end(first).await else {
            panic!("the job did not fail")
        };
        assert!(why.starts_with("map task 1 failed 3 times, the last time: job"), "{why}");
        assert_eq!(harness.view(first).await.failures.len(), 3);
        assert_eq!(harness.done(first, |task| task == TaskId::Map(1)).len(), 3);
        harness.expect(second).await;
    });
}

#[test]
fn single_worker_retries_failed_tasks() {
    play(1, |harness| async move {
        let plan = |work: &Work| {
            let outcome =
                if work.id.attempt < Attempt(3) { Outcome::Fails } else { Outcome::Succeeds };
            Call { takes: 100 * MS, outcome }
        };
        drop(harness.pool(1, plan).keep(1));
        let id = harness.submit(&job(1, 2, 1, 3)).await;
        let begun = harness.now();
        harness.expect(id).await;
        // In each of the three phases, tasks fail twice. After each failure, the coordinator
        // withholds the task from the worker for one second. There must be no other delays.
        assert!(harness.now() - begun < 10 * SECOND, "after {:?}", harness.now() - begun);
    });
}

/// The worker runs two tasks, and one of them hangs. The worker reports the hung task as failed,
/// gives back the other task, and ends.
#[test]
fn worker_reports_hung_attempt_and_ends() {
    play(3, |harness| async move {
        let plan = |work: &Work| match (work.id.task, work.id.attempt) {
            (TaskId::Map(0), Attempt(1)) => Call { takes: SECOND, outcome: Outcome::Sticks },
            (TaskId::Map(1), Attempt(1)) => {
                Call { takes: 3600 * SECOND, outcome: Outcome::Succeeds }
            }
            _ => Call { takes: SECOND, outcome: Outcome::Succeeds },
        };
        let pool = harness.pool(2, plan).with_hang_max(30 * SECOND);
        let (_, ended) = pool.start(1, 0);
        let id = harness.submit(&job(1, 2, 1, 2)).await;
        let begun = harness.now();
        let patience = pin!(harness.sleep(TIME_LIMIT));
        let Either::Left((Ok(Ended::Hung(hung)), _)) = select(ended, patience).await else {
            panic!("the hang was not reported")
        };
        assert_eq!((hung.task, hung.attempt), (TaskId::Map(0), Attempt(1)));
        let after = harness.now() - begun;
        assert!((30 * SECOND..40 * SECOND).contains(&after), "after {after:?}");
        let view = harness.view(id).await;
        let text = &view.failures[0].text;
        assert!(
            text.contains("bytes 0 to") && text.contains("hung") && view.failures.len() == 1,
            "{view:?}"
        );
        assert_eq!(view.running, [], "the worker kept its other task");
        drop(pool.start(2, 0));
        harness.expect(id).await;
    });
}

/// One attempt in three hangs. The only worker then ends, and is started again.
#[test]
fn job_succeeds_despite_occasional_hangs() {
    play(1, |harness| async move {
        let plan = drawing(harness.random.fork("luck"), |random, _| {
            let outcome = *random.choose(&[Outcome::Succeeds, Outcome::Succeeds, Outcome::Sticks]);
            Call { takes: 100 * MS, outcome }
        });
        drop(harness.pool(2, plan).with_hang_max(5 * SECOND).keep(1));
        let id = harness.submit(&job(1, 8, 4, 1_000)).await;
        let verdict = harness.expect(id).await;
        assert!(verdict.failures > 0, "no call hung");
    });
}

/// The only worker is paused repeatedly, each time for longer than its lease. No other worker can
/// take its tasks, so it may continue them after each pause.
#[test]
fn paused_single_worker_keeps_its_tasks() {
    play(1, |harness| async move {
        let pool = harness.pool(2, takes(60 * SECOND));
        let (sleeper, _ended) = pool.start(1, 0);
        let id = harness.submit(&job(1, 2, 1, 1)).await;
        harness.until_begun(id).await;
        for _ in 0..5 {
            harness.cluster.executor().pause(sleeper.process);
            harness.sleep(7 * SECOND).await;
            harness.cluster.executor().resume(sleeper.process);
            harness.sleep(3 * SECOND).await;
        }
        let verdict = harness.expect(id).await;
        assert_eq!(verdict.handed_out.len(), 4, "a task was handed out again");
        assert!(harness.done(id, |_| true).iter().all(|done| done.written.is_some()));
    });
}

/// The first worker is paused for longer than its lease, and a second worker takes over its task.
/// The late result of the first worker must not count.
#[test]
fn paused_worker_loses_its_task_to_another() {
    play(3, |harness| async move {
        let pool = harness.pool(1, takes(3 * SECOND));
        let (sleeper, _ended) = pool.start(1, 0);
        let id = harness.submit(&job(1, 1, 1, 1)).await;
        harness.until_begun(id).await;
        harness.cluster.executor().pause(sleeper.process);
        drop(pool.start(2, 0));
        harness.sleep(7 * SECOND).await;
        harness.cluster.executor().resume(sleeper.process);
        let verdict = harness.expect(id).await;
        assert!(verdict.finished.values().all(|times| *times == 1));
        assert!(verdict.handed_out.len() > 3, "no task was handed out again");
    });
}
