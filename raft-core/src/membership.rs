//! Changes of membership through a joint configuration (§6, diss. §4.3), and the incarnations of
//! members. An incarnation identifies one data directory of a node: a node that has lost its disk
//! starts with a new one.
//!
//! `Node::advance_membership` carries out a change. It appends up to three configurations. Before
//! it appends the next one, it waits until the previous one is committed:
//!
//! 1. The current configuration with the new voters as learners, so that they can catch up.
//! 2. The joint configuration.
//! 3. The new configuration.
//!
//! If a new leader finds a joint configuration in its log, it completes the change. So a change
//! does not stop half-way when the leader fails.
//!
//! `membership/check.rs` refuses a change if too few voters answer and keep up to form a majority.

mod check;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use self::check::Check;
use crate::configuration::Sender;
use crate::leader::Leader;
use crate::node::RoleState;
use crate::progress::{Leaving, Progress};
use crate::{
    ChangeError, ChangeFailed, Configuration, Entry, Incarnation, LogIndex, Member, Node, NodeId,
    Payload, SendWindow,
};

/// The maximum number of catch-up rounds that a new voter gets. Each round replicates the
/// entries that were in the log when the round began. If the voter has not caught up after the last
/// round, the change fails (diss. §4.2.1).
const ROUNDS_MAX: u32 = 10;

/// The number of election timeouts for which a leader still sends entries to a removed member, so
/// that the member learns of its removal.
const LEAVING_TIMEOUTS: u32 = 4;

/// A membership change that was requested at this leader.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Change {
    target: Configuration,
    phase: Phase,
    check: Check,
    /// The nodes that this change has added as learners, and that were no members before.
    added: Vec<NodeId>,
    /// The previous `Member` values of the learners whose incarnation or address this change has replaced.
    replaced: Vec<Member>,
}

#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
enum Phase {
    /// Waits for two commits: that of the configuration in force, and that of an entry of the leader's own
    /// term (§6, diss. §4.1).
    Waiting,
    /// Waits for a response from each voter whose incarnation is named in the requested
    /// configuration, but not in the current one. The response shows whether the voter already has
    /// that incarnation, or is to be replaced. If a response is still missing at the given time,
    /// the change fails.
    Hearing(Duration),
    /// Waits until the new voters, which are still learners, have caught up. If they have not done
    /// so by the given time, the change fails.
    CatchingUp(Vec<CatchUp>, Duration),
    /// The new configuration, or the joint one before it, is in the log.
    Appended,
}

/// The progress of a learner that is to become a voter. Each catch-up round replicates the entries that were
/// in the log when the round began.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct CatchUp {
    id: NodeId,
    round: u32,
    /// The round ends when the learner has all entries up to this index.
    until: LogIndex,
    began_at: Duration,
    is_done: bool,
}

impl Change {
    fn is_catching_up(&self) -> bool {
        match &self.phase {
            Phase::CatchingUp(..) => true,
            Phase::Waiting | Phase::Hearing(_) | Phase::Appended => false,
        }
    }

    /// Sets all times as if the phase had just begun, without a deadline. The model checker then
    /// treats states that differ only in these times as equal.
    #[cfg(feature = "model")]
    pub(crate) fn canonicalize(&mut self, now: Duration) {
        match &mut self.phase {
            Phase::Hearing(deadline) => *deadline = Duration::MAX,
            Phase::CatchingUp(rounds, deadline) => {
                *deadline = Duration::MAX;
                for round in rounds {
                    round.began_at = now;
                }
            }
            Phase::Waiting | Phase::Appended => {}
        }
    }
}

