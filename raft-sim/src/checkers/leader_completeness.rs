//! Leader completeness: an entry committed in a term is in the logs of the leaders of all later
//! terms (Raft paper, §5.4).
//!
//! A leader that lacked a committed entry would overwrite it on its followers, and so undo an acknowledged
//! write.

use std::time::Duration;

use raft_rsm::raft_core::{EntryId, NodeId, Role, Term};

use super::{Checker, View};
use crate::event::Event;

/// Checks that a new leader has all entries known to be committed in earlier terms, and that a
/// leader never overwrites a committed entry.
#[derive(Copy, Clone, Debug)]
pub(crate) struct LeaderCompleteness;

impl LeaderCompleteness {
    fn elected(view: &View, node: NodeId, term: Term, last: EntryId) -> Result<(), String> {
        let Some(known) = view.node(node) else { return Ok(()) };
        for (index, committed) in view.committed().iter().rev() {
            if committed.known_in >= term {
                continue;
            }
            if *index > last.index {
                return Err(format!(
                    "node {node} leads term {term} with a log up to {last}, and {} was committed \
                     in term {} or before",
                    committed.entry.id, committed.known_in
                ));
            }
            if *index <= known.stored.log.start.index {
                break;
            }
            match known.stored.log.entries.get(index) {
                Some(entry) if *entry != committed.entry => {
                    return Err(format!(
                        "node {node} leads term {term} with {} where {} is committed",
                        entry.id, committed.entry.id
                    ));
                }
                // If the entry is missing here, the node has not begun to write it to its disk.
                // `observe` checks the entry when that write begins.
                Some(_) | None => {}
            }
        }
        Ok(())
    }
}

impl Checker for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader completeness"
    }

    fn observe(&mut self, _: Duration, before: &View, event: &Event) -> Result<(), String> {
        match event {
            Event::Role { node, role: Role::Leader, term, last, changed: true, .. } => {
                LeaderCompleteness::elected(before, *node, *term, *last)
            }
            Event::WriteBegan { node, entries, .. } => {
                let Some(known) = before.node(*node) else { return Ok(()) };
                for entry in entries {
                    let Some(committed) = before.committed().get(&entry.id.index) else { continue };
                    // Only the leader of a later term must have the committed entry. Any other node
                    // might not know of the commit, and can still write another entry at this
                    // index.
                    if committed.entry != *entry
                        && (known.role == Role::Leader && known.term > committed.known_in)
                    {
                        return Err(format!(
                            "node {node}, which leads term {}, writes {} where {} is committed",
                            known.term, entry.id, committed.entry.id
                        ));
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{
        assert_caught, check_events, commits, entry, follows, leads, started, summary, writes,
    };
    use super::*;

    /// Checks a run in which node 1 leads term 2 and commits two entries, and then the events of
    /// `then` happen.
    fn check(then: &[Event]) -> Result<(), String> {
        let committed = [
            started(1),
            started(2),
            leads(1, 2, EntryId::ZERO),
            writes(1, 1, &[summary(2, 1), summary(2, 2)]),
            commits(1, 2, entry(2, 2)),
        ];
        check_events(LeaderCompleteness, &[&committed, then].concat())
    }

    #[test]
    fn leader_completeness_accepts_leader_with_committed_entries() {
        let entries = [summary(2, 1), summary(2, 2)];
        assert_eq!(check(&[writes(2, 1, &entries), leads(2, 3, entry(2, 2))]), Ok(()));
        // The leader of an earlier term can lack the committed entries.
        assert_eq!(check(&[leads(2, 1, EntryId::ZERO)]), Ok(()));
    }

    #[test]
    fn leader_completeness_reports_missing_entry() {
        let story = [writes(2, 1, &[summary(2, 1)]), leads(2, 3, entry(2, 1))];
        assert_caught(check(&story), "log up to 1.2, and 2.2 was committed in term 2 or before");
    }

    #[test]
    fn leader_completeness_reports_conflicting_entry() {
        let entries = [summary(2, 1), summary(1, 2)];
        let story = [writes(2, 1, &entries), leads(2, 3, entry(1, 2))];
        assert_caught(check(&story), "with 2.1 where 2.2 is committed");
    }

    #[test]
    fn leader_completeness_reports_overwritten_entry() {
        let entries = [summary(2, 1), summary(2, 2)];
        let elected = [writes(2, 1, &entries), leads(2, 3, entry(2, 2))];
        let replaces = writes(2, 2, &[summary(3, 2)]);
        let story = [&elected, &[replaces.clone()][..]].concat();
        assert_caught(check(&story), "leads term 3, writes 2.3 where 2.2 is committed");
        // The same write is allowed if the node is a follower, since it might not know that an
        // entry is committed at this index.
        assert_eq!(check(&[follows(2, 3, EntryId::ZERO), replaces]), Ok(()));
    }
}
