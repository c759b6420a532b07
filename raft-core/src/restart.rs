//! Limits on the votes of a node whose disk may be an old copy. The driver asks the other nodes for
//! their terms and last entries, and passes the answers to the node.
//!
//! An old copy lacks later votes and acknowledged entries. Without these limits, the node could vote a second
//! time in a term, or help to elect a candidate that lacks a committed entry.

use crate::node::RoleState;
use crate::{EntryId, LogIndex, Node, Term};

/// The candidates and terms for which a node may vote.
#[derive(Copy, Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct VoteLimits {
    last: EntryId,
    index: LogIndex,
    /// The node may have forgotten a vote in this term.
    skipped: Option<Term>,
    /// See [`Node::trust_vote_limit`].
    is_trusted: bool,
}

impl VoteLimits {
    /// Whether a log that ends with `last` may get a vote.
    pub(crate) fn allow_log(&self, last: EntryId) -> bool {
        last >= self.last && last.index >= self.index
    }

    /// Whether this node's log, which ends with `last`, is below a trusted limit (`Node::trust_vote_limit`).
    /// The node then compares the candidates' logs with the limit, because its own log lacks entries.
    pub(crate) fn replace_log(&self, last: EntryId) -> bool {
        self.is_trusted && !self.allow_log(last)
    }

    pub(crate) fn allow_new_vote_in(&self, term: Term) -> bool {
        self.skipped != Some(term)
    }
}

impl Node {
    /// Restricts the node's votes: a candidate's last entry must be at least as up-to-date as `last`, and its
    /// index must be at least `index`. The node starts no election while its own log is below these limits.
    /// Each call replaces the limits of the previous one.
    ///
    /// A committed entry is always a valid limit, because each future leader has it (§5.4.3). A
    /// limit at an uncommitted entry can prevent all elections until the driver lowers the limit.
    pub fn set_vote_limit(&mut self, last: EntryId, index: LogIndex) {
        self.vote_limits.last = last;
        self.vote_limits.index = index;
        let campaigns = matches!(self.role, RoleState::PreCandidate(_) | RoleState::Candidate(_));
        if campaigns && !self.vote_limits.allow_log(self.log.last()) {
            self.role = RoleState::Follower;
        }
    }

    /// Tells the node that its vote limit comes from the logs of all other voters. While its own log is below
    /// the limit, the node then votes even if it has forgotten the entry that made it a member.
    pub fn trust_vote_limit(&mut self) {
        self.vote_limits.is_trusted = true;
    }

    /// Tells the node that another node has reached `term`. The node enters this term and grants no
    /// new vote in it, because the node may have forgotten an earlier vote. The call does nothing if `term`
    /// is below the node's own term.
    pub fn skip_term(&mut self, term: Term) {
        if self.is_stopped() || term < self.term || term == Term(u64::MAX) {
            return;
        }
        if term > self.term {
            let seemed_new = self.term == Term(0);
            self.enter_term(term);
            if seemed_new {
                self.honour_former_leases();
            }
            self.has_news = true;
        }
        self.vote_limits.skipped = Some(term);
    }
}
