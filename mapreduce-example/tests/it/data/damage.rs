//! A reduce task that finds map output damaged or missing must report this output as lost, so that
//! the map task runs again.

use std::fs;
use std::path::PathBuf;

use mapreduce_example::execute::Limits;
use mapreduce_example::task::TaskError;
use tempfile::{TempDir, tempdir};
use test_support::short_or_long;

use super::harness::{Harness, TINY, sorted};

/// A job whose three map tasks are done.
struct Mapped {
    dir: TempDir,
    harness: Harness,
}

fn mapped(limits: Limits) -> Mapped {
    let dir = tempdir().unwrap();
    let text_bytes = 9000;
    let split_bytes = 3000;
    let harness = Harness::word_count(dir.path(), text_bytes, split_bytes, None, limits);
    assert_eq!(harness.maps(), 3);
    for number in 0..3 {
        harness.map(number, 1).unwrap();
    }
    Mapped { dir, harness }
}

impl Mapped {
    /// Returns the output files of map task 1. Each file is a run: a sorted sequence of keys and
    /// values. With [`TINY`] limits, the task writes several runs.
    fn runs(&self) -> Vec<PathBuf> {
        let between = self.dir.path().join("out/_mapreduce/00000000000000000000000000000007");
        let all = fs::read_dir(between).unwrap().map(|entry| entry.unwrap().path());
        let is_of_map_1 =
            |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("map-00001-1");
        let mut runs: Vec<PathBuf> = all.filter(is_of_map_1).collect();
        runs.sort();
        runs
    }

    fn reduce_all(&self) -> Result<(), TaskError> {
        for number in 0..2 {
            self.harness.reduce(number, 1, &[1, 1, 1])?;
        }
        Ok(())
    }

    fn finish_and_compare(&self) {
        self.reduce_all().unwrap();
        self.harness.publish(&[1, 1]).unwrap();
        assert_eq!(sorted(&self.harness.parts()), sorted(&self.harness.expected()));
    }
}

#[test]
fn damaged_run_is_reported_lost_and_can_be_rebuilt() {
    let mapped = mapped(Limits::default());
    let run = &mapped.runs()[0];
    let sound = fs::read(run).unwrap();
    // Leave the first 8 bytes intact: they are a magic number, which a reduce task does not read.
    for at in (8..sound.len()).step_by(61).chain(sound.len() - 16..sound.len()) {
        let mut rotten = sound.clone();
        rotten[at] ^= 0x10;
        fs::write(run, rotten).unwrap();
        assert_eq!(mapped.reduce_all(), Err(TaskError::LostMap(1)), "byte {at}");
    }
    mapped.harness.map(1, 1).unwrap();
    mapped.finish_and_compare();
}

/// Returns the offset at which the keys and values of a run end and its catalogue begins. A reduce
/// task reads only the catalogue of the last run, so damage to the catalogue of an earlier run has
/// no effect.
fn blocks_end(run: &[u8]) -> usize {
    let trailer = run.len() - 16;
    let len = u32::from_le_bytes(run[trailer..trailer + 4].try_into().unwrap());
    trailer - len as usize
}

#[test]
fn truncated_run_is_reported_lost() {
    for limits in [Limits::default(), TINY] {
        let mapped = mapped(limits);
        for run in &mapped.runs() {
            let sound = fs::read(run).unwrap();
            let is_last = run.file_name().unwrap() == "map-00001-1";
            let end = if is_last { sound.len() } else { blocks_end(&sound) };
            for len in (0..end).step_by(short_or_long(997, 97)).chain([end - 1]) {
                fs::write(run, &sound[..len]).unwrap();
                assert_eq!(mapped.reduce_all(), Err(TaskError::LostMap(1)), "{run:?}, {len} bytes");
            }
            fs::write(run, sound).unwrap();
        }
        mapped.finish_and_compare();
    }
}

#[test]
fn missing_run_is_reported_lost() {
    let mapped = mapped(TINY);
    let runs = mapped.runs();
    assert!(runs.len() > 2, "no spilled runs: {runs:?}");
    for run in &runs {
        let sound = fs::read(run).unwrap();
        fs::remove_file(run).unwrap();
        assert_eq!(mapped.reduce_all(), Err(TaskError::LostMap(1)), "{run:?}");
        fs::write(run, sound).unwrap();
    }
    mapped.finish_and_compare();
}

#[test]
fn repeated_map_attempt_keeps_results_correct() {
    let mapped = mapped(TINY);
    mapped.harness.map(1, 1).unwrap();
    mapped.harness.map(0, 2).unwrap();
    mapped.finish_and_compare();
}
