//! `docs/metrics.md` explains each counter that a metric exports as a label. This test compares these tables with the
//! code. `metrics_page_names_all_metrics` in `kv-example` compares the names of the metrics with those of a real node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use raft_rsm::Refused;
use raft_rsm::raft_core::Counters;
use raft_rsm::transport::TransportCounters;

use crate::configuration_table::fields;

/// Returns the names in the first column of the table below `heading`.
fn labels(page: &str, heading: &str) -> BTreeSet<String> {
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("the heading");
    let (_, table) = section.split_once("|---|\n").expect("a table");
    let rows = table.lines().map_while(|line| line.strip_prefix("| `")?.split_once("` | "));
    rows.flat_map(|(names, _)| names.split("`, `")).map(str::to_owned).collect()
}

#[test]
fn metrics_page_explains_all_reasons_and_events() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
    let page = fs::read_to_string(path).expect("docs/metrics.md");

    let mut reasons = BTreeSet::from_iter(fields(&Refused::default()).into_keys());
    reasons.extend(fields(&Counters::default()).into_keys());
    assert_eq!(labels(&page, "Refused work"), reasons);

    let mut events = BTreeSet::from_iter(fields(&TransportCounters::default()).into_keys());
    // The bytes have a metric of their own.
    events.retain(|name| !name.starts_with("bytes_"));
    assert_eq!(labels(&page, "Transport events"), events);
}
