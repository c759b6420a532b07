//! Real replicas in the process of the test, which start as users start them.
//!
//! | file | job |
//! |---|---|
//! | `kind.rs` | the kinds of sites, and a macro that runs a test on each kind |
//! | `limits.rs` | time limits that no slow machine reaches |
//! | `setup.rs` | the settings of a site; it is not generic, so it is compiled only once |
//! | `stable.rs` | founds a cluster in which no election timeout ends |
//! | `waits.rs` | waits for the states of replicas |

mod kind;
mod limits;
mod setup;
mod stable;
mod waits;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rsm::host::{GroupId, Host, HostClient, HostOptions};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::{
    Begin, Client, Cluster, ClusterId, ConnectOptions, NodeId, Options, Raft, ServeError,
    ServeOptions, StateMachine, block_on,
};
use test_support::eventually;

pub use self::kind::{Elections, Kind};
pub use self::limits::{connect_options, patient, patient_client, patient_limits};
use self::setup::Setup;

/// The cluster of all hosts.
pub const CLUSTER: ClusterId = ClusterId(7);

/// The group that [`Site::found`] creates on hosts.
pub const GROUP: GroupId = GroupId(1);

/// Nodes or hosts with real files and sockets. Dropping a site stops them, and deletes their files.
///
/// No slow machine reaches the time limits of a site and of its clients. The exception is the election
/// timeout of two seconds, so a test must expect an election at any time, unless it uses [`Site::found_stable`].
///
/// A method `set_…` replaces its earlier value, and applies to the next starts.
pub struct Site<M: StateMachine> {
    /// The replicas that were started, by the id of their node or host. On hosts, they belong to [`GROUP`].
    pub nodes: BTreeMap<u64, Raft<M>>,
    pub hosts: BTreeMap<u64, Host>,
    /// A client of the nodes, or of [`GROUP`].
    pub client: Client<M>,
    pub host_client: HostClient,
    make: Arc<dyn Fn(u64) -> M + Send + Sync>,
    /// The number of calls of [`Site::propose_at`].
    proposed: AtomicU64,
    setup: Setup,
}

impl<M: StateMachine + Default> Site<M> {
    /// Returns a site whose `count` replicas run: see [`Site::found`].
    pub fn new(kind: Kind, count: usize) -> Site<M> {
        let mut site = Site::stopped(kind, count, |_| M::default());
        site.found(&site.ids());
        site
    }

    /// Returns a site whose `count` replicas run: see [`Site::found_stable`].
    pub fn stable(kind: Kind, count: usize) -> Site<M> {
        let mut site = Site::stopped(kind, count, |_| M::default());
        site.found_stable(&site.ids());
        site
    }
}

impl<M: StateMachine> Site<M> {
    /// Lists the ids 1 to `count` with free addresses, and starts nothing. `make` gets such an id.
    pub fn stopped(
        kind: Kind,
        count: usize,
        make: impl Fn(u64) -> M + Send + Sync + 'static,
    ) -> Site<M> {
        Site::with_setup(Setup::new(kind, count), Arc::new(make))
    }

    /// Returns a stopped site with the same addresses, directories and settings, for another program.
    pub fn for_program<N: StateMachine>(
        &self,
        make: impl Fn(u64) -> N + Send + Sync + 'static,
    ) -> Site<N> {
        Site::with_setup(self.setup.clone(), Arc::new(make))
    }

    fn with_setup(setup: Setup, make: Arc<dyn Fn(u64) -> M + Send + Sync>) -> Site<M> {
        let (client, host_client) = setup.clients();
        Site {
            nodes: BTreeMap::new(),
            hosts: BTreeMap::new(),
            client,
            host_client,
            make,
            proposed: AtomicU64::new(0),
            setup,
        }
    }

    pub fn kind(&self) -> Kind {
        self.setup.kind
    }

    /// Returns the list of members that the nodes, hosts and clients get.
    pub fn list(&self) -> &Cluster {
        &self.setup.list
    }

    pub fn ids(&self) -> Vec<u64> {
        self.setup.ids()
    }

    pub fn address(&self, id: u64) -> &str {
        self.setup.list.address(NodeId(id)).unwrap()
    }

    /// Returns a path in the site's temporary directory. An id gives the directory of that node or host.
    pub fn path(&self, name: impl ToString) -> PathBuf {
        self.setup.path(&name.to_string())
    }

