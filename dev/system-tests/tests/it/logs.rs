//! Tests of what the nodes log for their operators.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raft_rsm::raft_core::{Incarnation, Member, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::{Counter, TestCluster};
use raft_rsm::{MembershipChange, Options, block_on};
use test_cluster::{Ahead, Command, Kind, MemoryCluster, Site};
use test_support::{TIME_LIMIT, free_address, wait_until};

use crate::hosts::Sum;
use crate::own_process::in_own_process;

/// The log of this process, which includes the clusters of all tests that run at the same time.
static LOG: Mutex<Vec<Arc<str>>> = Mutex::new(Vec::new());

struct Recorder;

impl Write for Recorder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The subscriber writes whole lines. The space also ends the last field of a line.
        let text = String::from_utf8_lossy(bytes);
        LOG.lock().unwrap().extend(text.lines().map(|line| format!("{line} ").into()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn record_logs() {
    // Another test may have called this function already.
    let _ = tracing_subscriber::fmt().with_ansi(false).with_writer(|| Recorder).try_init();
}

/// Returns whether a line contains all of these texts.
pub(crate) fn has_line(texts: &[&str]) -> bool {
    count_lines(texts) > 0
}

pub(crate) fn count_lines(texts: &[&str]) -> usize {
    // The search must not hold the lock, for which the nodes of all tests would wait.
    let lines = LOG.lock().unwrap().clone();
    lines.iter().filter(|line| texts.iter().all(|text| line.contains(text))).count()
}

fn wait_for_line(cluster: &MemoryCluster, texts: &[&str]) {
    cluster.eventually(texts[0], || has_line(texts));
}

#[test]
fn snapshots_are_logged_with_peer_size_and_duration() {
    record_logs();
    let no_kept_entries = |options: &mut Options| options.core.limits.kept_entries_max = 0;
    let mut cluster = MemoryCluster::with(3, Arc::new(ThreadRuntime::new()), no_kept_entries);
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    let disk = cluster.crash(follower);
    // No other test has a state of this size, so the size identifies the lines of this test.
    let padding = vec![7; 31_337];
    cluster.block_on(cluster.raft(leader).propose(Command::Pad(padding.into()))).expect("applied");
    let last = cluster.block_on(cluster.raft(leader).snapshot()).expect("taken");
    cluster.eventually("compaction", || cluster.status(leader).log_bytes == 0);
    let image = format!("image_bytes={} ", cluster.status(leader).snapshot_bytes);
    cluster.restart(follower, disk);
    let last = format!("last={last} ");
    let [leader, follower] = [leader, follower].map(|id| id.to_string());
    for (message, node, peer) in [
        ("took a snapshot", &leader, String::new()),
        ("sent a snapshot", &leader, format!("to={follower} ")),
        ("received a snapshot", &follower, format!("from={leader} ")),
        ("restored the state from a snapshot", &follower, String::new()),
    ] {
        let node = format!("node={node} ");
        wait_for_line(&cluster, &[message, &node, &peer, &last, &image, "took="]);
    }
}

#[test]
fn removed_node_reports_its_removal() {
    // No other test has a node with this id.
    const REMOVED: NodeId = NodeId(31_337);
    record_logs();
    let mut cluster = MemoryCluster::new(3, Arc::new(ThreadRuntime::new()));
    cluster.start_empty(REMOVED, 7);
    let leader = cluster.leader_of(&[1, 2, 3].map(NodeId));
    let member = Member::of_incarnation(REMOVED, Incarnation(7), "");
    for change in [MembershipChange::AddVoter(member), MembershipChange::Remove(REMOVED)] {
        assert!(!cluster.status(REMOVED).is_removed());
        cluster.block_on(cluster.raft(leader).change_membership(change)).expect("changed");
    }
    wait_for_line(&cluster, &["the cluster has removed this node", &format!("node={REMOVED} ")]);
    cluster.eventually("removed status", || cluster.status(REMOVED).is_removed());
    assert!(!cluster.status(leader).is_removed());
}

#[test]
fn node_logs_version_that_comes_into_force() {
    record_logs();
    let cluster = MemoryCluster::new(1, Arc::new(ThreadRuntime::new()));
    wait_for_line(&cluster, &["a version of the state machine is in force", "version=1 "]);
}

#[test]
fn leader_logs_why_it_gives_up_leadership() {
    record_logs();
    let cluster = MemoryCluster::new(3, Arc::new(ThreadRuntime::new()));
    let leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    cluster.replicas[&leader].storage.writes.hold();
    let raft = cluster.raft(leader).clone();
    let _caller = cluster.in_background(async move { raft.propose(Command::Inc).await });
    wait_for_line(&cluster, &["a write to the disk takes longer", "transferring leadership"]);
    cluster.network.isolate(cluster.leader_of(&cluster.others(leader)));
    wait_for_line(&cluster, &["no majority has answered", "stepping down"]);
}

/// Runs in a process of its own, because other tests log errors. `.ci/guest` checks the same through `log`.
#[test]
fn healthy_test_cluster_logs_no_error() {
    in_own_process("healthy_test_cluster_logs_no_error", || {
        record_logs();
        let mut cluster = TestCluster::start(3, Counter::default);
        cluster.wait_for("the shutdown", cluster.node(NodeId(1)).shutdown());
        cluster.stop(NodeId(2));
        drop(cluster);
        assert!(!has_line(&["ERROR"]), "{LOG:#?}");
        assert_eq!(count_lines(&["node{id=", "stopped by the test"]), 2);
    });
}

/// Leaves out the warnings that a slow machine deserves.
fn warnings() -> Vec<Arc<str>> {
    let mut lines = LOG.lock().unwrap().clone();
    lines.retain(|line| line.contains("WARN") || line.contains("ERROR"));
    lines.retain(|line| !line.contains("longer than") && !line.contains("fallen silent"));
    lines
}

/// The nodes' clock leaves out the time in which the machine stands still.
#[test]
fn nodes_warn_of_planned_steps_only_if_they_last() {
    in_own_process("nodes_warn_of_planned_steps_only_if_they_last", || {
        record_logs();
        let clock = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
        let runtime = Arc::clone(&clock);
        let mut site = Site::stopped(Kind::Files, 3, |_| test_cluster::Counter::default());
        site.set_serve_options(move |_, options| options.runtime(Arc::clone(&runtime) as _));
        site.set_options(|options| {
            options.core.election_timeout = Duration::from_millis(500);
            options.core.limits.kept_entries_max = 0;
            options.witness = options.core.id == NodeId(5);
        });
        site.start(1);
        wait_until("the wait for the others", || has_line(&["waits for a node with data"]));
        site.start(2);
        site.start(3);
        site.wait_for_voters(&[1, 2, 3]);
        for id in [1, 2, 3] {
            site.restart(id);
            site.propose_at(id, &Command::Inc);
        }
        // A caller that leaves before its handshake.
        drop(std::net::TcpStream::connect(site.address(1)).unwrap());
        block_on(site.leader().snapshot()).unwrap();

        let client = site.client.clone();
        let change = |change| block_on(client.change_membership(&change, TIME_LIMIT)).unwrap();
        let addresses = [4, 5, 6].map(|id| (id, free_address()));
        let listed = site.list().addresses().map(|(id, address)| (id, address.to_owned()));
        let listed =
            listed.chain(addresses.iter().map(|(id, address)| (NodeId(*id), address.clone())));
        let list = raft_rsm::Cluster::new(listed).unwrap();
        site.set_list(list);
        addresses.iter().for_each(|(id, _)| site.start(*id));
        for id in [4, 5] {
            change(MembershipChange::AddVoter(Member::new(NodeId(id), site.address(id))));
        }
        change(MembershipChange::Remove(NodeId(1)));
        wait_until("the removal", || has_line(&["has removed this node"]));
        site.propose_at(4, &Command::Inc);
        let leader = site.leader_id();
        site.stop_together(&Vec::from_iter((2..=5).filter(|id| *id != leader)));
        wait_until("the end of the leadership", || has_line(&["stepping down"]));
        assert!(warnings().is_empty(), "{:#?}", warnings());

        for text in ["cannot connect", "no leader", "after its removal", "node=6"] {
            wait_until(text, || {
                clock.put_ahead(Duration::from_secs(10));
                has_line(&["WARN", text])
            });
        }
    });
}

#[test]
fn hosts_do_not_warn_of_a_rolling_restart() {
    in_own_process("hosts_do_not_warn_of_a_rolling_restart", || {
        record_logs();
        let began_at = Instant::now();
        let mut site = Site::<Sum>::stable(Kind::Hosts, 3);
        for id in [1, 2, 3] {
            site.restart(id);
            site.wait_for_voters(&[1, 2, 3]);
        }
        site.stop_together(&site.follower_ids());
        wait_until("the end of a contact", || has_line(&["lost the contact"]));
        // Hosts have the real clock, so a stall can make a restart last too long.
        let is_slow = began_at.elapsed() >= Duration::from_mins(1);
        assert!(is_slow || warnings().is_empty(), "{:#?}", warnings());
    });
}
