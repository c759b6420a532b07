//! Tests of the publication, the task that gives the result files their final names. It may be
//! repeated or interrupted, and several attempts may run at the same time.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mapreduce_example::data::{Stores, clear, is_empty};
use mapreduce_example::execute::Limits;
use mapreduce_example::task::{JobId, Stop, TaskError, TaskId};
use tempfile::{TempDir, tempdir};

use super::harness::{Harness, assert_failed, sorted};

/// Creates a job whose two reduce tasks are done. The second one succeeded in its second attempt,
/// so the publication needs the attempts `[1, 2]`.
fn reduced(output: Option<&str>) -> (TempDir, Harness) {
    let dir = tempdir().unwrap();
    let text_bytes = 5000;
    let split_bytes = 10_000;
    let harness =
        Harness::word_count(dir.path(), text_bytes, split_bytes, output, Limits::default());
    harness.map(0, 1).unwrap();
    harness.reduce(0, 1, &[1]).unwrap();
    harness.reduce(1, 2, &[1]).unwrap();
    (dir, harness)
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

const PUBLISHED: [&str; 3] = ["_SUCCESS", "part-00000", "part-00001"];

#[test]
fn publication_can_be_repeated_and_leaves_only_results() {
    let (dir, harness) = reduced(None);
    for _ in 0..3 {
        harness.publish(&[1, 2]).unwrap();
        assert_eq!(names(&dir.path().join("out")), PUBLISHED);
        assert_eq!(sorted(&harness.parts()), sorted(&harness.expected()));
    }
}

#[test]
fn interrupted_publication_can_be_completed() {
    let (dir, harness) = reduced(None);
    let output = dir.path().join("out");
    // Create the state after an interruption: the first result file already has its final name, as
    // a hard link.
    fs::hard_link(
        output.join("_mapreduce/00000000000000000000000000000007/reduce-00000-1"),
        output.join("part-00000"),
    )
    .unwrap();
    harness.publish(&[1, 2]).unwrap();
    assert_eq!(names(&output), PUBLISHED);

    // Create the state after an interruption during the cleanup: the results are published, but
    // some intermediate files remain.
    fs::create_dir_all(output.join("_mapreduce/00000000000000000000000000000007")).unwrap();
    fs::write(output.join("_mapreduce/00000000000000000000000000000007/map-00000-1"), "old")
        .unwrap();
    harness.publish(&[1, 2]).unwrap();
    assert_eq!(names(&output), PUBLISHED);
    assert_eq!(sorted(&harness.parts()), sorted(&harness.expected()));
}

#[test]
fn concurrent_publications_succeed() {
    for _ in 0..20 {
        let (dir, harness) = reduced(None);
        std::thread::scope(|scope| {
            let publish = || scope.spawn(|| harness.publish(&[1, 2]));
            let all = [publish(), publish(), publish()];
            for one in all {
                one.join().unwrap().unwrap();
            }
        });
        assert_eq!(names(&dir.path().join("out")), PUBLISHED);
        assert_eq!(sorted(&harness.parts()), sorted(&harness.expected()));
    }
}

#[test]
fn publication_fails_for_missing_or_existing_file() {
    let (dir, harness) = reduced(None);
    let output = dir.path().join("out");
    fs::write(output.join("part-00001"), "somebody else's").unwrap();
    assert_failed(harness.publish(&[1, 2]), &["part-00001: it is there already"]);
    fs::remove_file(output.join("part-00001")).unwrap();
    fs::remove_file(output.join("_mapreduce/00000000000000000000000000000007/reduce-00001-2"))
        .unwrap();
    let task = "job 7, publication, attempt 1 (word-count)";
    assert_failed(harness.publish(&[1, 2]), &[task, "reduce-00001-2: there is no such file"]);
    assert!(!output.join("_SUCCESS").exists());
}

#[test]
fn publication_keeps_files_of_another_job() {
    let (dir, harness) = reduced(None);
    let theirs = dir.path().join("out/_mapreduce/8/map-00000-1");
    fs::create_dir_all(theirs.parent().unwrap()).unwrap();
    fs::write(&theirs, "theirs").unwrap();
    harness.publish(&[1, 2]).unwrap();
    assert_eq!(fs::read(&theirs).unwrap(), b"theirs");
}

/// Tells the task to stop as soon as this file exists.
struct Once(PathBuf);

impl Stop for Once {
    fn is_stopped(&self) -> bool {
        self.0.exists()
    }
}

#[test]
fn stopped_publication_writes_no_success_file() {
    let (dir, harness) = reduced(None);
    let output = dir.path().join("out");
    let publish = |stop| harness.execute_until(TaskId::Publish, 1, &[1, 2], Arc::new(Once(stop)));
    assert_eq!(publish(dir.path().join("input")), Err(TaskError::Stopped));
    assert_eq!(names(&output), ["_mapreduce"]);
    assert_eq!(publish(output.join("part-00000")), Err(TaskError::Stopped));
    assert_eq!(names(&output), ["_mapreduce", "part-00000"]);
    // Stop as soon as the last result file has its final name. The publication must then not write
    // the success file.
    let (dir, harness) = reduced(None);
    let output = dir.path().join("out");
    let last = Arc::new(Once(output.join("part-00001")));
    assert_eq!(harness.execute_until(TaskId::Publish, 1, &[1, 2], last), Err(TaskError::Stopped));
    assert_eq!(names(&output), ["_mapreduce", "part-00000", "part-00001"]);
}

/// Gives the output folder to another job at the first call of `is_stopped` after the file at this
/// path has appeared. Never tells the task to stop.
struct Taken(PathBuf);

impl Stop for Taken {
    fn is_stopped(&self) -> bool {
        if self.0.exists() {
            fs::write(self.0.with_file_name("_mapreduce").join("owner"), "another").unwrap();
        }
        false
    }
}

#[test]
fn publication_fails_when_folder_changes_owner() {
    for part in ["part-00000", "part-00001"] {
        let (dir, harness) = reduced(None);
        let output = dir.path().join("out");
        let stop = Arc::new(Taken(output.join(part)));
        let outcome = harness.execute_until(TaskId::Publish, 1, &[1, 2], stop);
        assert_failed(outcome, &["is not this job's"]);
        assert!(!output.join("_SUCCESS").exists());
        assert_eq!(fs::read(output.join("_mapreduce/owner")).unwrap(), b"another");
    }
}

#[test]
fn second_job_keeps_results_of_first_job() {
    for output in [None, Some("memory:///before/out")] {
        let (_dir, harness) = reduced(output);
        harness.publish(&[1, 2]).unwrap();
        let mut second = (*harness.spec).clone();
        second.token = 8;
        let second = Harness { spec: Arc::new(second), ..harness };
        let before = second.parts();
        for outcome in [second.map(0, 1), second.reduce(0, 1, &[1])] {
            assert_failed(outcome, &["results of another job are in"]);
        }
        second.publish(&[1, 2]).unwrap_err();
        assert_eq!(second.parts(), before);
        let success = second.stores.locate(&second.spec.output).unwrap().join("_SUCCESS");
        let first = format!("job {:032x}, attempts 1 2\n", 7);
        assert_eq!(&success.read().unwrap()[..], first.as_bytes());
    }
}

#[test]
fn publication_works_in_object_store() {
    let (_dir, harness) = reduced(Some("memory:///some/out"));
    harness.publish(&[1, 2]).unwrap();
    harness.publish(&[1, 2]).unwrap();
    assert_eq!(sorted(&harness.parts()), sorted(&harness.expected()));
    let output = harness.stores.locate("memory:///some/out").unwrap();
    assert!(
        output.join("_mapreduce").join(&format!("{:032x}", 7)).join("map-00000-1").read().is_err()
    );
    assert_eq!(
        &output.join("_SUCCESS").read().unwrap()[..],
        format!("job {:032x}, attempts 1 2\n", 7).as_bytes()
    );
    assert_eq!(harness.job, JobId(7));
    clear(&harness.stores, "memory:///some/out").unwrap();
    assert!(is_empty(&harness.stores, "memory:///some/out").unwrap());
}

#[test]
fn folder_with_hidden_files_is_not_empty() {
    let dir = tempdir().unwrap();
    let stores = Stores::new();
    let output: PathBuf = dir.path().join("out");
    let url = output.to_str().unwrap();
    assert!(is_empty(&stores, url).unwrap(), "a missing folder is not empty");
    clear(&stores, url).unwrap();
    fs::create_dir(&output).unwrap();
    assert!(is_empty(&stores, url).unwrap());
    for name in ["file", ".hidden", "half-written#1"] {
        fs::write(output.join(name), "x").unwrap();
        assert!(!is_empty(&stores, url).unwrap(), "{name}");
        clear(&stores, url).unwrap();
        assert!(is_empty(&stores, url).unwrap(), "{name}");
    }
    fs::create_dir_all(output.join("folder/in/folder")).unwrap();
    assert!(!is_empty(&stores, url).unwrap());
    clear(&stores, url).unwrap();
    assert!(is_empty(&stores, url).unwrap());
    fs::remove_dir(&output).unwrap();
    fs::write(&output, "a file").unwrap();
    assert!(is_empty(&stores, url).unwrap_err().to_string().contains(url));
}