    /// Also replaces the site's clients.
    pub fn set_list(&mut self, list: Cluster) -> &mut Self {
        self.setup.list = list;
        (self.client, self.host_client) = self.setup.clients();
        self
    }

    pub fn set_machine(&mut self, make: impl Fn(u64) -> M + Send + Sync + 'static) -> &mut Self {
        self.make = Arc::new(make);
        self
    }

    pub fn set_elections(&mut self, elections: Elections) -> &mut Self {
        self.setup.elections = elections;
        self
    }

    /// Changes the options of each replica, on any kind of site. `options.core.id` names the replica.
    pub fn set_options(
        &mut self,
        change: impl Fn(&mut Options) + Send + Sync + 'static,
    ) -> &mut Self {
        self.setup.change_options = Arc::new(change);
        self
    }

    /// Gives each node its TLS, streams, runtime or other settings. `change` gets the id of the node.
    pub fn set_serve_options(
        &mut self,
        change: impl Fn(u64, ServeOptions) -> ServeOptions + Send + Sync + 'static,
    ) -> &mut Self {
        self.setup.change_node = Arc::new(change);
        self
    }

    /// Like [`Site::set_serve_options`], for hosts.
    pub fn set_host_options(
        &mut self,
        change: impl Fn(u64, HostOptions) -> HostOptions + Send + Sync + 'static,
    ) -> &mut Self {
        self.setup.change_host = Arc::new(change);
        self
    }

    /// Like [`Site::set_serve_options`], for clients. Also replaces the site's clients.
    pub fn set_connect_options(
        &mut self,
        change: impl Fn(ConnectOptions) -> ConnectOptions + Send + Sync + 'static,
    ) -> &mut Self {
        self.setup.change_client = Arc::new(change);
        (self.client, self.host_client) = self.setup.clients();
        self
    }

    /// Returns the options for an automatic start of a node, with the site's settings.
    pub fn serve_options(&self, id: u64) -> ServeOptions {
        self.setup.serve_options(id, None)
    }

    pub fn begin_options(&self, id: u64, begin: Begin) -> ServeOptions {
        self.setup.serve_options(id, Some(begin))
    }

    /// Adds the site's settings to the options of a node that has another list or another directory.
    pub fn with_settings(&self, id: u64, options: ServeOptions) -> ServeOptions {
        self.setup.with_settings(id, options)
    }

    /// Returns the options of a host, with the site's settings and its machine.
    pub fn host_options(&self, id: u64) -> HostOptions {
        let make = Arc::clone(&self.make);
        self.setup.host_options(id).machine(move |_| make(id))
    }

    pub fn connect_options(&self) -> ConnectOptions {
        self.setup.connect_options()
    }

