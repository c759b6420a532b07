//! Tests of the merge of all result files into one file, in the order that the job defines.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use mapreduce_example::job::Registry;
use mapreduce_example::run::merge_results;
use mapreduce_example::task::{JobSpec, Stop, TaskError};
use tempfile::tempdir;

use super::harness::{Harness, JobRequest, histories};

/// Names of input files. In a result line, a separator follows the name. Some names are prefixes of
/// others, such as `a` and `a b`. The space sorts before the separator, so a comparison of whole
/// lines would put these two names in the wrong order.
const NAMES: [&str; 10] = ["a", "a b", "a-b", "a.txt", "a0", "ab", "A", "a:b", "a,b", "\u{e4}"];

/// Input lines of various lengths, so that their offsets have one or several digits. Some lines are
/// prefixes of others, such as `a` and `a\tb`. The tab sorts before a line feed, so a comparison
/// that includes the line feed would put these two lines in the wrong order.
const ODD: &str = "\n\na\na b\na\tb\na\u{1}\nab\nab c\nA\n\u{e4}\n\u{e4} \n\ra\n1\n10\n9\n";

/// Checks that the merged file equals the result of a sequential run, which has the correct order.
#[track_caller]
fn is_in_order(job: &str, arguments: &[(&str, &str)], reducers: u32) {
    let dir = tempdir().unwrap();
    for (number, name) in NAMES.into_iter().enumerate() {
        let text = [ODD.as_bytes(), histories(100 + 400 * number), b"\n", ODD.as_bytes()].concat();
        fs::write(dir.path().join(name), text).unwrap();
    }
    let input = format!("{}/*", dir.path().display());
    let output = format!("memory:///{job}");
    let asked = JobRequest {
        job,
        arguments,
        input: &input,
        output: &output,
        reducers,
        split_bytes_max: 1_000,
    };
    let harness = Harness::new(&Stores::new(), &asked, Limits::default());
    harness.run();
    let merged = harness.merged();
    let expected = harness.expected();
    assert!(!expected.is_empty());
    assert_eq!(String::from_utf8_lossy(&merged), String::from_utf8_lossy(&expected), "{job}");
}

#[test]
fn merged_word_count_is_ordered_by_word() {
    is_in_order("word-count", &[], 7);
}

#[test]
fn merged_index_is_ordered_by_word() {
    is_in_order("inverted-index", &[], 7);
}

#[test]
fn merged_grep_is_ordered_by_input_and_offset() {
    is_in_order("grep", &[("pattern", "a|^$")], 7);
}

#[test]
fn merged_top_n_is_ordered_by_count() {
    is_in_order("top-n", &[("n", "20")], 1);
}

#[test]
fn merged_sort_is_ordered_by_bytes() {
    is_in_order("sort", &[], 7);
    // Each boundary is the start of a partition, in hexadecimal digits: `a\x01`, `a\t` and `a\xff`.
    // So the lines that begin with `a` are in several partitions.
    is_in_order("sort", &[("boundaries", "6101,6109,61ff")], 4);
}

/// Tells the merge to stop as soon as the output folder contains a second file, which is the partly
/// written merged file.
struct HalfWritten {
    output: PathBuf,
    was_seen: AtomicBool,
}

impl Stop for HalfWritten {
    fn is_stopped(&self) -> bool {
        let is_seen = fs::read_dir(&self.output).unwrap().count() > 1;
        self.was_seen.fetch_or(is_seen, Ordering::Relaxed) || is_seen
    }
}

#[test]
fn stopped_merge_leaves_no_file() {
    let dir = tempdir().unwrap();
    // The merge writes its output in parts of 8 MiB. With 12 MiB, it writes the first part before
    // it reaches the end.
    let part = format!("{}\n", "x".repeat(1023)).repeat(12 << 10);
    fs::write(dir.path().join("part-00000"), part).unwrap();
    let spec = JobSpec {
        job: "word-count".to_owned(),
        arguments: Default::default(),
        inputs: Vec::new(),
        output: dir.path().display().to_string(),
        reducers: 1,
        failures_max: 1,
        token: 1,
    };
    let stop = HalfWritten { output: dir.path().to_owned(), was_seen: AtomicBool::new(false) };
    let merged = merge_results(&Registry::shipped(), &spec, &Stores::new(), &stop);
    assert_eq!(merged, Err(TaskError::Stopped));
    assert!(stop.was_seen.into_inner(), "the stop came before the first write");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}
