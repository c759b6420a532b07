//! Clusters on real files and TCP, on both runtimes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::join_all;
use raft_rsm::raft_core::{Configuration, Member, NodeId, Role};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::transport::{
    Connector, TcpConnector, TcpLimits, TcpOptions, TcpTransport, Transport,
};
use raft_rsm::{
    Begin, Client, ClientOptions, Cluster, JoinError, MembershipChange, Options, Raft, Runtime,
    ServeError, ServeOptions, connect, serve,
};
use tempfile::TempDir;
use test_cluster::{Ahead, Command, Counter, ELECTION_TIMEOUT, Probe};
use test_support::{free_address, free_members};

use crate::teardown::shut_down_all;

/// A test that hangs fails after this time. No test depends on its value.
const HANG_GUARD: Duration = Duration::from_secs(120);

/// Creates the transport that belongs to a runtime.
type Listen = Box<dyn Fn(TcpOptions) -> Arc<dyn Transport>>;
type Connect = Box<dyn Fn(Cluster) -> Arc<dyn Connector>>;

/// A runtime with its transport and its connector.
struct Ground {
    runtime: Arc<dyn Runtime>,
    listen: Listen,
    connect: Connect,
    _tokio: Option<tokio::runtime::Runtime>,
}

fn threads() -> Ground {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let listening = Arc::clone(&runtime);
    let connecting = Arc::clone(&runtime);
    Ground {
        runtime,
        listen: Box::new(move |options| {
            TcpTransport::bind(options, Arc::clone(&listening)).expect("a free port")
        }),
        connect: Box::new(move |cluster| {
            TcpConnector::new(cluster, None, TcpLimits::default(), Arc::clone(&connecting))
        }),
        _tokio: None,
    }
}

fn tokio() -> Ground {
    use raft_rsm::runtime::TokioRuntime;
    use raft_rsm::transport::{TokioConnector, TokioTransport};

    let tokio = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a tokio runtime");
    let runtime = Arc::new(TokioRuntime::new(tokio.handle().clone()));
    let listening = Arc::clone(&runtime);
    let connecting = Arc::clone(&runtime);
    Ground {
        runtime,
        listen: Box::new(move |options| {
            TokioTransport::bind(options, Arc::clone(&listening)).expect("a free port")
        }),
        connect: Box::new(move |cluster| {
            TokioConnector::new(cluster, None, TcpLimits::default(), Arc::clone(&connecting))
        }),
        _tokio: Some(tokio),
    }
}

/// Three nodes with their data directories.
struct Nodes {
    ground: Ground,
    /// The clock of all nodes. Their transports use the clock of the runtime instead.
    clock: Arc<Ahead>,
    cluster: Cluster,
    dir: TempDir,
    /// The number of times that each node was replaced by another machine.
    replaced: BTreeMap<NodeId, usize>,
    running: BTreeMap<NodeId, (Raft<Counter>, Arc<Probe>)>,
    change: fn(&mut Options),
}

impl Nodes {
    fn start(ground: Ground, change: fn(&mut Options)) -> Nodes {
        let cluster = free_addresses();
        let dir = tempfile::tempdir().expect("a directory");
        let clock = Arc::new(Ahead::new(Arc::clone(&ground.runtime)));
        let running = BTreeMap::new();
        let replaced = BTreeMap::new();
        let mut nodes = Nodes { ground, clock, cluster, dir, replaced, running, change };
        nodes.run_all(Begin::Anew);
        nodes
    }

    fn run_all(&mut self, begin: Begin) {
        for id in 1..=3 {
            self.run(NodeId(id), begin);
        }
        self.leader();
    }

    fn dir(&self, id: NodeId) -> PathBuf {
        let machine = self.replaced.get(&id).copied().unwrap_or_default();
        self.dir.path().join(format!("{id}.{machine}"))
    }

    fn run(&mut self, id: NodeId, begin: Begin) {
        let peers = self.cluster.clone();
        let members = self.cluster.configuration();
        self.run_as(id, peers, members, begin);
    }