    /// Starts these replicas for the first time. On hosts, it creates [`GROUP`]. Returns when a leader exists, and
    /// each replica knows that the incarnations of all are recorded.
    pub fn found(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.start(*id));
        if self.kind() == Kind::Hosts {
            block_on(self.host_client.create::<M>(GROUP, &node_ids(ids))).unwrap();
            self.setup.group_hosts = ids.to_vec();
            ids.iter().for_each(|id| self.find_replica(*id));
        }
        self.wait_for_voters(ids);
    }

    /// Starts a host, or a node automatically. Creates its directory if that is missing.
    pub fn start(&mut self, id: u64) {
        self.try_start(id).unwrap();
    }

    /// If a host starts but its replica does not, that replica stays out of `nodes`: see [`Site::problem`].
    pub fn try_start(&mut self, id: u64) -> Result<(), ServeError> {
        fs::create_dir_all(self.path(id)).unwrap();
        match self.kind() {
            Kind::Files | Kind::OwnStorage => {
                if self.list().addresses().any(|(_, it)| !it.starts_with("127.")) {
                    // This fails if the node has data.
                    let _ = raft_rsm::init(self.path(id));
                }
                self.serve(id, self.serve_options(id))
            }
            Kind::Hosts => self.serve_host(id, self.host_options(id)),
            Kind::Memory => {
                let (options, storage, transport, runtime) = self.setup.in_memory(id);
                let start = Raft::start(options, (self.make)(id), storage, transport, runtime);
                self.nodes.insert(id, block_on(start)?);
                Ok(())
            }
        }
    }

    /// Starts a node with `begin`.
    pub fn begin(&mut self, id: u64, begin: Begin) {
        self.try_begin(id, begin).unwrap();
    }

    /// Starts a founder of `cluster` without asking other nodes, as [`Begin::storage`] does if none answers.
    pub fn begin_by_hand(&mut self, id: u64, cluster: ClusterId) {
        create_by_hand(&self.path(id), NodeId(id), cluster, self.list());
        self.begin(id, Begin::Again);
    }

    pub fn try_begin(&mut self, id: u64, begin: Begin) -> Result<(), ServeError> {
        self.serve(id, self.begin_options(id, begin))
    }

    /// Starts a node with exactly these options.
    pub fn serve(&mut self, id: u64, options: ServeOptions) -> Result<(), ServeError> {
        self.nodes.insert(id, block_on(options.serve((self.make)(id)))?);
        Ok(())
    }

    /// Starts a host, with a change of its options that applies only to this start.
    pub fn start_host(&mut self, id: u64, change: impl FnOnce(HostOptions) -> HostOptions) {
        fs::create_dir_all(self.path(id)).unwrap();
        self.serve_host(id, change(self.host_options(id))).unwrap();
    }

    fn serve_host(&mut self, id: u64, options: HostOptions) -> Result<(), ServeError> {
        self.hosts.insert(id, setup::serve_host(options)?);
        if self.setup.group_hosts.contains(&id) {
            self.find_replica(id);
        }
        Ok(())
    }

    /// Stops a node or a host, if it runs.
    pub fn stop(&mut self, id: u64) {
        self.stop_together(&[id]);
    }

    /// Stops these nodes or hosts at the same time. One after the other, each leader could wait for a successor.
    pub fn stop_together(&mut self, ids: &[u64]) {
        let mut running = setup::Running::default();
        for id in ids {
            running.add(self.nodes.remove(id).as_ref().map(Raft::erased), self.hosts.remove(id));
        }
        running.shut_down();
    }

    pub fn stop_all(&mut self) {
        self.stop_together(&self.started());
    }

    pub fn restart(&mut self, id: u64) {
        self.stop(id);
        self.start(id);
    }

    /// Stops a node or a host, and deletes its directory.
    pub fn wipe(&mut self, id: u64) {
        assert_ne!(self.kind(), Kind::Memory, "a node in memory cannot join again");
        self.stop(id);
        fs::remove_dir_all(self.path(id)).unwrap();
    }

    /// Proposes a command through this replica, and applies it exactly once, even across elections.
    #[track_caller]
    pub fn propose_at(&self, id: u64, command: &M::Command) -> M::Response
    where
        M::Command: Clone,
    {
        // A site may run on the data of another site, so the names are unique in the process.
        static NAMES: AtomicU64 = AtomicU64::new(0);
        let name = format!("site {}", NAMES.fetch_add(1, Ordering::Relaxed));
        self.proposed.fetch_add(1, Ordering::Relaxed);
        let node = self.nodes[&id].forwarding();
        eventually("a command", || {
            self.assert_runs(id);
            block_on(node.propose_once(name.as_bytes(), command.clone())).ok()
        })
    }

    /// Returns the number of commands that [`Site::propose_at`] has proposed.
    pub fn proposed(&self) -> u64 {
        self.proposed.load(Ordering::Relaxed)
    }

    fn started(&self) -> Vec<u64> {
        self.nodes.keys().chain(self.hosts.keys()).copied().collect()
    }
}

/// Creates the data directory of a founder of `cluster`.
pub fn create_by_hand(dir: &Path, node: NodeId, cluster: ClusterId, list: &Cluster) {
    let options = FileStorageOptions::new(dir, cluster, node);
    let runtime = Arc::new(ThreadRuntime::new());
    block_on(FileStorage::create(options, list.configuration(), Arc::new(StdFileSystem), runtime))
        .unwrap();
}

impl<M: StateMachine> Drop for Site<M> {
    /// A leader with followers waits a whole election timeout for a successor, so its shutdown ends in the
    /// background. It disturbs no other test, because its port stays reserved.
    fn drop(&mut self) {
        let mut leaders = setup::Running::default();
        for id in self.started() {
            let node = self.nodes.get(&id).map(Raft::erased);
            if node.as_ref().is_some_and(waits::has_followers) {
                self.nodes.remove(&id);
                leaders.add(node, self.hosts.remove(&id));
            }
        }
        self.stop_all();
        leaders.shut_down_in_background();
    }
}

pub fn node_ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}
