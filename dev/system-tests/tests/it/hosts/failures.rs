//! Hosts that lose data or addresses, and groups that hang, panic, or keep their own databases.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use raft_rsm::host::{GroupError, GroupId, HostDirectory, HostOptions, ReplicaEvent};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::Inspection;
use raft_rsm::transport::Streams;
use raft_rsm::{Context, NodeId, StateMachine, block_on};
use test_cluster::{Ahead, CLUSTER, assert_fails, node_ids, snapshots_of};
use test_support::{eventually, free_address, wait_until};

use super::{Groups, ONE, PANIC, Site, Sum, TWO, started, stopped};
use crate::embedding::pipes::Pipes;

/// Gives host 3 a new address in the list of the site.
fn move_third_host(site: &mut Site) {
    let list = site.list().to_string().replace(site.address(3), &free_address());
    site.set_list(list.parse().unwrap());
}

#[test]
fn host_that_is_replaced_at_a_new_address_heals_and_leads() {
    let mut site = stopped(3);
    site.set_options(|options| options.priority = if options.core.id == NodeId(3) { 9 } else { 1 });
    (1..=3).for_each(|id| site.start(id));
    site.create(ONE, &[1, 2, 3]).unwrap();
    site.add(ONE, 5);
    site.wipe(3);
    move_third_host(&mut site);
    site.start(3);
    let status = || site.hosts[&1].groups().remove(0);
    eventually("the new leader", || status().leader.filter(|it| *it == NodeId(3)));
    assert_eq!(status().configuration.member(NodeId(3)).unwrap().address, site.address(3));
    let forwarding = site.hosts[&1].group::<Sum>(ONE).unwrap().forwarding();
    assert_eq!(eventually("an answer", || block_on(forwarding.propose_once(b"a", 1)).ok()), 6);
}

/// Replaces host 3 with an empty one at a new address. Returns the options of the replaced host.
fn replace_third_host(site: &mut Site, start: impl FnOnce(&mut Site)) -> HostOptions {
    site.add(ONE, 5);
    site.stop(3);
    fs::rename(site.path(3), site.path("old")).unwrap();
    let old = HostOptions::new(CLUSTER, site.list(), NodeId(3), site.path("old"));
    move_third_host(site);
    start(site);
    eventually("the new voter", || site.hosts[&3].groups().pop().filter(|it| it.is_voter));
    old.machine(|_| Sum::<0>(0))
}

fn wait_for_report_of_successor(site: &Site) {
    wait_until("the contact", || site.hosts[&3].status().without_contact.is_empty());
    eventually("the report", || {
        site.hosts[&4].status().waits_for.filter(|it| it.contains("stop one of the two"))
    });
}

#[test]
fn peers_refuse_a_replaced_host_that_returns() {
    let mut site = started(3);
    site.create(ONE, &[1, 2, 3]).unwrap();
    let old = replace_third_host(&mut site, |site| site.start(3));
    site.hosts.insert(4, block_on(old.serve()).unwrap());
    for peer in [1, 2] {
        let counters = || site.hosts[&peer].transport_counters();
        eventually("a refusal", || counters().filter(|it| it.refused_incarnation > 0));
    }
    wait_for_report_of_successor(&site);
}

#[test]
fn replaced_host_that_returns_finds_its_successor_after_a_failed_call() {
    let (pipes, mut site) = (Pipes::default(), stopped(3));
    let dialler = pipes.dialler(None);
    site.set_connect_options(move |options| options.streams(dialler.clone()));
    let start = |site: &mut Site, id| {
        let streams = pipes.server(site.address(id), None);
        site.start_host(id, |host| host.streams(streams).insecure());
    };
    (1..=3).for_each(|id| start(&mut site, id));
    site.create(ONE, &[1, 2, 3]).unwrap();
    let old = replace_third_host(&mut site, |site| start(site, 3));

    let cut_off = Arc::new(Mutex::new(Some(site.address(3).to_owned())));
    let (all, unreachable) = (pipes.clone(), Arc::clone(&cut_off));
    let streams = Streams::new(move |address| {
        let is_cut_off = unreachable.lock().unwrap().as_ref() == Some(&address);
        all.clone().dial(if is_cut_off { "nowhere".to_owned() } else { address }, None)
    });
    site.hosts.insert(4, block_on(old.streams(streams).insecure().serve()).unwrap());
    let members = || site.hosts[&1].groups().remove(0).configuration;
    // The leader removes the learner again as soon as it hears the successor, which may be too soon for a poll.
    let is_refused =
        || site.hosts[&4].status().waits_for.is_some_and(|it| it.contains("which still runs"));
    wait_until("the learner", || !members().learners().is_empty() || is_refused());
    *cut_off.lock().unwrap() = None;
    wait_for_report_of_successor(&site);
}

