//! Checks that a restarted node answers no query before it has applied the commit index that it had stored.

use raft_rsm::LogIndex;

use crate::event::Event;

/// Follows one life of a node.
#[derive(Default)]
pub(super) struct Replay {
    stored_commit: LogIndex,
    /// The end of the log at the start.
    pub(super) last: LogIndex,
    pub(super) has_answered: bool,
}

impl Replay {
    pub(super) fn observe(&mut self, event: &Event) -> Result<(), String> {
        if let Event::Started { hard_state, last, .. } = event {
            self.stored_commit = hard_state.commit.min(last.index);
            self.last = last.index;
        } else if let Event::Applied { node, id, .. } | Event::Restored { node, last: id } = event
            && self.has_answered
            && id.index <= self.stored_commit
        {
            return Err(format!(
                "node {node} has started with the commit index {}, but answered a query without entry {id}",
                self.stored_commit
            ));
        }
        Ok(())
    }
}
