//! The versions that the other members have offered to this leader.

use raft_core::NodeId;

use crate::codec::peer_message::SupportedVersions;
use crate::maps::SmallMap;

/// Each member's offer, and whether it came after the latest question. Only such an offer can raise the version,
/// because the member may have restarted with another program since an earlier one.
#[derive(Default)]
pub(super) struct Offers(SmallMap<NodeId, (SupportedVersions, bool)>);

impl Offers {
    pub(super) fn insert(&mut self, member: NodeId, offer: SupportedVersions) {
        self.0.insert(member, (offer, true));
    }

    #[cfg(feature = "hosts")]
    pub(super) fn remove(&mut self, member: NodeId) {
        self.0.remove(&member);
    }

    /// Drops the offer of each member that has not answered the previous question, because that member may be
    /// down. Marks the other offers as outdated.
    pub(super) fn begin_question(&mut self) {
        self.0.retain(|_, (_, is_latest)| std::mem::take(is_latest));
    }

    /// Returns the answer of a member to the latest question.
    pub(super) fn latest(&self, member: NodeId) -> Option<SupportedVersions> {
        self.0.get(&member).filter(|(_, is_latest)| *is_latest).map(|(offer, _)| *offer)
    }

    /// Returns the answer of a member to the latest question, or else to the previous one.
    pub(super) fn recent(&self, member: NodeId) -> Option<SupportedVersions> {
        self.0.get(&member).map(|(offer, _)| *offer)
    }

    /// Returns whether a member has not reported that it supports `version`.
    pub(super) fn lacks(&self, member: NodeId, version: u32) -> bool {
        self.recent(member).is_none_or(|offer| offer.machine < version)
    }

    /// Returns the lowest of `own` and the offers of `members`, if all of them have answered the latest question.
    pub(super) fn lowest(
        &self,
        own: SupportedVersions,
        members: &[NodeId],
    ) -> Option<SupportedVersions> {
        members.iter().try_fold(own, |lowest, id| Some(lower(lowest, self.latest(*id)?)))
    }
}

/// Returns the versions that both offers include.
pub(super) fn lower(one: SupportedVersions, other: SupportedVersions) -> SupportedVersions {
    SupportedVersions {
        machine: one.machine.min(other.machine),
        library: one.offered_library().min(other.offered_library()),
        holds_library_back: false,
        migrations: None,
    }
}
