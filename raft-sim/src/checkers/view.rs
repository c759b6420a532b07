//! The state of a cluster, derived from the events of a run and shared by all checkers.
//! `View::apply` updates it.

use std::collections::BTreeMap;

use raft_rsm::raft_core::{
    Configuration, EntryId, HardState, Incarnation, LogIndex, NodeId, Role, Term,
};

use super::stored::Stored;
use crate::event::{EntrySummary, Event};

/// The state of a cluster, as the events so far show it.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// For each node: the state of its disk when the disk was last copied.
    copies: BTreeMap<NodeId, Stored>,
    nodes: BTreeMap<NodeId, NodeView>,
    committed: BTreeMap<LogIndex, Committed>,
    /// The greatest commit index that any node has reported.
    commit: LogIndex,
    /// Each entry up to this index is in `committed`, unless it was compacted before the view learned that it
    /// was committed.
    learned: LogIndex,
}

/// The state of a node, as the events so far show it.
#[derive(Clone, Debug)]
pub(crate) struct NodeView {
    /// Whether the node is running.
    pub(crate) is_running: bool,
    /// The node's role.
    pub(crate) role: Role,
    /// The node's term.
    pub(crate) term: Term,
    /// The node's commit index.
    pub(crate) commit: LogIndex,
    /// The index up to which the node's state machine has applied the log.
    pub(crate) applied: LogIndex,
    /// The last entry of the node's log, as the node reports it.
    pub(crate) last: EntryId,
    /// The size of the node's log on disk, in bytes.
    pub(crate) log_bytes: u64,
    /// The size of the node's newest snapshot image, in bytes; 0 while it is unknown.
    pub(crate) image_bytes: u64,
    /// The incarnation that the node uses in its messages.
    pub(crate) incarnation: Incarnation,
    /// The latest configuration in the node's log.
    pub(crate) configuration: Configuration,
    /// Whether the node has lost its disk and has not been readmitted since.
    pub(crate) is_wiped: bool,
    /// The state that the node has written to its disk.
    pub(crate) stored: Stored,
}

/// A committed entry.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Committed {
    /// The entry.
    pub(crate) entry: EntrySummary,
    /// The term of the first node that reported the entry as applied. The entry was committed in
    /// this term or an earlier one.
    pub(crate) known_in: Term,
}

