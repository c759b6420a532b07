//! Checks the properties of Figure 3 of the Raft paper against the whole history of a test cluster.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::disk::Disk;
use crate::{Entry, EntryId, Node, NodeId, Payload, Role, Term, Write};

#[derive(Clone, Debug, Default)]
pub(super) struct Checker {
    /// The leader of each term, and the last entry that it was seen with.
    leaders: BTreeMap<Term, (NodeId, EntryId)>,
    /// The predecessor and the payload of each entry that any node has written. If all logs agree on these,
    /// Log Matching follows by induction.
    written: BTreeMap<EntryId, (EntryId, Payload)>,
    /// The longest sequence of entries that any node has applied.
    applied: Vec<Entry>,
    /// For each term, the last entry that a node has applied while in that term.
    committed: BTreeMap<Term, EntryId>,
}

impl Checker {
    pub(super) fn check_leader(&mut self, node: &Node) {
        if node.role() != Role::Leader {
            return;
        }
        let id = node.id();
        let term = node.term();
        // A compacted entry was checked when it was applied.
        let holds = |entry: EntryId| {
            entry.index < node.log.start().index || node.log.terms().contains(entry)
        };
        if let Some((leader, last)) = self.leaders.insert(term, (id, node.last())) {
            assert!(leader == id, "Election Safety: nodes {leader} and {id} both lead term {term}");
            assert!(holds(last), "Leader Append-Only: leader {id} has removed its entry {last}");
        }
        for (_, entry) in self.committed.range(..term) {
            assert!(
                holds(*entry),
                "Leader Completeness: node {id} leads term {term} without the committed entry {entry}"
            );
        }
    }

    /// Checks a write before `disk` carries it out.
    pub(super) fn check_write(&mut self, id: NodeId, disk: &Disk, write: &Write) {
        if let Some(new) = write.hard_state {
            let old = disk.hard_state;
            let keeps_vote = new.term > old.term || old.vote.is_none() || new.vote == old.vote;
            assert!(
                new.term >= old.term && new.commit >= old.commit && keeps_vote,
                "Persistent State: node {id} replaces {old:?} by {new:?}"
            );
        }
        let Some(first) = write.entries.first() else { return };
        let mut previous = match &write.reset {
            Some(start) => start.last,
            None => disk.last_before(first.id.index),
        };
        for entry in &write.entries {
            assert!(entry.id.index == previous.index.next(), "a log has no gap");
            let found = (previous, entry.payload.clone());
            let known = self.written.entry(entry.id).or_insert_with(|| found.clone());
            assert!(
                *known == found,
                "Log Matching: the log of node {id} differs from another log at or before entry {}",
                entry.id
            );
            previous = entry.id;
        }
    }

    /// Checks the entry that `node` applies after `count` others.
    pub(super) fn check_apply(&mut self, node: &Node, count: usize, entry: &Entry) {
        if count == self.applied.len() {
            self.applied.push(entry.clone());
        }
        let id = node.id();
        assert!(
            entry.id.index.0 == count as u64 + 1,
            "State Machine Safety: node {id} applies entry {} after {count} entries",
            entry.id
        );
        let known = &self.applied[count];
        assert!(
            known == entry,
            "State Machine Safety: node {id} applies {entry:?} in place of {known:?}"
        );
        let last = self.committed.entry(node.term()).or_insert(entry.id);
        *last = entry.id.max(*last);
    }
}
