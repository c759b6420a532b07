//! The manual's rolling restart, under load, with a state that takes long to restore.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use raft_rsm::{Cluster, ConnectOptions, block_on};
use test_support::{TIME_LIMIT, eventually, short_or_long};

use crate::processes::{Counter, RESTORE_SECONDS, Site};

#[test]
fn rolling_restart_leaves_no_write_in_doubt() {
    let site = Site::new(3);
    let list = site.list(3);
    let start = |id: usize| {
        // A busy machine must not cause an election.
        let line = format!(
            "node --auto --id {id} --data node{id} --cluster {list} --election-timeout-ms 2000"
        );
        let seconds = short_or_long(1, 20).to_string();
        site.start(&format!("node{id}"), site.service(&line).env(RESTORE_SECONDS, seconds))
    };
    let operator = |command: &str| site.raftctl(&format!("{command} --cluster {list}"));
    let wait_until_safe = || {
        let is_safe = || site.run(&mut operator("status --check"), "").0 == 0;
        eventually("the check", || is_safe().then_some(()));
    };
    let mut nodes = [1, 2, 3].map(start);
    let cluster: Cluster = list.parse().unwrap();
    let options = ConnectOptions::new(&cluster).deadline(TIME_LIMIT).call_timeout(TIME_LIMIT);
    let client = options.connect::<Counter>();
    assert_eq!(block_on(client.propose(&1)), Ok(1));
    wait_until_safe();
    site.json(&mut operator("snapshot --json"));

    let is_over = AtomicBool::new(false);
    // The commands have no session, so the client cannot repeat one whose outcome is in doubt.
    let write = || {
        let began = Instant::now();
        let mut wait_max = Duration::ZERO;
        let mut total = 1;
        while !is_over.load(Relaxed) && began.elapsed() < 4 * TIME_LIMIT {
            let sent = Instant::now();
            total += 1;
            assert_eq!(block_on(client.propose(&1)), Ok(total));
            wait_max = wait_max.max(sent.elapsed());
            thread::sleep(Duration::from_millis(5));
        }
        println!("{total} writes; the longest has waited {wait_max:?}");
    };
    thread::scope(|scope| {
        scope.spawn(write);
        let leader = site.json(&mut operator("members --json"))["leader"].clone();
        let mut order = [1, 2, 3];
        order.sort_by_key(|id| leader == *id);
        for id in order {
            assert_eq!(nodes[id - 1].terminate(), 0);
            nodes[id - 1] = start(id);
            wait_until_safe();
            assert!(site.read(&format!("node{id}.log")).contains("restored the state"));
        }
        is_over.store(true, Relaxed);
    });
}
