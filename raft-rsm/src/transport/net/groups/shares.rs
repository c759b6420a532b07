//! Divides a connection's limit on in-flight requests among a host's groups.
//!
//! One group must not use up the whole limit, because the host stops reading requests from a connection that
//! is at the limit. A single unresponsive group would then block the requests for all other groups. Therefore
//! a group may use only half of what the other groups have left free. With a limit of 64, three unresponsive
//! groups get 32, 16 and 8 requests.

use std::collections::hash_map::Entry;

use crate::identity::{GroupId, GroupMap};

/// A number of requests, and their total size.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::transport::net) struct Load {
    pub(in crate::transport::net) count: usize,
    pub(in crate::transport::net) bytes: usize,
}

#[derive(Default)]
pub(in crate::transport::net) struct Shares {
    by_group: GroupMap<Load>,
    total: Load,
}

impl Shares {
    /// Charges a request of `bytes` bytes to the share of `group`. Returns false, and charges nothing, if the
    /// request does not fit. A request always fits if its group has no other request in progress.
    #[cfg(feature = "hosts")]
    pub(in crate::transport::net) fn take(
        &mut self,
        group: GroupId,
        bytes: usize,
        limit: Load,
    ) -> bool {
        let own = self.by_group.entry(group).or_default();
        // A group may use half of what the other groups have left: `own <= (limit - others) / 2`. Since
        // `total` is `own + others`, this is the same as `own + total <= limit`.
        let fits = own.count + 1 + self.total.count < limit.count
            && own.bytes + self.total.bytes + 2 * bytes <= limit.bytes;
        if own.count > 0 && !fits {
            return false;
        }
        for load in [own, &mut self.total] {
            load.count += 1;
            load.bytes += bytes;
        }
        true
    }

    pub(in crate::transport::net) fn give_back(&mut self, group: GroupId, bytes: usize) {
        let Entry::Occupied(mut own) = self.by_group.entry(group) else { return };
        for load in [own.get_mut(), &mut self.total] {
            load.count -= 1;
            load.bytes -= bytes;
        }
        if own.get().count == 0 {
            own.remove();
        }
    }
}

#[test]
fn each_silent_group_leaves_half_of_the_rest() {
    for (limit, bytes) in
        [(Load { count: 64, bytes: 9999 }, 1), (Load { count: 999, bytes: 640 }, 10)]
    {
        let mut shares = Shares::default();
        let mut fill = |group| (0..).find(|_| !shares.take(GroupId(group), bytes, limit)).unwrap();
        assert_eq!([1, 2, 3].map(&mut fill), [32, 16, 8]);
        (0..32).for_each(|_| shares.give_back(GroupId(1), bytes));
        assert_eq!((shares.by_group.len(), shares.total.count), (2, 24));
    }
}
