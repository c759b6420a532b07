//! Three replicas on real sockets and files: either single nodes, or one group on three hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::host::{GroupId, Host, HostOptions};
use raft_rsm::{
    Client, Cluster, ClusterId, ConnectOptions, NodeId, Options, Raft, ServeOptions, StateMachine,
    block_on,
};
use test_support::{eventually, free_members};

const CLUSTER: ClusterId = ClusterId(7);
const GROUP: GroupId = GroupId(1);
pub(super) const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Kind {
    Nodes,
    Hosts,
}

pub(super) struct Site<M: StateMachine> {
    pub(super) client: Client<M>,
    pub(super) replicas: BTreeMap<NodeId, Raft<M>>,
    hosts: BTreeMap<NodeId, Host>,
    kind: Kind,
    list: Cluster,
    dir: tempfile::TempDir,
}

impl<M: StateMachine + Default> Site<M> {
    pub(super) fn new(kind: Kind) -> Site<M> {
        Site::with(kind, |_| {})
    }

    pub(super) fn with(kind: Kind, change: fn(&mut Options)) -> Site<M> {
        let list: Cluster = free_members(3).parse().unwrap();
        let connect = || {
            let options = ConnectOptions::new(&list).deadline(Duration::from_secs(60));
            options.call_timeout(Duration::from_secs(60))
        };
        let of_hosts = connect().cluster_id(CLUSTER).connect_hosts();
        let client = if kind == Kind::Hosts { of_hosts.group(GROUP) } else { connect().connect() };
        let dir = tempfile::tempdir().unwrap();
        let mut site =
            Site { client, replicas: BTreeMap::new(), hosts: BTreeMap::new(), kind, list, dir };
        IDS.into_iter().for_each(|id| site.launch(id, change));
        if kind == Kind::Hosts {
            block_on(of_hosts.create::<M>(GROUP, &IDS)).unwrap();
        }
        IDS.into_iter().for_each(|id| site.find_replica(id));
        site.leader();
        site
    }

    /// Stops the node or the host, and starts it with other options.
    pub(super) fn restart(&mut self, id: NodeId, change: fn(&mut Options)) {
        block_on(self.replicas.remove(&id).unwrap().shutdown());
        if let Some(host) = self.hosts.remove(&id) {
            block_on(host.shutdown());
        }
        self.launch(id, change);
        self.find_replica(id);
    }

    fn launch(&mut self, id: NodeId, change: fn(&mut Options)) {
        let dir = self.dir.path().join(id.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        if self.kind == Kind::Hosts {
            let options = HostOptions::new(CLUSTER, &self.list, id, dir).machine(|_| M::default());
            let options = options.options(move |_, options| change(options));
            self.hosts.insert(id, block_on(options.serve()).unwrap());
        } else {
            let options = ServeOptions::auto(&self.list, id, dir).options(change);
            self.replicas.insert(id, block_on(options.serve(M::default())).unwrap());
        }
    }

    fn find_replica(&mut self, id: NodeId) {
        if let Some(host) = self.hosts.get(&id) {
            self.replicas.insert(id, eventually("a replica", || host.group(GROUP).ok()));
        }
    }

    pub(super) fn leader(&self) -> &Raft<M> {
        eventually("a leader", || self.replicas.values().find(|raft| raft.leadership().is_some()))
    }

    pub(super) fn follower(&self) -> &Raft<M> {
        let leader = self.leader().status().id;
        self.replicas.iter().find(|(id, _)| **id != leader).unwrap().1
    }

    pub(super) fn running(&self) -> usize {
        self.replicas.values().filter(|raft| raft.status().running).count()
    }
}

impl<M: StateMachine> Drop for Site<M> {
    fn drop(&mut self) {
        block_on(join_all(self.hosts.values().map(Host::shutdown)));
        block_on(join_all(self.replicas.values().map(Raft::shutdown)));
    }
}

/// Defines a test on nodes and one on hosts for each function that takes a [`Kind`].
macro_rules! on_both {
    ($($test:ident)*) => {
        mod on_nodes {
            $(#[test] fn $test() { super::$test(super::Kind::Nodes) })*
        }
        mod on_hosts {
            $(#[test] fn $test() { super::$test(super::Kind::Hosts) })*
        }
    };
}

pub(super) use on_both;
