//! Hosts with real sockets and files. `raft-sim` runs them with faults.

mod failures;

use std::collections::BTreeSet;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use raft_rsm::host::{Concern, GroupError, GroupId, Host, HostOptions};
use raft_rsm::storage::Inspection;
use raft_rsm::testing::Counter;
use raft_rsm::{Begin, Cluster, ClusterId, Context, NodeId, StateMachine, block_on};
use test_cluster::{CLUSTER, Kind, assert_fails, connect_options, node_ids, snapshots_of};
use test_support::{copy_dir, eventually, wait_until};

pub(crate) const ONE: GroupId = GroupId(1);
pub(crate) const TWO: GroupId = GroupId(2);

const PANIC: u64 = u64::MAX;
/// This command waits for [`GATE`].
const HANG: u64 = 1 << 40;
static GATE: RwLock<()> = RwLock::new(());
static HANGS: AtomicBool = AtomicBool::new(false);
/// A machine with this sum waits for [`DROP_GATE`] when it is dropped.
const SLOW_TO_DROP: u64 = 1 << 50;
static DROP_GATE: RwLock<()> = RwLock::new(());

/// A sum. Each `KIND` is another machine.
#[derive(Debug, Default)]
pub(crate) struct Sum<const KIND: usize = 0>(pub(crate) u64);

impl<const KIND: usize> Drop for Sum<KIND> {
    fn drop(&mut self) {
        if self.0 == SLOW_TO_DROP {
            drop(DROP_GATE.read());
        }
    }
}

impl<const KIND: usize> StateMachine for Sum<KIND> {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some(["apples", "pears", "plums"][KIND])
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        assert!(add != PANIC, "a planned panic");
        if add == HANG {
            HANGS.store(true, Ordering::Relaxed);
            drop(GATE.read());
        }
        self.0 += add;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    snapshots_of!(self.0);
}

pub(crate) type Site = test_cluster::Site<Sum>;

pub(crate) fn stopped(count: usize) -> Site {
    let mut site = Site::stopped(Kind::Hosts, count, |_| Sum(0));
    site.set_host_options(|_, host| host.machine(|_| Sum::<1>(100)));
    site
}

/// Returns running hosts without groups.
pub(crate) fn started(count: usize) -> Site {
    let mut site = stopped(count);
    site.ids().into_iter().for_each(|id| site.start(id));
    site
}

pub(crate) trait Groups {
    fn create(&self, group: GroupId, hosts: &[u64]) -> Result<(), GroupError>;

    fn add(&self, group: GroupId, add: u64) -> u64;

    fn wait_for_sum(&self, group: GroupId, host: u64, sum: u64);
}

impl Groups for Site {
    fn create(&self, group: GroupId, hosts: &[u64]) -> Result<(), GroupError> {
        block_on(self.host_client.create::<Sum>(group, &node_ids(hosts)))
    }

    fn add(&self, group: GroupId, add: u64) -> u64 {
        block_on(self.host_client.group::<Sum>(group).session().propose(&add)).unwrap()
    }

    #[track_caller]
    fn wait_for_sum(&self, group: GroupId, host: u64, sum: u64) {
        let client = self.host_client.group::<Sum>(group);
        eventually("the sum", || {
            block_on(client.query_at(NodeId(host), &())).ok().filter(|it| *it == sum)
        });
    }
}

/// Copies the directory of the stopped host 1 to the folder `copy`.
fn copy_first_host(site: &Site) {
    copy_dir(&site.path("1/shared"), &site.path("copy/shared"));
}

/// Returns a list with only this host of the site.
fn list_of_one(site: &Site, id: u64) -> Cluster {
    Cluster::new([(NodeId(id), site.address(id))]).unwrap()
}