impl Node {
    /// Starts to change the members to those of `target`, which must not be joint. `target` may
    /// differ from the current members in any number of voters and learners.
    ///
    /// `Ok` means that the change has started. When it ends, [`crate::Effects::change`] contains
    /// the outcome. New voters first catch up as learners, within [`crate::Options::catch_up_max`].
    /// A leader that is not a voter in `target` steps down when the change is committed.
    ///
    /// A current member keeps its incarnation if `target` names none for it. The same holds for its address.
    /// If `target` names the incarnation of a voter, and the current configuration does not, the leader first
    /// waits for a response of this voter. The response shows whether the voter has that incarnation already,
    /// or is to be replaced by it.
    ///
    /// The leader does not check that the voters of `target` are up. If a majority of them is down, the
    /// cluster stops until they return. [`Node::change_membership_checked`] refuses such a change.
    ///
    /// # Errors
    /// Returns an error if the change was not started. It has no effect later either.
    pub fn change_membership(&mut self, target: &Configuration) -> Result<(), ChangeError> {
        let RoleState::Leader(leader) = &self.role else {
            return Err(ChangeError::NotLeader { leader: self.leader });
        };
        if let Some(to) = leader.transferring() {
            return Err(ChangeError::Transferring { to });
        }
        let configuration = self.configuration();
        if leader.change.is_some() || configuration.is_joint() {
            let configuration = configuration.clone();
            return Err(ChangeError::InProgress { configuration });
        }
        check_target(target)?;
        let known = self.named_configuration().unwrap_or_else(|| self.configuration().clone());
        let target = known.complete(target);
        // `complete` has added incarnations and addresses, which must be valid too.
        check_target(&target)?;
        let own = target.member(self.options.id).and_then(|member| member.incarnation);
        if own.is_some_and(|own| own != self.incarnation) {
            return Err(ChangeError::Invalid(
                "the target names another incarnation of this node, which is the leader",
            ));
        }
        if !known.stays_a_quorum_in(&target) {
            let problem = "a majority of the voters would be replaced, or has not responded: no \
                           quorum could decide the change";
            return Err(ChangeError::Invalid(problem));
        }
        if let Some(leader) = self.leader_state() {
            let phase = Phase::Waiting;
            let check = Check::default();
            let added = Vec::new();
            let replaced = Vec::new();
            leader.change = Some(Box::new(Change { target, phase, check, added, replaced }));
        }
        self.has_news = true;
        Ok(())
    }

    /// Takes the next step of a change of membership, once the previous step is committed. An
    /// earlier leader may have started the change.
    #[cold]
    pub(crate) fn advance_membership(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.has_told_successor() {
            // The leader has told its successor to campaign. If the leader now appended a
            // configuration, the successor would not have this entry, and nodes that have it would
            // not vote for the successor.
            return;
        }
        if let Some(next) = self.without_stranded_learners() {
            self.append_configuration(next);
            return;
        }
        if let Some(id) = self.catches_up_too_late() {
            self.give_up_catching_up(id);
            return;
        }
        if !self.own_term_is_committed() || !self.configuration_is_committed() {
            return;
        }
        if self.configuration().is_joint() {
            let next = self.configuration().after_joint();
            self.append_configuration(next);
            return;
        }
        let named = self.named_configuration();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(named) = named {
            if let Some(change) = &mut leader.change {
                change.target = named.complete(&change.target);
            }
            self.append_configuration(named);
            return;
        }
        let Some(mut change) = leader.change.take() else { return };
        match self.next_phase(&mut change) {
            Step::Stay => {}
            Step::StartRound => {
                if let Some(leader) = self.leader_state() {
                    leader.heartbeat_now = true;
                }
            }
            Step::Append(configuration) => self.append_configuration(configuration),
            Step::NoMajority(silent) => {
                self.take_back(&change);
                let configuration = self.configuration().clone();
                self.change_done = Some(Err(ChangeFailed::NoMajority { silent, configuration }));
                return;
            }
            Step::End(outcome) => {
                self.change_done = Some(outcome);
                return;
            }
            Step::NotHeard(id) => {
                let configuration = self.configuration().clone();
                self.change_done = Some(Err(ChangeFailed::NotHeard { id, configuration }));
                return;
            }
            Step::NotCaughtUp(id) => {
                self.give_up_catching_up(id);
                return;
            }
        }
        if let Some(leader) = self.leader_state() {
            leader.change = Some(change);
        }
    }

    /// Returns a learner that has missed its catch-up deadline while the configuration that added the learner
    /// is still uncommitted. The change must then end without waiting for the commit, which might never come.
    /// Suppose that the learner is to replace a voter with the same id. While the learner is a member, the
    /// leader ignores that voter's responses, and the other voters may be too few for a commit.
    fn catches_up_too_late(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        match &leader.change.as_ref()?.phase {
            Phase::CatchingUp(rounds, deadline)
                if self.now() >= *deadline && !self.configuration_is_committed() =>
            {
                let is_open = |round: &&CatchUp| !round.is_done;
                let late = rounds.iter().find(is_open).or(rounds.first())?;
                Some(late.id)
            }
            Phase::Waiting | Phase::Hearing(_) | Phase::CatchingUp(..) | Phase::Appended => None,
        }
    }

