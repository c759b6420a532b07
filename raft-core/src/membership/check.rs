//! The checks that a leader makes before it changes the voters. A later check would be too late: a
//! configuration is in force as soon as it is in the log, and only a majority of that configuration's voters
//! can commit the next configuration.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use super::{Change, Phase, Step};
use crate::node::RoleState;
use crate::quorum::Tally;
use crate::{ChangeError, Configuration, Incarnation, LogIndex, Member, Node, NodeId};

/// The time limit for a voter's answer, in election timeouts. One timeout might be too short, because a voter
/// that has just restarted needs two round trips.
const ANSWER_TIMEOUTS: u32 = 2;

/// The state of the checks of one change.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(super) struct Check {
    needs_majority: bool,
    asked: Option<Asked>,
    /// See [`Node::hold_change`].
    pub(super) is_held: bool,
}

/// A heartbeat round that checks whether the voters are up and are not lagging.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct Asked {
    round: u64,
    /// The commit index when the round began. A voter lags until it has stored this entry.
    commit: LogIndex,
    /// The deadline for the answers.
    until: Duration,
}

impl Node {
    /// Like [`Node::change_membership`], but refuses the change if too few voters answer to form a
    /// majority.
    ///
    /// Just before the voters change, the leader starts a heartbeat round. A majority of the old
    /// voters and a majority of the new voters must answer within two election timeouts. Replaced
    /// incarnations and [forgetful](Node::forgetful) nodes do not count. If too few voters answer, the change
    /// ends with [`crate::ChangeFailed::NoMajority`].
    ///
    /// If one of these majorities can only be reached with a lagging voter, the change waits until that voter
    /// has caught up. Otherwise every later commit would have to wait for that voter. If the voter still lags
    /// after [`crate::Options::catch_up_max`], the change ends with [`crate::ChangeFailed::NotCaughtUp`].
    ///
    /// # Errors
    /// Returns an error if the change was not started. It has no effect later either.
    pub fn change_membership_checked(&mut self, target: &Configuration) -> Result<(), ChangeError> {
        self.change_membership(target)?;
        if let Some(change) = self.change_mut() {
            change.check.needs_majority = true;
        }
        Ok(())
    }

    /// Returns the learners that are catching up to become voters in this leader's change of
    /// membership.
    pub fn joining_voters(&self) -> impl Iterator<Item = NodeId> {
        let change = match &self.role {
            RoleState::Leader(leader) => leader.change.as_ref(),
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        };
        let rounds = change.map_or(&[][..], |change| match &change.phase {
            Phase::CatchingUp(rounds, _) => rounds,
            Phase::Waiting | Phase::Hearing(_) | Phase::Appended => &[],
        });
        rounds.iter().map(|round| round.id)
    }

    /// While `is_held` is set, the [joining voters](Node::joining_voters) of the current change
    /// stay learners even if they have caught up. This gives the driver time to check them. If the
    /// change is still held after [`crate::Options::catch_up_max`], it ends with
    /// [`crate::ChangeFailed::NotCaughtUp`].
    pub fn hold_change(&mut self, is_held: bool) {
        if let Some(change) = self.change_mut()
            && change.check.is_held != is_held
        {
            change.check.is_held = is_held;
            change.check.asked = None;
            self.has_news = true;
        }
    }

    /// Lets the [joining voters](Node::joining_voters) of the current change catch up for another
    /// [`crate::Options::catch_up_max`], counted from now.
    pub fn extend_catch_up(&mut self) {
        let later = self.now().saturating_add(self.options.catch_up_max);
        if let Some(change) = self.change_mut()
            && let Phase::CatchingUp(_, deadline) = &mut change.phase
        {
            *deadline = later;
        }
    }

    /// Ends the current change of membership, and undoes its changes to the learners.
    /// [`crate::Effects::change`] gets no outcome of this change.
    ///
    /// Returns `false`, and does nothing, if there is no change, if the new voters are in the log
    /// already, or if the leader has told a successor to campaign.
    pub fn cancel_change(&mut self) -> bool {
        let leader = self.leader_state().filter(|leader| !leader.has_told_successor());
        let is_open = |change: &mut Box<Change>| !matches!(change.phase, Phase::Appended);
        let Some(change) = leader.and_then(|leader| leader.change.take_if(is_open)) else {
            return false;
        };
        self.take_back(&change);
        self.has_news = true;
        true
    }

