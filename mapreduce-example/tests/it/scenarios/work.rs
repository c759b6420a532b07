//! Tests of how the coordinator distributes tasks when no faults occur.

use futures::FutureExt;
use futures::future::select_all;
use mapreduce_example::swarm::fake::{Call, Outcome, job};
use mapreduce_example::task::{Attempt, AttemptId, TaskId};
use mapreduce_example::worker::Ended;

use super::harness::{MS, SECOND, is_map, is_parallel, is_reduce, play, takes};

#[test]
fn two_workers_map_at_the_same_time() {
    play(1, |harness| async move {
        drop(harness.pool(1, takes(SECOND)).keep(2));
        let id = harness.submit(&job(1, 4, 1, 1)).await;
        harness.expect(id).await;
        assert!(is_parallel(&harness.done(id, is_map)));
    });
}

#[test]
fn two_workers_reduce_at_the_same_time() {
    play(1, |harness| async move {
        drop(harness.pool(1, takes(SECOND)).keep(2));
        let id = harness.submit(&job(1, 1, 4, 1)).await;
        harness.expect(id).await;
        assert!(is_parallel(&harness.done(id, is_reduce)));
    });
}

/// The map tasks take from 3 to 5 seconds. No task takes twice as long as most others, so the
/// coordinator starts no second attempts.
#[test]
fn each_map_task_runs_once_without_faults() {
    play(3, |harness| async move {
        let slow = |work: &mapreduce_example::task::Work| match work.id.task {
            TaskId::Map(map) => Call { takes: (3 + map % 3) * SECOND, outcome: Outcome::Succeeds },
            TaskId::Reduce(_) | TaskId::Publish => Call::default(),
        };
        drop(harness.pool(1, slow).keep(4));
        let id = harness.submit(&job(1, 8, 10, 1)).await;
        harness.expect(id).await;
        let mut maps: Vec<AttemptId> =
            harness.done(id, is_map).into_iter().map(|done| done.id).collect();
        maps.sort_unstable();
        let once = |map| AttemptId { job: id, task: TaskId::Map(map), attempt: Attempt(1) };
        assert_eq!(maps, (0..8).map(once).collect::<Vec<_>>());
    });
}

/// The coordinator accepts no more jobs, so all workers end after this job.
#[test]
fn workers_end_only_after_output_is_final() {
    play(3, |harness| async move {
        let slow_end = |work: &mapreduce_example::task::Work| match work.id.task {
            TaskId::Reduce(0) | TaskId::Publish => {
                Call { takes: 8 * SECOND, outcome: Outcome::Succeeds }
            }
            TaskId::Map(_) | TaskId::Reduce(_) => {
                Call { takes: 50 * MS, outcome: Outcome::Succeeds }
            }
        };
        let mut workers = harness.pool(1, slow_end).keep(3);
        let id = harness.submit(&job(1, 8, 3, 1)).await;
        harness.clerk.close().await.unwrap();
        while !workers.is_empty() {
            let (ended, _, others) = select_all(workers).await;
            assert_eq!(ended, Ok(Ended::AllDone));
            assert!(
                harness.store.published(id).is_some(),
                "a worker has ended before the output is final"
            );
            workers = others;
        }
        harness.expect(id).await;
    });
}

/// There are three jobs, but only one worker, which runs one task at a time.
#[test]
fn small_job_does_not_wait_with_one_slot() {
    play(1, |harness| async move {
        drop(harness.pool(1, takes(SECOND)).keep(1));
        let large = [job(1, 60, 1, 1), job(2, 60, 1, 1)];
        let mut ids = Vec::new();
        for spec in &large {
            ids.push(harness.submit(spec).await);
        }
        harness.sleep(5 * SECOND).await;
        let begun = harness.now();
        let id = harness.submit(&job(3, 2, 1, 1)).await;
        harness.expect(id).await;
        // The small job has four tasks. Before each of them, the worker runs about one task of each
        // large job.
        assert!(harness.now() - begun < 20 * SECOND, "after {:?}", harness.now() - begun);
        for id in ids {
            assert!(harness.view(id).await.summary.maps.done >= 4);
        }
    });
}

/// With a single command to the coordinator, a worker can report several finished tasks and request
/// several new ones.
#[test]
fn small_tasks_need_few_commands() {
    play(1, |harness| async move {
        drop(harness.pool(4, takes(MS)).keep(4));
        let id = harness.submit(&job(1, 600, 10, 1)).await;
        let verdict = harness.expect(id).await;
        assert_eq!(verdict.handed_out.len(), 611, "a task was handed out twice");
        let commands = harness.cluster.told().iter().filter(|told| told.command.is_some()).count();
        assert!(commands < 2 * 611, "{commands} commands");
    });
}