    /// Ends the change because node `id` has not caught up. A node that was to become a voter stays a
    /// learner. But a learner that was to replace a voter with the same id is removed.
    fn give_up_catching_up(&mut self, id: NodeId) {
        if let Some(leader) = self.leader_state() {
            leader.change = None;
        }
        if let Some(next) = self.without_stranded_learners() {
            self.append_configuration(next);
        }
        let configuration = self.configuration().clone();
        self.change_done = Some(Err(ChangeFailed::NotCaughtUp { id, configuration }));
    }

    /// Returns the configuration in force without its stranded learners. `None` if there are none.
    /// A learner is stranded if it was to replace a voter with the same id, and this leader is not
    /// carrying out that replacement.
    ///
    /// As long as such a learner is a member, the leader ignores the responses of the voter with
    /// the same id ([`Configuration::member`]). A commit may be impossible without that voter. So
    /// the leader appends this configuration before the previous one is committed. This is safe
    /// because the set of voters does not change.
    fn without_stranded_learners(&self) -> Option<Configuration> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let configuration = self.configuration();
        if configuration.learners().is_empty() || configuration.is_joint() {
            return None;
        }
        if leader.change.as_deref().is_some_and(Change::is_catching_up) {
            return None;
        }
        configuration.without_learning_voters()
    }

    /// Decides the next step of a change. The configuration in force is committed and not joint.
    fn next_phase(&self, change: &mut Change) -> Step {
        let configuration = self.configuration();
        let now = self.now();
        match &mut change.phase {
            Phase::Appended => Step::End(Ok(configuration.clone())),
            Phase::Waiting => {
                change.phase = Phase::Hearing(now.saturating_add(self.options.catch_up_max));
                self.next_phase(change)
            }
            Phase::Hearing(deadline) => {
                let deadline = *deadline;
                if let Some(id) = self.not_heard(&change.target) {
                    return if now < deadline { Step::Stay } else { Step::NotHeard(id) };
                }
                let joining = joining(configuration, &change.target);
                // Even adding a learner can leave the cluster without a majority: if the learner is to
                // replace a voter with the same id, the leader ignores that voter from then on. So the leader
                // checks for a majority before it adds the learners, and not only before it changes the
                // voters.
                if let Some(step) =
                    self.check_majority(&mut change.check, &change.target, &joining, deadline)
                {
                    return step;
                }
                if joining.is_empty() {
                    return self.enter(change);
                }
                let ids = joining.iter().map(|member| member.id);
                change.added = ids.filter(|id| !configuration.contains(*id)).collect();
                let staged = with_learners(configuration, &joining);
                let learners = configuration.learners().iter();
                change.replaced = learners
                    .filter(|before| !staged.learners().contains(before))
                    .cloned()
                    .collect();
                let until = self.log.last().index;
                let rounds = joining.iter().map(|member| {
                    let id = member.id;
                    CatchUp { id, round: 1, until, began_at: now, is_done: false }
                });
                change.phase = Phase::CatchingUp(rounds.collect(), deadline);
                match staged == *configuration {
                    true => self.next_phase(change),
                    false => Step::Append(staged),
                }
            }
            Phase::CatchingUp(rounds, deadline) => {
                let is_late = now >= *deadline;
                let mut waits = false;
                for round in rounds {
                    let goes_on = round.is_done || self.catches_up(round);
                    let is_ready = round.is_done
                        && self.holds_configuration(round.id)
                        && !change.check.is_held;
                    if !goes_on || (is_late && !is_ready) {
                        return Step::NotCaughtUp(round.id);
                    }
                    waits |= !is_ready;
                }
                if waits {
                    return Step::Stay;
                }
                let step = self.check_majority(&mut change.check, &change.target, &[], *deadline);
                step.unwrap_or_else(|| self.enter(change))
            }
        }
    }

    /// Returns the step that brings the voters of the target into force. If they differ from the
    /// current voters, this step appends the joint configuration.
    fn enter(&self, change: &mut Change) -> Step {
        let configuration = self.configuration();
        let target = &change.target;
        change.phase = Phase::Appended;
        if configuration == target {
            Step::End(Ok(configuration.clone()))
        } else if configuration.has_voters_of(target) {
            Step::Append(target.clone())
        } else {
            Step::Append(configuration.towards(target))
        }
    }

    /// Starts a learner's next catch-up round if the current one is complete. Returns `false` if the
    /// learner has used up all its rounds.
    ///
    /// A learner has caught up when a round took less than an election timeout. So when the learner
    /// becomes a voter, commits wait for it for no longer than an election timeout.
    fn catches_up(&self, round: &mut CatchUp) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let Some(peer) = leader.progress(round.id) else { return false };
        if peer.matched < round.until {
            return true;
        }
        let now = self.now();
        if now.saturating_sub(round.began_at) < self.options.election_timeout {
            round.is_done = true;
            return true;
        }
        round.round += 1;
        round.began_at = now;
        round.until = self.log.last().index;
        round.round <= ROUNDS_MAX
    }

    /// Returns a voter that must respond before the change can go on. `target` names the
    /// incarnation of this voter, but the configuration in force does not.
    ///
    /// Without a response, the leader cannot tell whether the voter already has that incarnation, or is to be
    /// replaced. If the leader wrongly kept the voter, a node that has lost its disk could vote. If it
    /// wrongly replaced the voter, the votes of an intact node would not count.
    fn not_heard(&self, target: &Configuration) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let is_clear = |voter: &Member| {
            let named = target.member(voter.id).and_then(|member| member.incarnation);
            let unmeant = leader.progress(voter.id).and_then(|peer| peer.unmeant);
            voter.incarnation.is_some() || named.is_none() || named == unmeant
        };
        self.configuration().voters().iter().find(|voter| !is_clear(voter)).map(|voter| voter.id)
    }

    /// Whether node `id`, which is to become a voter, has the latest configuration entry on its disk. This
    /// entry names the node as a member, with its incarnation. Without the entry, the node has no record that
    /// it was admitted, just like a node that has lost its disk. So it would grant no vote (see
    /// `has_joined`), or other nodes would treat it as if it had lost its disk.
    fn holds_configuration(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        // If the configuration entry is compacted, the node must have all compacted entries instead.
        let index = self.configurations.latest_index().max(self.log.start().index);
        leader.progress(id).is_some_and(|peer| peer.matched >= index)
    }

    /// Returns the configuration in force, with the incarnations that this leader has learned from
    /// responses. `None` if there is nothing to add. Once this configuration is in force, votes and
    /// acknowledgements of other incarnations of these members do not count.
    ///
    /// This change needs no joint configuration, because every quorum of the new configuration is
    /// also a quorum of the one in force.
    fn named_configuration(&self) -> Option<Configuration> {
        let configuration = self.configuration();
        if configuration.names_all_incarnations() {
            return None;
        }
        let mut members = configuration.voters().iter().chain(configuration.learners());
        let is_news = members.any(|member| {
            member.incarnation.is_none() && self.heard_incarnation(member.id).is_some()
        });
        is_news.then(|| configuration.with_incarnations(|id| self.heard_incarnation(id)))
    }

    /// Whether the leader may treat `sender` as the member that has the same id. This matters only if the
    /// configuration names no incarnation for that member. For a voter, the sender must then declare itself a
    /// recognized member (`Envelope::is_meant`). For a learner, the leader accepts any incarnation.
    pub(crate) fn may_be_member(&self, sender: Sender) -> bool {
        sender.is_meant || !self.configuration().has_unnamed_voter(sender.id)
    }

    /// Whether this node leads, and is still waiting to learn the incarnation of node `id` from a response of
    /// that node.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_incarnation_of(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        leader.progress(id).is_some_and(|peer| peer.incarnation.is_none())
    }

    /// Returns the incarnation of node `id` whose responses this leader accepts. `None` if the leader has not
    /// learned that incarnation yet.
    fn heard_incarnation(&self, id: NodeId) -> Option<Incarnation> {
        let RoleState::Leader(leader) = &self.role else { return None };
        match id == self.options.id {
            true => Some(self.incarnation),
            false => leader.progress(id).and_then(|peer| peer.incarnation),
        }
    }

    /// Appends a configuration to the log. It is in force at once (§6).
    fn append_configuration(&mut self, configuration: Configuration) {
        let payload = Payload::Configuration(configuration.clone());
        let cost = Entry::OVERHEAD_BYTES + payload.len();
        let index = self.log.push(self.term, payload).index;
        self.configurations.push(index, configuration);
        let until = self
            .now()
            .saturating_add(self.options.election_timeout.saturating_mul(LEAVING_TIMEOUTS));
        let own = self.options.id;
        let now = self.now();
        let window = SendWindow::new(self.options.election_timeout);
        let members = self.configurations.latest().members();
        if let RoleState::Leader(leader) = &mut self.role {
            leader.uncommitted.push(cost);
            leader.follow_configuration(own, &members, index, now, until, window);
        }
    }
}

