//! Brings the leadership of a group to the voter with the highest priority. In a new group, that voter
//! campaigns first. Later, it *offers* to take over from a leader with a lower priority.
//!
//! Invariant: a follower sends offers only while it holds one of the host's permits. Suppose that a host
//! returns after a failure, and is the preferred leader of thousands of groups. Without permits, its offers
//! would wake all of these groups at once.

use std::time::Duration;

use futures::channel::oneshot;
use raft_core::sleep::Sleeper;

use super::OnHost;
use crate::replica::driver::Pass;
use crate::sync::Permit;

/// Whether a follower may send its leader *offers* to take over the leadership (`duties/priorities.rs`). Each
/// offer wakes the group, so a follower must first get one of the host's limited number of permits.
pub(super) enum Offering {
    /// The replica has no reason to offer, or is not able to take over the leadership.
    No,
    /// The replica will ask for a permit at this time.
    At(Duration),
    /// The replica waits in the host's queue for a permit.
    Waits(oneshot::Receiver<Permit>),
    Yes {
        _permit: Permit,
    },
}

impl OnHost {
    /// Requests a permit to send offers if this follower should take over the leadership. Otherwise releases
    /// any permit that the follower holds.
    pub(super) fn plan_offers(&mut self, pass: &Pass<'_>) {
        let node = &pass.node;
        let at = pass.may_offer_at();
        let wants_to_lead = self.leader_priority < pass.priority
            && node.leader().is_some_and(|leader| self.sleeper.has_promise_of(leader))
            && node.configuration().is_voter_as(node.id(), node.incarnation())
            && !pass.is_impaired();
        match &self.offering {
            _ if !wants_to_lead => self.offering = Offering::No,
            _ if pass.now < at => self.offering = Offering::At(at),
            Offering::No | Offering::At(_) => {
                self.offering = Offering::Waits(self.link.host.offering.acquire());
            }
            Offering::Waits(_) | Offering::Yes { .. } => {}
        }
    }

    /// Lets the voters of a new group campaign in the order of their priorities. The preferred voter then
    /// wins the first election, which avoids a leadership transfer.
    ///
    /// A replica does not know the other voters' priorities, so it assumes the defaults
    /// (`GroupId::priority_on`). If its own priority is not the default, that assumption is probably wrong,
    /// and this method does nothing.
    pub(super) fn plan_first_election(&self, pass: &mut Pass<'_>) {
        let group = self.link.group;
        let own = pass.priority;
        let voters = pass.node.configuration().voters();
        if voters.len() > 1 && own == group.priority_on(pass.node.id()) {
            let preferred = voters.iter().filter(|it| group.priority_on(it.id) > own).count();
            let rank = u32::try_from(preferred).unwrap_or(u32::MAX);
            // The voter with the highest priority campaigns after half an election timeout. Each further
            // voter waits four election timeouts longer than the previous one.
            let at = pass.after((pass.election_timeout() / 2).saturating_mul(1 + 8 * rank));
            Sleeper::begin_first_election(pass.core(), at);
        }
    }
}
