//! Tests of a job whose combined values grow. All values of a key together may exceed the maximum
//! length of a value, so the task must not combine them into a single one.

use std::fs;
use std::io::{self, Write};

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use mapreduce_example::job::{Combine, Emitter, Job, Kind, Piece, Registry};
use tempfile::tempdir;

use super::harness::{Harness, JobRequest};

const VALUE_BYTES: usize = 10_000;

/// Emits a long value for each line, all with the same key. The result is the total length of the
/// values.
struct Growing;

impl Job for Growing {
    type Key = String;
    type Value = String;
    type Output = usize;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        piece.lines().for_each(|_| emit.emit("all", "x".repeat(VALUE_BYTES)));
        Ok(())
    }

    fn combiner(&self) -> Option<Combine<String>> {
        Some(|held, more| held.push_str(&more))
    }

    fn heap_bytes(&self, value: &String) -> usize {
        value.capacity()
    }

    fn reduce(
        &self,
        _key: &String,
        values: &mut dyn Iterator<Item = String>,
    ) -> Result<usize, String> {
        let lens: Vec<usize> = values.map(|value| value.len()).collect();
        assert!(lens.iter().all(|len| *len <= 64 << 10), "{lens:?}");
        assert!(lens.iter().any(|len| *len > VALUE_BYTES), "no values are combined: {lens:?}");
        Ok(lens.iter().sum())
    }

    fn line(&self, key: &String, len: &usize, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{key} {len}")
    }
}

fn run(lines: usize, limits: Limits) {
    let mut registry = Registry::empty();
    registry.add(Kind::new("growing", "grows", |_| Ok(Growing)));
    let dir = tempdir().unwrap();
    let input = dir.path().join("input");
    fs::write(&input, "\n".repeat(lines)).unwrap();
    let asked = JobRequest::new("growing", input.to_str().unwrap());
    let harness = Harness::with_registry(registry, &Stores::new(), &asked, limits);
    assert_eq!(harness.maps(), 1);
    harness.run();
    assert_eq!(harness.parts(), format!("all {}\n", lines * VALUE_BYTES).as_bytes());
}

#[test]
fn map_task_divides_large_combined_values() {
    run(600, Limits::default());
}

#[test]
fn merge_divides_large_combined_values() {
    run(1200, Limits { table_bytes_max: 1 << 20, fan_in_max: 2, ..Limits::default() });
}
