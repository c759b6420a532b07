//! One server: a real node, its disk, and its pending write.

use std::time::Duration;

use raft_core::{
    Configuration, Effects, Entry, EntryId, Envelope, Fetch, Fetched, Input, LogIndex, Node,
    NodeId, Options, Read, Restored, Role, SnapshotMeta, Term, Write, WriteId,
};

use crate::bounds::Bounds;
use crate::disk::Disk;
use crate::fingerprint::fingerprint;

/// A node with its disk and its pending write. In the main model, a server is always in
/// canonical form.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) node: Node,
    pub(crate) disk: Disk,
    /// The write that the node has requested and that is not durable yet.
    pub(crate) write: Option<Write>,
    /// The terms of the entries in the node's log.
    terms: Vec<Term>,
    /// The hash of the node, the disk and the pending write.
    pub(crate) print: u64,
}

/// The results of one step of a server.
#[derive(Debug, Default)]
pub(crate) struct Done {
    pub(crate) sent: Vec<Envelope>,
    pub(crate) applied: Vec<Entry>,
    /// Each new commit index of the node, with the configuration that the node used at that moment.
    pub(crate) commits: Vec<(LogIndex, Configuration)>,
    /// Whether a write contradicted the content of the disk, for example by a second vote in one
    /// term.
    pub(crate) overwrote: bool,
    /// Whether the node applied an entry that was not on its disk, although it did not lead.
    pub(crate) follower_applied_early: bool,
    /// Whether the server has restarted. If so, it applies its log again, starting after its snapshot.
    pub(crate) restarted: bool,
    /// The reads that the node has confirmed or refused.
    pub(crate) reads: Vec<Read>,
}

impl Done {
    /// Records the node's commit index if it has grown.
    pub(crate) fn see(&mut self, node: &Node) {
        let seen = self.commits.last().map_or(LogIndex::ZERO, |(commit, _)| *commit);
        if node.commit() > seen {
            self.commits.push((node.commit(), node.configuration().clone()));
        }
    }
}

impl Server {
    /// Starts a server with this disk. If `forgets` is true, the node does not get the
    /// configurations in its log. This is the fault [`crate::Fault::ForgetsConfiguration`]. Returns
    /// `None` if the node cannot start.
    pub(crate) fn start(bounds: &Bounds, id: NodeId, disk: Disk, forgets: bool) -> Option<Server> {
        let mut restored = disk.restored(&bounds.first());
        if forgets {
            restored.configurations.clear();
        }
        Server::start_at(Duration::ZERO, options(bounds, id), restored, disk)
    }

    pub(crate) fn start_at(
        now: Duration,
        options: Options,
        restored: Restored,
        disk: Disk,
    ) -> Option<Server> {
        let mut node = Node::new(options, restored).ok()?;
        node.set_early_apply(true);
        node.step(Input::Tick(now));
        Some(Server { node, disk, write: None, terms: Vec::new(), print: 0 })
    }

    /// Drains the node and carries out its effects, until there are no more. Fetches of log entries
    /// from the disk are answered at once, and entries are applied at once. A write stays pending
    /// if disks are slow.
    pub(crate) fn carry_out(&mut self, bounds: &Bounds, done: &mut Done) {
        let mut effects = Effects::default();
        loop {
            self.node.drain(&mut effects);
            if effects.is_empty() {
                return;
            }
            done.sent.append(&mut effects.messages);
            done.reads.append(&mut effects.reads);
            if let Some(applies) = effects.applies.take() {
                for entry in &applies.entries {
                    let is_early = self.disk.entry(entry.id.index) != Some(entry);
                    done.follower_applied_early |= is_early && self.node.role() != Role::Leader;
                    done.applied.push(entry.clone());
                }
                let last = applies.entries.last().map_or(LogIndex::ZERO, |entry| entry.id.index);
                self.node.step(Input::Applied(last));
            }
            for fetch in &effects.fetches {
                let result = read(&self.disk, fetch);
                self.node.step(Input::Fetched { id: fetch.id, result });
            }
            if let Some(write) = effects.write.take() {
                self.write = Some(write);
                if !bounds.slow_disks {
                    self.persist(done);
                }
            }
        }
    }

