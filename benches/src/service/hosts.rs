//! Three hosts, each in a process of its own, with one counter per group.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use raft_rsm::host::{GroupId, HostClient, HostOptions, HostStatus};
use raft_rsm::{Client, Cluster, ClusterId, ConnectOptions, NodeId};
use raft_service::free_ports;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::contestant::eventually;
use super::load::{Load, Tally, payload};
use super::process::Servers;
use crate::machine::Machine;

pub(super) const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The machine of this group hangs in its first command.
pub(super) const STUCK: GroupId = GroupId(1 << 40);
pub(super) const CLIENTS: usize = 1024;
const CALLS_MAX: usize = 256;
const WAIT_MAX: Duration = Duration::from_mins(5);

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    Host,
    /// A host whose machines do not declare that they never block
    BlockingHost,
}

/// Runs one process with the default options.
#[derive(Parser)]
pub(super) struct HostNode {
    kind: Kind,
    id: u64,
    cluster: Cluster,
    data: PathBuf,
}

impl HostNode {
    pub(super) fn run(self) -> Result<()> {
        let HostNode { kind, cluster, data, .. } = &self;
        let id = NodeId(self.id);
        let never_blocks = *kind != Kind::BlockingHost;
        let machine = move |group| Machine::new(never_blocks, group == STUCK);
        std::fs::create_dir_all(data)?;
        raft_rsm::block_on(async {
            HostOptions::new(ClusterId(1), cluster, id, data).machine(machine).serve().await?;
            std::future::pending().await
        })
    }
}

pub(super) struct Hosts {
    pub(super) servers: Servers,
    pub(super) client: HostClient,
    pub(super) groups: Arc<[Client<Machine>]>,
    cluster: Cluster,
}

impl Hosts {
    /// Starts three processes of `program`, which must have the subcommand `host-node`. Creates no groups.
    pub(super) async fn start(program: &Path, kind: Kind) -> Result<Hosts> {
        let cluster = free_ports(3)?;
        let mut servers = Servers::start(program, |command, node, data| {
            command
                .arg("host-node")
                .args(kind.to_possible_value().as_ref().map(|it| it.get_name()));
            command.args([IDS[node].to_string(), cluster.to_string()]).arg(data);
        })?;
        let options = ConnectOptions::new(&cluster).tokio(Handle::current());
        let options =
            options.deadline(Duration::from_mins(1)).call_timeout(Duration::from_secs(20));
        let client = options.connect_hosts();
        let all = async || Ok(try_join_all(IDS.map(|id| client.status(id))).await?);
        servers.watch(eventually(all)).await?;
        Ok(Hosts { servers, client, groups: Arc::default(), cluster })
    }

    /// Returns a client of each group, with the default time limits and new connections.
    pub(super) fn default_clients(&self) -> Vec<Client<Machine>> {
        let client = ConnectOptions::new(&self.cluster).tokio(Handle::current()).connect_hosts();
        (0..self.groups.len() as u64).map(|id| client.group(GroupId(id))).collect()
    }

    /// Creates the groups `0..count`, and waits until all of them sleep.
    pub(super) async fn create(&mut self, count: usize) -> Result<()> {
        let ids = || (0..count as u64).map(GroupId);
        let create = |id| self.client.create::<Machine>(id, &IDS);
        stream::iter(ids()).map(Ok).try_for_each_concurrent(CALLS_MAX, create).await?;
        self.groups = ids().map(|id| self.client.group(id)).collect();
        self.until_asleep(&IDS).await
    }

    /// Waits until every replica on `hosts` is asleep and has a leader on one of `hosts`.
    pub(super) async fn until_asleep(&self, hosts: &[NodeId]) -> Result<()> {
        let count = self.groups.len();
        let sleeps = |it: &HostStatus| {
            let led: usize = hosts.iter().filter_map(|host| it.leaders.get(host)).sum();
            it.asleep == count && led == count
        };
        self.until(hosts, sleeps).await
    }

    pub(super) async fn until(
        &self,
        hosts: &[NodeId],
        is_ready: impl Fn(&HostStatus) -> bool,
    ) -> Result<()> {
        let began = Instant::now();
        let count = self.groups.len();
        loop {
            let statuses = try_join_all(hosts.iter().map(|id| self.client.status(*id))).await;
            if statuses.as_ref().is_ok_and(|all| all.iter().all(&is_ready)) {
                return Ok(());
            }
            ensure!(began.elapsed() < WAIT_MAX, "the hosts do not settle: {statuses:?}");
            sleep(Duration::from_millis(5 + count as u64 / 200)).await;
        }
    }

    /// Spreads the load evenly over the first `groups` groups.
    pub(super) async fn write(&self, load: Load, groups: usize, bytes: usize) -> Result<Tally> {
        let task = |client| {
            let clients = Arc::clone(&self.groups);
            async move {
                let write = async |number| {
                    clients[group_of(number, groups)].propose(&payload(number, bytes)).await?;
                    Ok(())
                };
                load.repeat(client, write).await
            }
        };
        load.run(task).await.without_failures()
    }

    /// Checks that the replicas of each group are equal, and that the groups have applied `commands` commands
    /// in total.
    pub(super) async fn check(&self, commands: u64) -> Result<()> {
        let count = async |group: &Client<Machine>| {
            eventually(async || {
                let states = try_join_all(IDS.map(|id| group.query_at(id, &()))).await?;
                ensure!(states == [states[0]; 3], "the replicas differ: {states:?}");
                Ok(states[0].0)
            })
            .await
        };
        let counts = stream::iter(&*self.groups).map(count).buffer_unordered(CALLS_MAX);
        let applied = counts.try_fold(0, async |sum, count| Ok(sum + count)).await?;
        ensure!(applied == commands, "the groups have {applied} of {commands} commands");
        Ok(())
    }

    /// Returns the syncs of all hosts.
    async fn syncs(&self) -> Result<f64> {
        let statuses = try_join_all(IDS.map(|id| self.client.status(id))).await?;
        Ok(statuses.iter().map(|it| it.log_syncs as f64).sum())
    }

    /// Writes once to each group, and then measures a write load. Returns three figures: writes per second,
    /// microseconds of CPU time per write, and syncs per write. The last two are summed over all hosts.
    pub(super) async fn writes(
        mut self,
        groups: usize,
        bytes: usize,
        window: Duration,
    ) -> Result<Vec<f64>> {
        self.create(groups).await?;
        let first = self.write(Load::counted(CALLS_MAX, groups as u64), groups, bytes).await?;
        let syncs_before = self.syncs().await?;
        let cpu_before = self.servers.cpu_seconds()?;
        let tally = self.write(Load::timed(CLIENTS, window), groups, bytes).await?;
        let cpu = self.servers.cpu_seconds()? - cpu_before;
        let syncs = self.syncs().await? - syncs_before;
        self.check(first.succeeded + tally.succeeded).await?;
        let writes = tally.succeeded as f64;
        Ok(vec![tally.rate()?, cpu * 1e6 / writes, syncs / writes])
    }
}

/// Returns the group to which write `number` goes. Consecutive writes are scattered, so that they do not go
/// to groups that are adjacent in memory.
pub(super) fn group_of(number: u64, groups: usize) -> usize {
    const PRIME: u64 = 1_000_003;
    usize::try_from(number * PRIME % groups as u64).unwrap_or_default()
}
