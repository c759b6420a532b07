//! A node tells its operator about long work of the state machine. The machine moves the clock itself.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use raft_rsm::raft_core::Configuration;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Context, Impairment, NodeId, Options, Raft, SnapshotView, StateMachine, block_on};
use test_cluster::Ahead;
use test_support::{eventually, wait_until};

use crate::logs::{count_lines, record_logs};

const LONG: Duration = Duration::from_secs(2);

struct Slow {
    clock: Arc<Ahead>,
    snapshot_time: Duration,
    /// The migration lasts until the sender is dropped.
    migration: Receiver<()>,
}

impl StateMachine for Slow {
    type Command = Duration;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn version() -> u32 {
        2
    }

    fn migrate(&mut self, _: &Context) {
        let _ = self.migration.recv();
    }

    fn apply(&mut self, _: &Context, time: Duration) {
        self.clock.put_ahead(time);
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        self.clock.put_ahead(self.snapshot_time);
        Box::new(|_: &mut dyn io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// No other test uses `id`, which so identifies the lines of this node's log.
fn start(id: u64, snapshot_time: Duration, migration: Receiver<()>) -> (Raft<Slow>, Arc<Ahead>) {
    record_logs();
    let id = NodeId(id);
    let clock = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
    let machine = Slow { clock: Arc::clone(&clock), snapshot_time, migration };
    let storage = Arc::new(MemoryStorage::new(Configuration::new([id], [])));
    let transport =
        MemoryNetwork::new(Arc::clone(&clock) as _, MemoryOptions::default()).transport(id);
    let mut options = Options::new(id);
    options.core.limits.kept_entries_max = 0;
    let started = Raft::start(options, machine, storage, transport, Arc::clone(&clock) as _);
    (block_on(started).unwrap(), clock)
}

#[test]
fn long_migration_is_no_hang() {
    let (end, migration) = channel();
    let (raft, clock) = start(9201, Duration::ZERO, migration);
    let migrates =
        || (raft.status().impaired == [(NodeId(9201), Impairment::Restoring)]).then_some(());
    eventually("the migration", migrates);
    clock.put_ahead(5 * LONG);
    wait_until("the log line", || count_lines(&["a migration takes long", "node=9201"]) == 1);
    // The answer follows a further round, so the status is at least as new as the log line.
    block_on(raft.followers());
    assert!(migrates().is_some() && !raft.status().machine_hangs);
    drop(end);
    wait_until("its end", || raft.status().impaired.is_empty());
    block_on(raft.shutdown());
}

#[test]
fn request_compacts_the_log_that_long_work_has_kept() {
    let (raft, _) = start(9204, Duration::ZERO, channel().1);
    wait_until("the version", || raft.status().version == 2);
    for time in [Duration::ZERO; 20].into_iter().chain([Duration::from_secs(4); 3]) {
        block_on(raft.propose(time)).unwrap();
    }
    eventually("a snapshot", || raft.status().snapshot);
    let kept_bytes = raft.status().log_bytes;
    block_on(raft.snapshot()).unwrap();
    wait_until("a shorter log", || raft.status().log_bytes < kept_bytes / 2);
    block_on(raft.shutdown());
}

#[test]
fn snapshot_that_holds_up_commands_is_logged_once() {
    for (id, snapshot_time, apply_time) in
        [(9202, LONG, Duration::ZERO), (9203, Duration::ZERO, LONG)]
    {
        let (raft, _) = start(id, snapshot_time, channel().1);
        eventually("a leader", || raft.leadership());
        for _ in 0..2 {
            (0..100).for_each(|_| block_on(raft.propose(Duration::ZERO)).unwrap());
            block_on(raft.snapshot()).unwrap();
            block_on(raft.propose(apply_time)).unwrap();
        }
        block_on(raft.shutdown());
        assert_eq!(count_lines(&["a snapshot has held up all commands", &format!("id={id}}}")]), 1);
    }
}