/// The next step of a change of membership.
enum Step {
    Stay,
    /// Starts a heartbeat round, to find out which voters answer.
    StartRound,
    Append(Configuration),
    /// These voters do not answer, and the others do not form a majority.
    NoMajority(Vec<NodeId>),
    /// This voter did not respond in time, so the leader does not know its incarnation.
    NotHeard(NodeId),
    /// This new or current voter did not catch up in time.
    NotCaughtUp(NodeId),
    End(crate::ChangeOutcome),
}

impl Leader {
    /// Makes the list of peers match `members`, which come from the configuration entry at `index`. A removed
    /// member stays a peer until the time `until`.
    fn follow_configuration(
        &mut self,
        own: NodeId,
        members: &[&Member],
        index: LogIndex,
        now: Duration,
        until: Duration,
        window: SendWindow,
    ) {
        for peer in &mut self.peers {
            if !members.iter().any(|member| member.id == peer.id) {
                peer.leaving.get_or_insert(Leaving { removed_at: index, until });
            }
        }
        for member in members.iter().filter(|member| member.id != own) {
            let place = self.peers.binary_search_by_key(&member.id, |peer| peer.id);
            if let Ok(known) = place
                && self.peers[known].is_valid_for(member)
            {
                let peer = &mut self.peers[known];
                peer.leaving = None;
                peer.incarnation = peer.incarnation.or(member.incarnation);
                continue;
            }
            let peer = Progress::new(member, index, self.round, now, window);
            match place {
                // The peer may have lost its disk, so the leader no longer knows what the peer's
                // log contains.
                Ok(known) => self.peers[known] = peer,
                Err(place) => self.peers.insert(place, peer),
            }
            // The leader learns an unknown incarnation from the answer to a heartbeat.
            self.heartbeat_now |= member.incarnation.is_none();
        }
    }
}

