//! Tests of failed tasks and their error messages, and of stopped tasks.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use mapreduce_example::job::{Emitter, Job, Kind, Piece, Registry};
use mapreduce_example::task::{Stop, TaskError, TaskId};
use tempfile::tempdir;

use super::harness::{Harness, JobRequest, TINY, assert_failed, histories};

/// A job that fails on certain inputs, such as the text `panic`. The text selects the kind of
/// failure.
struct Clumsy;

impl Job for Clumsy {
    type Key = String;
    type Value = u32;
    type Output = u32;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        match piece.contents {
            b"panic\n" => panic!("on purpose"),
            b"err\n" => Err("it would not".to_owned()),
            b"long key\n" => {
                emit.emit_owned("k".repeat(5 << 20), 1);
                Ok(())
            }
            other => {
                emit.emit(std::str::from_utf8(other).unwrap().trim_end(), 1);
                Ok(())
            }
        }
    }

    fn reduce(&self, key: &String, values: &mut dyn Iterator<Item = u32>) -> Result<u32, String> {
        match key.as_str() {
            "panic in reduce" => panic!("{key}"),
            "err in reduce" => Err("it would not".to_owned()),
            _ => Ok(values.sum()),
        }
    }

    fn partition(&self, key: &String, reducers: u32) -> u32 {
        if key == "elsewhere" { reducers } else { 0 }
    }

    fn line(&self, key: &String, value: &u32, out: &mut dyn Write) -> io::Result<()> {
        if key == "err in line" {
            return Err(io::Error::other("it would not"));
        }
        writeln!(out, "{key} {value}")
    }
}

fn clumsy(dir: &Path, line: &str) -> Harness {
    let mut registry = Registry::empty();
    registry.add(Kind::new("clumsy", "fails", |_| Ok(Clumsy)));
    let input = dir.join("input");
    fs::write(&input, format!("{line}\n")).unwrap();
    let output = dir.join("out");
    let asked = JobRequest {
        output: output.to_str().unwrap(),
        split_bytes_max: 1000,
        ..JobRequest::new("clumsy", input.to_str().unwrap())
    };
    Harness::with_registry(registry, &Stores::new(), &asked, Limits::default())
}

#[test]
fn map_error_or_panic_names_input() {
    let dir = tempdir().unwrap();
    let input = dir.path().join("input").display().to_string();
    for (line, words) in [
        ("panic", &[&*input, "bytes 0 to 6, from byte 0 on: it panicked: on purpose"][..]),
        ("err", &[&*input, "byte 0 on: it would not"]),
        ("long key", &[&*input, "bytes 0 to 9: a key of", "the limit is 4194304"]),
        ("elsewhere", &[&*input, "the key \"elsewhere\"", "partition 1", "there are 1"]),
    ] {
        let outcome = clumsy(dir.path(), line).map(0, 3);
        assert_failed(outcome.clone(), &["job 7, map task 0, attempt 3 (clumsy)"]);
        assert_failed(outcome, words);
    }
    assert!(
        !dir.path().join("out/_mapreduce/00000000000000000000000000000007/map-00000-3").exists(),
        "the failed attempt has written its output"
    );
}

#[test]
fn reduce_error_or_panic_names_key() {
    let dir = tempdir().unwrap();
    for (line, word) in [
        ("panic in reduce", "key \"panic in reduce\": it panicked: panic in reduce"),
        ("err in reduce", "key \"err in reduce\": it would not"),
        ("err in line", "the results cannot be written: key \"err in line\": it would not"),
    ] {
        let harness = clumsy(dir.path(), line);
        harness.map(0, 1).unwrap();
        let outcome = harness.reduce(0, 1, &[1]);
        assert_failed(outcome, &["job 7, reduce task 0, attempt 1 (clumsy)", word]);
        assert!(
            !dir.path()
                .join("out/_mapreduce/00000000000000000000000000000007/reduce-00000-1")
                .exists()
        );
    }
}

#[test]
fn missing_or_truncated_input_fails_task() {
    let dir = tempdir().unwrap();
    let harness = clumsy(dir.path(), "a line");
    let input = dir.path().join("input");
    fs::write(&input, "short").unwrap();
    let name = input.display().to_string();
    assert_failed(harness.map(0, 1), &[&name, "has become shorter: 5 bytes"]);
    fs::remove_file(&input).unwrap();
    assert_failed(harness.map(0, 1), &[&name, "there is no such file"]);
}

#[test]
fn unwritable_output_fails_task() {
    let dir = tempdir().unwrap();
    let harness = clumsy(dir.path(), "a line");
    // The path of the output folder is a file, so even root cannot write there.
    let output = dir.path().join("out");
    fs::write(&output, "in the way").unwrap();
    assert_failed(harness.map(0, 1), &["job 7, map task 0", &output.display().to_string()]);
}

#[test]
fn unknown_split_partition_or_job_fails_task() {
    let dir = tempdir().unwrap();
    let harness = clumsy(dir.path(), "a line");
    assert_failed(harness.map(1, 1), &["there is no such split"]);
    harness.map(0, 1).unwrap();
    // The job has only one partition, so the map output does not contain partition 5. The reduce
    // task must report this output as lost.
    assert_eq!(harness.reduce(5, 1, &[1]), Err(TaskError::LostMap(0)));
    let mut unknown = (*harness.spec).clone();
    unknown.job = "nonsense".to_owned();
    let harness = Harness { spec: Arc::new(unknown), ..harness };
    assert_failed(harness.map(0, 1), &["there is no job \"nonsense\": the jobs are clumsy"]);
}

/// Tells the task to stop after this number of calls of `is_stopped`.
struct After(AtomicU32);

impl Stop for After {
    fn is_stopped(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }
}

#[test]
fn stopped_task_leaves_no_output() {
    let dir = tempdir().unwrap();
    let input = dir.path().join("input");
    fs::write(&input, histories(3000)).unwrap();
    let asked =
        JobRequest { split_bytes_max: 10_000, ..JobRequest::new("sort", input.to_str().unwrap()) };
    let harness = Harness::new(&Stores::new(), &asked, TINY);
    let between =
        harness.stores.locate("memory:///out/_mapreduce/00000000000000000000000000000007").unwrap();
    let left = || between.list().unwrap().objects.len();
    for (task, inputs, name) in
        [(TaskId::Map(0), &[][..], "map-00000-1"), (TaskId::Reduce(0), &[1], "reduce-00000-1")]
    {
        let mut stopped = 0;
        let before = left();
        for looks in 0.. {
            let stop = Arc::new(After(AtomicU32::new(looks)));
            match harness.execute_until(task, 1, inputs, stop) {
                Err(error) => assert_eq!(error, TaskError::Stopped),
                Ok(_) => break,
            }
            stopped += 1;
            assert!(between.join(name).read().is_err(), "{task} wrote output after {looks} checks");
            assert_eq!(left(), before, "{task} left spilled runs after {looks} checks");
        }
        assert!(stopped > 10, "{task} checked for a stop only {stopped} times");
        if task == TaskId::Map(0) {
            assert!(left() > 1, "the map task has spilled nothing");
        }
    }
}