    /// Starts a node with an empty directory, which knows no other node. Returns the member that a
    /// configuration must contain to let this node join.
    fn run_empty(&mut self, id: NodeId) -> Member {
        let address = free_address();
        let alone: Cluster = format!("{id}={address}").parse().expect("a cluster");
        self.run_as(id, alone, Configuration::default(), Begin::Anew);
        let incarnation = self.running[&id].0.status().incarnation;
        Member::of_incarnation(id, incarnation, address)
    }

    /// Starts another machine with an empty directory and the same node id, while the old machine
    /// keeps running. Returns the old machine, and the new one as a member.
    fn run_beside(&mut self, id: NodeId) -> (Raft<Counter>, Member) {
        let (old, _) = self.running.remove(&id).expect("it runs");
        *self.replaced.entry(id).or_default() += 1;
        (old, self.run_empty(id))
    }

    fn run_as(&mut self, id: NodeId, peers: Cluster, members: Configuration, begin: Begin) {
        let runtime = Arc::clone(&self.clock) as Arc<dyn Runtime>;
        let options = FileStorageOptions::new(self.dir(id), self.cluster.default_id(), id);
        let fs = Arc::new(StdFileSystem);
        let storage = match begin {
            Begin::Anew => {
                block_on(FileStorage::create(options, members, fs, Arc::clone(&runtime)))
            }
            Begin::Join => {
                let nobody = Configuration::default();
                block_on(FileStorage::create(options, nobody, fs, Arc::clone(&runtime)))
            }
            Begin::Again => block_on(FileStorage::open(options, fs, Arc::clone(&runtime))),
        };
        let storage = storage.expect("a sound directory");
        let listen = TcpOptions::of_cluster(storage.identity(), peers);
        let transport = (self.ground.listen)(listen.expect("a member"));
        let mut options = Options::new(id);
        options.core.election_timeout = ELECTION_TIMEOUT;
        (self.change)(&mut options);
        let probe = Arc::new(Probe::default());
        let machine = Counter::with(Arc::clone(&probe));
        let raft = block_on(Raft::start(options, machine, Arc::new(storage), transport, runtime));
        self.running.insert(id, (raft.expect("it starts"), probe));
    }

    fn stop(&mut self, id: NodeId) {
        let (raft, _) = self.running.remove(&id).expect("it runs");
        block_on(raft.shutdown());
    }

    /// Stops all nodes at the same time. A leader that shuts down waits up to an election timeout
    /// for a new leader. If the nodes were stopped one after the other, there could be several such
    /// waits.
    fn stop_all(&mut self) {
        let stopped = self.running.values().map(|(raft, _)| raft.shutdown());
        block_on(join_all(stopped));
        self.running.clear();
    }

    fn client(&self) -> Client<Counter> {
        let mut options = ClientOptions::default();
        options.deadline = HANG_GUARD;
        let connector = (self.ground.connect)(self.cluster.clone());
        Client::new(connector, Arc::clone(&self.ground.runtime), options)
    }

    fn eventually(&self, what: &str, done: impl Fn() -> bool) {
        let began = self.ground.runtime.now();
        while !done() {
            let late = self.ground.runtime.now().saturating_sub(began) > HANG_GUARD;
            let nodes: Vec<_> = self.running.values().map(|(raft, _)| raft.status()).collect();
            assert!(!late, "no {what} in time: {nodes:#?}");
            block_on(self.ground.runtime.sleep(Duration::from_millis(5)));
        }
    }

    fn all_show(&self, value: u64) {
        for (_, probe) in self.running.values() {
            self.eventually("the value", || probe.seen.lock().unwrap().value == value);
        }
    }

    fn leader(&self) -> NodeId {
        let leader = || self.running.values().find_map(|(raft, _)| raft.status().leader);
        let runs = |id: NodeId| self.running.contains_key(&id);
        self.eventually("leader", || {
            if self.running.values().all(|(raft, _)| raft.status().role == Role::Follower) {
                // Followers campaign only after an election timeout, so the clock is put ahead.
                self.clock.put_ahead(ELECTION_TIMEOUT / 8);
            }
            leader().is_some_and(runs)
        });
        leader().expect("just seen")
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        shut_down_all(self.running.values().map(|(raft, _)| raft));
    }
}