fn check_target(target: &Configuration) -> Result<(), ChangeError> {
    let members = target.members();
    let nobody = |m: &&Member| m.incarnation == Some(Incarnation::NOBODY);
    let learns_and_votes = |m: &Member| target.voters().iter().any(|voter| voter.id == m.id);
    let problem = if target.is_joint() {
        "the target must not be joint: name the final configuration"
    } else if target.voters().is_empty() {
        "there would be no voters"
    } else if members.len() > Configuration::MEMBERS_MAX {
        "there would be more than 128 members"
    } else if target.learners().iter().any(learns_and_votes) {
        "a node cannot be a voter and a learner"
    } else if target.voters().iter().filter(nobody).count() * 2 >= target.voters().len() {
        "too many voters have the reserved incarnation ffffffffffffffff"
    } else if members.iter().any(|member| member.address.len() > Member::ADDRESS_BYTES_MAX) {
        "an address is longer than 512 bytes"
    } else {
        return Ok(());
    };
    Err(ChangeError::Invalid(problem))
}

/// Returns the voters that `target` adds to `configuration`. An old voter with a new incarnation
/// counts as added.
fn joining<'t>(configuration: &Configuration, target: &'t Configuration) -> Vec<&'t Member> {
    let votes = |member: &&Member| {
        configuration
            .voters()
            .iter()
            .any(|voter| (voter.id, voter.incarnation) == (member.id, member.incarnation))
    };
    target.voters().iter().filter(|member| !votes(member)).collect()
}

/// Returns the configuration with `joining` as learners, and with the same voters. If `joining`
/// replaces a voter without a known incarnation, that voter gets the reserved
/// [`Incarnation::NOBODY`]. Otherwise votes of the learner could count as those of the voter, since
/// both have the same id.
fn with_learners(configuration: &Configuration, joining: &[&Member]) -> Configuration {
    let joins = |other: &Member| joining.iter().any(|member| member.id == other.id);
    let voters = configuration.voters().iter().map(|voter| {
        let is_replaced = voter.incarnation.is_none() && joins(voter);
        let incarnation = if is_replaced { Some(Incarnation::NOBODY) } else { voter.incarnation };
        Member { incarnation, ..voter.clone() }
    });
    let others = configuration.learners().iter().filter(|learner| !joins(learner));
    let learners = joining.iter().copied().chain(others).cloned();
    Configuration::of_members(voters, [], learners)
}