#[test]
fn groups_share_connections_and_survive_a_restart() {
    let mut site = started(3);
    let groups = (10..22).map(GroupId);
    block_on(site.host_client.create::<Sum<1>>(ONE, &node_ids(&[1, 2, 3]))).unwrap();
    for group in groups.clone() {
        site.create(group, &[3, 1, 2]).unwrap();
        assert_eq!(site.add(group, group.0), group.0);
    }
    let counters = site.hosts[&1].group::<Sum<1>>(ONE).unwrap().metrics().transport.unwrap();
    assert_eq!(counters.connects - counters.reconnects, 2);
    site.stop_all();
    (1..=3).for_each(|id| site.start(id));
    groups.for_each(|group| assert_eq!(site.add(group, 1), group.0 + 1));
    for (id, host) in &site.hosts {
        let forwarding = host.group::<Sum<1>>(ONE).unwrap().forwarding();
        let sum = eventually("an answer", || {
            block_on(forwarding.propose_once(&id.to_le_bytes(), 1)).ok()
        });
        assert_eq!(sum, 100 + id);
    }
}

#[test]
fn session_at_a_replica_works_until_its_host_stops() {
    let mut site = started(3);
    block_on(site.host_client.create::<Sum<1>>(ONE, &node_ids(&[1, 2, 3]))).unwrap();
    let session = |id| {
        let replica = eventually("the replica", || site.hosts[&id].group::<Sum<1>>(ONE).ok());
        replica.forwarding().session()
    };
    let sessions = [1, 2, 3].map(session);
    for (session, sum) in sessions.iter().zip(101..) {
        assert_eq!(block_on(session.propose(&1)), Ok(sum));
    }
    site.stop(1);
    let stopped = block_on(sessions[0].propose(&1)).unwrap_err();
    assert!(stopped.to_string().ends_with("the node has stopped"), "{stopped}");
    site.start(1);
    assert_eq!(block_on(sessions[1].propose(&1)), Ok(104));
}

#[test]
fn returning_host_gets_its_share_of_the_leaders() {
    let mut site = started(3);
    (0..9).for_each(|group| site.create(GroupId(group), &[1, 2, 3]).unwrap());
    site.stop(3);
    (0..9).for_each(|group| _ = site.add(GroupId(group), 1));
    site.start(3);
    let leaders = || BTreeSet::from_iter(site.hosts[&1].groups().iter().filter_map(|it| it.leader));
    wait_until("leaders on all hosts", || leaders().len() == 3);
}

#[test]
fn client_follows_a_group_to_an_unlisted_host() {
    let mut site = stopped(2);
    let all = site.list().clone();
    let short = list_of_one(&site, 1);
    site.set_list(short.clone()).start(1);
    site.set_list(all).start(2);
    site.create(ONE, &[1]).unwrap();
    block_on(site.host_client.place(ONE, &node_ids(&[1, 2]))).unwrap();
    let client = connect_options(&short).cluster_id(CLUSTER).connect_hosts().group::<Sum>(ONE);
    let session = client.session();
    assert_eq!(block_on(session.propose(&5)), Ok(5));
    eventually("the second host", || {
        block_on(client.query(&())).ok().filter(|_| client.nodes().len() == 2)
    });
    block_on(site.host_client.place(ONE, &node_ids(&[2]))).unwrap();
    assert_eq!(block_on(session.propose(&1)), Ok(6));

    site.create(ONE, &[1]).unwrap();
    assert_eq!(site.hosts[&1].groups(), []);
    block_on(site.host_client.place(ONE, &node_ids(&[1]))).unwrap();
    assert_eq!(block_on(session.propose(&1)), Ok(7));
}

