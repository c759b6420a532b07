//! Hosts, backups and clients meet a program with a moved variant.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use raft_rsm::host::GroupId;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery, Restore};
use raft_rsm::{ClientError, NodeId, StopReason, block_on};
use test_cluster::{GROUP, Kind, assert_fails};
use test_support::{eventually, wait_until};

use super::ledger::Program::{First, Stricter};
use super::ledger::{LARGE, Ledger, Phase, moved};
use super::steps::{OTHER_RESULTS, Site, Steps, ledgers, options, todays_value};

const ONE: NodeId = NodeId(1);
const MOVED: &str = "`Phase::Sold` would be read as `Paying`";

type Moved = Ledger<moved::Phase>;

fn first(_: u64) -> Ledger {
    Ledger::new(First, Phase::Sold, false)
}

fn changed(_: u64) -> Moved {
    Ledger::new(First, Phase::Sold, false)
}

fn stopped_host() -> Site {
    let mut site = ledgers(Kind::Hosts, &[1], First, 0);
    site.stop(1);
    site
}

/// Returns a stopped node, whose data is restored from `backup`.
fn restored(backup: &Path, is_partial: bool) -> Site {
    let site = Site::stopped(Kind::Files, 1, first);
    let runtime = Arc::new(ThreadRuntime::new());
    let restore = Restore::begin(&site.path(1)).unwrap();
    let recovery = if is_partial {
        restore.copy_until(backup, Inspection::of(backup).unwrap().last().index, runtime)
    } else {
        restore.copy(backup).unwrap();
        block_on(Recovery::open(site.path(1), Arc::new(StdFileSystem), runtime))
    };
    block_on(recovery.unwrap().begin_cluster(site.list())).unwrap();
    site
}

#[test]
fn host_refuses_a_moved_variant_and_keeps_its_data() {
    let mut site = stopped_host();
    for _ in 0..2 {
        assert_fails(site.for_program(changed).try_start(1), MOVED);
    }
    site.start(1);
    site.all_show(1);
}

#[test]
fn host_accepts_one_change_with_each_value() {
    let mut site = stopped_host();
    let value = Some(todays_value());
    let mut accepting = site.for_program(changed);
    accepting.set_options(options(0, value)).start(1);
    accepting.propose_at(1, &(1, moved::Phase::Sold));
    accepting.stop(1);
    assert_fails(site.set_options(options(0, value)).try_start(1), "RAFT_ACCEPT_CHANGE=");
    accepting.set_options(options(0, None)).start(1);
}

#[test]
fn host_without_intact_shapes_starts_and_records_them() {
    let mut site = stopped_host();
    let file = site.path("1/shared/.shapes");
    for lose in [|file: &Path| fs::remove_file(file), |file: &Path| fs::write(file, "damaged")] {
        lose(&file).unwrap();
        site.start(1);
        site.all_show(1);
        site.stop(1);
        assert_fails(site.for_program(changed).try_start(1), MOVED);
    }
}

#[test]
fn host_without_a_replica_of_the_machine_takes_any_type() {
    let mut site = Site::stopped(Kind::Hosts, 1, first);
    site.start(1);
    site.stop(1);
    site.for_program(changed).start(1);
}

#[test]
fn client_of_a_group_refuses_a_moved_variant() {
    let site = ledgers(Kind::Hosts, &[1], First, 0);
    let client = site.host_client.group::<Moved>(GROUP);
    let result = block_on(client.propose(&(1, moved::Phase::Paying)));
    assert_matches!(result, Err(ClientError::Refused { .. }));
    assert_eq!(block_on(client.query(&())), Ok(1));
}

#[test]
fn shapes_follow_the_data_through_backup_and_restore() {
    for kind in [Kind::Files, Kind::OwnStorage, Kind::Hosts] {
        let site = ledgers(kind, &[1], First, 0);
        let fetched = site.path("fetched");
        eventually("a backup with shapes", || {
            let _ = fs::remove_dir_all(&fetched);
            let backup = block_on(site.client.back_up(ONE, &fetched, |_, _| ())).unwrap();
            backup.check_program::<Moved>().err()
        });
        let copied = site.path("copied");
        let backup = Inspection::back_up(&fetched, &copied).unwrap();
        backup.check_program::<Ledger>().unwrap();
        assert_fails(backup.try_restore(changed(1)), MOVED);

        let mut node = restored(&copied, kind == Kind::Files);
        assert_fails(node.for_program(changed).try_start(1), MOVED);
        node.start(1);
        node.all_show(1);

        let mut host = test_cluster::Site::stopped(Kind::Hosts, 1, changed);
        host.start(1);
        assert_fails(block_on(host.hosts[&1].restore::<Moved>(GroupId(2), &copied)), MOVED);
    }
}

#[test]
fn restored_node_refuses_a_moved_variant_in_the_snapshot() {
    let mut site = ledgers(Kind::Files, &[1], First, 0);
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    Inspection::back_up(&site.path(1), &site.path("backup")).unwrap();
    let node = restored(&site.path("backup"), false);
    let changed = Ledger::<Phase, _>::new(First, moved::Phase::Sold, false);
    let node = block_on(node.serve_options(1).serve(changed)).unwrap();
    wait_until("the stop", || !node.status().running);
    let reason = block_on(node.stopped());
    assert_matches!(&reason, StopReason::Unreadable { problem } if problem.contains(MOVED));
}

#[test]
fn restored_node_refuses_a_changed_replay() {
    let mut site = ledgers(Kind::Files, &[1], First, 1024);
    site.add(LARGE);
    site.stop(1);
    Inspection::back_up(&site.path(1), &site.path("backup")).unwrap();
    let mut node = restored(&site.path("backup"), false);
    node.run(&[1], Stricter);
    assert!(node.problem(1).contains(OTHER_RESULTS));
}

#[test]
fn host_refuses_a_moved_variant_in_the_snapshot() {
    let mut site = ledgers(Kind::Hosts, &[1], First, 0);
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    let mut changed =
        site.for_program(|_| Ledger::<Phase, _>::new(First, moved::Phase::Sold, false));
    changed.set_host_options(|_, host| host.without_healing()).start(1);
    assert!(changed.problem(1).contains(MOVED));
}
