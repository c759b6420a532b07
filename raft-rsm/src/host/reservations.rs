//! The reservations of the first phase of a creation: see `client.rs`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::GroupId;

/// Beyond this number, a host forgets its oldest reservation, whose creation must then be repeated.
const RESERVATIONS_MAX: usize = 4096;

/// The latest reservation of each group: its token, and its time on the runtime's clock.
#[derive(Default)]
pub(super) struct Reservations(BTreeMap<GroupId, (u64, Duration)>);

impl Reservations {
    pub(super) fn insert(&mut self, group: GroupId, token: u64, now: Duration) {
        self.0.insert(group, (token, now));
        if self.0.len() > RESERVATIONS_MAX
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, (_, at))| *at)
        {
            self.0.remove(&oldest);
        }
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub(super) fn token(&self, group: GroupId) -> Option<u64> {
        self.0.get(&group).map(|(token, _)| *token)
    }

    pub(super) fn made_at(&self, group: GroupId) -> Option<Duration> {
        self.0.get(&group).map(|(_, at)| *at)
    }
}

#[test]
fn old_reservations_give_way_whatever_their_ids() {
    let mut reservations = Reservations::default();
    let ids = (0..2 * RESERVATIONS_MAX as u64).rev();
    for (second, id) in (0..).zip(ids) {
        reservations.insert(GroupId(id), id, Duration::from_secs(second));
    }
    assert!((0..RESERVATIONS_MAX as u64).all(|id| reservations.token(GroupId(id)) == Some(id)));
    assert_eq!(reservations.0.len(), RESERVATIONS_MAX);
}
