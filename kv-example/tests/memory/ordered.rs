//! Tests an ordered caller while the nodes, which are other processes, suffer faults.

use std::time::Duration;

use test_support::{ServiceCluster, short_or_long};

use crate::ALONE;
use crate::harness::ALLOCATED;
use crate::ordered_caller::OrderedCaller;

const WINDOW: usize = 2048;

/// The writes that follow each fault. They outnumber the window, so that some of them begin after the fault.
const WRITES: u64 = 5_000;

const CALLER_BYTES_MAX: usize = 6 * 1024 * 1024;

/// The long form has more than a million writes.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn ordered_caller_keeps_order_and_memory_under_faults() {
    let _alone = ALONE.lock();
    let mut cluster = ServiceCluster::new(env!("CARGO_BIN_EXE_kv-example"), 3, &[]).init();
    ALLOCATED.reset_peak_usage();
    let before = ALLOCATED.current_usage();
    let caller = OrderedCaller::start(&cluster.members, WINDOW);
    caller.goes_on(1);
    for _ in 0..short_or_long(1, 50) {
        let leader = cluster.leader();
        cluster.kill(leader);
        caller.goes_on(WRITES);
        cluster.restart(leader);

        cluster.make_leader(cluster.leader() % 3 + 1);
        caller.goes_on(WRITES);

        let leader = cluster.leader();
        cluster.node(leader).signal("STOP");
        caller.goes_on(WRITES);
        cluster.node(leader).signal("CONT");

        // The leader appends writes that it cannot commit, and the client sends them again.
        let leader = cluster.leader();
        let followers = (1..=3).filter(|id| *id != leader);
        followers.clone().for_each(|id| cluster.node(id).signal("STOP"));
        std::thread::sleep(Duration::from_millis(1_200));
        followers.for_each(|id| cluster.node(id).signal("CONT"));
        caller.goes_on(WRITES);
    }
    caller.end();
    let peak = ALLOCATED.peak_usage().saturating_sub(before);
    println!("{peak} bytes in the ordered caller");
    assert!(peak <= CALLER_BYTES_MAX, "{peak} bytes in the ordered caller");
}
