//! The cluster that the benchmarks run: three nodes of `raft-core` in one thread. Messages are
//! passed by function calls, and writes are durable at once.
//!
//! The feature `service` adds the layers above the core, and `peers` adds other libraries. The
//! feature `counts` adds a fixed amount of work for an instruction counter.
//! `docs/performance.md` lists the programs and benchmarks.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    Configuration, Effects, EntryId, Input, Node, NodeId, Options, Payload, RestoreError, Restored,
    Role, SnapshotMeta,
};

/// A cluster of three nodes. The first node is the leader.
#[derive(Debug)]
pub struct CoreCluster {
    servers: Vec<Server>,
    effects: Effects,
}

#[derive(Debug)]
struct Server {
    node: Node,
    counter: Counter,
    snapshot: u64,
    /// Whether the node has had an input since its effects were last carried out.
    has_input: bool,
}

/// A state machine that takes almost no time. Comparing the nodes' counters shows whether all nodes applied
/// the same commands.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    /// The number of applied commands.
    pub commands: u64,
    /// A checksum over the first byte of each command.
    pub check: u64,
}

/// How many entries are applied between two compactions of the log.
const COMPACT_ENTRIES: u64 = 16 * 1024;

impl CoreCluster {
    /// Creates three nodes and elects the first one.
    ///
    /// # Errors
    /// The options are invalid. This does not happen in practice.
    pub fn elected() -> Result<CoreCluster, RestoreError> {
        CoreCluster::of(3)
    }

    /// Creates a cluster of `nodes` nodes (at least one), and elects the first one.
    ///
    /// # Errors
    /// The options are invalid. This does not happen in practice.
    pub fn of(nodes: u64) -> Result<CoreCluster, RestoreError> {
        let ids = 1..=nodes.max(1);
        let configuration = Configuration::new(ids.clone().map(NodeId), []);
        let server = |id| {
            let mut options = Options::new(NodeId(id));
            options.limits.kept_entries_max = 4096;
            options.limits.kept_bytes_max = usize::MAX;
            let node = Node::new(options, Restored::first_start(configuration.clone()))?;
            Ok(Server { node, counter: Counter::default(), snapshot: 0, has_input: true })
        };
        let servers = ids.map(server).collect::<Result<_, _>>()?;
        let mut cluster = CoreCluster { servers, effects: Effects::default() };
        let mut now = Duration::ZERO;
        while cluster.servers[0].node.role() != Role::Leader {
            now += Duration::from_millis(10);
            // Only the clock of the first node runs, so only the first node can time out.
            cluster.servers[0].node.step(Input::Tick(now));
            cluster.servers[0].has_input = true;
            cluster.settle();
        }
        Ok(cluster)
    }

    /// Proposes all commands of `batch`, and returns when all three nodes have applied them.
    ///
    /// # Errors
    /// The leader refuses a command, because the batch exceeds its limits.
    pub fn commit(
        &mut self,
        batch: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), raft_core::ProposeError> {
        for command in batch {
            self.servers[0].node.propose(command)?;
        }
        self.servers[0].has_input = true;
        self.settle();
        Ok(())
    }

    /// Returns the state machine of each node.
    #[must_use]
    pub fn counters(&self) -> Vec<Counter> {
        self.servers.iter().map(|server| server.counter).collect()
    }

    fn settle(&mut self) {
        let mut at_rest = false;
        while !std::mem::replace(&mut at_rest, true) {
            for from in 0..self.servers.len() {
                while self.servers[from].work(&mut self.effects) {
                    self.deliver();
                    at_rest = false;
                }
            }
        }
    }

    fn deliver(&mut self) {
        self.effects.messages.reverse();
        while let Some(envelope) = self.effects.messages.pop() {
            let to = usize::try_from(envelope.to.0 - 1).unwrap_or(usize::MAX);
            let server = &mut self.servers[to];
            server.node.step(Input::Receive(envelope));
            server.has_input = true;
        }
    }
}

impl Server {
    /// Carries out effects until the node has none left, or has messages to send. Returns whether
    /// it has messages.
    fn work(&mut self, effects: &mut Effects) -> bool {
        while std::mem::take(&mut self.has_input) {
            self.drain(effects);
            if !effects.messages.is_empty() {
                return true;
            }
        }
        false
    }

    /// Carries out the effects of the node at once, except for its messages.
    fn drain(&mut self, effects: &mut Effects) {
        self.node.drain(effects);
        if let Some(write) = effects.write.take() {
            self.node.step(Input::Persisted(write.id));
            self.has_input = true;
        }
        let Some(applies) = effects.applies.take() else { return };
        let mut last = EntryId::ZERO;
        for entry in &applies.entries {
            self.counter.apply(&entry.payload);
            last = entry.id;
        }
        self.node.step(Input::Applied(last.index));
        self.has_input = true;
        if last.index.0 >= self.snapshot + COMPACT_ENTRIES {
            self.snapshot = last.index.0;
            self.node.step(Input::SnapshotTaken(SnapshotMeta::new(last, applies.configuration)));
        }
    }
}

impl Counter {
    fn apply(&mut self, payload: &Payload) {
        match payload {
            Payload::Empty | Payload::Configuration(_) => {}
            Payload::Command(command) => {
                let first = command.first().copied().unwrap_or(0);
                self.commands += 1;
                self.check = self.check.rotate_left(5) ^ u64::from(first);
            }
        }
    }
}

/// Returns `count` commands of `bytes` bytes. Each has its own buffer, like a command from a
/// client.
pub fn commands(count: usize, bytes: usize) -> impl Iterator<Item = Bytes> {
    let mut template = vec![7; bytes];
    (0..count).map(move |i| {
        if let Some(first) = template.first_mut() {
            *first = i.to_le_bytes()[0];
        }
        Bytes::copy_from_slice(&template)
    })
}

#[cfg(feature = "counts")]
pub mod counts;
#[cfg(any(feature = "counts", feature = "service"))]
mod machine;
#[cfg(feature = "service")]
pub mod service;
#[cfg(any(test, feature = "service"))]
mod statistics;