#[test]
fn idle_workers_send_no_commands() {
    play(1, |harness| async move {
        drop(harness.pool(1, takes(MS)).keep(5));
        harness.sleep(60 * SECOND).await;
        let commands = harness.cluster.told().iter().filter(|told| told.command.is_some()).count();
        assert_eq!(commands, 5);
        // The idle workers take a new job at once.
        let begun = harness.now();
        let id = harness.submit(&job(1, 5, 1, 1)).await;
        harness.expect(id).await;
        assert!(harness.now() - begun < SECOND, "after {:?}", harness.now() - begun);
    });
}

/// The stopped worker gives its task back, so another worker gets the task before the lease
/// expires.
#[test]
fn stopped_worker_gives_back_tasks_at_once() {
    play(3, |harness| async move {
        let pool = harness.pool(1, takes(2 * SECOND));
        let (worker, ended) = pool.start(1, 0);
        let id = harness.submit(&job(1, 1, 1, 1)).await;
        harness.until_begun(id).await;
        worker.handle.stop();
        assert_eq!(ended.await, Ok(Ended::Stopped));
        let (_, second) = pool.start(2, 0);
        harness.expect(id).await;
        let maps = harness.done(id, is_map);
        assert!(
            maps[1].begun - maps[0].begun < 2 * SECOND,
            "the task waited until the lease expired"
        );
        assert_eq!(second.now_or_never(), None, "the second worker has ended");
    });
}

/// The worker runs two tasks, and stops at a different time in each run of the scenario. In some
/// runs, one task ends while the worker reports the other one. The worker must still report both,
/// so that no finished task runs again.
#[test]
fn stopped_worker_reports_finished_tasks() {
    for step in (0..80_u32).step_by(test_support::quick_or_full(3, 1)) {
        play(1, move |harness| async move {
            let plan = |work: &mapreduce_example::task::Work| match work.id.task {
                TaskId::Map(map) => {
                    Call { takes: 20 * MS + map * MS / 2, outcome: Outcome::Succeeds }
                }
                TaskId::Reduce(_) | TaskId::Publish => Call::default(),
            };
            let pool = harness.pool(2, plan);
            let (worker, ended) = pool.start(1, 0);
            let id = harness.submit(&job(1, 2, 1, 1)).await;
            harness.until_begun(id).await;
            harness.sleep(step * MS / 4).await;
            worker.handle.stop();
            assert_eq!(ended.await, Ok(Ended::Stopped));
            drop(pool.start(2, 0));
            harness.expect(id).await;
            let maps = harness.done(id, is_map);
            let again = maps.iter().filter(|done| done.worker == 2);
            let written = maps.iter().filter(|done| done.worker == 1 && done.written.is_some());
            assert_eq!(again.count() + written.count(), 2, "{maps:?}");
        });
    }
}

/// The worker is told to stop while it waits for the answer to its request for work. If this answer
/// assigns a task, the worker must give the task back.
#[test]
fn worker_stopped_during_request_keeps_no_tasks() {
    for milliseconds in 0..12_u32 {
        play(1, move |harness| async move {
            let pool = harness.pool(1, takes(SECOND));
            let id = harness.submit(&job(1, 1, 1, 1)).await;
            let (worker, ended) = pool.start(1, 0);
            harness.sleep(milliseconds * MS).await;
            worker.handle.stop();
            assert_eq!(ended.await, Ok(Ended::Stopped));
            let (_, _second) = pool.start(2, 0);
            let begun = harness.now();
            harness.expect(id).await;
            assert!(harness.now() - begun < 4 * SECOND, "the task waited until the lease expired");
        });
    }
}

#[test]
fn worker_stops_without_coordinator() {
    play(1, |harness| async move {
        let leader = harness.cluster.wait_for_leader().await;
        harness.cluster.crash(leader, raft_sim::event::Crash::Killed);
        let (worker, ended) = harness.pool(1, takes(SECOND)).start(1, 0);
        harness.sleep(60 * SECOND).await;
        let begun = harness.now();
        worker.handle.stop();
        assert_eq!(ended.await, Ok(Ended::Stopped));
        assert!(harness.now() - begun < 20 * SECOND);
        harness.cluster.start(leader);
    });
}