#[test]
fn drain_replaces_a_host_that_is_down() {
    let mut site = started(4);
    for group in [ONE, TWO] {
        site.create(group, &[1, 2, 3]).unwrap();
        site.add(group, 3);
    }
    site.stop(1);
    block_on(site.host_client.drain(&node_ids(&[1]))).unwrap();
    [ONE, TWO].into_iter().for_each(|group| site.wait_for_sum(group, 4, 3));
    assert_fails(block_on(site.host_client.drain(&node_ids(&[1, 2]))), "add a host");
    site.start_host(1, HostOptions::without_healing);
    eventually("its old replicas", || {
        block_on(site.host_client.groups(NodeId(1))).ok().filter(|it| it.len() == 2)
    });
    block_on(site.host_client.drain(&node_ids(&[1]))).unwrap();
    assert_eq!(site.hosts[&1].groups(), []);
}

#[test]
fn drain_passes_over_a_host_at_its_limit() {
    let mut site = stopped(3);
    (1..=3).for_each(|id| site.start_host(id, |it| it.groups_max(if id == 2 { 0 } else { 1 })));
    site.create(ONE, &[1]).unwrap();
    block_on(site.host_client.drain(&node_ids(&[1]))).unwrap();
    site.wait_for_sum(ONE, 3, 0);
}

#[test]
fn move_refuses_a_group_that_an_old_copy_leads_too() {
    let mut site = started(2);
    site.create(ONE, &[1]).unwrap();
    site.stop(1);
    copy_first_host(&site);
    site.start(1);
    block_on(site.host_client.place(ONE, &node_ids(&[2]))).unwrap();
    site.add(ONE, 5);
    site.stop_all();
    fs::remove_dir_all(site.path(1)).unwrap();
    fs::rename(site.path("copy"), site.path(1)).unwrap();
    // Neither host lists the other, so the old copy cannot notice its age.
    let all = site.list().clone();
    for id in [1, 2] {
        let alone = list_of_one(&site, id);
        site.set_list(alone).start(id);
        site.set_list(all.clone());
        eventually("a leader", || {
            block_on(site.host_client.describe(NodeId(id), ONE)).ok()?.leader
        });
    }
    let brief = site.connect_options().deadline(Duration::from_secs(1)).connect_hosts();
    let refusal = || block_on(brief.place(ONE, &node_ids(&[1]))).unwrap_err().to_string();
    wait_until("the reason", || refusal().contains("both lead"));
    site.wait_for_sum(ONE, 2, 5);
}

#[test]
fn files_of_a_moved_replica_vanish_when_its_work_ends() {
    let mut site = stopped(2);
    site.start_host(1, |it| it.options(|_, options| options.shutdown_timeout = Duration::ZERO));
    site.start(2);
    site.create(ONE, &[1]).unwrap();
    site.add(ONE, SLOW_TO_DROP);
    let folder = site.path("1/groups/1");
    let gate = DROP_GATE.write();
    fs::create_dir_all(&folder).unwrap();
    block_on(site.host_client.place(ONE, &node_ids(&[2]))).unwrap();
    assert!(folder.exists());
    drop(gate);
    wait_until("the removal", || !folder.exists());
}

#[test]
fn host_refuses_a_group_with_invalid_options() {
    let mut site = stopped(1);
    site.start_host(1, |it| it.options(|_, options| options.snapshot_chunk_bytes = 0));
    assert_fails(site.create(ONE, &[1]), "snapshot_chunk_bytes");
}

#[test]
fn repeated_creation_does_not_revive_a_lost_replica() {
    let mut site = started(3);
    site.create(ONE, &[1, 2, 3]).unwrap();
    site.add(ONE, 5);
    site.wipe(1);
    site.start_host(1, HostOptions::without_healing);
    site.create(ONE, &[1, 2, 3]).unwrap();
    assert_eq!(site.add(ONE, 1), 6);
    assert_eq!(site.hosts[&1].groups(), [], "neither the call nor a packet creates a replica");
    block_on(site.host_client.place(ONE, &node_ids(&[1, 2, 3]))).unwrap();
    site.wait_for_sum(ONE, 1, 6);
}

