//! The settings of a site, and the steps that do not depend on its state machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::{mem, thread};

use futures::future::{join, join_all};
use raft_rsm::host::{Host, HostClient, HostOptions};
use raft_rsm::raft_core::Configuration;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{MemoryStorage, RedbStorage};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{
    Begin, Client, Cluster, ConnectOptions, NodeId, Options, Raft, Runtime, ServeError,
    ServeOptions, StateMachine, Storage, Transport, block_on,
};
use tempfile::TempDir;
use test_support::{TIME_LIMIT, free_members};

use super::{CLUSTER, Elections, GROUP, Kind, connect_options, limits, node_ids};

/// Changes the options of the node or the host with this id.
type Change<T> = Arc<dyn Fn(u64, T) -> T + Send + Sync>;

/// The arguments of `Raft::start`, without the state machine.
type StartArguments = (Options, Arc<dyn Storage>, Arc<dyn Transport>, Arc<dyn Runtime>);

#[derive(Clone)]
pub(super) struct Setup {
    pub(super) kind: Kind,
    pub(super) list: Cluster,
    pub(super) elections: Elections,
    /// The hosts on which the site has created [`GROUP`].
    pub(super) group_hosts: Vec<u64>,
    pub(super) change_options: Arc<dyn Fn(&mut Options) + Send + Sync>,
    pub(super) change_node: Change<ServeOptions>,
    pub(super) change_host: Change<HostOptions>,
    pub(super) change_client: Arc<dyn Fn(ConnectOptions) -> ConnectOptions + Send + Sync>,
    /// Is present only for [`Kind::Memory`].
    memory: Option<Memory>,
    dir: Arc<TempDir>,
}

#[derive(Clone)]
struct Memory {
    storages: BTreeMap<u64, Arc<MemoryStorage>>,
    network: Arc<MemoryNetwork>,
    runtime: Arc<dyn Runtime>,
}

impl Memory {
    fn new() -> Memory {
        let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
        let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
        Memory { storages: BTreeMap::new(), network: Arc::new(network), runtime }
    }
}

impl Setup {
    pub(super) fn new(kind: Kind, count: usize) -> Setup {
        Setup {
            kind,
            list: free_members(count).parse().unwrap(),
            elections: Elections::Normal,
            group_hosts: Vec::new(),
            change_options: Arc::new(|_| ()),
            change_node: Arc::new(|_, options| options),
            change_host: Arc::new(|_, options| options),
            change_client: Arc::new(|options| options),
            memory: (kind == Kind::Memory).then(Memory::new),
            dir: Arc::new(tempfile::tempdir().unwrap()),
        }
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.list.addresses().map(|(id, _)| id.0).collect()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn options(&self) -> impl Fn(&mut Options) + Send + Sync + use<> {
        let change = Arc::clone(&self.change_options);
        let elections = self.elections;
        move |options| {
            limits::extend(options);
            let usual_timeout =
                mem::replace(&mut options.core.election_timeout, limits::ELECTION_TIMEOUT);
            change(options);
            let core = &mut options.core;
            match elections {
                Elections::Normal => {}
                Elections::OnlyBy(id) if id == core.id.0 => {
                    core.check_quorum = false;
                    core.election_timeout = usual_timeout;
                }
                Elections::OnlyBy(_) | Elections::Never => core.election_timeout = TIME_LIMIT,
            }
        }
    }

    /// Without `begin`, the node starts automatically.
    pub(super) fn serve_options(&self, id: u64, begin: Option<Begin>) -> ServeOptions {
        let dir = self.path(&id.to_string());
        let options = match begin {
            Some(begin) => ServeOptions::new(&self.list, NodeId(id), dir, begin),
            None => ServeOptions::auto(&self.list, NodeId(id), dir),
        };
        self.with_settings(id, options)
    }

    pub(super) fn with_settings(&self, id: u64, mut options: ServeOptions) -> ServeOptions {
        if self.kind == Kind::OwnStorage {
            options = options.own_storage(RedbStorage::factory());
        }
        (self.change_node)(id, options.limits(limits::extend_tcp).options(self.options()))
    }

    pub(super) fn host_options(&self, id: u64) -> HostOptions {
        let change = self.options();
        let options = HostOptions::new(CLUSTER, &self.list, NodeId(id), self.path(&id.to_string()))
            .limits(limits::extend_tcp)
            .options(move |_, options| change(options));
        (self.change_host)(id, options)
    }

    pub(super) fn in_memory(&mut self, id: u64) -> StartArguments {
        let mut options = Options::new(NodeId(id));
        self.options()(&mut options);
        let voters = Configuration::new(node_ids(&self.ids()), []);
        let memory = self.memory.as_mut().unwrap();
        let storage = Arc::new(match memory.storages.get(&id) {
            Some(earlier) => earlier.reopen(),
            None => MemoryStorage::new(voters),
        });
        memory.storages.insert(id, Arc::clone(&storage));
        (options, storage, memory.network.transport(NodeId(id)), Arc::clone(&memory.runtime))
    }

    pub(super) fn connect_options(&self) -> ConnectOptions {
        let cluster = (self.kind == Kind::Hosts).then_some(CLUSTER);
        (self.change_client)(connect_options(&self.list).cluster_id(cluster))
    }

    pub(super) fn clients<M: StateMachine>(&self) -> (Client<M>, HostClient) {
        let options = self.connect_options();
        let of_hosts = options.connect_hosts();
        let client = match &self.memory {
            Some(Memory { network, runtime, .. }) => {
                Client::new(network.connector(), Arc::clone(runtime), limits::patient_client())
            }
            None if self.kind == Kind::Hosts => of_hosts.group(GROUP),
            None => options.connect(),
        };
        (client, of_hosts)
    }
}

pub(super) fn serve_host(options: HostOptions) -> Result<Host, ServeError> {
    block_on(options.serve())
}

/// Nodes and hosts that are about to stop.
#[derive(Default)]
pub(super) struct Running {
    nodes: Vec<Raft<()>>,
    hosts: Vec<Host>,
}

impl Running {
    /// A host stops its replica by itself.
    pub(super) fn add(&mut self, replica: Option<Raft<()>>, host: Option<Host>) {
        match host {
            Some(host) => self.hosts.push(host),
            None => self.nodes.extend(replica),
        }
    }

    pub(super) fn shut_down(self) {
        let nodes = join_all(self.nodes.iter().map(Raft::shutdown));
        let hosts = join_all(self.hosts.iter().map(Host::shutdown));
        block_on(join(nodes, hosts));
    }

    pub(super) fn shut_down_in_background(self) {
        thread::spawn(move || self.shut_down());
    }
}
