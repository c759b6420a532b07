//! Raises the active versions of the state machine and of the library, once all members support a later
//! version. The public interface calls an active version the version "in force".
//!
//! The leader asks the members for their versions. When all members have answered, it proposes an entry that
//! activates the lowest of these versions. The active version never goes back: the log and the snapshots then
//! contain values that earlier programs cannot read. A database may need a trial of its migrations first: see
//! `migration_trial.rs`.
//!
//! Old releases without version support never answer the question. So as long as a member runs such a
//! release, no version is activated.

use std::time::Duration;

use raft_core::{EntryId, NodeId, Term};

use super::NEVER;
use crate::codec::payload::Draft;
use crate::error::ProposeError;
use crate::replica::driver::node_map::NodeMap;
use crate::replica::driver::peer_message::{PeerMessage, SupportedVersions};
use crate::replica::driver::state::State;
use crate::versions::{FIRST, LIBRARY_WITH_FINGERPRINTS};

/// The leader repeats its question after this time, for example to a member that was down.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The versions of the members, as far as this leader knows them.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The term in which this node has asked the other members.
    term: Term,
    /// The versions that each member has reported, and whether the report came after the latest question.
    /// Only a report after the latest question can raise the version, because the member may have restarted
    /// with another program since an earlier report.
    told: NodeMap<(SupportedVersions, bool)>,
    /// When the leader asks next.
    ask_at: Duration,
    /// Until this time, the leader does not conclude from a missing answer that a member lacks a version.
    young_until: Duration,
    /// The entry that activates the next version, until it is applied or lost.
    proposed: Option<EntryId>,
    /// Whether all members have a version above the active one, or the entry that activates it is pending.
    is_raising: bool,
}

impl Versions {
    /// Records the answer of a member.
    pub(super) fn heard(&mut self, member: NodeId, program: SupportedVersions) {
        self.told.insert(member, (program, true));
    }

    pub(super) fn forget(&mut self, member: NodeId) {
        self.told.remove(member);
    }

    /// Repeats the question at once. A host may have restarted with another program while this leader slept.
    pub(super) fn ask_again(&mut self, now: Duration) {
        self.ask_at = now;
        self.young_until = now.saturating_add(ASK_AGAIN);
    }

    /// Whether further questions are useless for now: a member cannot be reached, or a member has answered
    /// that it has no later version.
    pub(super) fn is_blocked(&self, state: &State, reaches: impl Fn(NodeId) -> bool) -> bool {
        let members = state.other_members();
        let known = members.iter().filter_map(|id| self.latest(*id));
        let is_useless = !members.iter().copied().all(reaches)
            || !is_ahead(known.fold(state.program(), lower), state);
        // Only an unanswered question ends the wait of a trial for a member that is down.
        is_useless && !state.tries_migrations()
    }

    pub(super) fn is_raising(&self) -> bool {
        self.is_raising
    }

