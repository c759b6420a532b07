//! Three replicas on real sockets and files: either single nodes, or one group on three hosts.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::host::{GroupId, Host, HostClient, HostOptions};
use raft_rsm::{
    Client, Cluster, ClusterId, ConnectOptions, NodeId, Options, Raft, ServeOptions, StateMachine,
    block_on, with_causes,
};
use test_support::{eventually, free_members};

use crate::teardown::shut_down_all;

const CLUSTER: ClusterId = ClusterId(7);
const GROUP: GroupId = GroupId(1);
pub(super) const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// This host has no replica at first.
const SPARE_HOST: NodeId = NodeId(4);

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Kind {
    Nodes,
    Hosts,
}

/// Returns the machine for a node or a host.
type Make<M> = Arc<dyn Fn(NodeId) -> M + Send + Sync>;

pub(super) struct Site<M: StateMachine> {
    pub(super) client: Client<M>,
    pub(super) replicas: BTreeMap<NodeId, Raft<M>>,
    pub(super) hosts: BTreeMap<NodeId, Host>,
    pub(super) of_hosts: HostClient,
    make: Make<M>,
    kind: Kind,
    list: Cluster,
    dir: tempfile::TempDir,
}

impl<M: StateMachine + Default> Site<M> {
    pub(super) fn new(kind: Kind) -> Site<M> {
        Site::with(kind, |_| {})
    }

    pub(super) fn with(kind: Kind, change: fn(&mut Options)) -> Site<M> {
        Site::of(kind, change, Arc::new(|_| M::default()))
    }
}

impl<M: StateMachine> Site<M> {
    pub(super) fn of(kind: Kind, change: fn(&mut Options), make: Make<M>) -> Site<M> {
        let list: Cluster = free_members(if kind == Kind::Hosts { 4 } else { 3 }).parse().unwrap();
        let connect = || {
            let options = ConnectOptions::new(&list).deadline(Duration::from_secs(60));
            options.call_timeout(Duration::from_secs(60))
        };
        let of_hosts = connect().cluster_id(CLUSTER).connect_hosts();
        let client = if kind == Kind::Hosts { of_hosts.group(GROUP) } else { connect().connect() };
        let mut site = Site {
            client,
            replicas: BTreeMap::new(),
            hosts: BTreeMap::new(),
            of_hosts,
            make,
            kind,
            list,
            dir: tempfile::tempdir().unwrap(),
        };
        IDS.into_iter().for_each(|id| site.launch(id, change).unwrap());
        if kind == Kind::Hosts {
            site.launch(SPARE_HOST, change).unwrap();
            block_on(site.of_hosts.create::<M>(GROUP, &IDS)).unwrap();
        }
        IDS.into_iter().for_each(|id| site.find_replica(id).unwrap());
        site.leader();
        site
    }

    /// Stops the node or the host, and starts it with other options.
    pub(super) fn restart(&mut self, id: NodeId, change: fn(&mut Options)) {
        self.try_restart(id, change).unwrap();
    }

    /// Returns why the replica has not started.
    pub(super) fn try_restart(
        &mut self,
        id: NodeId,
        change: fn(&mut Options),
    ) -> Result<(), String> {
        self.stop(id);
        self.launch(id, change)?;
        self.find_replica(id)
    }

    /// Stops the node or the host, and deletes its data.
    pub(super) fn wipe(&mut self, id: NodeId) {
        self.stop(id);
        std::fs::remove_dir_all(self.dir.path().join(id.to_string())).unwrap();
    }

    fn stop(&mut self, id: NodeId) {
        if let Some(raft) = self.replicas.remove(&id) {
            block_on(raft.shutdown());
        }
        if let Some(host) = self.hosts.remove(&id) {
            block_on(host.shutdown());
        }
    }

    fn launch(&mut self, id: NodeId, change: fn(&mut Options)) -> Result<(), String> {
        let dir = self.dir.path().join(id.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let make = Arc::clone(&self.make);
        if self.kind == Kind::Hosts {
            let options = HostOptions::new(CLUSTER, &self.list, id, dir).machine(move |_| make(id));
            let options = options.options(move |_, options| change(options));
            self.hosts.insert(id, block_on(options.serve()).unwrap());
        } else {
            let options = ServeOptions::auto(&self.list, id, dir).options(change);
            let served = catch_unwind(AssertUnwindSafe(|| block_on(options.serve(make(id)))));
            let served = served.map_err(|_| "the start has panicked")?;
            self.replicas.insert(id, served.map_err(|error| with_causes(&error))?);
        }
        Ok(())
    }

    fn find_replica(&mut self, id: NodeId) -> Result<(), String> {
        if let Some(host) = self.hosts.get(&id) {
            let found = eventually("the start of a replica", || match host.group(GROUP) {
                Ok(raft) => Some(Ok(raft)),
                Err(error) => Some(error.to_string()).filter(|it| it.contains("panicked")).map(Err),
            });
            self.replicas.insert(id, found?);
        }
        Ok(())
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
        shut_down_all(self.replicas.values());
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