fn free_addresses() -> Cluster {
    free_members(3).parse().expect("a cluster")
}

fn commands_survive_restarts_of_leader_and_cluster(ground: Ground) {
    let mut nodes = Nodes::start(ground, |_| ());
    let client = nodes.client();
    for n in 1..=50 {
        assert_eq!(block_on(client.propose(&Command::Inc)), Ok(n));
    }
    let leader = nodes.leader();
    nodes.stop(leader);
    let answered = block_on(client.propose_until_answered(&Command::Inc)).expect("answered");
    assert!((51..=52).contains(&answered.response), "{answered:?}");
    nodes.run(leader, Begin::Again);
    nodes.all_show(answered.response);
    nodes.stop_all();
    nodes.run_all(Begin::Again);
    let value = block_on(client.query(&())).expect("answered");
    assert_eq!(value, answered.response);
    nodes.all_show(value);
}

fn lagging_node_receives_a_snapshot_over_tcp(ground: Ground) {
    let mut nodes = Nodes::start(ground, |options| {
        options.snapshot_log_bytes = 100_000;
        options.snapshot_chunk_bytes = 10_000;
        options.core.limits.kept_entries_max = 10;
    });
    let client = nodes.client();
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(1));
    let leader = nodes.leader();
    let victim = *nodes.running.keys().find(|id| **id != leader).expect("three nodes");
    nodes.stop(victim);
    for n in 0..100_u32 {
        let padding = Vec::from_iter((0..20_000).map(|i| (i + n).to_le_bytes()[0]));
        block_on(client.propose(&Command::Pad(padding.into()))).expect("applied");
    }
    for (raft, _) in nodes.running.values() {
        nodes.eventually("short log", || raft.status().log_bytes < 800_000);
        assert!(raft.status().snapshot.is_some());
    }
    nodes.run(victim, Begin::Again);
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(2));
    nodes.all_show(2);
    assert!(nodes.running[&victim].1.seen.lock().unwrap().restores >= 1);
    nodes.stop(victim);
    nodes.run(victim, Begin::Again);
    nodes.all_show(2);
}

/// The new node starts with an empty directory and knows no other node. The leader finds it by its
/// address in the configuration.
fn a_node_joins_and_another_one_leaves(ground: Ground) {
    let mut nodes = Nodes::start(ground, |options| {
        options.snapshot_log_bytes = 20_000;
        options.core.limits.kept_entries_max = 10;
    });
    let client = nodes.client();
    block_on(client.propose(&Command::Pad(vec![7; 50_000].into()))).expect("applied");
    for n in 1..=20 {
        assert_eq!(block_on(client.propose(&Command::Inc)), Ok(n));
    }
    for (raft, _) in nodes.running.values() {
        block_on(raft.snapshot()).expect("taken");
    }
    let id = NodeId(4);
    let leader = nodes.leader();
    let joins = nodes.run_empty(id);
    let change = MembershipChange::AddVoter(joins);
    let joined = block_on(client.change_membership(&change, HANG_GUARD)).expect("joined");
    assert!(joined.is_voter(id));
    nodes.all_show(20);
    assert!(nodes.running[&id].1.seen.lock().unwrap().restores >= 1);
    // One node leaves and another one stops, so the cluster needs the new node.
    let [leaves, dies] =
        [1, 2, 3].map(NodeId).into_iter().filter(|other| *other != leader).collect::<Vec<_>>()[..]
    else {
        panic!("three nodes")
    };
    let change = MembershipChange::Remove(leaves);
    let left = block_on(client.change_membership(&change, HANG_GUARD)).expect("left");
    assert!(!left.contains(leaves));
    nodes.stop(leaves);
    nodes.stop(dies);
    let answered = block_on(client.propose_until_answered(&Command::Inc)).expect("applied");
    nodes.all_show(answered.response);
    // After a restart with its own data, the node is still a member.
    nodes.stop(id);
    let address = joined.member(id).expect("a member").address.clone();
    let alone = format!("{id}={address}").parse().expect("a cluster");
    nodes.run_as(id, alone, Configuration::default(), Begin::Again);
    nodes.all_show(answered.response);
}

