//! Replicas of [`Ledger`] on each kind of storage.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::host::{Host, HostOptions};
use raft_rsm::raft_core::Configuration;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{Inspection, MemoryStorage, RedbStorage};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{
    Cluster, ClusterId, Consistency, NodeId, Options, Raft, ServeOptions, Status, StopReason,
    block_on, with_causes,
};
use test_support::{eventually, free_members};

use super::ledger::{Ledger, Phase, Program};
use crate::hosts::{ONE, connect_options};
use crate::teardown::shut_down_all;

pub(super) const ALL: [u64; 3] = [1, 2, 3];

/// The part of a refusal that names a changed `apply`.
pub(super) const OTHER_RESPONSES: &str = "gives other responses";

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Kind {
    Files,
    Database,
    OwnStorage,
    Memory,
    Hosts,
}

pub(super) struct Site {
    pub(super) nodes: BTreeMap<u64, Raft<Ledger>>,
    /// These two options apply to the next starts.
    pub(super) check_entries: u64,
    pub(super) accept_change: Option<u64>,
    kind: Kind,
    list: Cluster,
    commands: u64,
    hosts: BTreeMap<u64, Host>,
    memories: BTreeMap<u64, Arc<MemoryStorage>>,
    network: MemoryNetwork,
    runtime: Arc<ThreadRuntime>,
    dir: tempfile::TempDir,
}

impl Site {
    /// Returns when all nodes have applied a first command.
    pub(super) fn new(kind: Kind, ids: &[u64], program: Program, check_entries: u64) -> Site {
        let runtime = Arc::new(ThreadRuntime::new());
        let mut site = Site {
            nodes: BTreeMap::new(),
            check_entries,
            accept_change: None,
            kind,
            list: free_members(ids.len()).parse().unwrap(),
            commands: 0,
            hosts: BTreeMap::new(),
            memories: BTreeMap::new(),
            network: MemoryNetwork::new(runtime.clone(), MemoryOptions::default()),
            runtime,
            dir: tempfile::tempdir().unwrap(),
        };
        ids.iter().for_each(|id| site.launch(*id, program));
        if kind == Kind::Hosts {
            let client = connect_options(&site.list).connect_hosts();
            block_on(client.create::<Ledger>(ONE, &ALL.map(NodeId))).unwrap();
        }
        site.find_replicas(ids);
        site.add(1);
        site.all_show(1);
        site
    }

    pub(super) fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    fn options(&self) -> impl Fn(&mut Options) + Send + Sync + use<> {
        let Site { check_entries, accept_change, .. } = *self;
        move |options| {
            options.core.election_timeout = Duration::from_millis(150);
            options.core.heartbeat_interval = Duration::from_millis(30);
            options.core.limits.kept_entries_max = 0;
            options.divergence_check_entries = check_entries;
            options.accept_change = accept_change;
        }
    }

    pub(super) fn serve_options(&self, id: u64) -> ServeOptions {
        ServeOptions::auto(&self.list, NodeId(id), self.path(id)).options(self.options())
    }

    fn launch(&mut self, id: u64, program: Program) {
        fs::create_dir_all(self.path(id)).unwrap();
        let has_database = self.kind == Kind::Database;
        let machine = move || <Ledger>::new(program, Phase::Sold, has_database);
        let serve = |options: ServeOptions| block_on(options.serve(machine())).unwrap();
        let change = self.options();
        let raft = match self.kind {
            Kind::Files | Kind::Database => serve(self.serve_options(id)),
            Kind::OwnStorage => serve(self.serve_options(id).own_storage(RedbStorage::factory())),
            Kind::Memory => {
                let new = || MemoryStorage::new(Configuration::new(ALL.map(NodeId), []));
                let storage = Arc::new(self.memories.get(&id).map_or_else(new, |it| it.reopen()));
                self.memories.insert(id, Arc::clone(&storage));
                let mut options = Options::new(NodeId(id));
                change(&mut options);
                let transport = self.network.transport(NodeId(id));
                block_on(Raft::start(options, machine(), storage, transport, self.runtime.clone()))
                    .unwrap()
            }
            Kind::Hosts => {
                let host = HostOptions::new(ClusterId(7), &self.list, NodeId(id), self.path(id));
                let host = host.machine(move |_| machine()).options(move |_, it| change(it));
                self.hosts.insert(id, block_on(host.without_healing().serve()).unwrap());
                return;
            }
        };
        self.nodes.insert(id, raft);
    }

