//! The reservations that a host grants in the first phase of creating a group.
//!
//! Invariant: a host starts a founding replica only with the token of its latest reservation for this group.
//! Suppose that two attempts to create a group overlap, and propose different first configurations. If a host
//! accepted the older token too, each attempt could start some of the replicas, and the group could get two
//! leaders with separate logs. `client/create.rs` has the whole argument.
//!
//! A host keeps its reservations only in memory. It is safe to forget one, because the host then refuses the
//! token, and the client starts over.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::host::GroupId;

/// The maximum number of reservations. Beyond this number, the host evicts the oldest reservation, and the
/// client that made that reservation must start over.
const RESERVATIONS_MAX: usize = 4096;

/// The latest reservation of each group.
#[derive(Default)]
pub(crate) struct Reservations(BTreeMap<GroupId, Latest>);

struct Latest {
    /// A random number, which the client must present in the second phase.
    token: u64,
    /// The time of the reservation on the runtime's clock.
    made_at: Duration,
}

impl Reservations {
    /// Records a reservation, which invalidates any earlier one for this group.
    pub(crate) fn insert(&mut self, group: GroupId, token: u64, now: Duration) {
        self.0.insert(group, Latest { token, made_at: now });
        if self.0.len() > RESERVATIONS_MAX
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, it)| it.made_at)
        {
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn remove(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub(crate) fn token(&self, group: GroupId) -> Option<u64> {
        self.0.get(&group).map(|it| it.token)
    }

    pub(crate) fn made_at(&self, group: GroupId) -> Option<Duration> {
        self.0.get(&group).map(|it| it.made_at)
    }
}

#[test]
fn old_reservations_give_way_whatever_their_ids() {
    let mut reservations = Reservations::default();
    let ids = (0..RESERVATIONS_MAX as u64 + 100).rev();
    for (second, id) in (0..).zip(ids) {
        reservations.insert(GroupId(id), id, Duration::from_secs(second));
    }
    assert!((0..RESERVATIONS_MAX as u64).all(|id| reservations.token(GroupId(id)) == Some(id)));
    assert_eq!(reservations.0.len(), RESERVATIONS_MAX);
}
