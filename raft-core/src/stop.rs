//! A node stops if it cannot rely on its log. Another fetch would give the same answer, and a node that went
//! on could apply wrong entries or count the wrong voters.

use core::ops::RangeInclusive;

use crate::{LogIndex, Node};

/// Why a node has stopped.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Stop {
    Unreadable,
    MissingEntry,
    OtherEntries,
    OtherConfigurations,
    /// The leader has another entry at this committed index.
    Contradicted(LogIndex),
}

impl Node {
    /// Returns whether the node has stopped, because a [`crate::Fetch`] has failed or got a wrong answer, or
    /// because its leader [lacks committed entries](Node::lost_by_leader).
    /// A stopped node ignores all inputs and refuses all requests. Repair the cause, and restart the node.
    #[must_use]
    #[inline]
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Returns why the node [has stopped](Node::is_stopped), as a text for an error message.
    #[must_use]
    pub fn stop_reason(&self) -> Option<&'static str> {
        Some(match self.stopped? {
            Stop::Unreadable => "the log cannot be read",
            Stop::MissingEntry => "the answer to a fetch does not begin with the requested entry",
            Stop::OtherEntries => "the log does not hold the entries that were written to it",
            Stop::OtherConfigurations => {
                "the configurations in the log differ from those that were restored or written"
            }
            Stop::Contradicted(_) => "the log of the leader contradicts a committed entry",
        })
    }

    /// Returns the committed entries that this node's leader has replaced, if that is why the node has stopped. Earlier
    /// entries may be lost too. This happens only if a majority has lost data that it had acknowledged.
    #[must_use]
    #[inline]
    pub fn lost_by_leader(&self) -> Option<RangeInclusive<LogIndex>> {
        let Stop::Contradicted(first) = self.stopped? else { return None };
        Some(first..=self.commit)
    }

    /// Stops the node. A stopped node reports no leader.
    pub(crate) fn stop(&mut self, reason: Stop) {
        match reason {
            Stop::Unreadable => {}
            Stop::Contradicted(_) => self.counters.conflicts_with_committed += 1,
            Stop::MissingEntry | Stop::OtherEntries | Stop::OtherConfigurations => {
                self.counters.malformed += 1;
            }
        }
        self.stop_leading();
        self.leader = None;
        self.stopped = Some(reason);
    }
}
