//! Tests of inputs that change after the submission of their job.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::executor::block_on;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use tempfile::{TempDir, tempdir};

use super::{Stores, stamped_splits};
use crate::execute::{DataExecutor, Limits};
use crate::job::{Arguments, Registry};
use crate::task::{
    Attempt, AttemptId, Counts, Executor, JobId, JobSpec, Stop, TaskError, TaskId, Work,
};

struct Never;

impl Stop for Never {
    fn is_stopped(&self) -> bool {
        false
    }
}

/// A job with one reducer, whose tasks the test runs one by one.
struct Harness {
    stores: Stores,
    executor: DataExecutor,
    spec: Arc<JobSpec>,
}

impl Harness {
    fn maps(&self) -> u32 {
        u32::try_from(self.spec.inputs.len()).unwrap()
    }

    fn map(&self, number: u32) -> Result<Counts, TaskError> {
        self.execute(TaskId::Map(number), 0, Arc::new(Never))
    }

    /// Runs a task that reads the outputs of `inputs` earlier tasks.
    fn execute(&self, task: TaskId, inputs: u32, stop: Arc<dyn Stop>) -> Result<Counts, TaskError> {
        let id = AttemptId { job: JobId(7), task, attempt: Attempt(1) };
        let inputs = (0..inputs).map(|_| Attempt(1)).collect();
        block_on(self.executor.execute(Work { id, spec: self.spec.clone(), inputs }, stop))
    }

    /// Runs all tasks, and returns the result.
    fn run(&self) -> Vec<u8> {
        for number in 0..self.maps() {
            self.map(number).unwrap();
        }
        self.finish()
    }

    /// Runs the tasks that follow the map tasks, and returns the result.
    fn finish(&self) -> Vec<u8> {
        self.execute(TaskId::Reduce(0), self.maps(), Arc::new(Never)).unwrap();
        self.execute(TaskId::Publish, 1, Arc::new(Never)).unwrap();
        self.stores.locate("memory:///out/part-00000").unwrap().read().unwrap().to_vec()
    }
}

type Pack = fn(&[u8]) -> Vec<u8>;

fn gzip(text: &[u8], level: u32) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(level));
    packed.write_all(text).unwrap();
    packed.finish().unwrap()
}

fn bzip2(text: &[u8]) -> Vec<u8> {
    let mut packed = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::default());
    packed.write_all(text).unwrap();
    packed.finish().unwrap()
}

fn zstd(text: &[u8]) -> Vec<u8> {
    compress_to_vec(text, CompressionLevel::Fastest)
}

/// At level 0, the CRC-32 of a gzip file depends only on the length of its text.
const FORMS: [Pack; 5] = [<[u8]>::to_vec, |text| gzip(text, 6), |text| gzip(text, 0), bzip2, zstd];

fn lines(word: &str, count: usize) -> Vec<u8> {
    (0..count).flat_map(|number| format!("{word} {number:03}\n").into_bytes()).collect()
}

/// Submits a sort of a file with this content. A plain text of 100 lines has four splits.
fn submit(content: &[u8]) -> (TempDir, PathBuf, Harness) {
    let dir = tempdir().unwrap();
    let path = dir.path().join("app.log");
    fs::write(&path, content).unwrap();
    let stores = Stores::new();
    let registry = Registry::shipped();
    let mut spec = JobSpec {
        job: "sort".to_owned(),
        arguments: Arguments::default(),
        inputs: stamped_splits(
            &stores,
            &[path.display().to_string()],
            250,
            u64::MAX,
            Default::default(),
        )
        .unwrap(),
        output: "memory:///out".to_owned(),
        reducers: 1,
        failures_max: 1,
        token: 7,
    };
    registry.prepare(&mut spec, &stores).unwrap();
    let limits = Limits { table_bytes_max: 2000, read_bytes: 100, fan_in_max: 3 };
    let executor = DataExecutor::new(registry, stores.clone(), limits);
    (dir, path, Harness { stores, executor, spec: Arc::new(spec) })
}

/// Changes the content of a file, but neither its inode nor its time.
fn rewrite(path: &Path, content: &[u8]) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    let mut file = File::create(path).unwrap();
    file.write_all(content).unwrap();
    file.set_modified(modified).unwrap();
}

fn rotate(path: &Path, content: &[u8]) {
    fs::rename(path, path.with_extension("1")).unwrap();
    fs::write(path, content).unwrap();
}

#[track_caller]
fn assert_names_change(outcome: Result<Counts, TaskError>) {
    let text = outcome.unwrap_err().to_string();
    let reasons = ["/app.log: it has changed since", "/app.log: it has become shorter"];
    assert!(reasons.iter().any(|reason| text.contains(reason)), "{text}");
}

#[test]
fn each_task_of_a_replaced_input_fails_by_name() {
    for pack in FORMS {
        let others = [0, 99, 100, 150].map(|count| pack(&lines("new", count)));
        for new in others.iter().chain([&vec![0; 2000], &vec![0xFF; 2000]]) {
            for replace in [rewrite, rotate] {
                let (_dir, path, harness) = submit(&pack(&lines("old", 100)));
                replace(&path, new);
                (0..harness.maps()).for_each(|number| assert_names_change(harness.map(number)));
            }
        }
    }
}

/// A task also reads the byte before its split, and the rest of its last line after the split.
#[test]
fn job_never_mixes_two_versions_of_an_input() {
    let old = lines("older", 33);
    let (_dir, path, harness) = submit(&old);
    assert_eq!(harness.maps(), 2);
    for at in 0..old.len() {
        let mut new = old.clone();
        new[at] = if old[at] == b'\n' { b'x' } else { b'\n' };
        rewrite(&path, &new);
        let failed = [0, 1].map(|number| harness.map(number).is_err());
        assert_eq!(failed, [at < 170, at >= 164], "byte {at}");
    }
}

/// Rewrites a file at one sign of life of a task.
struct RewritesAt(AtomicUsize, PathBuf, Vec<u8>);

impl Stop for RewritesAt {
    fn is_stopped(&self) -> bool {
        if self.0.fetch_sub(1, Ordering::Relaxed) == 0 {
            rewrite(&self.1, &self.2);
        }
        false
    }
}

#[test]
fn change_during_a_task_fails_it_or_has_no_effect() {
    let old = lines("old", 30);
    for new in [lines("new", 30), Vec::new()] {
        let mut failures = 0;
        for sign in 0.. {
            let (_dir, path, harness) = submit(&old);
            let stop = Arc::new(RewritesAt(sign.into(), path, new.clone()));
            let outcome = harness.execute(TaskId::Map(0), 0, stop);
            if outcome.is_ok() {
                assert_eq!(harness.finish(), old);
                break;
            }
            assert_names_change(outcome);
            failures += 1;
        }
        assert!(failures > 20, "the file changed only before its first read");
    }
}

#[test]
fn appended_bytes_are_ignored() {
    for pack in FORMS {
        let old = [lines("old", 100), b"unfinished".to_vec()].concat();
        let (_dir, path, harness) = submit(&pack(&old));
        File::options()
            .append(true)
            .open(path)
            .unwrap()
            .write_all(&pack(b" line\nmore\n"))
            .unwrap();
        assert_eq!(harness.run(), [&old[..], b"\n"].concat());
    }
}

#[test]
fn copy_with_another_inode_and_time_is_the_same_input() {
    let old = lines("old", 100);
    let (_dir, path, harness) = submit(&old);
    rotate(&path, &old);
    File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(harness.run(), old);
}
