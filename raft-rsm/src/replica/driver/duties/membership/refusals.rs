//! Keeps a node that the leader has refused from blocking other changes of the members.
//!
//! A node that has lost its disk asks for its place until it gets it, and only one change can run at a time.
//! Suppose that the node's program is too old. Each request would then begin a change that fails. So after a
//! failure, the leader repeats its answer for a while, and a later attempt gives way to any other change. The
//! leader does this, and not the node, because such a node may stop and restart meanwhile.

use std::time::Duration;

use raft_core::Member;

use crate::error::MembershipError;
use crate::replica::driver::state::State;

const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A node that returns with a newer program waits at most this long.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// Holds at most one refusal for each member.
#[derive(Default)]
pub(super) struct Refusals(Vec<Refusal>);

struct Refusal {
    member: Member,
    error: MembershipError,
    pause: Duration,
    until: Duration,
}

impl Refusals {
    fn of(&self, member: &Member) -> Option<&Refusal> {
        self.0.iter().find(|refusal| refusal.member == *member)
    }

    pub(super) fn contains(&self, member: &Member) -> bool {
        self.of(member).is_some()
    }

    /// Returns the answer for a node that must not try again yet.
    pub(super) fn repeated(&self, member: &Member, state: &State) -> Option<MembershipError> {
        self.of(member).filter(|it| state.now < it.until).map(|it| it.error.clone())
    }

    /// Records the end of the change that `member` has asked for.
    pub(super) fn ended(&mut self, member: Member, error: Option<&MembershipError>, state: &State) {
        let pause = self.of(&member).map_or(PAUSE_MIN, |it| PAUSE_MAX.min(it.pause * 2));
        self.0.retain(|it| it.member.id != member.id && state.is_member(it.member.id));
        if let Some(
            error @ (MembershipError::Invalid { .. } | MembershipError::NotCaughtUp { .. }),
        ) = error
        {
            self.0.push(Refusal { member, error: error.clone(), pause, until: state.after(pause) });
        }
    }
}