    /// Makes the pending write durable.
    pub(crate) fn persist(&mut self, done: &mut Done) {
        if let Some(write) = self.write.take() {
            done.overwrote |= !self.disk.write(&write);
            self.node.step(Input::Persisted(write.id));
            done.see(&self.node);
        }
    }

    pub(crate) fn election_timeout(bounds: &Bounds) -> Duration {
        options(bounds, NodeId(1)).election_timeout
    }

    /// Brings the server into canonical form.
    pub(crate) fn canonicalize(&mut self, bounds: &Bounds) {
        self.node.canonicalize(bounds.old_copy);
        if let Some(write) = &mut self.write {
            write.id = WriteId(0);
        }
        self.record_terms();
        self.print = fingerprint(&(&self.node, &self.disk, &self.write));
    }

    /// Updates the result of [`Server::terms`].
    pub(crate) fn record_terms(&mut self) {
        let terms = self.node.terms();
        let last = self.node.last().index.0;
        let covered = self.disk.snapshot.iter().map(|entry| entry.id);
        let covered = covered.take_while(|entry| entry.index < terms.start().index);
        let kept = (1..=last).filter_map(|index| terms.term(LogIndex(index)));
        self.terms = covered.map(|entry| entry.term).chain(kept).collect();
    }

    /// Returns the terms of the node's log, including entries that are not durable yet.
    pub(crate) fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Returns whether the node's log or its snapshot contains this entry.
    pub(crate) fn has(&self, entry: EntryId) -> bool {
        contains(&self.terms, entry)
    }

    /// Gives the node a snapshot of the entries that `leader` has committed.
    pub(crate) fn receive_snapshot(&mut self, leader: &Server) -> Option<()> {
        let last = leader.disk.entry(leader.node.commit())?.id;
        self.disk.snapshot = leader.disk.entries_to(last.index);
        let meta = SnapshotMeta::new(last, leader.node.configuration().clone());
        self.node.step(Input::SnapshotReceived(meta));
        Some(())
    }

    /// Offers the node a snapshot of all applied entries. The disk stores the snapshot if the node accepts
    /// it. With `is_careless`, the disk stores even a rejected snapshot, which is the fault
    /// [`crate::Fault::SnapshotsEarly`].
    pub(crate) fn take_snapshot(&mut self, is_careless: bool) -> Option<()> {
        let index = self.node.handed_out();
        let last = EntryId::new(self.node.terms().term(index)?, index);
        let meta = SnapshotMeta::new(last, self.node.committed_configuration().clone());
        self.node.step(Input::SnapshotTaken(meta.clone()));
        (is_careless || self.node.status().snapshot == last).then_some(())?;
        self.disk.snapshot = self.disk.entries_to(index);
        self.disk.taken = Some(meta);
        Some(())
    }

    pub(crate) fn campaigns_in(&self, term: Term) -> bool {
        self.node.role() == Role::Candidate && self.node.term() == term
    }

    pub(crate) fn leads_in(&self, term: Term) -> bool {
        self.node.role() == Role::Leader && self.node.term() == term
    }
}

/// Returns whether the log with these terms contains `entry`.
pub(crate) fn contains(terms: &[Term], entry: EntryId) -> bool {
    (1..).zip(terms).any(|(index, term)| entry == EntryId::new(*term, LogIndex(index)))
}

fn options(bounds: &Bounds, id: NodeId) -> Options {
    let mut options = Options::new(id);
    options.pre_vote = bounds.pre_vote;
    options.check_quorum = bounds.check_quorum;
    options.limits.message_entries_max = bounds.message_entries_max;
    options.limits.kept_entries_max = 0;
    options
}

fn read(disk: &Disk, fetch: &Fetch) -> Fetched {
    let wanted = |entry: &&Entry| (fetch.first..=fetch.last).contains(&entry.id.index);
    Fetched::Entries(disk.entries.iter().filter(wanted).cloned().collect())
}
