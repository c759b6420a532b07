//! Real nodes and hosts whose state is in rows in redb.

use std::ops::Range;
use std::sync::Arc;

use raft_rsm::rows::{RedbEngine, RowMachine, RowStore, Rows};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery, Restore};
use raft_rsm::{Context, NodeId, block_on};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::wait_until;

/// The command `n` adds the row `n`, and deletes the row `n - 30`.
struct Window;

impl RowMachine for Window {
    type Command = u8;
    type Response = ();
    type Query = ();
    type Answer = Vec<u8>;

    fn service_name() -> Option<&'static str> {
        Some("window")
    }

    fn apply(&self, rows: &mut Rows, _: &Context, number: u8) {
        assert!(!rows.insert([number], [number]), "a command is applied twice");
        rows.remove([number.wrapping_sub(30)]);
    }

    fn query(&self, rows: &Rows, (): ()) -> Vec<u8> {
        rows.with_prefix([]).flat_map(|(_, value)| value).collect()
    }
}

fn store(_: u64) -> RowStore<Window> {
    RowStore::new(Window, RedbEngine::open)
}

fn found(kind: Kind) -> Site<RowStore<Window>> {
    let mut site = Site::stopped(kind, 3, store);
    site.set_options(|options| {
        options.snapshot_log_bytes = 1000;
        options.core.limits.kept_entries_max = 2;
    });
    site.found(&site.ids());
    site
}

fn add(site: &Site<RowStore<Window>>, numbers: Range<u8>) {
    numbers.for_each(|number| site.propose_at(1, &number));
}

#[track_caller]
fn wait_for_rows(site: &Site<RowStore<Window>>, id: u64, rows: Range<u8>) {
    let expected = Vec::from_iter(rows);
    wait_until("the rows", || block_on(site.nodes[&id].query(())).as_ref() == Ok(&expected));
}

on_each_kind!(follower_catches_up_by_a_snapshot_and_restarts);

fn follower_catches_up_by_a_snapshot_and_restarts(kind: Kind) {
    let mut site = found(kind);
    add(&site, 0..40);
    wait_for_rows(&site, 3, 10..40);
    let stopped_at = site.nodes[&3].status().last.index;
    site.stop(3);
    add(&site, 40..100);
    site.wait_for(&[1, 2], |status| {
        let is_stub = status.snapshot_bytes == 1;
        is_stub && status.snapshot.is_some_and(|it| it.index.0 > stopped_at.0 + 30)
    });
    site.start(3);
    wait_for_rows(&site, 3, 70..100);

    site.stop_all();
    (1..=3).for_each(|id| site.start(id));
    add(&site, 100..110);
    (1..=3).for_each(|id| wait_for_rows(&site, id, 80..110));
    site.wait_for(&[1, 2, 3], |status| status.diverged.is_none());
}

#[test]
fn backups_of_a_running_and_a_stopped_node_restore() {
    let mut site = found(Kind::Files);
    add(&site, 0..40);
    wait_for_rows(&site, 1, 10..40);
    block_on(site.client.back_up(NodeId(1), &site.path("running"), |_, _| ())).unwrap();
    site.stop_all();
    Inspection::back_up_with(&mut store(1), &site.path(1), &site.path("stopped")).unwrap();

    for backup in ["running", "stopped"] {
        let mut new = Site::stopped(Kind::Files, 1, store);
        Restore::begin(&new.path(1)).unwrap().copy(&site.path(backup)).unwrap();
        let runtime = Arc::new(ThreadRuntime::new());
        let recovery = block_on(Recovery::open(new.path(1), Arc::new(StdFileSystem), runtime));
        block_on(recovery.unwrap().begin_cluster(new.list())).unwrap();
        new.start(1);
        add(&new, 40..45);
        wait_for_rows(&new, 1, 15..45);
    }
}
