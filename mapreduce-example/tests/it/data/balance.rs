//! Tests that `sort` gives each reducer a similar share of the lines.

use mapreduce_example::data::Stores;
use mapreduce_example::execute::Limits;
use tempfile::tempdir;

use super::harness::{Harness, JobRequest};
use super::texts::gzip;

const REDUCERS: u32 = 5;

#[test]
fn sort_is_balanced_whatever_prefix_the_lines_share() {
    let folder = tempdir().unwrap();
    let input = folder.path().join("log");
    for (prefix_bytes, lines, is_packed) in
        [(40, 3000, false), (40, 3000, true), (6000, 100, false)]
    {
        let prefix = "p".repeat(prefix_bytes);
        let text: String = (0..lines).map(|number| format!("{prefix}{number:05}\n")).collect();
        std::fs::write(&input, if is_packed { gzip(text.as_bytes()) } else { text.clone().into() })
            .unwrap();
        let asked = JobRequest {
            job: "sort",
            arguments: &[],
            inputs: &[input.to_str().unwrap()],
            output: "memory:///out",
            reducers: REDUCERS,
            split_bytes_max: 1 << 20,
        };
        let harness = Harness::new(&Stores::new(), &asked, Limits::default());
        harness.run();
        assert!(harness.parts() == text.as_bytes());
        let sizes: Vec<usize> = (0..REDUCERS).map(|number| harness.part(number).len()).collect();
        let share = text.len() / REDUCERS as usize;
        assert!(
            sizes.iter().all(|size| *size < 2 * share),
            "{prefix_bytes}, {is_packed}: {sizes:?}"
        );
    }
}