#[test]
fn host_repairs_a_lost_sector() {
    let mut site = started(3);
    for group in [ONE, TWO] {
        site.create(group, &[1, 2, 3]).unwrap();
        (0..30).for_each(|_| _ = site.add(group, 1));
        site.wait_for_sum(group, 1, 30);
    }
    site.stop(1);
    let segment = fs::read_dir(site.path("1/shared/log")).unwrap().next().unwrap().unwrap().path();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[..4096].fill(0);
    fs::write(segment, bytes).unwrap();
    let stopped = HostDirectory::open(&site.path(1)).unwrap().unwrap();
    assert!(stopped.verify(ONE).unwrap().damage.is_some());
    drop(stopped);
    site.start(1);
    wait_until("readiness", || site.hosts[&1].status().waits_for.is_none());
    [ONE, TWO].into_iter().for_each(|group| site.wait_for_sum(group, 1, 30));
}

#[test]
fn replica_that_has_panicked_is_backed_up_running_or_stopped() {
    let mut site = started(1);
    site.create(ONE, &[1]).unwrap();
    site.add(ONE, 5);
    let group = site.host_client.group::<Sum>(ONE);
    block_on(group.propose(&PANIC)).unwrap_err();
    eventually("the stop", || site.hosts[&1].groups().remove(0).problem);
    let back_up = || block_on(group.back_up(NodeId(1), &site.path("first"), |_, _| ())).ok();
    let first = eventually("a backup", back_up);
    let label = first.group.clone().unwrap();
    assert_eq!((label.cluster, label.id, &*label.machine), (CLUSTER, ONE, "apples"));
    let as_pears = block_on(site.hosts[&1].restore::<Sum<1>>(TWO, &site.path("first")));
    assert_fails(as_pears, "the machine \"apples\"");

    assert_fails(HostDirectory::open(&site.path(1)), "stop the host");
    site.stop(1);
    let stopped = HostDirectory::open(&site.path(1)).unwrap().unwrap();
    assert_eq!(stopped.groups, std::slice::from_ref(&label));
    assert_fails(stopped.back_up(&label, &site.path("1/in"), &site.path("staging")), "inside");
    let second = stopped.back_up(&label, &site.path("second"), &site.path("staging")).unwrap();
    assert_eq!((second.last(), &second.group), (first.last(), &first.group));
    fs::write(site.path("second/group"), "cluster 7\ngroup 2\nmachine apples\n").unwrap();
    assert!(Inspection::of(&site.path("second")).unwrap().damage.is_some());
}

#[test]
fn locate_tells_why_a_group_is_missing() {
    let mut site = started(2);
    site.create(ONE, &[2]).unwrap();
    let client = site.host_client.clone();
    assert_eq!(block_on(client.locate(ONE)), Ok(node_ids(&[2])));
    assert_eq!(block_on(client.locate(TWO)), Err(GroupError::Unknown(TWO)));
    block_on(client.destroy(TWO)).unwrap();
    site.stop(2);
    assert_eq!(block_on(client.locate(TWO)), Err(GroupError::Destroyed(TWO)));
    assert_matches!(block_on(client.locate(ONE)), Err(GroupError::Unavailable(..)));
}

/// Each command that is not empty waits for the gate.
struct Gated(Arc<RwLock<()>>);

impl StateMachine for Gated {
    type Command = String;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("gated")
    }

    fn apply(&mut self, _: &Context, text: String) {
        if !text.is_empty() {
            drop(self.0.read());
        }
    }

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