    fn change_mut(&mut self) -> Option<&mut Change> {
        self.leader_state()?.change.as_deref_mut()
    }

    /// Removes the learners that a refused change has added, and restores those that it has replaced. The
    /// voters stay the same, so the leader may append this configuration before the previous one is
    /// committed.
    pub(super) fn take_back(&mut self, change: &Change) {
        let current = self.configuration();
        let next = current.without_learning_voters().unwrap_or_else(|| current.clone());
        let next = change.added.iter().fold(next, |next, id| next.without_member(*id));
        let next = change.replaced.iter().cloned().fold(next, |next, old| next.with_learner(old));
        if next != *current {
            // If a restored learner had no incarnation, its `Progress` must not keep the incarnation from the
            // refused change. Remove the `Progress`, so that `append_configuration` creates a new one.
            let was_unnamed =
                |id| change.replaced.iter().any(|old| old.id == id && old.incarnation.is_none());
            if let Some(leader) = self.leader_state() {
                leader.peers.retain(|peer| !was_unnamed(peer.id));
            }
            self.append_configuration(next);
        }
    }

    /// Checks that majorities of the old voters and of those in `target` have just answered, and do not lag.
    /// Returns `None` if the change may go on, and otherwise the step to take instead. The voters in
    /// `presumed` count as if they had answered. Lagging voters have until `deadline` to catch up.
    pub(super) fn check_majority(
        &self,
        check: &mut Check,
        target: &Configuration,
        presumed: &[&Member],
        deadline: Duration,
    ) -> Option<Step> {
        let RoleState::Leader(leader) = &self.role else { return Some(Step::Stay) };
        if !check.needs_majority || self.configuration().has_voters_of(target) {
            return None;
        }
        if let Some(Asked { round, commit, until }) = check.asked {
            let answering_peer = |voter: &Member| {
                let peer = leader.progress(voter.id);
                peer.filter(|peer| peer.counts_as(voter) && peer.answered >= Some(round))
            };
            let answers = |voter: &Member| {
                self.configurations.is_own(voter)
                    || presumed.contains(&voter)
                    || answering_peer(voter).is_some()
            };
            let lags = |voter: &Member| match self.configurations.is_own(voter) {
                true => self.disk.durable() < commit,
                false if presumed.contains(&voter) => false,
                // A voter that awaits a snapshot lags too, whatever its match index is. It may need the
                // snapshot because the leader has compacted its log meanwhile.
                false => answering_peer(voter)
                    .is_some_and(|it| it.matched < commit || it.awaits_snapshot()),
            };
            let joint = self.configuration().towards(target);
            let can_commit = joint.tally(|it| Some(answers(it) && !lags(it))) == Tally::Won;
            if self.now() < until {
                if !can_commit {
                    return Some(Step::Stay);
                }
                check.asked = None;
                return None;
            }
            if joint.tally(|voter| Some(answers(voter))) != Tally::Won {
                return Some(Step::NoMajority(silent(&joint, answers)));
            }
            let lagging = joint.voters().iter().chain(joint.outgoing()).find(|voter| lags(voter));
            if let Some(voter) = lagging.filter(|_| !can_commit && self.now() >= deadline) {
                return Some(Step::NotCaughtUp(voter.id));
            }
            // Ask again, because a voter still lags, or because the answers may be old. For example, this
            // process may have been paused.
        }
        let within = self.options.election_timeout.saturating_mul(ANSWER_TIMEOUTS);
        check.asked = Some(Asked {
            round: leader.round.wrapping_add(1),
            commit: self.commit(),
            until: self.now().saturating_add(within),
        });
        Some(Step::StartRound)
    }
}

/// Returns the voters of `joint` that do not answer, apart from replaced incarnations.
fn silent(joint: &Configuration, answers: impl Fn(&Member) -> bool) -> Vec<NodeId> {
    let outgoing = joint.outgoing().iter();
    let outgoing = outgoing.filter(|voter| voter.incarnation != Some(Incarnation::NOBODY));
    let silent = joint.voters().iter().chain(outgoing).filter(|voter| !answers(voter));
    let mut ids: Vec<NodeId> = silent.map(|voter| voter.id).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