    /// A replica that has already stopped again stays out of `nodes`.
    fn find_replicas(&mut self, ids: &[u64]) {
        for (id, host) in self.hosts.iter().filter(|(id, _)| ids.contains(id)) {
            let has_stopped = || {
                host.groups()
                    .iter()
                    .any(|it| it.problem.iter().any(|it| it.contains("has diverged")))
            };
            let found = eventually("a replica", || {
                Some(host.group(ONE).ok()).filter(|it| it.is_some() || has_stopped())
            });
            self.nodes.extend(found.map(|raft| (*id, raft)));
        }
    }

    pub(super) fn stop(&mut self, ids: &[u64]) {
        let hosts = Vec::from_iter(ids.iter().filter_map(|id| self.hosts.remove(id)));
        block_on(join_all(hosts.iter().map(Host::shutdown)));
        let nodes = Vec::from_iter(ids.iter().filter_map(|id| self.nodes.remove(id)));
        block_on(join_all(nodes.iter().map(Raft::shutdown)));
    }

    pub(super) fn restart(&mut self, ids: &[u64], program: Program) {
        self.stop(ids);
        ids.iter().for_each(|id| self.launch(*id, program));
        self.find_replicas(ids);
    }

    /// Proposes the command through node 1.
    pub(super) fn add(&mut self, amount: u64) {
        self.commands += 1;
        let name = self.commands.to_le_bytes();
        let node = self.nodes[&1].forwarding();
        eventually("a command", || block_on(node.propose_once(&name, (amount, Phase::Sold))).ok());
    }

    /// Adds enough entries for a comparison of the states.
    pub(super) fn compare(&mut self) {
        (0..self.check_entries).for_each(|_| self.add(0));
    }

    pub(super) fn stale_sum(&self, id: u64) -> Option<u64> {
        block_on(self.nodes[&id].query_with((), Consistency::Stale)).ok()
    }

    #[track_caller]
    pub(super) fn all_show(&self, sum: u64) {
        for (id, raft) in &self.nodes {
            eventually("the sum", || {
                assert!(raft.status().running, "node {id}: {}", block_on(raft.stopped()));
                self.stale_sum(*id).filter(|it| *it == sum)
            });
        }
    }

    #[track_caller]
    pub(super) fn wait_for(&self, ids: &[u64], condition: impl Fn(Status) -> bool) {
        eventually("the status", || {
            ids.iter().all(|id| condition(self.nodes[id].status())).then_some(())
        });
    }

    #[track_caller]
    pub(super) fn stopped(&self, id: u64) -> StopReason {
        self.wait_for(&[id], |status| !status.running);
        block_on(self.nodes[&id].stopped())
    }

    #[track_caller]
    pub(super) fn diverges(&self, id: u64) {
        if let Some(host) = self.hosts.get(&id) {
            let problem = || host.groups().remove(0).problem;
            eventually("the stop", || problem().filter(|it| it.contains("has diverged")));
        } else {
            let reason = self.stopped(id);
            assert!(matches!(reason, StopReason::Diverged { .. }), "{reason}");
        }
    }

    pub(super) fn trial(&self, id: u64, program: Program) -> Result<Ledger, String> {
        let machine = Ledger::new(program, Phase::Sold, false);
        Inspection::of(&self.path(id))
            .and_then(|it| it.try_restore(machine))
            .map_err(|it| with_causes(&it))
    }

    /// Waits until these nodes have stored a confirmed checksum that `program` would not repeat.
    #[track_caller]
    pub(super) fn wait_for_protection(&self, ids: &[u64], program: Program) {
        for id in ids {
            eventually("a refusal", || {
                self.trial(*id, program).err().filter(|it| it.contains(OTHER_RESPONSES))
            });
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        block_on(join_all(self.hosts.values().map(Host::shutdown)));
        shut_down_all(self.nodes.values());
    }
}
