//! The driver of one node in a test cluster.

use alloc::vec::Vec;
use core::time::Duration;

use super::checker::Checker;
use super::disk::{Disk, Snapshot};
use crate::{
    ChangeOutcome, Effects, Entry, Envelope, Input, Node, Options, Read, SendSnapshot, SnapshotMeta,
};

#[derive(Clone, Debug)]
pub(super) struct Replica {
    pub(super) node: Node,
    pub(super) disk: Disk,
    pub(super) is_running: bool,
    /// The state machine, which is the list of all applied entries.
    pub(super) applied: Vec<Entry>,
    /// The description of a snapshot of `applied`, unless the disk has that snapshot already.
    unsaved: Option<SnapshotMeta>,
    pub(super) reads: Vec<Read>,
    pub(super) changes: Vec<ChangeOutcome>,
}

impl Replica {
    #[track_caller]
    pub(super) fn start(options: Options, disk: Disk, now: Duration) -> Replica {
        let id = options.id;
        let mut node = match Node::new(options, disk.restored()) {
            Ok(node) => node,
            Err(error) => panic!("node {id} cannot start: {error}"),
        };
        node.set_clock_counts_suspension(true);
        node.step(Input::Tick(now));
        Replica {
            node,
            disk,
            is_running: true,
            applied: Vec::new(),
            unsaved: None,
            reads: Vec::new(),
            changes: Vec::new(),
        }
    }

    pub(super) fn restart(&mut self, now: Duration) {
        let mut options = self.node.options.clone();
        // Two starts can get the same ticks, so they need different seeds.
        options.seed = options.seed.wrapping_add(1 << 32);
        *self = Replica::start(options, self.disk.clone(), now);
    }

    /// Drains the node, and carries out the local effects. Returns the effects that need the network, or `None`
    /// if there was nothing to do.
    pub(super) fn round(
        &mut self,
        checker: &mut Checker,
    ) -> Option<(Vec<Envelope>, Vec<SendSnapshot>)> {
        if !self.is_running {
            return None;
        }
        checker.check_leader(&self.node);
        let mut effects = Effects::default();
        self.node.drain(&mut effects);
        if effects.is_empty() {
            return None;
        }
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } =
            effects;
        if let Some(write) = write {
            checker.check_write(self.node.id(), &self.disk, &write);
            self.disk.write(&write);
            self.node.step(Input::Persisted(write.id));
        }
        if let Some(meta) = restore {
            self.applied = self.disk.state_at(meta.last);
            self.unsaved = None;
        }
        if let Some(applies) = applies
            && let Some(last) = applies.entries.last()
        {
            for entry in &applies.entries {
                checker.check_apply(&self.node, self.applied.len(), entry);
                self.applied.push(entry.clone());
            }
            self.unsaved = Some(SnapshotMeta::new(last.id, applies.configuration));
            self.node.step(Input::Applied(last.id.index));
        }
        for fetch in fetches {
            self.node.step(Input::Fetched { id: fetch.id, result: self.disk.read(&fetch) });
        }
        self.reads.extend(reads);
        self.changes.extend(change);
        Some((messages, snapshots))
    }

    /// Writes take no time, so all applied entries are durable, even with early apply.
    pub(super) fn take_snapshot(&mut self) {
        let Some(meta) = self.unsaved.take() else { return };
        self.disk.store(Snapshot { meta: meta.clone(), applied: self.applied.clone() });
        self.node.step(Input::SnapshotTaken(meta));
    }

    pub(super) fn receive_snapshot(&mut self, snapshot: Snapshot) {
        let meta = snapshot.meta.clone();
        self.disk.store(snapshot);
        self.node.step(Input::SnapshotReceived(meta));
    }
}