impl View {
    /// The state of a node; `None` if the node was never started.
    #[must_use]
    pub(crate) fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.get(&id)
    }

    /// All nodes that were ever started.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeView)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// The committed entries that are known from the events, by index.
    #[must_use]
    pub(crate) fn committed(&self) -> &BTreeMap<LogIndex, Committed> {
        &self.committed
    }

    /// The greatest commit index that any node has reported.
    #[must_use]
    pub(crate) fn commit(&self) -> LogIndex {
        self.commit
    }

    /// The running node that is leader. If there are several, the one with the latest term.
    #[must_use]
    pub(crate) fn leader(&self) -> Option<(NodeId, &NodeView)> {
        let leaders = self.nodes().filter(|(_, node)| node.is_running && node.role == Role::Leader);
        leaders.max_by_key(|(_, node)| node.term)
    }

    /// Returns the members in the leader's configuration. If there is no leader, or its
    /// configuration is unknown, returns all nodes.
    #[must_use]
    pub(crate) fn members(&self) -> Vec<(NodeId, &NodeView)> {
        let configuration = self.leader().map(|(_, leader)| &leader.configuration);
        let known = configuration.filter(|configuration| !configuration.voters().is_empty());
        self.nodes().filter(|(id, _)| known.is_none_or(|known| known.contains(*id))).collect()
    }

    pub(crate) fn apply(&mut self, event: &Event) {
        match event {
            Event::Started { node, hard_state, last, .. } => {
                let known = self.nodes.entry(*node).or_insert_with(NodeView::new);
                known.started(*hard_state, *last);
                known.stored.observe(event);
            }
            Event::Crashed { node, .. } | Event::Stopped { node, .. } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.is_running = false;
                    node.role = Role::Follower;
                }
            }
            Event::Role { node, role, term, last, .. } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.role = *role;
                    node.term = *term;
                    node.last = *last;
                }
            }
            Event::Progress { node: id, commit, applied, last, log_bytes, image_bytes, .. } => {
                if let Some(node) = self.nodes.get_mut(id) {
                    node.commit = *commit;
                    node.applied = *applied;
                    node.last = *last;
                    node.log_bytes = *log_bytes;
                    node.image_bytes = *image_bytes;
                }
                self.learn_commits(*id);
            }
            Event::WriteBegan { node: id, .. }
            | Event::WriteEnded { node: id, .. }
            | Event::Repairing { node: id, .. } => {
                self.nodes.entry(*id).or_insert_with(NodeView::new).stored.observe(event);
            }
            Event::Configured { node, incarnation, configuration, .. } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.incarnation = *incarnation;
                    node.configuration = configuration.clone();
                }
            }
            // A wiped node has lost its log and its votes, so the checkers no longer expect them on
            // its disk.
            Event::Wiped { node } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.stored = Stored::default();
                    node.is_wiped = true;
                }
            }
            Event::OldCopy { node: id, is_restored } => match self.nodes.get_mut(id) {
                Some(node) if *is_restored => {
                    node.stored = self.copies.remove(id).unwrap_or_default()
                }
                Some(node) => drop(self.copies.insert(*id, node.stored.clone())),
                None => {}
            },
            Event::Readmitted { node } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.is_wiped = false;
                }
            }
            Event::HandingOver { .. }
            | Event::Operated { .. }
            | Event::NotStarted { .. }
            | Event::Paused { .. }
            | Event::Resumed { .. }
            | Event::Applied { .. }
            | Event::Restored { .. }
            | Event::SnapshotStored { .. }
            | Event::StateSaving { .. }
            | Event::Sent { .. }
            | Event::Delivered { .. }
            | Event::Lost { .. }
            | Event::Asked { .. }
            | Event::RequestArrived { .. }
            | Event::CallEnded { .. }
            | Event::OperationBegan { .. }
            | Event::OperationEnded { .. }
            | Event::Fault { .. }
            | Event::FaultEnded { .. }
            | Event::Healed => {}
        }
    }

    /// Adds all entries that the node has applied to `committed`. A node applies only committed
    /// entries.
    fn learn_commits(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        self.commit = self.commit.max(node.commit);
        if node.applied <= self.learned {
            return;
        }
        let log = &node.stored.log;
        let unknown = self.learned.next()..=node.applied;
        let own_last = log.last();
        // A leader can apply entries of its term before it has written them itself (early apply). These
        // entries are missing from the leader's stored log, so look them up in the logs of the other nodes,
        // which must have stored them for the commit.
        let others = self.nodes.values().filter(|_| node.applied > own_last.index);
        let early = others.flat_map(|other| other.stored.log.entries.range(unknown.clone()));
        let early = early.filter(|(_, entry)| entry.id.term == own_last.term);
        for (index, entry) in log.entries.range(unknown.clone()).chain(early) {
            let new = Committed { entry: *entry, known_in: node.term };
            self.committed.entry(*index).or_insert(new);
        }
        self.learned = self.learned.max(log.start.index.min(node.applied));
        while self.committed.contains_key(&self.learned.next()) {
            self.learned = self.learned.next();
        }
    }
}

impl NodeView {
    fn new() -> NodeView {
        NodeView {
            is_running: false,
            role: Role::Follower,
            term: Term(0),
            commit: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            last: EntryId::ZERO,
            log_bytes: 0,
            image_bytes: 0,
            incarnation: Incarnation::default(),
            configuration: Configuration::default(),
            is_wiped: false,
            stored: Stored::default(),
        }
    }

    fn started(&mut self, hard_state: HardState, last: EntryId) {
        self.is_running = true;
        self.role = Role::Follower;
        self.term = hard_state.term;
        self.commit = LogIndex::ZERO;
        self.applied = LogIndex::ZERO;
        self.last = last;
    }
}
