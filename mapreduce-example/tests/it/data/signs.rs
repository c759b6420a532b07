//! Tests that slow tasks report progress. A task does this by calling `is_stopped`, and each call
//! is a *sign of life*. A worker assumes that an attempt hangs if these calls cease for a long
//! time.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use mapreduce_example::job::{Combine, Emitter, Job, Kind, Piece, Registry};
use mapreduce_example::task::{Stop, TaskId};

use super::harness::{Harness, JobRequest};

#[derive(Default)]
pub(super) struct Signs(pub(super) AtomicUsize);

impl Stop for Signs {
    fn is_stopped(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed);
        false
    }
}

/// How the job [`Bytes`] emits its pairs: with a borrowed key, with an owned key, or with a
/// combiner.
#[derive(Copy, Clone)]
enum How {
    Borrowed,
    Owned,
    Combined,
}

/// Counts how often each byte occurs.
struct Bytes(How);

impl Job for Bytes {
    type Key = u8;
    type Value = u64;
    type Output = u64;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        piece.contents.iter().for_each(|byte| match self.0 {
            How::Borrowed | How::Combined => emit.emit(byte, 1),
            How::Owned => emit.emit_owned(*byte, 1),
        });
        Ok(())
    }

    fn combiner(&self) -> Option<Combine<u64>> {
        match self.0 {
            How::Combined => Some(|held, value| *held += value),
            How::Borrowed | How::Owned => None,
        }
    }

    fn reduce(&self, _: &u8, counts: &mut dyn Iterator<Item = u64>) -> Result<u64, String> {
        Ok(counts.sum())
    }

    fn line(&self, byte: &u8, count: &u64, out: &mut dyn Write) -> std::io::Result<()> {
        writeln!(out, "{byte} {count}")
    }
}

/// Runs a job with one map task and 40 reduce tasks. Returns the number of signs of life of the map
/// task, of each reduce task, and of the publication.
fn signs(how: How) -> (usize, Vec<usize>, usize) {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("in"), "a line of text\n".repeat(1_000)).unwrap();
    let mut registry = Registry::empty();
    registry.add(Kind::new("bytes", "counts bytes", move |_| Ok(Bytes(how))));
    let [input, output] = ["in", "out"].map(path);
    let asked = JobRequest { output: &output, reducers: 40, ..JobRequest::new("bytes", &input) };
    let harness = Harness::with_registry(registry, &Stores::new(), &asked, Limits::default());
    let signs = |task, inputs: &[u32]| {
        let signs = Arc::new(Signs::default());
        harness.execute_until(task, 1, inputs, signs.clone()).unwrap();
        signs.0.load(Ordering::Relaxed)
    };
    let map = signs(TaskId::Map(0), &[]);
    let reduces = (0..40).map(|one| signs(TaskId::Reduce(one), &[1])).collect();
    (map, reduces, signs(TaskId::Publish, &[1; 40]))
}

/// A single call of `map` receives the whole text and emits 15,000 pairs. Each pair must give a
/// sign of life, because such a call may take long.
#[test]
fn each_phase_gives_signs_of_life() {
    for how in [How::Borrowed, How::Owned, How::Combined] {
        let (map, reduces, publication) = signs(how);
        assert!(map > 15_000);
        if !matches!(how, How::Combined) {
            // Without a combiner, the reduce tasks read all of these pairs. Each pair gives a sign
            // of life.
            assert!(reduces.iter().sum::<usize>() > 15_000, "{reduces:?}");
        }
        // The publication copies 40 result files, with a sign of life before and after each copy.
        assert!(publication > 80);
    }
}