#[test]
fn hanging_group_leaves_a_share_of_its_connection() {
    let mut site = stopped(1);
    let gate = Arc::new(RwLock::new(()));
    let shared = Arc::clone(&gate);
    site.start_host(1, |it| {
        it.machine(move |_| Gated(Arc::clone(&shared)))
            .options(|_, options| options.request_timeout = Duration::from_hours(1))
            .limits(|limits| limits.requests_inflight_max = 4)
    });
    block_on(site.host_client.create::<Gated>(ONE, &node_ids(&[1]))).unwrap();
    site.create(TWO, &[1]).unwrap();
    let clock = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
    let brief = site.connect_options().deadline(Duration::from_millis(500)).runtime(clock);
    let client = brief.connect_hosts();
    let hanging = client.group::<Gated>(ONE);
    eventually("a leader", || block_on(hanging.propose(&String::new())).ok());
    let _closed = gate.write();
    let text = "wait".to_owned();
    let results = block_on(join_all((0..40).map(|_| hanging.propose(&text))));
    let in_doubt = results.iter().filter(|it| it.as_ref().is_err_and(|it| it.may_take_effect()));
    // Only the few commands in the log keep their places, so the connection has fewer places than those.
    assert!(in_doubt.count() >= 2);
    eventually("the other group", || block_on(client.group::<Sum>(TWO).query(&())).ok());
}

/// The sum and the bookmark of each group, as in one engine that the program has opened by itself.
type Engine = Arc<Mutex<BTreeMap<GroupId, (u64, Vec<u8>)>>>;

struct Outside {
    group: GroupId,
    sum: u64,
    engine: Engine,
}

impl StateMachine for Outside {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("outside")
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.sum += add;
        self.sum
    }

    fn query(&self, (): ()) -> u64 {
        self.sum
    }

    snapshots_of!(self.sum);

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(self.engine.lock().unwrap().get(&self.group).cloned().unwrap_or_default().1)
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.engine.lock().unwrap().insert(self.group, (self.sum, bookmark.to_vec()));
        Ok(())
    }
}

fn with_engine(options: HostOptions, engine: &Engine) -> HostOptions {
    let engine = Arc::clone(engine);
    options.machine(move |group| {
        let sum = engine.lock().unwrap().get(&group).map_or(0, |it| it.0);
        Outside { group, sum, engine: Arc::clone(&engine) }
    })
}

/// Lets a group leave host 1 after a save of its database, and return later.
fn leave_and_return(site: &Site) {
    block_on(site.host_client.create::<Outside>(ONE, &node_ids(&[1]))).unwrap();
    let group = site.host_client.group::<Outside>(ONE);
    let session = group.session();
    assert_eq!(block_on(session.propose(&5)), Ok(5));
    block_on(site.hosts[&1].group::<Outside>(ONE).unwrap().snapshot()).unwrap();
    block_on(site.host_client.place(ONE, &node_ids(&[2]))).unwrap();
    assert_eq!(block_on(session.propose(&1)), Ok(6));
    block_on(site.host_client.place(ONE, &node_ids(&[1]))).unwrap();
    assert_eq!(block_on(session.propose(&1)), Ok(7));
}

#[test]
fn group_returns_to_the_database_that_it_has_left_behind() {
    let mut site = stopped(2);
    (1..=2).for_each(|id| site.start_host(id, |it| with_engine(it, &Engine::default())));
    leave_and_return(&site);
}

#[test]
fn program_learns_of_each_step_of_its_replicas() {
    use ReplicaEvent::{Creating, Deleted, Started};
    let mut site = stopped(2);
    let engine = Engine::default();
    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&events);
    let cleared = Arc::clone(&engine);
    let listener = move |group, event| {
        assert_ne!(group, TWO, "a planned panic");
        if event != Started {
            cleared.lock().unwrap().remove(&group);
        }
        seen.lock().unwrap().push(event);
    };
    site.start_host(1, |it| with_engine(it, &engine).on_replica(listener));
    site.start_host(2, |it| with_engine(it, &Engine::default()));
    leave_and_return(&site);
    block_on(site.host_client.destroy(ONE)).unwrap();
    wait_until("all events", || events.lock().unwrap().len() == 6);
    assert_eq!(*events.lock().unwrap(), [Creating, Started, Deleted].repeat(2));
    assert_fails(site.create(TWO, &[1]), "`on_replica` has panicked");
}
