//! Ends sessions that have had no command for too long, and forgets old command names
//! (`Raft::propose_once`).
//!
//! The applier calls `Sessions::expire` for each command and tick entry in the log, with the log
//! time. A session therefore expires at the same entry on every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Open, SessionId, Sessions, nanos};

/// The open sessions, in the order in which they expire.
#[derive(Debug, Default)]
pub(super) struct ByActivity {
    /// The sessions that have had a command, each listed under a lower bound on the log time of its last
    /// command. To keep commands cheap, a new command does not update the listed time. When the listed time
    /// has expired, `expire` looks up the real time of the last command. `expire` then either ends the
    /// session, or lists it again under the real time.
    pub(super) used: BTreeSet<(u64, SessionId)>,
    /// The sessions without commands, by the log time at which they were opened.
    pub(super) unused: BTreeSet<(u64, SessionId)>,
    /// For each session, the time under which it is listed in `used` or `unused`.
    listed_at: BTreeMap<SessionId, u64>,
}

impl ByActivity {
    /// Adds the session under the time of its last activity, or moves it there.
    pub(super) fn list(&mut self, id: SessionId, open: &Open) {
        self.remove(id);
        self.listed_at.insert(id, open.active_at_nanos);
        let set = if open.is_unused() { &mut self.unused } else { &mut self.used };
        set.insert((open.active_at_nanos, id));
    }

    pub(super) fn remove(&mut self, id: SessionId) {
        if let Some(at) = self.listed_at.remove(&id) {
            self.used.remove(&(at, id));
            self.unused.remove(&(at, id));
        }
    }
}

/// Ignores the times in `used`. They can differ after a snapshot is restored, but that has no effect on the
/// time at which a session expires.
impl PartialEq for ByActivity {
    fn eq(&self, other: &ByActivity) -> bool {
        self.unused == other.unused && self.listed_at.keys().eq(other.listed_at.keys())
    }
}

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
        while let Some((active_at, id)) = self.by_activity.used.first().copied()
            && self.session_limits.is_over(active_at, now)
        {
            match self.open.get(&id) {
                Some(open) if open.active_at_nanos != active_at => self.by_activity.list(id, open),
                Some(_) | None => self.close(id),
            }
        }
        while let Some((active_at, id)) = self.by_activity.unused.first().copied()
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
