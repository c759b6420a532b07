//! Knows which members can serve, and decides from this which voters may leave.
//!
//! A complete log does not make a node a good leader. Suppose that a follower restarts with a large state. It
//! acknowledges entries at once, but restores its snapshot for a minute. As the leader, it would commit
//! commands in this minute, and answer none. So a follower reports its [`Impairment`] to the leader
//! (`health/reports.rs`). A node without a report counts as able to serve.
//!
//! Invariant: the removal of a voter that is dead or full is refused only if no majority can store it.

mod dead_ends;
mod reports;

use std::time::Duration;

use raft_core::{Configuration, LogIndex, NodeId, Term};

use self::reports::Reports;
use super::disk_space::DiskSpace;
use super::followers::Followers;
use crate::codec::peer_message::PeerMessage;
use crate::replica::driver::state::State;
use crate::status::{Impairment, TlsStatus};

#[derive(Default)]
pub(super) struct Health {
    own: Option<Impairment>,
    lag: ApplyLag,
    is_certificate_invalid: bool,
    /// The next second of the runtime's clock in which [`Health::run_each_second`] does its work.
    next_second: u32,
    /// The term of the latest leader that was told the present value of `own`, or term 0, which has no leader.
    told_in: Term,
    reports: Reports,
    /// Whether `lag` or `reports` has changed since the last run.
    has_news: bool,
    /// The value of [`crate::Status::impaired`].
    pub(super) shown: Box<[(NodeId, Impairment)]>,
}

/// The signs of an impairment of this node, which other duties observe.
#[derive(Copy, Clone, Default)]
pub(super) struct Signs {
    /// Whether the machine restores a snapshot or migrates. Either may take long, and an operator should wait.
    pub(super) rebuilds_state: bool,
    pub(super) machine_hangs: bool,
}

/// Why a change of the voters must not happen now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Objection {
    /// The change may begin once this voter has applied the log.
    WaitFor(NodeId),
    Refuse(String),
    /// The cause may be an entry that is under way, so the change is refused only if this objection lasts.
    RefuseSoon(String),
}

/// Notices that the machine takes too long to reach the commit index. Only heartbeats update it, so a write
/// pays nothing.
#[derive(Default)]
struct ApplyLag {
    /// The commit index at the time `since`.
    goal: LogIndex,
    since: Duration,
    is_long: bool,
}

impl ApplyLag {
    fn sample(&mut self, state: &State) {
        let lag_max = state.election_timeout().saturating_mul(2).max(Duration::from_secs(1));
        let is_late = state.now.saturating_sub(self.since) > lag_max;
        if state.applied < self.goal {
            self.is_long |= is_late;
            return;
        }
        // A machine that stays far behind reaches each goal, but late.
        self.is_long &= is_late && state.applied < state.node.commit();
        self.goal = state.node.commit();
        self.since = state.now;
    }

    /// A sleeping group has no heartbeats, so the end of a lag must not wait for the next one.
    fn has_ended(&self, state: &State) -> bool {
        self.is_long && state.applied >= state.node.commit()
    }
}

impl Health {
    pub(super) fn own(&self) -> Option<Impairment> {
        self.own
    }

    /// Repeats the report. The driver sends it before the answer to the heartbeat.
    pub(super) fn heartbeat_arrived(&mut self, leader: NodeId, state: &mut State) {
        self.sample_lag(state);
        if self.own.is_some() {
            state.send(leader, PeerMessage::Impaired(self.own));
        }
    }

    pub(super) fn heartbeat_answered(&mut self, follower: NodeId, state: &State) {
        self.sample_lag(state);
        self.has_news |= self.reports.answered(follower);
    }

    fn sample_lag(&mut self, state: &State) {
        let was_long = self.lag.is_long;
        self.lag.sample(state);
        self.has_news |= was_long != self.lag.is_long;
    }

    pub(super) fn take_report(
        &mut self,
        follower: NodeId,
        impairment: Option<Impairment>,
        state: &State,
    ) {
        self.reports.set(follower, impairment, state);
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.reports.next_deadline()
    }

    /// Does nothing if it has already run in this second. An impaired node has a review each second, even asleep.
    pub(super) fn run_each_second(
        &mut self,
        tls: impl FnOnce() -> Option<TlsStatus>,
        state: &State,
    ) {
        let second = u32::try_from(state.now.as_secs()).unwrap_or(u32::MAX);
        if second < self.next_second {
            return;
        }
        self.next_second = second.saturating_add(1);
        self.check_certificate(tls(), state);
        // This makes `run` repeat the report. `disk_space.rs` already repeats that a disk is full.
        if state.settings.is_on_host && self.own != Some(Impairment::DiskFull) {
            self.told_in = Term(0);
        }
    }

    /// A node whose own certificate is not valid by its clock also refuses the certificates of the same age.
    /// Its open connections last, so it would remain the leader although no new client can reach it.
    fn check_certificate(&mut self, tls: Option<TlsStatus>, state: &State) {
        let is_invalid = |(tls, date): (TlsStatus, Duration)| {
            // A transport of the user may leave both times at 0.
            let has_expired = (1..date.as_secs()).contains(&tls.expires_at_seconds);
            has_expired || date.as_secs() < tls.valid_from_seconds
        };
        self.is_certificate_invalid = tls.zip(state.date.latest()).is_some_and(is_invalid);
    }