#[test]
fn id_of_a_group_is_not_used_twice() {
    let mut site = started(3);
    site.create(ONE, &[1]).unwrap();
    block_on(site.host_client.place(ONE, &node_ids(&[2]))).unwrap();
    site.stop(2);
    assert_fails(site.create(ONE, &[3]), "as host 1 knows");
    site.stop(1);
    site.create(ONE, &[3]).unwrap();
    site.start(2);
    let client = site.connect_options().connect_hosts();
    for hosts in [node_ids(&[2]), node_ids(&[3]), node_ids(&[2, 3])] {
        assert_fails(block_on(client.place(ONE, &hosts)), "two groups have the id 1");
    }
    for host in site.hosts.values() {
        eventually("the report", || host.status().details.concerns.remove(&Concern::SameId));
    }
}

#[test]
fn damaged_log_of_one_group_is_repaired() {
    let mut site = started(3);
    let rare = 0x1234_5678_9abc;
    [ONE, TWO].into_iter().for_each(|group| site.create(group, &[1, 2, 3]).unwrap());
    site.wait_for_sum(ONE, 1, site.add(ONE, rare));
    site.wait_for_sum(TWO, 1, site.add(TWO, 5));
    site.stop(1);
    let segment = fs::read_dir(site.path("1/shared/log")).unwrap().next().unwrap().unwrap().path();
    let mut bytes = fs::read(&segment).unwrap();
    let command = postcard::to_allocvec(&rare).unwrap();
    let at = bytes.windows(command.len()).rposition(|it| it == command).unwrap();
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();
    site.start(1);
    site.wait_for_sum(ONE, 1, site.add(ONE, 1));
    site.wait_for_sum(TWO, 1, 5);
    assert_eq!(block_on(site.host_client.status(NodeId(1))).unwrap().problems, 0);
}

#[test]
fn hanging_or_panicking_machine_stops_no_other_group() {
    let site = started(1);
    let three = GroupId(3);
    [ONE, TWO, three].into_iter().for_each(|group| site.create(group, &[1]).unwrap());
    thread::scope(|scope| {
        let _closed = GATE.write();
        scope.spawn(|| site.add(ONE, HANG));
        wait_until("the command", || HANGS.load(Ordering::Relaxed));
        block_on(site.host_client.group::<Sum>(TWO).propose(&PANIC)).unwrap_err();
        let problem = || site.hosts[&1].groups().remove(1).problem;
        eventually("the panic", || problem().filter(|it| it.contains("a planned panic")));
        assert_eq!(site.add(three, 1), 1);
    });
}

#[test]
fn backups_of_a_single_node_and_of_a_group_become_groups() {
    let site = started(2);
    let mut alone = Site::new(Kind::Files, 1);
    block_on(alone.client.session().propose(&5)).unwrap();
    alone.stop(1);
    Inspection::back_up(&alone.path(1), &site.path("first")).unwrap();
    let restore = |group, name| block_on(site.hosts[&2].restore::<Sum>(group, &site.path(name)));
    assert_fails(restore(ONE, "missing"), "missing");
    restore(ONE, "first").unwrap();
    assert_fails(restore(ONE, "first"), "exists already");
    block_on(site.host_client.place(ONE, &node_ids(&[1, 2]))).unwrap();
    assert_eq!(site.add(ONE, 1), 6);
    block_on(site.host_client.group::<Sum>(ONE).back_up(
        NodeId(2),
        &site.path("second"),
        |_, _| (),
    ))
    .unwrap();
    restore(TWO, "second").unwrap();
    assert_eq!(site.add(TWO, 1), 7);
    block_on(site.host_client.destroy(TWO)).unwrap();
    let folders = fs::read_dir(site.path("2/groups")).unwrap().map(|it| it.unwrap().file_name());
    assert_eq!(Vec::from_iter(folders), ["1"]);
}

