//! Puts a new version of the state machine in force once all members have it.
//!
//! The leader asks the members for their versions. When it knows them all, it proposes an entry
//! that puts the lowest of them in force. The version in force never goes back: the log and the
//! snapshots then contain values that earlier programs cannot read.
//!
//! A member tells its version in a [`Checksum`] packet with a reserved index. Programs that know no
//! versions ignore such a packet and never answer it. So as long as one of them is a member, no
//! version is put in force.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{EntryId, LogIndex, NodeId, Role, Term};

use super::Driver;
use crate::codec::payload::Draft;
use crate::transport::{Checksum, Packet};

/// With this index, a [`Checksum`] packet contains the sender's version, and asks for the
/// receiver's. No log reaches the index.
const QUESTION: LogIndex = LogIndex(u64::MAX);

/// With this index, a [`Checksum`] packet contains the sender's version.
const ANSWER: LogIndex = LogIndex(u64::MAX - 1);

/// The leader repeats its question after this time, for example to a member that was down.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The versions of the members, as far as this leader knows them.
#[derive(Debug)]
pub(super) struct MemberVersions {
    /// The version of this node: that of its machine, unless the options hold it back.
    pub(super) own: u32,
    /// The version in force at the last entry that this node has applied.
    pub(super) in_force: u32,
    /// The term in which this node has asked the other members.
    term: Term,
    /// The versions that the members have told, and whether they did so after the latest question.
    /// Only such an answer counts, because a member may restart with another program.
    told: BTreeMap<NodeId, (u32, bool)>,
    /// When the leader asks next.
    ask_at: Duration,
    /// Until this time, members that have just started may not have answered yet.
    young_until: Duration,
    /// The entry that puts the next version in force, until it is applied or lost.
    proposed: Option<EntryId>,
}

impl MemberVersions {
    pub(super) fn new(own: u32) -> MemberVersions {
        MemberVersions {
            own,
            in_force: 0,
            term: Term::default(),
            told: BTreeMap::new(),
            ask_at: Duration::ZERO,
            young_until: Duration::ZERO,
            proposed: None,
        }
    }

    /// Forgets what this node has learned as the leader of an earlier term. Since then, the members
    /// may have returned to older programs.
    fn begin_term(&mut self, term: Term, now: Duration) {
        let MemberVersions { own, in_force, .. } = *self;
        let young_until = now.saturating_add(ASK_AGAIN);
        *self = MemberVersions { in_force, term, ask_at: now, young_until, ..Self::new(own) };
    }

    /// Returns when the leader has to ask next, or `Duration::MAX` if its own version is in force.
    pub(super) fn next_deadline(&self) -> Duration {
        if self.own > self.in_force { self.ask_at } else { Duration::MAX }
    }

    /// Returns whether a version may come into force in a moment.
    pub(super) fn may_change_soon(&self, now: Duration) -> bool {
        self.own > self.in_force && (self.proposed.is_some() || now < self.young_until)
    }

    /// Returns whether a member has not told that it has `version`.
    fn lacks(&self, member: NodeId, version: u32) -> bool {
        self.told.get(&member).is_none_or(|(told, _)| *told < version)
    }

    /// Returns the lowest version of `members` and this node, if all of them have answered.
    fn lowest(&self, members: &[NodeId]) -> Option<u32> {
        members.iter().try_fold(self.own, |lowest, id| match self.told.get(id) {
            Some((version, true)) => Some(lowest.min(*version)),
            Some((_, false)) | None => None,
        })
    }
}

impl Driver {
    /// Handles a packet about versions. Returns `false` if the packet contains a real checksum.
    pub(super) fn take_version(&mut self, packet: &Checksum) -> bool {
        let Checksum { from, to: _, index, checksum: version } = *packet;
        if index == QUESTION {
            self.tell_version(from, ANSWER);
        }
        if index == ANSWER && self.node.configuration().contains(from) {
            self.versions.told.insert(from, (version, true));
            if let Some(new_voters) = &mut self.operations.new_voters {
                new_voters.hear(from, version, self.now);
            }
        }
        index == QUESTION || index == ANSWER
    }

    /// Records the version in force at the last entry that this node has applied.
    pub(super) fn version_applied(&mut self, version: u32) {
        if version > self.versions.in_force {
            let node = self.node.id();
            tracing::info!(%node, version, "a version of the state machine is in force");
        }
        self.versions.in_force = version;
    }

    pub(super) fn ask_for_version(&self, member: NodeId) {
        self.tell_version(member, QUESTION);
    }

    fn tell_version(&self, to: NodeId, index: LogIndex) {
        let (from, checksum) = (self.node.id(), self.versions.own);
        self.parts.transport.send(Packet::Checksum(Checksum { from, to, index, checksum }));
    }

    pub(super) fn other_members(&self) -> Vec<NodeId> {
        let members = self.node.configuration().members().into_iter().map(|member| member.id);
        members.filter(|id| *id != self.node.id()).collect()
    }

    /// Returns the members that keep `version` from being put in force. Only a leader that has this
    /// version itself knows them.
    pub(super) fn members_without(&self, version: u32) -> Vec<NodeId> {
        let versions = &self.versions;
        let knows = versions.in_force < version && version <= versions.own;
        if !knows || self.node.role() != Role::Leader {
            return Vec::new();
        }
        let mut members = self.other_members();
        members.retain(|id| versions.lacks(*id, version));
        members
    }

    /// Proposes the next version if all members have it. Asks them again each second until then.
    pub(super) fn advance_version(&mut self) {
        let (term, now) = (self.node.term(), self.now);
        // Before an entry of its own term is applied, a leader does not know which version is in
        // force.
        let knows = self.node.role() == Role::Leader && self.clock.runs_in(term);
        if !knows || self.versions.own <= self.versions.in_force {
            return;
        }
        let others = self.other_members();
        let versions = &mut self.versions;
        if versions.term != term {
            versions.begin_term(term, now);
        }
        versions.proposed.take_if(|entry| entry.index <= self.applied);
        let lowest = versions.lowest(&others).filter(|version| *version > versions.in_force);
        if let (Some(version), None) = (lowest, versions.proposed) {
            let payload = Draft::put_in_force(version).stamp(self.clock.stamp(term, now));
            // If the core refuses the entry, it is proposed again after the next question.
            self.versions.proposed = self.node.propose(payload).ok();
        }
        if now >= self.versions.ask_at {
            self.versions.ask_at = now.saturating_add(ASK_AGAIN);
            // A member that has not answered the previous question may be down.
            self.versions.told.retain(|_, (_, is_latest)| std::mem::take(is_latest));
            others.into_iter().for_each(|id| self.ask_for_version(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In term 1, all members have version 2, but the entry that puts it in force is lost. Then the
    /// operator returns to the old program on the other members.
    #[test]
    fn new_leader_forgets_versions_told_in_earlier_term() {
        let mut versions = MemberVersions::new(2);
        let members = [NodeId(2), NodeId(3)];
        versions.begin_term(Term(1), Duration::ZERO);
        versions.told.extend(members.map(|id| (id, (2, true))));
        assert_eq!(versions.lowest(&members), Some(2));
        versions.begin_term(Term(3), ASK_AGAIN);
        assert_eq!(versions.lowest(&members), None);
    }

    #[test]
    fn member_lacks_only_versions_above_its_own() {
        let mut versions = MemberVersions::new(3);
        versions.told.insert(NodeId(2), (2, true));
        assert_eq!(
            [1, 2, 3].map(|version| versions.lacks(NodeId(2), version)),
            [false, false, true]
        );
        assert!(versions.lacks(NodeId(3), 1), "it has not answered");
    }
}
