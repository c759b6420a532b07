//! A minimal tokio driver for the core of another library: one task for each node. It has no
//! timeouts, limits, sessions or snapshots, so it does less work than a complete library.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};

use super::{Lockstep, Node, lock};
use crate::Counter;
use crate::service::contestant::{Cluster, SMALL_BYTES, Settings};
use crate::service::load::payload;
use crate::service::network::Network;

pub(crate) struct Driven<N: Node> {
    network: Arc<Network<UnboundedSender<Input<N>>>>,
    /// For each node, whether it leads, and its state.
    statuses: [Arc<Mutex<(bool, Counter)>>; 3],
}

enum Input<N: Node> {
    Message(N::Message),
    /// A command, and the sender for its response. A node refuses the command by dropping the
    /// sender.
    Write(Bytes, oneshot::Sender<u64>),
}

impl<N: Node> Driven<N> {
    fn spawn(&self, own: usize, mut node: N, mut inbox: UnboundedReceiver<Input<N>>) {
        let network = Arc::clone(&self.network);
        let status = Arc::clone(&self.statuses[own]);
        let mut clock = interval(Duration::from_millis(N::TICK_MILLIS.into()));
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut inputs = Vec::new();
        let mut commands = Vec::new();
        let mut clients = Vec::new();
        let mut proposed = VecDeque::<(u64, oneshot::Sender<u64>)>::new();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = inbox.recv_many(&mut inputs, 4096) => {}
                    _ = clock.tick() => node.tick(),
                }
                for input in inputs.drain(..) {
                    match input {
                        Input::Message(message) => node.receive(message),
                        Input::Write(command, client) => {
                            commands.push(command);
                            clients.push(client);
                        }
                    }
                }
                let commands = commands.drain(..);
                let clients = clients.drain(..);
                if !node.leads() {
                    proposed.clear();
                } else if commands.len() > 0
                    && let Ok(first) = node.propose(commands)
                {
                    proposed.extend((first..).zip(clients));
                }
                let send = |message| {
                    if let Some(peer) = network.route(own, N::recipient(&message)) {
                        let _ = peer.send(Input::Message(message));
                    }
                };
                node.drain(send, |index, response| {
                    if proposed.front().is_some_and(|(first, _)| *first == index)
                        && let Some((_, client)) = proposed.pop_front()
                    {
                        let _ = client.send(response);
                    }
                });
                *lock(&status) = (node.leads(), node.counter());
            }
        });
    }
}

impl<N: Node> Cluster for Driven<N> {
    async fn start(settings: Settings) -> Result<Self> {
        let cluster = Driven { network: Arc::new(Network::new()), statuses: Default::default() };
        let inboxes = [0, 1, 2].map(|node| {
            let (sender, inbox) = unbounded_channel();
            cluster.network.attach(node, sender);
            (node, inbox)
        });
        for ((own, inbox), node) in inboxes.into_iter().zip(Lockstep::elected(settings, 1)?.nodes) {
            cluster.spawn(own, node, inbox);
        }
        Ok(cluster)
    }

    async fn restart(entries: u64) -> Result<(Duration, Counter)> {
        let log = N::committed_log((0..entries).map(|number| payload(number, SMALL_BYTES)))?;
        // Avoid compaction, because no other contestant compacts its log within the measured time.
        let settings = Settings { log_entries_max: 2 * entries, ..Settings::steady(SMALL_BYTES) };
        let began = Instant::now();
        let mut node = N::new(0, settings, 1, log)?;
        node.drain(drop, |_, _| ());
        Ok((began.elapsed(), node.counter()))
    }

    fn leads(&self, node: usize) -> bool {
        lock(&self.statuses[node]).0
    }

    async fn write(&self, node: usize, command: Bytes) -> Result<()> {
        let (client, response) = oneshot::channel();
        let inbox = self.network.route(node, node).context("the node is cut off")?;
        let _ = inbox.send(Input::Write(command, client));
        response.await.map(drop).context("the node does not lead")
    }

    fn silence(&self, node: usize) {
        self.network.isolate(node);
    }

    async fn counter(&self, node: usize) -> Result<Counter> {
        Ok(lock(&self.statuses[node]).1)
    }
}
