//! The optional calls of a driver, and inputs that a node must ignore.

use std::time::Duration;

use raft_core::{
    Configuration, EntryId, Envelope, FetchId, Fetched, Input, LogIndex, Message, NodeId,
    SnapshotMeta, WriteId,
};

use crate::cluster::Cluster;
use crate::harness::{accepted, envelope, rejected};

#[derive(Copy, Clone, Debug)]
pub(crate) enum Call {
    /// Selects the successor by its position in the list of nodes.
    PreferSuccessor(Option<u8>),
    EarlyApply(bool),
    CountsSuspension(bool),
    HoldChange(bool),
    ExtendCatchUp,
    CancelChange,
    /// Limits the node's votes to candidates that have all applied entries.
    LimitVotes {
        is_trusted: bool,
    },
    /// Tells the node the highest term on any disk.
    SkipTerm,
}

impl Cluster {
    pub(crate) fn call(&mut self, id: NodeId, call: Call, drain: bool) {
        let ids = self.ids();
        let term = self.servers.values().map(|server| server.disk.hard_state.term).max().unwrap();
        let server = self.servers.get_mut(&id).unwrap();
        let Some(node) = &mut server.node else { return };
        match call {
            Call::PreferSuccessor(at) => {
                node.prefer_successor(at.map(|at| ids[usize::from(at) % ids.len()]));
            }
            Call::EarlyApply(is_on) => {
                server.applies_early = is_on;
                node.set_early_apply(is_on);
            }
            Call::CountsSuspension(counts) => node.set_clock_counts_suspension(counts),
            Call::HoldChange(is_held) => node.hold_change(is_held),
            Call::ExtendCatchUp => node.extend_catch_up(),
            Call::CancelChange => {
                if node.cancel_change() {
                    server.change.take().expect("only a requested change can be cancelled");
                    self.happened.cancelled += 1;
                }
            }
            Call::LimitVotes { is_trusted } => {
                let applied = self.checker.applied.values().next_back();
                let last = applied.map_or(EntryId::ZERO, |(entry, ..)| entry.id);
                node.set_vote_limit(last, last.index);
                if is_trusted {
                    node.trust_vote_limit();
                }
            }
            Call::SkipTerm => node.skip_term(term),
        }
        if drain {
            self.drain(id);
        }
    }

    /// The leader gets a command. Before its next drain, it gets impossible inputs, and `time` passes.
    pub(crate) fn propose_with_odd_inputs(&mut self, kind: u8, time: Duration) {
        let Some(leader) = self.leader() else { return };
        let Some(last) = self.propose(leader, kind.into()) else { return };
        for from in self.ids() {
            let incarnation = self.servers[&from].disk.incarnation;
            // A new disk that claimed to be the first one would be a forgery that no node can detect.
            let is_meant = incarnation.0 == 0;
            let receive = |message| {
                Input::Receive(Envelope {
                    incarnation,
                    is_meant,
                    ..envelope(from, leader, last.term, message)
                })
            };
            let input = match kind % 10 {
                0 => receive(Message::HeartbeatResponse { round: 0, received: last.index }),
                1 => receive(rejected(last.index.0, last)),
                2 => receive(Message::Heartbeat { commit: last.index, round: None }),
                3 => receive(Message::TimeoutNow),
                4 => Input::Persisted(WriteId(u64::MAX)),
                5 => Input::Applied(LogIndex(u64::MAX)),
                6 => Input::Fetched { id: FetchId(u64::MAX), result: Fetched::Compacted },
                7 => Input::SnapshotTaken(SnapshotMeta::new(last, Configuration::default())),
                _ => receive(accepted(last.index.0)),
            };
            self.servers.get_mut(&leader).unwrap().node.as_mut().unwrap().step(input);
        }
        self.happened.odd_inputs += 1;
        self.tick(time, true);
    }
}