    /// Proposes the next versions if all members have them. Until then, asks the members again each second.
    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        self.is_raising = false;
        if !is_ahead(state.program(), state) || !state.leads_up_to_date() || state.is_founding() {
            state.forget_other_trial(None);
            return NEVER;
        }
        self.enter_term(state.node.term(), state.now);
        self.proposed.take_if(|entry| entry.index <= state.applied);
        state.forget_other_trial(self.recent_lowest(state));
        let lowest = self.lowest(state.program(), &state.other_members());
        let next = lowest.filter(|it| is_ahead(*it, state));
        self.is_raising = next.is_some() || self.proposed.is_some();
        if let (Some(common), None) = (next, self.proposed)
            && state.passes_trial(common)
        {
            let draft = match common.offered_library() > state.library_version {
                true => Draft::activate_versions(common.machine, common.library),
                false => Draft::activate_version(common.machine),
            };
            // If the core refuses the entry, a later round proposes it again.
            self.proposed = state.propose(draft).ok();
            if self.proposed.is_some() {
                state.forget_other_trial(None);
            }
        }
        if state.now >= self.ask_at {
            self.ask_at = state.after(ASK_AGAIN);
            // Drops the answer of each member that has not answered the previous question, because that member
            // may be down. The remaining answers are marked as outdated, because a new question follows.
            self.told.retain(|(_, is_latest)| std::mem::take(is_latest));
            state.forget_other_trial(self.recent_lowest(state));
            state.broadcast(PeerMessage::VersionQuestion { knows_programs: true });
        }
        self.ask_at
    }

    /// Forgets what this node has learned as the leader of an earlier term. Since then, the members
    /// may have returned to older programs.
    fn enter_term(&mut self, term: Term, now: Duration) {
        if self.term != term {
            *self = Versions {
                term,
                young_until: now.saturating_add(ASK_AGAIN),
                ..Versions::default()
            };
        }
    }

    /// Returns whether this leader knows the active version, and is not about to raise it.
    pub(super) fn is_settled(&self, state: &State) -> bool {
        let may_change =
            self.proposed.is_some() || state.tries_migrations() || state.now < self.young_until;
        state.leads_up_to_date() && (!is_ahead(state.program(), state) || !may_change)
    }

    fn is_proposing(&self, state: &State) -> bool {
        self.proposed
            .is_some_and(|entry| entry.term == state.node.term() && entry.index > state.applied)
    }

    /// Adds the fingerprint to a named command's entry, if all members can read fingerprints.
    pub(super) fn admit_fingerprint(
        &self,
        draft: &mut Draft,
        state: &State,
    ) -> Result<(), ProposeError> {
        if state.library_version >= LIBRARY_WITH_FINGERPRINTS {
            draft.write_fingerprint();
        } else if draft.has_fingerprint() && (!state.leads_up_to_date() || self.is_proposing(state))
        {
            // The leader cannot tell yet whether the entry needs a fingerprint, so the client must try again.
            // `LIBRARY_WITH_FINGERPRINTS` may be in force already, through an entry that this leader has not
            // applied yet. The table of names may then hold the fingerprint of an earlier copy of this
            // command. An entry without the fingerprint would not match, and would be refused with
            // `NameTaken`.
            return Err(ProposeError::Busy);
        }
        Ok(())
    }

    /// Refuses a command at the leader if the command needs a version that is not active yet: some member may
    /// be unable to read the command.
    pub(super) fn admit(&mut self, needs: u32, state: &State) -> Result<(), ProposeError> {
        let own = state.own_version;
        let active = state.active_version.max(FIRST);
        if needs <= active {
            return Ok(());
        }
        if state.leads_up_to_date() {
            self.enter_term(state.node.term(), state.now);
        }
        let missing = self.members_without(needs, state);
        let failure = state.trial_failure();
        if !self.is_settled(state) || (own >= needs && missing.is_empty() && failure.is_none()) {
            // The needed version may become active soon, so the client should try again.
            return Err(ProposeError::Busy);
        }
        let reason = if own < needs {
            format!("node {}, the leader, offers only version {own}", state.node.id())
        } else if failure.is_some() {
            format!("the migration has failed its trial at node {}", state.node.id())
        } else {
            let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
            format!(
                "these nodes do not offer it, have other migrations, or do not answer: {}",
                missing.join(", ")
            )
        };
        let problem = format!(
            "the command needs version {needs} of the state machine, but version {active} is in force: {reason}"
        );
        Err(ProposeError::NotAdmitted { problem })
    }

    /// Returns the members that keep `version` from being activated. The list is empty unless this node
    /// leads, and has `version` itself.
    pub(super) fn members_without(&self, version: u32, state: &State) -> Vec<NodeId> {
        if version <= state.active_version || version > state.own_version || !state.leads() {
            return Vec::new();
        }
        state.other_members().into_iter().filter(|id| self.lacks(*id, version)).collect()
    }

    /// Returns the members that prevent the activation of a version that this leader offers.
    pub(super) fn awaited(&self, state: &State) -> Vec<NodeId> {
        if state.trial_failure().is_some() {
            return Vec::new();
        }
        let library = state.program().offered_library();
        if library <= state.library_version || !state.leads() {
            return self.members_without(state.own_version, state);
        }
        let has_all = |id: NodeId| {
            let offers = |told: &SupportedVersions| {
                told.machine >= state.own_version && told.offered_library() >= library
            };
            self.told.get(id).is_some_and(|(told, _)| offers(told))
        };
        state.other_members().into_iter().filter(|id| !has_all(*id)).collect()
    }

    /// Returns whether a member has not reported that it supports `version`.
    fn lacks(&self, member: NodeId, version: u32) -> bool {
        self.told.get(member).is_none_or(|(told, _)| told.machine < version)
    }

    /// Returns the lowest of `own` and the versions of `members`, if all of them have answered.
    fn lowest(&self, own: SupportedVersions, members: &[NodeId]) -> Option<SupportedVersions> {
        members.iter().try_fold(own, |lowest, id| Some(lower(lowest, self.latest(*id)?)))
    }

    /// Like [`Versions::lowest`], but also takes the answers to the previous question. So a trial stays valid
    /// while the latest answers are on their way.
    fn recent_lowest(&self, state: &State) -> Option<SupportedVersions> {
        let with = |lowest, id| Some(lower(lowest, self.told.get(id)?.0));
        state.other_members().into_iter().try_fold(state.program(), with)
    }

    /// Returns the answer of a member to the latest question.
    fn latest(&self, member: NodeId) -> Option<SupportedVersions> {
        self.told.get(member).filter(|(_, is_latest)| *is_latest).map(|(program, _)| *program)
    }
}

