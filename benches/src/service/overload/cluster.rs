//! Three nodes in this process, and the ways to send them a request.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use raft_rsm::host::{GroupId, Host, HostOptions};
use raft_rsm::{
    Client, ClientError, Cluster, ClusterId, ConnectOptions, NodeId, ProposeError, Raft,
    ServeOptions, Session,
};
use raft_service::http::{Options, Routes, Server, Serving};

use super::case::{Scenario, Way};
use super::http::Pool;
use super::machine::SlowMachine;
use crate::service::contestant::eventually;
use crate::service::delay::reachable;
use crate::service::process::free_addresses;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const HOSTS: ClusterId = ClusterId(1);
const GROUP: GroupId = GroupId(1);
const LONG_ROUND_TRIP: Duration = Duration::from_millis(100);

#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    Refused,
    InDoubt,
}

impl Outcome {
    fn of_failure(may_take_effect: bool) -> Outcome {
        if may_take_effect { Outcome::InDoubt } else { Outcome::Refused }
    }
}

pub(super) struct Node<M: SlowMachine> {
    raft: Raft<M>,
    commands: Pool,
    /// An operator does not share its connections with the load.
    pub(super) probes: Pool,
    _serving: Serving,
}

pub(super) struct Nodes<M: SlowMachine> {
    /// The node that led at the start comes first.
    pub(super) all: Vec<Node<M>>,
    /// The sessions that share the load. Each has its own client.
    greedy: Vec<Session<M>>,
    pub(super) light: Session<M>,
    /// The clients that send the cheap commands beside a batch. Empty in other scenarios.
    bystanders: Vec<Client<M>>,
    _hosts: Vec<Host>,
}

impl<M: SlowMachine> Nodes<M> {
    pub(super) async fn start(scenario: Scenario, dir: &Path) -> Result<Nodes<M>> {
        let addresses = free_addresses(3)?;
        let round_trip = (scenario == Scenario::LongLink).then_some(LONG_ROUND_TRIP);
        let cluster = Cluster::new(IDS.into_iter().zip(reachable(&addresses, round_trip)?))?;
        let mut hosts = Vec::new();
        let mut replicas = Vec::new();
        for (id, address) in IDS.into_iter().zip(addresses) {
            let dir = dir.join(id.to_string());
            std::fs::create_dir(&dir)?;
            if scenario == Scenario::Host {
                let options = HostOptions::new(HOSTS, &cluster, id, dir);
                hosts.push(options.machine(|_| M::default()).serve().await?);
            } else {
                let options = ServeOptions::auto(&cluster, id, dir).listen(address);
                replicas.push(options.serve(M::default()).await?);
            }
        }
        if let Some(host) = hosts.first() {
            host.client().create::<M>(GROUP, &IDS).await?;
        }
        for host in &hosts {
            replicas.push(eventually(async || Ok(host.group(GROUP)?)).await?);
        }
        let connect = || -> Client<M> {
            let options = ConnectOptions::new(&cluster);
            match hosts.is_empty() {
                true => options.connect(),
                false => options.cluster_id(HOSTS).connect_hosts().group(GROUP),
            }
        };
        let light = connect().session();
        M::check(eventually(async || Ok(light.propose(&0).await?)).await?)?;
        let leads =
            |raft: &Raft<M>| raft.leadership().is_some() && raft.status().library_version > 0;
        let leader =
            eventually(async || replicas.iter().position(leads).context("no node leads")).await?;
        replicas.swap(0, leader);
        let mut all = Vec::new();
        for raft in replicas {
            let server = Server::bind(Options::new("127.0.0.1:0")).await?;
            let [commands, probes] = [server.address(); 2].map(|it| Pool::new(it.to_string()));
            let serving = server.serve(raft.clone(), connect(), Routes::new());
            let is_ready = async || probes.call("GET /readyz", "").await == Outcome::Succeeded;
            eventually(async || is_ready().await.then_some(()).context("a node is not ready"))
                .await?;
            all.push(Node { raft, commands, probes, _serving: serving });
        }
        let clients = if scenario == Scenario::Lease { 1 } else { 4 };
        let greedy = (0..clients).map(|_| connect().session()).collect();
        let beside_batch = if scenario == Scenario::Batch { clients } else { 0 };
        let bystanders = (0..beside_batch).map(|_| connect()).collect();
        Ok(Nodes { all, greedy, light, bystanders, _hosts: hosts })
    }

    pub(super) fn term(&self) -> u64 {
        self.all.iter().map(|node| node.raft.status().term.0).fold(0, u64::max)
    }

    /// Sends a cheap command from a client that has no part in the batch.
    pub(super) async fn send_beside_batch(&self, number: usize) -> Outcome {
        match self.bystanders[number % self.bystanders.len()].propose(&0).await {
            Ok(_) => Outcome::Succeeded,
            Err(error) => Outcome::of_failure(error.may_take_effect()),
        }
    }

    /// Sends the request with this number, and waits for its outcome.
    pub(super) async fn send(&self, way: Way, number: usize, millis: u32) -> Outcome {
        let remote = |error: ClientError| Outcome::of_failure(error.may_take_effect());
        let local = |error: ProposeError| Outcome::of_failure(error.may_take_effect());
        let done = |response| M::check(response).map_or(Outcome::Refused, |()| Outcome::Succeeded);
        let session = &self.greedy[number % self.greedy.len()];
        match way {
            Way::Client => session.client().propose(&millis).await.map_or_else(remote, done),
            Way::Session => session.propose(&millis).await.map_or_else(remote, done),
            Way::Raft => {
                let leader = self.all.iter().find(|node| node.raft.leadership().is_some());
                leader.unwrap_or(&self.all[0]).raft.propose(millis).await.map_or_else(local, done)
            }
            Way::Forwarding => {
                self.all[1].raft.forwarding().propose(millis).await.map_or_else(local, done)
            }
            Way::Http => {
                let node = &self.all[number % self.all.len()];
                node.commands.call("POST /v1/commands", &millis.to_string()).await
            }
            Way::Query => {
                session.client().query(&millis).await.map_or_else(remote, |_| Outcome::Succeeded)
            }
        }
    }
}
