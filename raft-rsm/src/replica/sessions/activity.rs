//! Orders the open sessions by the log time of their last command.
//!
//! The lists are no part of the replicated state, and differ after a restore. So a caller must compare a listed time
//! with the real one, and list the session again if they differ. The first session with equal times is then the same on
//! all replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use super::idle::Part;
use super::{Open, SessionId};

/// A log time in nanoseconds, and the session that is listed under it.
type Place = (u64, SessionId);

/// `None` while no session is open, so that an idle replica stays small.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ByActivity(Option<Box<Lists>>);

#[derive(Debug, Default)]
struct Lists {
    /// The sessions that have had a command, each listed under a lower bound on the log time of its last
    /// command. To keep commands cheap, a new command does not update the listed time.
    used: BTreeSet<Place>,
    /// The sessions without commands, by the log time at which they were opened.
    unused: BTreeSet<Place>,
    /// For each session, the time under which it is listed in `used` or `unused`.
    listed_at: BTreeMap<SessionId, u64>,
    /// For each [`Part`], the place in `used` up to which all sessions have given it up. Without these places, each
    /// search for room would visit the same sessions again.
    passed: [Option<Place>; 2],
}

impl ByActivity {
    /// Adds the session under the time of its last activity, or moves it there.
    pub(super) fn list(&mut self, id: SessionId, open: &Open) {
        let lists = self.0.get_or_insert_default();
        lists.remove(id);
        lists.listed_at.insert(id, open.active_at_nanos);
        let set = if open.is_unused() { &mut lists.unused } else { &mut lists.used };
        set.insert((open.active_at_nanos, id));
    }

    pub(super) fn remove(&mut self, id: SessionId) {
        self.0.take_if(|lists| {
            lists.remove(id);
            lists.listed_at.is_empty()
        });
    }

    pub(super) fn first_used(&self) -> Option<Place> {
        self.0.as_ref()?.used.first().copied()
    }

    pub(super) fn first_unused(&self) -> Option<Place> {
        self.0.as_ref()?.unused.first().copied()
    }

    /// Returns the first session that may still have this `part`.
    pub(super) fn first_with(&self, part: Part) -> Option<Place> {
        let lists = self.0.as_ref()?;
        let after = lists.passed[part as usize].map_or(Unbounded, Excluded);
        lists.used.range((after, Unbounded)).next().copied()
    }

    pub(super) fn pass(&mut self, part: Part, place: Place) {
        self.0.get_or_insert_default().passed[part as usize] = Some(place);
    }

    /// Returns whether the session's next command must list it again, so that [`ByActivity::first_with`] finds it.
    #[inline]
    pub(super) fn has_passed(&self, id: SessionId, open: &Open) -> bool {
        let place = Some((open.active_at_nanos, id));
        self.0.as_ref().is_some_and(|lists| lists.passed.iter().any(|passed| place <= *passed))
    }
}

impl Lists {
    fn remove(&mut self, id: SessionId) {
        if let Some(at) = self.listed_at.remove(&id) {
            self.used.remove(&(at, id));
            self.unused.remove(&(at, id));
        }
    }
}

/// Ignores all that can differ after a restore.
impl PartialEq for Lists {
    fn eq(&self, other: &Lists) -> bool {
        self.unused == other.unused && self.listed_at.keys().eq(other.listed_at.keys())
    }
}