    pub(super) fn has_work(&self) -> bool {
        // `disk_space.rs` can forget the report of a full disk outside a review.
        let shows_full_disk = self.shown.iter().any(|(_, it)| *it == Impairment::DiskFull);
        self.has_news || self.own.is_some() || shows_full_disk
    }

    /// Updates this node's impairment, and tells the leader of a change.
    pub(super) fn run(&mut self, state: &mut State, signs: Signs, disk: &DiskSpace) {
        self.has_news = false;
        if self.lag.has_ended(state) {
            self.lag = ApplyLag::default();
        }
        let restores =
            signs.rebuilds_state || state.applied < state.replays_until || state.is_outvoted;
        state.is_machine_behind = restores || signs.machine_hangs || self.lag.is_long;
        let all = [
            disk.is_full().then_some(Impairment::DiskFull),
            signs.machine_hangs.then_some(Impairment::MachineHangs),
            restores.then_some(Impairment::Restoring),
            self.is_certificate_invalid.then_some(Impairment::RefusesClients),
            self.lag.is_long.then_some(Impairment::Lagging),
        ];
        let own = all.into_iter().flatten().next();
        let has_changed = std::mem::replace(&mut self.own, own) != own;
        let term = state.node.term();
        if let Some(leader) = state.node.leader().filter(|_| !state.leads()) {
            let is_untold = std::mem::replace(&mut self.told_in, term) != term;
            if has_changed || (is_untold && own.is_some()) {
                state.send(leader, PeerMessage::Impaired(own));
            }
        } else {
            self.told_in = Term(0);
        }
        self.reports.remove_outdated(state);
        let full = disk.full_peers().filter(|_| state.leads()).map(|id| (id, Impairment::DiskFull));
        let own = own.map(|own| (state.node.id(), own));
        let mut all = Vec::from_iter(full.chain(self.reports.iter()).chain(own));
        all.sort_by_key(|(id, _)| *id);
        all.dedup_by_key(|(id, _)| *id);
        self.shown = all.into();
    }

    /// Returns why the member cannot serve, as far as this leader knows.
    pub(super) fn of(&self, id: NodeId) -> Option<Impairment> {
        self.shown.iter().find(|(member, _)| *member == id).map(|(_, impairment)| *impairment)
    }

    /// Returns whether the member has an impairment that ends once it has applied its log.
    pub(super) fn recovers(&self, id: NodeId) -> bool {
        matches!(self.of(id), Some(Impairment::Restoring | Impairment::Lagging))
    }

    /// Decides whether this leader may change the voters to those of `target`. The core itself refuses a change that
    /// fails because of silent voters alone.
    pub(super) fn check_change(
        &self,
        target: &Configuration,
        state: &State,
        followers: &Followers,
    ) -> Result<(), Objection> {
        self.check_service(target, state, followers)?;
        self.check_room(target, state, followers)?;
        self.check_cover(target, state, followers)
    }

    /// Commands need a majority with room for their entries, and one voter that can lead. A voter that restores,
    /// lags or hangs still stores entries, so it counts for the majority. Only a change that makes things worse
    /// meets an objection.
    fn check_service(
        &self,
        target: &Configuration,
        state: &State,
        followers: &Followers,
    ) -> Result<(), Objection> {
        let ids = |set: &Configuration| Vec::from_iter(set.voters().iter().map(|voter| voter.id));
        let present = ids(state.node.configuration());
        let target = ids(target);
        let is_down = |id: &NodeId| match (present.contains(id), target.contains(id)) {
            // A new voter need not run yet, because the change waits until it has caught up.
            (false, _) => false,
            (true, true) => followers.is_down(*id),
            // A new leader does not know yet that the old one is dead, but must allow its removal.
            (true, false) => *id != state.node.id() && !followers.answers(*id, state),
        };
        let is_full = |id: &NodeId| self.of(*id) == Some(Impairment::DiskFull);
        let margin = |voters: &[NodeId]| {
            let lacking = voters.iter().filter(|id| is_down(id) || is_full(id)).count();
            voters.len().cast_signed() - 2 * lacking.cast_signed()
        };
        let can_lead =
            |id: &NodeId| !is_down(id) && self.of(*id).is_none() && !state.is_witness(*id);
        let impaired = Vec::from_iter(target.iter().filter_map(|id| Some((*id, self.of(*id)?))));
        let refusal = |lack| {
            let texts = Vec::from_iter(impaired.iter().map(|(id, it)| format!("node {id} {it}")));
            Objection::Refuse(format!(
                "the change would leave {lack}: {}; check the id in the request, and try again when this is over",
                texts.join(", ")
            ))
        };
        if target.iter().any(is_full) && margin(&target) < margin(&present).min(1) {
            return Err(refusal("no majority of voters that have room"));
        }
        if impaired.is_empty() || target.iter().any(can_lead) || !present.iter().any(can_lead) {
            return Ok(());
        }
        Err(match impaired.iter().find(|(id, _)| self.recovers(*id) && !state.is_witness(*id)) {
            Some((id, _)) => Objection::WaitFor(*id),
            None => refusal("no voter that can lead"),
        })
    }
}

#[cfg(test)]
mod tests;