/// An operator replaced the machine of a node, but the old machine keeps running.
fn replaced_machine_does_not_block_its_successor(ground: Ground) {
    let mut nodes = Nodes::start(ground, |_| ());
    let client = nodes.client();
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(1));
    nodes.all_show(1);
    let leader = nodes.leader();
    let [replaced, dies] =
        [1, 2, 3].map(NodeId).into_iter().filter(|other| *other != leader).collect::<Vec<_>>()[..]
    else {
        panic!("three nodes")
    };
    let (old, new) = nodes.run_beside(replaced);
    let change = MembershipChange::AddVoter(new.clone());
    let changed = block_on(client.change_membership(&change, HANG_GUARD)).expect("admitted");
    assert_eq!(changed.member(replaced), Some(&new));
    // After this stop, there is no majority without the new machine.
    nodes.stop(dies);
    let answered = block_on(client.propose_until_answered(&Command::Inc)).expect("applied");
    nodes.all_show(answered.response);
    assert!(old.status().running);
    block_on(old.shutdown());
}

macro_rules! on_both_grounds {
    ($($name:ident)*) => {
        mod on_threads {
            $(#[test] fn $name() {
                super::$name(super::threads());
            })*
        }
        mod on_tokio {
            $(#[test] fn $name() {
                super::$name(super::tokio());
            })*
        }
    };
}

on_both_grounds! {
    commands_survive_restarts_of_leader_and_cluster
    lagging_node_receives_a_snapshot_over_tcp
    a_node_joins_and_another_one_leaves
    replaced_machine_does_not_block_its_successor
}

#[test]
fn serve_creates_a_replica_once_and_reopens_it() {
    let mut cluster: Cluster = {
        let all = free_addresses();
        format!("1={}", all.address(NodeId(1)).expect("a member")).parse().expect("a cluster")
    };
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().join("node");
    let id = NodeId(1);
    let machine = Counter::default;

    let absent = block_on(serve(&cluster, id, &dir, Begin::Again, machine())).unwrap_err();
    assert!(matches!(absent, ServeError::Storage(_)), "{absent}");
    let stranger = block_on(serve(&cluster, NodeId(9), &dir, Begin::Anew, machine())).unwrap_err();
    assert!(matches!(stranger, ServeError::NotAMember { .. }), "{stranger}");

    for (n, begin) in (1..).zip([Begin::Anew, Begin::Again, Begin::Again]) {
        let raft = block_on(serve(&cluster, id, &dir, begin, machine())).expect("served");
        let client = connect::<Counter>(&cluster);
        assert_eq!(block_on(client.propose(&Command::Inc)), Ok(n));
        let twice = block_on(serve(&cluster, id, &dir, Begin::Again, machine())).unwrap_err();
        assert!(matches!(twice, ServeError::Storage(_)), "{twice}");
        block_on(raft.shutdown());
        // The next start uses another address and a member list with more nodes. It must succeed
        // all the same.
        cluster = free_addresses();
    }
    let anew = block_on(serve(&cluster, id, &dir, Begin::Anew, machine())).unwrap_err();
    assert!(matches!(anew, ServeError::Storage(_)), "{anew}");
}

