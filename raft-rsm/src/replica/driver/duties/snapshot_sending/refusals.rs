//! Followers that have refused a snapshot because of its length. The snapshot is offered again
//! after a pause, not with each heartbeat.

use crate::maps::SmallMap;
use std::time::Duration;

use raft_core::{EntryId, NodeId};

/// The pause between the first refusal and the next offer. Each further refusal doubles the pause,
/// up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest pause before the next offer of a snapshot. An operator who raises a follower's limit
/// restarts the follower, which ends the pause.
const PAUSE_MAX: Duration = Duration::from_mins(1);

/// The followers that have refused a snapshot because its image is too long. There is at most one item for
/// each member.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    by_peer: SmallMap<NodeId, Refusal>,
}

#[derive(Debug)]
struct Refusal {
    last: EntryId,
    image_bytes_max: u64,
    pause: Duration,
    until: Duration,
}

/// The snapshot that would be sent now, which is the newest one.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Offer {
    pub(crate) last: EntryId,
    /// The length of the image, or `None` if it is not known.
    pub(crate) image_bytes: Option<u64>,
}

impl Refusals {
    /// Records that `peer` has refused the snapshot up to `last`, because `peer` accepts no image
    /// longer than `image_bytes_max`. Returns the pause before the next offer.
    pub(crate) fn refused(
        &mut self,
        peer: NodeId,
        last: EntryId,
        image_bytes_max: u64,
        now: Duration,
    ) -> Duration {
        let before = self.by_peer.get(&peer).map(|refusal| refusal.pause);
        let pause = before.map_or(PAUSE_MIN, |pause| pause.saturating_mul(2).min(PAUSE_MAX));
        let until = now.saturating_add(pause);
        self.by_peer.insert(peer, Refusal { last, image_bytes_max, pause, until });
        pause
    }

    /// Returns the time until which `offer` must not be made to `peer`. Returns `None` if the pause
    /// is over. Also returns `None` if the offered snapshot is newer than the refused one and may
    /// be short enough.
    pub(crate) fn holds_back(&self, peer: NodeId, offer: Offer, now: Duration) -> Option<Duration> {
        let refusal = self.by_peer.get(&peer)?;
        let may_fit = offer.last > refusal.last
            && offer.image_bytes.is_none_or(|bytes| bytes <= refusal.image_bytes_max);
        (refusal.until > now && !may_fit).then_some(refusal.until)
    }

    /// Forgets the refusals of a peer that has accepted a snapshot, or that may have restarted with
    /// another limit.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.by_peer.remove(&peer);
    }

    /// Forgets all refusals, because this node no longer leads.
    pub(crate) fn clear(&mut self) {
        self.by_peer.clear();
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{LogIndex, Term};

    use super::*;

    const PEER: NodeId = NodeId(2);
    const SECOND: Duration = Duration::from_secs(1);

    fn at(index: u64) -> EntryId {
        EntryId::new(Term(1), LogIndex(index))
    }

    fn offer(index: u64, image_bytes: u64) -> Offer {
        Offer { last: at(index), image_bytes: (image_bytes > 0).then_some(image_bytes) }
    }

    #[test]
    fn refused_snapshot_is_offered_again_after_growing_pauses() {
        let mut refusals = Refusals::default();
        assert_eq!(refusals.holds_back(PEER, offer(7, 99), SECOND), None);
        let mut now = SECOND;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let pause = refusals.refused(PEER, at(7), 10, now);
            assert_eq!(refusals.holds_back(PEER, offer(7, 99), now), Some(now + pause));
            assert_eq!(refusals.holds_back(NodeId(3), offer(7, 99), now), None);
            now += pause;
            assert_eq!(refusals.holds_back(PEER, offer(7, 99), now), None);
            pauses.push(pause.as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
    }

    #[test]
    fn newer_snapshot_is_offered_at_once_if_it_may_fit() {
        let mut refusals = Refusals::default();
        refusals.refused(PEER, at(7), 10, SECOND);
        let is_held = |offer| refusals.holds_back(PEER, offer, SECOND).is_some();
        assert!(is_held(offer(7, 5)) && is_held(offer(7, 0)), "it is the same");
        assert!(!is_held(offer(8, 10)) && !is_held(offer(8, 0)));
        assert!(is_held(offer(8, 11)));
    }

    #[test]
    fn forgotten_refusal_resets_the_pause() {
        let mut refusals = Refusals::default();
        refusals.refused(PEER, at(7), 10, SECOND);
        refusals.refused(PEER, at(7), 10, SECOND);
        refusals.forget(PEER);
        assert_eq!(refusals.holds_back(PEER, offer(7, 99), SECOND), None);
        assert_eq!(refusals.refused(PEER, at(7), 10, SECOND), PAUSE_MIN);
        refusals.clear();
        assert_eq!(refusals.refused(PEER, at(7), 10, SECOND), PAUSE_MIN);
    }
}
