//! Drives three nodes of the protocol core with steps that are decoded from the input.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use raft_core::{
    Configuration, Effects, Entry, Envelope, Fetched, Incarnation, Input, LogIndex, Message, Node,
    NodeId, Options, SnapshotMeta, SnapshotOutcome, Term, Write,
};
use serde::Deserialize;

use crate::Storage;
use crate::storage::MemoryStorage;

/// An event at one node. `peer` selects a node, and `at` a message in flight.
#[derive(Deserialize)]
enum Step {
    Tick {
        centiseconds: u8,
    },
    /// Completes all writes, and delivers all messages.
    Settle,
    Persist,
    Deliver {
        at: u8,
        again: bool,
    },
    /// Loses all messages to the node.
    Lose,
    Propose(u8),
    Read,
    Snapshot,
    Restart,
    Disconnect {
        peer: u8,
    },
    Transfer,
    /// A membership change. Both fields are bit sets, whose lowest three bits stand for the three nodes.
    Change {
        voters: u8,
        learners: u8,
    },
    /// Delivers an arbitrary message, even one that a correct node would never send.
    Forge {
        peer: u8,
        term: Option<Term>,
        message: Message,
    },
    ForgeSnapshot(SnapshotMeta),
}

struct Replica {
    node: Node,
    disk: MemoryStorage,
    write: Option<Write>,
    applied: Option<SnapshotMeta>,
}

#[derive(Default)]
struct Cluster {
    replicas: BTreeMap<NodeId, Replica>,
    network: VecDeque<Envelope>,
    committed: BTreeMap<LogIndex, Entry>,
    is_forged: bool,
    now: Duration,
}

/// No input may cause a panic. Unless the input forges a message or a snapshot, all nodes must also apply the
/// same entries, the storage must accept every write, and each node must be able to restart from what it has
/// written.
pub fn node(mut input: &[u8]) {
    let mut cluster = Cluster::default();
    for id in ids(7) {
        cluster.start(id, MemoryStorage::new(Configuration::new(ids(7), []))).unwrap();
    }
    while let Some((node, rest)) = input.split_first() {
        input = rest;
        let Ok((step, rest)) = postcard::take_from_bytes(input) else { continue };
        input = rest;
        if cluster.step(id(*node), step).is_none() {
            return assert!(cluster.is_forged, "a node has written an impossible state");
        }
    }
}

fn id(number: u8) -> NodeId {
    NodeId(u64::from(number % 3 + 1))
}

fn ids(bits: u8) -> impl Iterator<Item = NodeId> {
    (0..3).filter(move |number| bits >> number & 1 == 1).map(id)
}

impl Cluster {
    fn start(&mut self, id: NodeId, disk: MemoryStorage) -> Option<()> {
        let mut options = Options::new(id);
        options.pre_vote = id.0 < 3;
        options.limits.kept_entries_max = 1;
        options.limits.message_entries_max = 2;
        let node = Node::new(options, disk.load().now_or_never()?.ok()?).ok()?;
        self.replicas.insert(id, Replica { node, disk, write: None, applied: None });
        self.input(id, Input::Tick(self.now))
    }

    fn step(&mut self, to: NodeId, step: Step) -> Option<()> {
        let Replica { node, disk, write, applied } = self.replicas.get_mut(&to)?;
        match step {
            Step::Tick { centiseconds } => {
                self.now += Duration::from_millis(10) * centiseconds.into();
                node.step(Input::Tick(self.now));
            }
            Step::Settle => {
                for _ in 0..8 {
                    ids(7).try_for_each(|id| self.step(id, Step::Persist))?;
                    for envelope in std::mem::take(&mut self.network) {
                        self.input(envelope.to, Input::Receive(envelope))?;
                    }
                }
            }
            Step::Persist => {
                if let Some(write) = write.take() {
                    node.step(Input::Persisted(write.id));
                    disk.write(write).now_or_never()?.ok()?;
                }
            }
            Step::Deliver { at, again } => {
                if let Some(envelope) = self.network.remove(at.into()) {
                    self.network.extend(again.then(|| envelope.clone()));
                    self.input(envelope.to, Input::Receive(envelope))?;
                }
            }
            Step::Lose => self.network.retain(|envelope| envelope.to != to),
            Step::Propose(byte) => drop(node.propose(vec![byte].into())),
            Step::Read => drop(node.read_index()),
            Step::Snapshot => {
                if let Some(meta) = applied.take() {
                    disk.create_snapshot(meta.clone()).ok()?.finish().ok()?;
                    node.step(Input::SnapshotTaken(meta));
                }
            }
            Step::Restart => {
                let disk = disk.reopen();
                self.start(to, disk)?;
            }
            Step::Disconnect { peer } => node.step(Input::Disconnected(id(peer))),
            Step::Transfer => drop(node.transfer_leadership(None)),
            Step::Change { voters, learners } => {
                drop(node.change_membership(&Configuration::new(ids(voters), ids(learners))))
            }
            Step::Forge { peer, term, message } => {
                self.is_forged = true;
                let from = id(peer);
                let term = term.unwrap_or(node.term());
                let incarnation = Incarnation((peer >> 7).into());
                let is_meant = peer & 64 == 0;
                node.step(Input::Receive(Envelope {
                    from,
                    incarnation,
                    is_meant,
                    to,
                    term,
                    message,
                }));
            }
            Step::ForgeSnapshot(meta) => {
                self.is_forged = true;
                self.install(to, meta)?;
            }
        }
        self.drain(to)
    }

    fn install(&mut self, to: NodeId, meta: SnapshotMeta) -> Option<()> {
        let replica = self.replicas.get_mut(&to)?;
        replica.disk.create_snapshot(meta.clone()).ok()?.finish().ok()?;
        replica.node.step(Input::SnapshotReceived(meta));
        Some(())
    }

    fn input(&mut self, to: NodeId, input: Input) -> Option<()> {
        self.replicas.get_mut(&to)?.node.step(input);
        self.drain(to)
    }

    fn drain(&mut self, id: NodeId) -> Option<()> {
        let Replica { node, disk, write, applied } = self.replicas.get_mut(&id)?;
        let mut effects = Effects::default();
        node.drain(&mut effects);
        self.network.extend(
            effects.messages.into_iter().filter(|envelope| (1..=3).contains(&envelope.to.0)),
        );
        self.network.truncate(64);
        assert!(effects.write.and_then(|next| write.replace(next)).is_none(), "two writes at once");
        if let Some(applies) = effects.applies {
            for entry in &applies.entries {
                let first = self.committed.entry(entry.id.index).or_insert_with(|| entry.clone());
                assert!(first == entry || self.is_forged, "nodes apply {first:?} and {entry:?}");
            }
            let last = applies.entries.last()?.id;
            *applied = Some(SnapshotMeta::new(last, applies.configuration));
            node.step(Input::Applied(last.index));
        }
        for fetch in effects.fetches {
            let read = disk.read(fetch.first, fetch.last, fetch.bytes_max).now_or_never()?.ok()?;
            node.step(Input::Fetched {
                id: fetch.id,
                result: read.map_or(Fetched::Compacted, Fetched::Entries),
            });
        }
        for to in effects.snapshots.into_iter().map(|send| send.to) {
            let sender = self.replicas.get_mut(&id)?;
            let meta = sender.disk.open_snapshot().ok()??.meta().clone();
            sender
                .node
                .step(Input::SnapshotSent { to, outcome: SnapshotOutcome::Delivered(meta.last) });
            self.install(to, meta)?;
        }
        Some(())
    }
}
