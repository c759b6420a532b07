//! Ends sessions that have had no command for too long, and forgets old command names
//! (`Raft::propose_once`).
//!
//! The applier calls `Sessions::expire` for each command and tick entry in the log, with the log
//! time. A session therefore expires at the same entry on every replica.

use std::time::Duration;

use super::{Sessions, nanos};

impl Sessions {
    /// Ends the sessions that have expired at the log time `time`, and forgets the command names
    /// that are too old.
    pub(crate) fn expire(&mut self, time: Duration) {
        if self.open.len() + self.named.len() > 0 {
            self.expire_at(nanos(time));
        }
    }

    #[inline(never)]
    fn expire_at(&mut self, now: u64) {
        while let Some((active_at, id)) = self.by_activity.first_used()
            && self.session_limits.is_over(active_at, now)
        {
            match self.open.get(&id) {
                Some(open) if open.active_at_nanos != active_at => self.by_activity.list(id, open),
                Some(_) | None => self.close(id),
            }
        }
        while let Some((active_at, id)) = self.by_activity.first_unused()
            && self.session_limits.of_unused().is_over(active_at, now)
        {
            self.close(id);
        }
        while self
            .by_age
            .first()
            .is_some_and(|(came_at, _)| self.name_limits.is_over(*came_at, now))
            && let Some((_, name)) = self.by_age.pop_first()
        {
            self.forget_name(name);
        }
    }
}