#[test]
fn joining_replica_can_be_served_again_after_it_joined() {
    let both = free_addresses();
    let [first, second] = [1, 2].map(|id| (NodeId(id), both.address(NodeId(id)).expect("there")));
    let alone: Cluster = format!("1={}", first.1).parse().expect("a cluster");
    let dir = tempfile::tempdir().expect("a directory");
    let dirs = [1, 2].map(|id: u64| dir.path().join(id.to_string()));
    let run = |cluster: &Cluster, id: u64, begin| {
        let dir = &dirs[usize::try_from(id).expect("small") - 1];
        block_on(serve(cluster, NodeId(id), dir, begin, Counter::default()))
    };
    let clock = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
    let early = ServeOptions::new(&both, NodeId(2), &dirs[1], Begin::Join).runtime(clock.clone());
    let lonely = clock.in_steps_of(ELECTION_TIMEOUT, early.serve(Counter::default())).unwrap_err();
    assert!(matches!(lonely, ServeError::Join(JoinError::NoAnswer { .. })), "{lonely}");
    assert!(!dirs[1].exists());

    let leader = run(&alone, 1, Begin::Anew).expect("served");
    let client = connect::<Counter>(&alone);
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(1));
    let joins = run(&both, 2, Begin::Join).expect("served");
    assert_eq!(joins.status().configuration, Configuration::default());
    let member = Member::of_incarnation(second.0, joins.status().incarnation, second.1);
    let change = MembershipChange::AddVoter(member);
    let members = block_on(leader.change_membership(change)).expect("it is let in");
    assert_eq!(members.voters().len(), 2);
    block_on(joins.shutdown());
    // The next command needs the joined node: without it, there is no majority.
    let joined = run(&both, 2, Begin::Again).expect("served again");
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(2));
    assert_eq!(joined.status().configuration.voters().len(), 2);
    block_on(joined.shutdown());
    block_on(leader.shutdown());
}

/// The operator names only the id and the address of the node. Without the node's incarnation, the
/// change would succeed and change nothing: the cluster would still count on the lost disk.
#[test]
fn node_with_a_lost_disk_is_added_by_its_address() {
    let cluster = free_addresses();
    let dir = tempfile::tempdir().expect("a directory");
    let data = |id: u64| dir.path().join(id.to_string());
    let run = |id, begin| {
        block_on(serve(&cluster, NodeId(id), data(id), begin, Counter::default())).expect("served")
    };
    let nodes = [1, 2, 3].map(|id| run(id, Begin::Anew));
    let client = connect::<Counter>(&cluster);
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(1));
    let [first, second, third] = nodes;
    block_on(third.shutdown());
    std::fs::remove_dir_all(data(3)).expect("removed");
    let third = run(3, Begin::Join);
    let member = Member::new(NodeId(3), cluster.address(NodeId(3)).expect("a member"));
    let change = MembershipChange::AddVoter(member);
    let members = block_on(client.change_membership(&change, HANG_GUARD)).expect("added");
    let added = members.member(NodeId(3)).expect("a member");
    assert_eq!(added.incarnation, Some(third.status().incarnation));
    // The next command needs the node, because another one is gone.
    block_on(second.shutdown());
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(2));
    block_on(first.shutdown());
    block_on(third.shutdown());
}

/// The node runs again on another machine. The request goes to the leader's own handle, which
/// cannot ask the machine for its incarnation first.
#[test]
fn leader_replaces_a_lost_disk_by_the_new_address() {
    const THREE: NodeId = NodeId(3);
    let cluster = free_addresses();
    let dir = tempfile::tempdir().expect("a directory");
    let run = |cluster: &Cluster, id, name: &str, begin| {
        let data = dir.path().join(name);
        block_on(serve(cluster, NodeId(id), data, begin, Counter::default())).expect("served")
    };
    let [one, two, lost] = [1, 2, 3].map(|id| run(&cluster, id, &id.to_string(), Begin::Anew));
    let client = connect::<Counter>(&cluster);
    assert_eq!(block_on(client.propose(&Command::Inc)), Ok(1));
    // The addresses of the running nodes are not free, so the new address differs from them.
    let elsewhere = free_addresses().address(THREE).expect("a member").to_owned();
    let before = cluster.address(THREE).expect("a member");
    let moved: Cluster = cluster.to_string().replace(before, &elsewhere).parse().expect("three");
    block_on(lost.shutdown());
    let three = run(&moved, 3, "new machine", Begin::Join);
    assert_eq!(block_on(client.query(&())), Ok(1), "there is a leader again");
    let leads = |raft: &&Raft<Counter>| raft.status().role == Role::Leader;
    let leader = [&one, &two].into_iter().find(leads).expect("a leader");
    let change = MembershipChange::AddVoter(Member::new(THREE, &*elsewhere));
    let members = block_on(leader.change_membership(change)).expect("added");
    let added = Member::of_incarnation(THREE, three.status().incarnation, elsewhere);
    assert_eq!(members.member(THREE), Some(&added));
    for raft in [one, two, three] {
        block_on(raft.shutdown());
    }
}