/// Returns the versions that both programs offer.
fn lower(one: SupportedVersions, other: SupportedVersions) -> SupportedVersions {
    SupportedVersions {
        machine: one.machine.min(other.machine),
        library: one.offered_library().min(other.offered_library()),
        holds_library_back: false,
        migrations: None,
    }
}

/// Returns whether `program` offers a version that is not in force yet.
fn is_ahead(program: SupportedVersions, state: &State) -> bool {
    program.machine > state.active_version || program.offered_library() > state.library_version
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;
    use crate::replica::driver::peer_message::shortened;
    use crate::replica::driver::state::Action;

    /// In term 1, all members have version 2, but the entry that activates it is lost. Then the
    /// operator returns to the old program on the other members.
    #[test]
    fn new_leader_forgets_versions_told_in_earlier_term() {
        let mut versions = Versions::default();
        let members = [NodeId(2), NodeId(3)];
        let own = SupportedVersions::released(2);
        versions.enter_term(Term(1), Duration::ZERO);
        members.into_iter().for_each(|id| versions.heard(id, SupportedVersions::released(2)));
        assert_eq!(versions.lowest(own, &members), Some(own));
        versions.enter_term(Term(3), ASK_AGAIN);
        assert_eq!(versions.lowest(own, &members), None);
    }

    #[test]
    fn member_lacks_only_versions_above_its_own() {
        let mut versions = Versions::default();
        versions.told.insert(NodeId(2), (SupportedVersions::released(2), true));
        assert_eq!(
            [1, 2, 3].map(|version| versions.lacks(NodeId(2), version)),
            [false, false, true]
        );
        assert!(versions.lacks(NodeId(3), 1), "it has not answered");
    }

    #[test]
    fn lowest_version_is_proposed_once_all_members_have_answered() {
        let mut versions = Versions::default();
        let mut state = leader();
        state.own_version = 3;
        assert_eq!(versions.run(&mut state), state.after(ASK_AGAIN));
        assert_eq!(
            sent(&mut state),
            [2, 3].map(|to| (to, PeerMessage::VersionQuestion { knows_programs: true }))
        );
        versions.heard(NodeId(2), SupportedVersions::released(2));
        versions.run(&mut state);
        assert_eq!(versions.proposed, None);
        versions.heard(NodeId(3), SupportedVersions::released(3));
        versions.run(&mut state);
        assert_eq!(versions.proposed, Some(state.node.last()));
        assert_eq!(versions.members_without(3, &state), [NodeId(2)]);
    }

    #[test]
    fn library_version_waits_for_old_and_for_held_back_members() {
        let mut versions = Versions::default();
        let mut state = leader();
        state.own_version = 1;
        state.active_version = 1;
        let own = state.program();
        versions.run(&mut state);
        versions.heard(NodeId(2), own);
        for third in
            [SupportedVersions::released(1), SupportedVersions { holds_library_back: true, ..own }]
        {
            versions.heard(NodeId(3), third);
            versions.run(&mut state);
            assert_eq!(versions.proposed, None);
            assert!(versions.is_blocked(&state, |_| true));
        }
        versions.heard(NodeId(3), own);
        versions.run(&mut state);
        assert_eq!(versions.proposed, Some(state.node.last()));
    }

    /// Returns a leader that has asked its members, and has a migration to version 2.
    fn migrating_leader() -> (Versions, State) {
        let mut versions = Versions::default();
        let mut state = leader();
        state.active_version = 1;
        state.own_version = 2;
        state.migrations = Some(shortened(7));
        state.applied = state.node.last().index;
        versions.run(&mut state);
        (versions, state)
    }

    /// Lets both followers answer. Returns the number of trials that the leader has begun so far.
    fn answer(checksum: u32, versions: &mut Versions, state: &mut State) -> usize {
        let offer = SupportedVersions { migrations: Some(shortened(checksum)), ..state.program() };
        for id in [2, 3] {
            versions.heard(NodeId(id), state.covered_by_trial(offer));
        }
        versions.run(state);
        state.actions.iter().filter(|it| matches!(it, Action::Queue(_))).count()
    }

    #[test]
    fn commands_wait_from_the_trial_until_the_activation() {
        let (mut versions, mut state) = migrating_leader();
        let earlier = state.propose(command(1)).unwrap();
        assert_eq!(answer(7, &mut versions, &mut state), 0);
        assert!(state.holds_commands());
        state.applied = earlier.index;
        state.now += ASK_AGAIN;
        versions.run(&mut state);
        state.end_trial(Ok(()));
        versions.run(&mut state);
        assert!(state.holds_commands() && versions.proposed.is_none());
        assert_eq!(answer(7, &mut versions, &mut state), 1);
        assert!(!state.holds_commands() && versions.proposed.is_some());
    }

    #[test]
    fn silent_member_ends_the_wait_and_voids_the_trial() {
        let (mut versions, mut state) = migrating_leader();
        state.now += ASK_AGAIN;
        answer(7, &mut versions, &mut state);
        state.end_trial(Ok(()));
        state.now += ASK_AGAIN;
        versions.run(&mut state);
        assert!(!state.holds_commands());
        assert_eq!((answer(7, &mut versions, &mut state), versions.proposed), (2, None));
    }

    #[test]
    fn member_with_other_migrations_holds_all_versions_back() {
        let (mut versions, mut state) = migrating_leader();
        assert_eq!((answer(8, &mut versions, &mut state), versions.proposed), (0, None));
        assert_eq!(versions.awaited(&state), [NodeId(2), NodeId(3)]);
    }

    #[test]
    fn former_leader_offers_no_version_while_its_trial_runs() {
        let (mut versions, mut state) = migrating_leader();
        answer(7, &mut versions, &mut state);
        state.node = follower().node;
        assert!(!is_ahead(state.program(), &state));
        state.end_trial(Ok(()));
        assert!(is_ahead(state.program(), &state));
    }

    #[test]
    fn failed_trial_withdraws_the_offer_of_all_versions() {
        let (mut versions, mut state) = migrating_leader();
        answer(7, &mut versions, &mut state);
        state.end_trial(Err("planted".to_owned()));
        assert_eq!((versions.run(&mut state), versions.proposed), (NEVER, None));
        assert!(!state.holds_commands() && !is_ahead(state.program(), &state));
        let refusal = versions.admit(2, &state).unwrap_err().to_string();
        assert!(refusal.contains("failed its trial"), "{refusal}");
    }

    #[test]
    fn new_command_is_refused_for_good_only_after_the_questions() {
        let mut versions = Versions::default();
        let mut state = leader();
        state.own_version = 2;
        assert_eq!(versions.admit(1, &state), Ok(()));
        assert_eq!(versions.admit(2, &state), Err(ProposeError::Busy));
        state.now += ASK_AGAIN;
        let problem = versions.admit(2, &state).unwrap_err().to_string();
        assert!(problem.contains("do not answer: 2, 3"), "{problem}");
        versions.ask_again(state.now);
        assert_eq!(versions.admit(2, &state), Err(ProposeError::Busy));
    }
}
