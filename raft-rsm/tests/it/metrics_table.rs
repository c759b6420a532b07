//! `docs/metrics.md` explains each field of the status and of the counters. This test compares its
//! tables with the code.

use std::fmt::Debug;
use std::fs;
use std::path::Path;

use raft_rsm::raft_core::{Counters, NodeId};
use raft_rsm::transport::TransportCounters;
use raft_rsm::{CatchUp, Refused};
use test_cluster::{MemoryCluster, simulated};

use crate::configuration_table::{fields, rows};

#[test]
fn metrics_page_explains_all_fields() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
    let page = fs::read_to_string(path).expect("docs/metrics.md");
    let check = |name: &str, value: &dyn Debug| {
        let fields = fields(&value);
        let rows = rows(&page, name);
        let (fields, rows): (Vec<_>, Vec<_>) = (fields.keys().collect(), rows.keys().collect());
        assert_eq!(fields, rows, "the fields of {name}, and its table in docs/metrics.md");
    };
    let status = MemoryCluster::new(1, simulated::runtime()).status(NodeId(1));
    check("raft_rsm::Status", &status);
    check("raft_rsm::Remembered", &status.remembered);
    let catch_up: CatchUp = postcard::from_bytes(&[2, 0, 0, 0, 0]).expect("five fields");
    check("raft_rsm::CatchUp", &catch_up);
    check("raft_rsm::Refused", &Refused::default());
    check("raft_rsm::TlsStatus", &raft_rsm::TlsStatus::default());
    check("raft_core::Counters", &Counters::default());
    check("TransportCounters", &TransportCounters::default());
}
