//! Compares the results of a job that is divided into tasks with those of a sequential run, which
//! processes the whole inputs in memory.

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use tempfile::tempdir;
use test_support::short_or_long;

use super::harness::{Harness, JobRequest, TINY, histories, sorted};

/// A job, its arguments, and its number of reducers.
type Case = (&'static str, &'static [(&'static str, &'static str)], u32);

const JOBS: [Case; 5] = [
    ("word-count", &[], 3),
    ("inverted-index", &[], 4),
    ("grep", &[("pattern", "(?i-u)[aeiou]b|^.?$|\\xE6")], 2),
    ("top-n", &[("n", "4")], 1),
    ("sort", &[], 5),
];

#[test]
fn results_equal_sequential_run_on_real_text() {
    let dir = tempdir().unwrap();
    // The limits grow with the text, so both forms of the test spill and merge.
    let scale: u16 = short_or_long(1, 4);
    let text = histories(75_000 * usize::from(scale));
    for (number, part) in text.chunks(text.len() / 8 + 1).enumerate() {
        std::fs::write(dir.path().join(format!("book-{number}.txt")), part).unwrap();
    }
    let input = format!("{}/book-*.txt", dir.path().display());
    for (job, arguments, reducers) in JOBS {
        let output = format!("{}/{job}", dir.path().display());
        let asked = JobRequest {
            job,
            arguments,
            input: &input,
            output: &output,
            reducers,
            split_bytes_max: 5000 * u64::from(scale),
        };
        let limits = Limits {
            table_bytes_max: 12_500 * usize::from(scale),
            read_bytes: 1000 * u64::from(scale),
            fan_in_max: 4,
        };
        let harness = Harness::new(&Stores::new(), &asked, limits);
        assert_eq!(harness.maps(), 16);
        let counts = harness.run();
        assert!(
            counts.records > 2000 * u64::from(scale),
            "{job} has mapped {} lines",
            counts.records
        );
        assert_same(&harness, job);
        assert!(!harness.parts().is_empty(), "{job} has no results");
    }
}

fn assert_same(harness: &Harness, job: &str) {
    let found = harness.parts();
    let expected = harness.expected();
    let is_same = match job {
        // For these jobs, the concatenated result files must already be in the correct order.
        "sort" | "top-n" => found == expected,
        _ => sorted(&found) == sorted(&expected),
    };
    assert!(
        is_same,
        "{job} found {:?} and should have found {:?}",
        String::from_utf8_lossy(&found),
        String::from_utf8_lossy(&expected)
    );
}

/// Creates text from random bytes, with difficult cases: empty lines, carriage returns, a last line
/// without a line feed, byte order marks, letters of several bytes, and some long lines.
fn odd_text(draws: &[u8]) -> Vec<u8> {
    const BITS: [&[u8]; 12] = [
        b"\n",
        b"\r\n",
        b" ",
        b"a",
        b"b",
        b"ab",
        "\u{FEFF}".as_bytes(),
        "ß".as_bytes(),
        "東".as_bytes(),
        "𝄞".as_bytes(),
        b"ebb\n",
        b"\n\n",
    ];
    let mut text = Vec::new();
    for draw in draws {
        match BITS.get(usize::from(*draw % 13)) {
            Some(bit) => text.extend_from_slice(bit),
            None => text.extend(std::iter::repeat_n(b'x', usize::from(*draw))),
        }
    }
    text
}

#[test]
fn results_equal_sequential_run_on_random_text() {
    fn holds(
        one: Vec<u8>,
        other: Vec<u8>,
        split_bytes: u8,
        read_bytes: u8,
        table_bytes: u16,
    ) -> bool {
        let stores = Stores::new();
        for (name, draws) in [("one", &one), ("other", &other)] {
            let dir = tempdir().unwrap();
            let path = dir.path().join(name);
            let input = path.display().to_string();
            std::fs::write(&path, odd_text(draws)).unwrap();
            for (job, arguments, reducers) in JOBS {
                let asked = JobRequest {
                    job,
                    arguments,
                    input: &input,
                    output: &format!("memory:///{name}/{job}"),
                    reducers,
                    split_bytes_max: u64::from(split_bytes) + 1,
                };
                let limits = Limits {
                    table_bytes_max: usize::from(table_bytes % 1000),
                    read_bytes: u64::from(read_bytes) + 1,
                    ..TINY
                };
                let harness = Harness::new(&stores, &asked, limits);
                harness.run();
                assert_same(&harness, job);
                // The merged file must have the order that the job defines.
                if harness.merged() != harness.expected() {
                    return false;
                }
            }
        }
        true
    }
    let with_marks = vec![6, 6, 3, 0, 6, 6, 8, 0, 6];
    assert!(holds(with_marks, Vec::new(), 3, 9, 0));
    test_support::quickcheck()
        .tests(short_or_long(3, 100))
        .quickcheck(holds as fn(Vec<u8>, Vec<u8>, u8, u8, u16) -> bool);
}

#[test]
fn large_map_output_is_spilled_and_merged_in_passes() {
    let dir = tempdir().unwrap();
    let (text_bytes, split_bytes) = short_or_long((15_000, 7500), (60_000, 30_000));
    let harness = Harness::word_count(dir.path(), text_bytes, split_bytes, None, TINY);
    for number in 0..harness.maps() {
        harness.map(number, 1).unwrap();
    }
    let between = dir.path().join("out/_mapreduce/00000000000000000000000000000007");
    let names = || {
        let names = std::fs::read_dir(&between).unwrap();
        names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
    };
    let runs = names().len();
    assert!(runs > 3 * 3 * 3, "too few runs for four merge passes: {runs}");
    harness.run_reduces();
    assert!(!between.exists(), "intermediate files remain");
    assert_same(&harness, "word-count");
}
