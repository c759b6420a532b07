//! Takes room from idle sessions when an active one needs it. A client reports that it has its responses only with its
//! next command, so an idle session would otherwise keep them until it expires. The session that has been idle longest
//! goes first. It stays open, and its commands are still applied at most once.
//!
//! **Invariant: the size of a response never decides whether a command is applied,** because two builds may serialize
//! it to different sizes. So responses and records each have [`super::TableLimits::bytes_max`] for themselves. A
//! response displaces only responses, and only a record displaces records.

use super::{Open, SessionId, Sessions, Size, decisive};
use crate::versions::{LIBRARY_WITH_IDLE_SESSIONS, Rules};

/// A session is idle after this much log time without a command. Until then its client may still need the responses:
/// it repeats a lost call after a second, and fetches the rest of a round at once. The rule is replicated, so a change
/// needs a new version of the library.
const IDLE_NANOS: u64 = 2_000_000_000;

/// The part that an idle session gives up.
#[derive(Copy, Clone)]
pub(super) enum Part {
    Responses,
    Records,
}

impl Sessions {
    #[inline]
    pub(super) fn find_room_for_record(&mut self, now_nanos: u64) -> bool {
        while !self.session_limits.have_room(decisive(self.version, self.session_size), 0) {
            if !idle_sessions_yield() || self.take_from_idlest(Part::Records, now_nanos).is_none() {
                return false;
            }
        }
        true
    }

    /// `id` is the session whose command has just been applied.
    #[inline]
    pub(super) fn find_room_for_response(&mut self, id: SessionId, bytes: u64) -> bool {
        let limits = self.session_limits;
        if limits.have_room(self.session_size.total(), bytes) {
            return true;
        }
        if !idle_sessions_yield() || !limits.have_room(0, bytes) {
            return false;
        }
        let now_nanos = self.open.get(&id).map_or(0, |open| open.active_at_nanos);
        while !limits.have_room(self.session_size.answers, bytes) {
            if self.take_from_idlest(Part::Responses, now_nanos).is_none() {
                return false;
            }
        }
        true
    }

    /// Visits one more session, which may free nothing. Returns `None` if no idle session is left.
    #[cold]
    fn take_from_idlest(&mut self, part: Part, now_nanos: u64) -> Option<()> {
        let is_idle =
            |(listed_at, _): &(u64, _)| now_nanos.saturating_sub(*listed_at) >= IDLE_NANOS;
        let (listed_at, id) = self.by_activity.first_with(part).filter(is_idle)?;
        let open = self.open.get_mut(&id)?;
        if open.active_at_nanos != listed_at {
            self.by_activity.list(id, open);
            return Some(());
        }
        self.by_activity.pass(part, (listed_at, id));
        let freed = match part {
            Part::Responses => open.forget_responses(),
            Part::Records => open.forget_below(open.first_without_record()),
        };
        if freed.total() > 0 {
            self.session_size -= freed;
            super::Changes::add_session(&mut self.changes, id);
        }
        Some(())
    }
}

impl Open {
    /// Returns the size that this frees.
    fn forget_responses(&mut self) -> Size {
        let each = self.kept.iter_mut();
        let dropped = each.filter_map(|kept| kept.answer.take_if(|it| !it.bytes.is_empty()));
        Size { fixed: 0, answers: dropped.map(|it| it.bytes.len() as u64).sum() }
    }

    /// The command with this number may still arrive, so the records after it must stay.
    fn first_without_record(&self) -> u64 {
        let mut applied = Vec::from_iter(self.kept.iter().map(|kept| kept.sequence));
        applied.sort_unstable();
        let next = |first: u64, sequence| first.saturating_add((sequence == first).into());
        applied.into_iter().fold(self.answered_below, next)
    }
}

fn idle_sessions_yield() -> bool {
    Rules::current().library >= LIBRARY_WITH_IDLE_SESSIONS
}

#[cfg(test)]
mod tests;