#[test]
fn bad_requests_get_definite_errors() {
    let mut site = stopped(2);
    (1..=2).for_each(|id| site.start_host(id, |it| it.groups_max(1)));
    let client = site.host_client.clone();
    site.create(ONE, &[1]).unwrap();
    assert_fails(site.create(TWO, &[1]), "limit of 1 groups");
    assert_fails(site.create(ONE, &[1, 2]), "created on other hosts");
    assert_fails(site.create(ONE, &[2]), "exists already, as host 1");
    assert_fails(site.create(TWO, &[]), "at least one host");
    assert_fails(site.create(TWO, &[2, 2]), "at most one replica");
    assert_fails(site.create(TWO, &[9]), "host 9 is not in the list");
    assert_fails(block_on(client.create::<Sum<1>>(ONE, &node_ids(&[1]))), "apples");
    assert_fails(
        block_on(client.create::<Sum<2>>(TWO, &node_ids(&[2]))),
        "does not have the machine",
    );
    assert_fails(block_on(client.create::<Counter>(TWO, &node_ids(&[2]))), "needs a name");
    assert_fails(site.hosts[&1].group::<Sum<1>>(ONE), "runs the machine");
    assert_fails(block_on(client.group::<Sum<1>>(ONE).propose(&1)), "apples");
    assert_fails(block_on(client.group::<Counter>(ONE).propose(&1)), "needs a name");
    assert_fails(
        block_on(connect_options(site.list()).connect::<Sum>().propose(&1)),
        "connect_hosts",
    );
    assert_eq!(block_on(client.place(TWO, &node_ids(&[2]))), Err(GroupError::Unknown(TWO)));
    let refusal = |group| block_on(client.group::<Sum>(group).query(&())).unwrap_err().to_string();
    assert_eq!(refusal(TWO), GroupError::Unknown(TWO).to_string());

    block_on(client.destroy(ONE)).unwrap();
    site.restart(1);
    assert_eq!(site.create(ONE, &[1]), Err(GroupError::Destroyed(ONE)));
    assert_eq!(refusal(ONE), GroupError::Destroyed(ONE).to_string());
}

#[test]
fn host_and_single_node_refuse_each_other() {
    let mut site = stopped(2);
    site.start(1);
    let options = site.begin_options(2, Begin::Anew);
    let node =
        block_on(options.storage(|it| it.cluster = Some(CLUSTER)).serve(Sum::<0>(0))).unwrap();
    eventually("a refusal", || node.metrics().transport.filter(|it| it.refused_dials > 0));
    assert_fails(site.create(ONE, &[2]), "is a single node");
    block_on(node.shutdown());
    assert_fails(block_on(site.host_options(2).serve()), "belongs to a single node");
}

#[test]
fn host_refuses_a_directory_that_is_not_its_own() {
    let mut site = started(2);
    site.create(ONE, &[1]).unwrap();
    let list = site.list().clone();
    let own = site.path(1);
    let missing = site.path("missing");
    let start =
        |cluster, id, dir| block_on(HostOptions::new(cluster, &list, NodeId(id), dir).serve());
    assert_fails(start(CLUSTER, 1, &own), "uses it");
    site.stop(1);
    assert_fails(start(CLUSTER, 1, &missing), "missing");
    assert_fails(start(CLUSTER, 2, &own), "belongs to node 1");
    assert_fails(start(ClusterId(8), 1, &own), "belongs to cluster");
    let without_machines = start(CLUSTER, 1, &own).unwrap();
    assert_fails(without_machines.group::<Sum>(ONE), "does not have its machine");
    block_on(without_machines.shutdown());
    fs::rename(own.join("shared"), own.join("other")).unwrap();
    assert_fails(start(CLUSTER, 1, &own), "but no shared log");
}

#[test]
fn copy_of_a_directory_starts_only_without_its_original() {
    let mut site = started(1);
    site.create(ONE, &[1]).unwrap();
    site.add(ONE, 5);
    site.stop(1);
    copy_first_host(&site);
    site.start(1);
    let mut copy = stopped(1);
    fs::rename(site.path("copy"), copy.path(1)).unwrap();
    assert_fails(copy.try_start(1), "is a copy");

    site.stop(1);
    copy.start(1);
    assert_eq!(copy.add(ONE, 1), 6);
}

