//! Tests that `sort` gives each reducer a similar share of the lines.

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use tempfile::tempdir;

use super::harness::{Harness, JobRequest};
use super::texts::{gzip, utf16};

const REDUCERS: u32 = 5;

/// Returns sorted lines that begin with `prefix`.
fn log(prefix: &[u8], lines: usize) -> Vec<u8> {
    (0..lines).flat_map(|number| [prefix, format!("{number:05}\n").as_bytes()].concat()).collect()
}

#[track_caller]
fn assert_is_balanced(files: &[Vec<u8>], split_bytes_max: u64) {
    let folder = tempdir().unwrap();
    for (number, content) in files.iter().enumerate() {
        std::fs::write(folder.path().join(number.to_string()), content).unwrap();
    }
    let asked = JobRequest {
        reducers: REDUCERS,
        split_bytes_max,
        ..JobRequest::new("sort", folder.path().to_str().unwrap())
    };
    let harness = Harness::new(&Stores::new(), &asked, Limits::default());
    harness.run();
    let sizes: Vec<usize> = (0..REDUCERS).map(|number| harness.part(number).len()).collect();
    let share = sizes.iter().sum::<usize>() / sizes.len();
    assert!(sizes.iter().all(|size| *size < 2 * share), "{sizes:?}");
}

#[test]
fn sort_is_balanced_whatever_prefix_the_lines_share() {
    assert_is_balanced(&[log(&[b'p'; 40], 3000)], 1 << 20);
    assert_is_balanced(&[log(&[b'p'; 6000], 100)], 1 << 20);
}

#[test]
fn sort_is_balanced_for_packed_and_converted_files() {
    assert_is_balanced(&[gzip(&log(&[b'p'; 40], 3000))], 1 << 20);
    let text = String::from_utf8(log("Büro Köln;".as_bytes(), 3000)).unwrap();
    assert_is_balanced(&[utf16(&format!("\u{FEFF}{text}"), u16::to_le_bytes)], 10_000);
}

#[test]
fn sort_is_balanced_for_many_logs_of_one_period() {
    assert_is_balanced(&vec![log(&[b'p'; 1000], 40); 300], 16 << 20);
}
