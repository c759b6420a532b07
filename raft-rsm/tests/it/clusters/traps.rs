//! Mistakes that other consensus libraries have made, and that only a whole cluster shows. Each test
//! names the source of the mistake. `docs/internals/traps.md` lists all of them.

use std::sync::{Arc, Condvar, Mutex};

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::{Options, QueryError};
use test_cluster::{Command, MemoryCluster, On};

use crate::fakes::{Hooked, Work};
use crate::runtimes::on_each_runtime;

on_each_runtime! {
    pending_queries_end_when_their_leader_stops_leading
    #[needs_threads]
    snapshot_requested_during_another_gets_the_next_one
    #[needs_threads]
    log_growth_during_a_snapshot_is_compacted
}

/// raft-rs #167 and #332: reads were dropped without an answer.
fn pending_queries_end_when_their_leader_stops_leading(runtime: On) {
    for stops in [false, true] {
        let cluster = MemoryCluster::new(3, Arc::clone(&runtime));
        let old = cluster.leader();
        cluster.network.isolate(old);
        let mut queries = join_all((0..20).map(|_| cluster.raft(old).query(())));
        assert!((&mut queries).now_or_never().is_none(), "they wait");
        if stops {
            cluster.as_time_flies(cluster.raft(old).shutdown());
        } else {
            cluster.leader_of(&cluster.others(old));
            cluster.network.heal();
        }
        for answer in cluster.block_on(queries) {
            let error = answer.expect_err("it does not lead any more");
            let expected = matches!(
                (stops, &error),
                (true, QueryError::Stopped)
                    | (_, QueryError::Superseded | QueryError::NotLeader { .. })
            );
            assert!(expected, "{error}");
        }
    }
}

#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    opened: Condvar,
}

#[derive(Default)]
struct GateState {
    open: bool,
    arrived: usize,
}

impl Gate {
    fn pass(&self) {
        let mut state = self.state.lock().unwrap();
        state.arrived += 1;
        drop(self.opened.wait_while(state, |state| !state.open).unwrap());
    }

    fn open(&self) {
        self.state.lock().unwrap().open = true;
        self.opened.notify_all();
    }

    fn arrived(&self) -> usize {
        self.state.lock().unwrap().arrived
    }
}

/// Returns a cluster of one node. Its snapshots are written only after the gate was opened.
fn held(runtime: On, change: fn(&mut Options)) -> (MemoryCluster, Arc<Gate>) {
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    let held = Hooked::new(runtime).on_work(move |name, work| {
        if name != "snapshot" {
            return Some(work);
        }
        let gate = Arc::clone(&shared);
        let delayed: Work = Box::new(move || {
            gate.pass();
            work();
        });
        Some(delayed)
    });
    (MemoryCluster::with(1, Arc::new(held), change), gate)
}

/// openraft #1829: a request for a snapshot was lost while another snapshot was being built.
/// openraft #1761: the caller of such a request waited for ever.
fn snapshot_requested_during_another_gets_the_next_one(runtime: On) {
    let (cluster, gate) = held(runtime, |_| ());
    let leader = cluster.leader();
    let mut asked = Vec::new();
    for n in 1..=3 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
        let applied = cluster.status(leader).last.index;
        let mut taken = Box::pin(cluster.raft(leader).snapshot());
        assert!((&mut taken).now_or_never().is_none(), "it waits");
        asked.push((applied, taken));
        cluster.eventually("the first snapshot", || gate.arrived() == 1);
    }
    gate.open();
    for (applied, taken) in asked {
        let taken = cluster.block_on(taken).expect("taken");
        assert!(taken.index >= applied, "it lacks what was applied before");
    }
    assert_eq!(gate.arrived(), 2, "the second and the third share one");
}

/// openraft #1829: a request for a snapshot was lost while another snapshot was being built. Here
/// the second snapshot is due because of the size of the log.
fn log_growth_during_a_snapshot_is_compacted(runtime: On) {
    let (cluster, gate) = held(runtime, |options| {
        options.snapshot_log_bytes = 1000;
        options.core.limits.kept_entries_max = 0;
    });
    let leader = cluster.leader();
    for n in 1..=200 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
    }
    cluster.eventually("a snapshot", || gate.arrived() > 0);
    assert_eq!(gate.arrived(), 1, "one at a time");
    assert!(cluster.status(leader).log_bytes > 5000);
    gate.open();
    cluster.eventually("short log", || cluster.status(leader).log_bytes <= 1000);
}