#[test]
fn groups_sleep_and_a_returning_host_catches_up_by_itself() {
    let mut site = started(3);
    let groups = (0..12).map(GroupId);
    groups.clone().for_each(|group| site.create(group, &[1, 2, 3]).unwrap());
    groups.clone().for_each(|group| assert_eq!(site.add(group, 1), 1));
    let all_sleep = |site: &Site| {
        let statuses: Vec<_> = site.hosts.values().flat_map(Host::groups).collect();
        let has_leader = |leader: NodeId| site.hosts.contains_key(&leader.0);
        statuses.iter().all(|it| it.asleep && it.leader.is_some_and(has_leader)).then_some(())
    };
    eventually("sleep", || all_sleep(&site));
    site.stop(1);
    eventually("sleep without host 1", || all_sleep(&site));
    groups.clone().for_each(|group| assert_eq!(site.add(group, 1), 2));
    site.start(1);
    for group in groups {
        let replica = site.hosts[&1].group::<Sum>(group).unwrap();
        let last = site.hosts[&2].group::<Sum>(group).unwrap().status().commit;
        wait_until("the catch-up", || replica.status().applied >= last);
    }
    eventually("sleep with host 1", || all_sleep(&site));
    assert_fails(site.create(GroupId(u64::MAX), &[1]), "is reserved");
}

#[test]
fn removed_log_stops_all_replicas_even_in_their_sleep() {
    let site = started(3);
    (0..6).for_each(|group| site.create(GroupId(group), &[1, 2, 3]).unwrap());
    wait_until("sleep", || site.hosts[&1].status().asleep == 6);
    fs::remove_dir_all(site.path("1/shared/log")).unwrap();
    let status =
        eventually("the stop", || Some(site.hosts[&1].status()).filter(|it| it.problems == 6));
    assert!(status.failure.unwrap().contains("removed or renamed"));
    assert_eq!(status.attention.len(), 6);
    wait_until("other leaders", || {
        let leaders = site.hosts[&2].status().leaders;
        leaders.values().sum::<usize>() == 6 && !leaders.contains_key(&NodeId(1))
    });
    assert_fails(site.hosts[&1].group::<Sum>(GroupId(9)), "no replica");
}

#[test]
fn host_with_a_long_election_timeout_runs_groups() {
    let mut site = stopped(1);
    let long = Duration::from_mins(1);
    site.start_host(1, |host| host.options(move |_, options| options.core.election_timeout = long));
    site.create(ONE, &[1]).unwrap();
    assert_eq!(site.add(ONE, 3), 3);
}

#[test]
fn leader_on_a_host_reports_a_stopped_host() {
    let mut site = started(3);
    site.create(ONE, &[1, 2, 3]).unwrap();
    site.add(ONE, 1);
    let wait_for_silent = |site: &Site, expected: &[u64]| {
        eventually("the silent members", || {
            let mut replicas = site.hosts.values().filter_map(|host| host.group::<Sum>(ONE).ok());
            let leader = replicas.find(|raft| raft.leadership().is_some())?;
            let followers = block_on(leader.followers());
            let has_answered = followers.iter().all(|it| it.is_silent || it.since_answer.is_some());
            (has_answered && leader.status().silent == node_ids(expected)).then_some(())
        });
    };
    wait_for_silent(&site, &[]);
    site.stop(3);
    // Unlike `followers`, the status does not make the leader look at its clock.
    eventually("the event", || {
        let mut replicas = site.hosts.values().filter_map(|host| host.group::<Sum>(ONE).ok());
        replicas.find(|raft| raft.status().silent == node_ids(&[3]))
    });
    wait_for_silent(&site, &[3]);
    site.start(3);
    wait_for_silent(&site, &[]);
}
