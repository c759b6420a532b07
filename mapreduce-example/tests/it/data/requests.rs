//! Counts the requests of reduce tasks to the store, and tests the cache that saves requests.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mapreduce_example::data::Stores;
use mapreduce_example::execute::{DataExecutor, Limits};
use mapreduce_example::task::{TaskError, TaskId};
use tempfile::{TempDir, tempdir};

use super::harness::{Harness, JobRequest};
use super::signs::Signs;

/// Runs the map tasks of a sort. Each of them has one line for each reduce task.
fn mapped(maps: usize, reducers: u32, is_local: bool) -> (TempDir, Harness) {
    let dir = tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let split: String = (0..reducers).map(|number| format!("{number:03}\n")).collect();
    fs::write(path("in"), split.repeat(maps)).unwrap();
    let hex = |line: &str| line.bytes().map(|byte| format!("{byte:02x}")).collect();
    let boundaries: Vec<String> = split.lines().skip(1).map(hex).collect();
    let output = if is_local { path("out") } else { "memory:///out".to_owned() };
    let asked = JobRequest {
        job: "sort",
        arguments: &[("boundaries", &boundaries.join(","))],
        input: &path("in"),
        output: &output,
        reducers,
        split_bytes_max: split.len() as u64,
    };
    let harness = Harness::new(&Stores::new(), &asked, Limits::default());
    assert_eq!(harness.maps() as usize, maps);
    for number in 0..harness.maps() {
        harness.map(number, 1).unwrap();
    }
    (dir, harness)
}

/// Returns the number of requests of each reduce task.
fn requests(maps: usize, reducers: u32) -> Vec<usize> {
    let (_dir, harness) = mapped(maps, reducers, false);
    let of_task = |number| {
        let signs = Arc::new(Signs::default());
        harness.execute_until(TaskId::Reduce(number), 1, &vec![1; maps], signs.clone()).unwrap();
        // Derive the number of requests from the calls of `is_stopped`. Each request makes two
        // calls. The task also makes one call for each map output, one for each value, and four
        // more.
        (signs.0.load(Ordering::Relaxed) - 2 * maps - 4) / 2
    };
    let requests = (0..reducers).map(of_task).collect();
    harness.publish(&vec![1; reducers as usize]).unwrap();
    assert!(harness.parts() == harness.expected());
    requests
}

/// A reduce task reads the owner of the output folder, and writes its result.
const OWN_REQUESTS: usize = 2;

#[test]
fn small_runs_are_merged_without_intermediate_files() {
    for maps in [10, 100, 1000] {
        // The task reads the size, the catalogue and the pairs of each map output.
        assert_eq!(requests(maps, 1), [3 * maps + OWN_REQUESTS]);
    }
}

#[test]
fn later_reduce_tasks_open_each_map_output_once() {
    for (maps, reducers) in [(10, 5), (10, 50), (10, 500), (100, 5), (1000, 5)] {
        for found in &requests(maps, reducers)[1..] {
            assert_eq!(*found, maps + OWN_REQUESTS, "{maps} maps, {reducers} reducers");
        }
    }
}

/// The second execution spills the first lines, which shifts the content of its last run. The
/// cached offsets then point to valid blocks of the wrong partitions.
#[test]
fn replaced_map_output_is_read_with_its_new_catalogue() {
    for is_local in [false, true] {
        let (_dir, mut harness) = mapped(2, 50, is_local);
        harness.reduce(0, 1, &[1, 1]).unwrap();
        let limits = Limits { table_bytes_max: 2000, ..Limits::default() };
        let other = DataExecutor::new(harness.registry.clone(), harness.stores.clone(), limits);
        let first = std::mem::replace(&mut harness.executor, other);
        harness.map(0, 1).unwrap();
        harness.map(1, 1).unwrap();
        harness.executor = first;
        harness.run_reduces();
        assert_eq!(harness.parts(), harness.expected());
    }
}

#[test]
fn map_output_with_cached_catalogue_is_reported_lost() {
    let (dir, harness) = mapped(2, 2, true);
    harness.reduce(0, 1, &[1, 1]).unwrap();
    let run = format!("out/_mapreduce/{:032x}/map-00001-1", harness.spec.token);
    fs::remove_file(dir.path().join(run)).unwrap();
    assert_eq!(harness.reduce(1, 1, &[1, 1]), Err(TaskError::LostMap(1)));
    harness.map(1, 2).unwrap();
    harness.reduce(1, 2, &[1, 2]).unwrap();
    harness.publish(&[1, 2]).unwrap();
    assert_eq!(harness.parts(), harness.expected());
}
