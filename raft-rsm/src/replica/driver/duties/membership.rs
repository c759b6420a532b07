//! Checks and begins membership changes. The core carries them out.
//!
//! A change first waits until the leader knows the incarnations of its nodes
//! (`membership/incarnation_lookup.rs`), and until one of its voters can lead (`health.rs`). The core then adds new voters as learners, and promotes them only
//! after the leader has checked which versions their programs support (`membership/new_voters.rs`).
//! `membership/refusals.rs` slows down a node that asks for its place in vain.

mod incarnation_lookup;
mod new_voters;
mod refusals;

use std::time::Duration;

use raft_core::{Configuration, Incarnation, Member, NodeId};

use self::incarnation_lookup::IncarnationLookup;
use self::new_voters::NewVoters;
use self::refusals::Refusals;
use super::NEVER;
use super::followers::silence_max;
use super::health::Objection;
use super::upgrade::Upgrade;
use crate::codec::peer_message::SupportedVersions;
use crate::error::MembershipError;
use crate::membership::MembershipChange;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::state::State;
use crate::replica::responder::ChangeCaller;
use crate::witness;

#[derive(Default)]
pub(super) struct Membership {
    /// The change that has not been passed to the core yet, with its caller and the caller's deadline.
    lookup: Option<Box<(IncarnationLookup, ChangeCaller, Duration)>>,
    current: Option<Box<Current>>,
    refusals: Refusals,
    /// When the present [`Objection::RefuseSoon`] ends the change.
    refuses_at: Option<Duration>,
}

/// The change that the core carries out.
struct Current {
    target: Configuration,
    began_at: Duration,
    new_voters: NewVoters,
    /// The node that has asked for this change itself, to get its place back.
    rejoining: Option<Member>,
}

/// Returns why the voters must not change to those of a configuration: see `Health::check_change`.
pub(super) type Judge<'a> = &'a dyn Fn(&Configuration, &State) -> Result<(), Objection>;

impl Membership {
    pub(super) fn change(
        &mut self,
        change: MembershipChange,
        caller: ChangeCaller,
        state: &mut State,
        callers: &mut Callers,
        judge: Judge<'_>,
    ) {
        let rejoining = self.current.as_ref().and_then(|it| it.rejoining.as_ref());
        if rejoining.is_some_and(|it| self.refusals.contains(it)) && state.node.cancel_change() {
            // The attempt has not ended by itself, so the node's refusal stays as it is.
            self.current = None;
            self.ended(Err(MembershipError::Busy), state, callers);
        }
        self.look_up(change, caller, state, callers, judge);
    }

    fn look_up(
        &mut self,
        change: MembershipChange,
        caller: ChangeCaller,
        state: &mut State,
        callers: &mut Callers,
        judge: Judge<'_>,
    ) {
        if self.lookup.is_some() {
            let configuration = state.node.configuration().clone();
            return caller.answer(Err(MembershipError::InProgress { configuration }));
        }
        // Voters that join get extra time to catch up.
        let deadline = state
            .after(state.options.request_timeout.saturating_add(state.options.core.catch_up_max));
        self.lookup = Some(Box::new((IncarnationLookup::new(change, state), caller, deadline)));
        self.begin_if_ready(state, callers, judge);
    }

    /// Cancels a change that waits for a `silent` new voter, so that the voter `rejoining` can get its place
    /// back. Otherwise the group would lack that voter for `catch_up_max`.
    ///
    /// This applies only on hosts, where a new replica runs before the change begins. A single node may be
    /// started after its operator has added it, so its silence is no sign of a failure.
    pub(super) fn cancel_stalled_change(
        &mut self,
        rejoining: NodeId,
        silent: &[NodeId],
        state: &mut State,
        callers: &mut Callers,
    ) {
        let Some(current) = &self.current else { return };
        // A replacement inherits the silence of the lost replica. Without time to answer, two replacements
        // could keep cancelling each other's changes.
        let had_time = state.now.saturating_sub(current.began_at) >= silence_max(state);
        let awaited =
            state.node.joining_voters().find(|id| *id != rejoining && silent.contains(id));
        if let Some(host) = awaited
            && had_time
            && state.settings.is_on_host
            && state.node.configuration().is_voter(rejoining)
            && state.node.cancel_change()
        {
            let problem = format!(
                "the new replica on host {host} does not answer, and host {rejoining} must first replace its \
                 lost replica; check host {host}, and try again"
            );
            self.ended(Err(MembershipError::Invalid { problem }), state, callers);
        }
    }

    /// Gives a member a new incarnation.
    pub(super) fn rejoin(
        &mut self,
        member: Member,
        caller: ChangeCaller,
        state: &mut State,
        callers: &mut Callers,
    ) {
        if let Some(error) = self.refusals.repeated(&member, state).filter(|_| state.leads()) {
            return caller.answer(Err(error));
        }
        // On hosts, a node id names the same host for all groups, even after the host has got a new address.
        // So the addresses need not match.
        let may_move = state.settings.is_on_host;
        let node = &mut state.node;
        // A node with a large state can take longer than `catch_up_max` to catch up. So each time that the
        // node repeats its `Rejoin` request, the leader extends the time limit of the change.
        if node.configuration().learners().contains(&member)
            && node.joining_voters().eq([member.id])
        {
            node.extend_catch_up();
        }
        // The node may have lost its disk a second time, while it was catching up after an earlier `Rejoin`.
        // The change in progress then waits for an incarnation that no longer exists, so the leader cancels the
        // change. That incarnation cannot still be running: a node sends `Rejoin` only after it has checked
        // that no other process answers at its address.
        let is_former = |it: &Member| {
            it.id == member.id
                && (may_move || it.address == member.address)
                && it.incarnation.is_some_and(|known| Some(known) != member.incarnation)
        };
        let is_awaited = node.joining_voters().any(|id| id == member.id);
        let awaits_former = is_awaited && node.configuration().learners().iter().any(is_former);
        if awaits_former && node.cancel_change() {
            let problem = format!("node {} has lost its data again while it caught up", member.id);
            self.ended(Err(MembershipError::Invalid { problem }), state, callers);
            // After `Busy`, the node sends `Rejoin` again, which then begins a new change.
            return caller.answer(Err(MembershipError::Busy));
        }
        let change = MembershipChange::rejoin(member.clone(), state.node.configuration(), may_move);
        let was_idle = self.current.is_none();
        // The same nodes remain the voters, so their health does not matter.
        self.look_up(change, caller, state, callers, &|_, _| Ok(()));
        if let Some(current) = self.current.as_mut().filter(|_| was_idle) {
            current.rejoining = Some(member);
        }
    }

    /// Passes the waiting change to the core, or refuses it. If it has to wait longer, returns until when.
    fn begin_if_ready(
        &mut self,
        state: &mut State,
        callers: &mut Callers,
        judge: Judge<'_>,
    ) -> Duration {
        let Some((lookup, _, deadline)) = self.lookup.as_deref() else { return NEVER };
        if !lookup.is_over(state) {
            return lookup.until;
        }
        let configuration = state.node.configuration();
        let is_judged = state.leads() && self.current.is_none();
        let objection =
            judge(&lookup.change.clone().target(configuration), state).err().filter(|_| is_judged);
        let waits_until = deadline.saturating_sub(state.options.request_timeout);
        let refuses_at = refusal_time(&mut self.refuses_at, objection.as_ref(), state);
        let verdict = match objection {
            None => Ok(()),
            Some(Objection::WaitFor(_)) if state.now < waits_until => return waits_until,
            Some(Objection::WaitFor(id)) => {
                Err(MembershipError::NotCaughtUp { id, configuration: configuration.clone() })
            }
            Some(Objection::RefuseSoon(_)) if state.now < refuses_at => return refuses_at,
            Some(Objection::Refuse(problem) | Objection::RefuseSoon(problem)) => {
                Err(MembershipError::Invalid { problem })
            }
        };
        self.refuses_at = None;
        let Some((lookup, caller, deadline)) = self.lookup.take().map(|it| *it) else {
            return NEVER;
        };
        let change = if lookup.asked.is_empty() { Ok(lookup.change) } else { lookup.result(state) };
        let begun = verdict.and(change).and_then(|change| {
            let target = change.target(state.node.configuration());
            check_witnesses(&target, state)
                .map_err(|problem| MembershipError::Invalid { problem })?;
            state.node.change_membership_checked(&target)?;
            Ok(target)
        });
        match begun {
            Ok(target) => {
                state.node.hold_change(true);
                let current = Current {
                    target,
                    began_at: state.now,
                    new_voters: NewVoters::default(),
                    rejoining: None,
                };
                self.current = Some(Box::new(current));
                callers.add_change(caller, deadline);
            }
            Err(error) => caller.answer(Err(error)),
        }
        NEVER
    }

    /// Records that a message has arrived from the node `from`.
    pub(super) fn heard(&mut self, from: NodeId, incarnation: Incarnation) {
        if let Some((lookup, ..)) = self.lookup.as_deref_mut() {
            lookup.heard(from, incarnation);
        }
    }

    /// Cancels a change that would replace the voter on `host` with a new incarnation, if that voter still
    /// runs. The driver calls this when a replica on `host` has answered. A host has only one replica of a
    /// group. So if the old incarnation is running, the new incarnation cannot be running, and the change is
    /// outdated. If the change went on, the leader would ignore the running voter for `catch_up_max`.
    pub(super) fn keep_running_voter(
        &mut self,
        host: NodeId,
        incarnation: Incarnation,
        state: &mut State,
        callers: &mut Callers,
    ) {
        let members = state.node.configuration();
        let has_replacement =
            members.learners().iter().any(|it| it.id == host && !it.is(host, incarnation));
        let replaces_running_voter = has_replacement && members.is_voter_as(host, incarnation);
        if replaces_running_voter && state.node.cancel_change() {
            let problem = format!("the change replaces the voter on host {host}, which still runs");
            self.ended(Err(MembershipError::Invalid { problem }), state, callers);
        }
    }

    pub(super) fn heard_version(
        &mut self,
        from: NodeId,
        program: SupportedVersions,
        now: Duration,
    ) {
        if let Some(Current { new_voters, .. }) = self.current.as_deref_mut() {
            new_voters.heard(from, program, now);
        }
    }

    /// Whether this leader has begun or inherited a change that is not complete.
    pub(super) fn is_changing(&self, state: &State) -> bool {
        self.lookup.is_some()
            || self.current.is_some()
            || !state.node.configuration_is_committed()
            || state.node.configuration().is_joint()
    }

    /// Returns the members for which the transport must accept any incarnation.
    pub(super) fn looked_up(&self) -> &[Member] {
        self.lookup.as_deref().map_or(&[], |(lookup, ..)| &lookup.asked)
    }

    pub(super) fn run(
        &mut self,
        state: &mut State,
        callers: &mut Callers,
        upgrade: &Upgrade,
        judge: Judge<'_>,
    ) -> Duration {
        let lookup_until = self.begin_if_ready(state, callers, judge);
        let Some(Current { target, new_voters, .. }) = self.current.as_deref_mut() else {
            return lookup_until;
        };
        // The leader learns of a new voter's impairment only while that node catches up.
        let objection = judge(target, state).err();
        let is_healthy = objection.is_none();
        let refuses_at = refusal_time(&mut self.refuses_at, objection.as_ref(), state);
        let verdict = match objection {
            Some(Objection::RefuseSoon(problem)) if refuses_at <= state.now => Err(problem),
            // It also learns only then whether the new voter is a witness.
            Some(_) | None => check_witnesses(target, state),
        };
        let checked = match verdict {
            Err(problem) if state.node.cancel_change() => Err(problem),
            Ok(()) | Err(_) => new_voters.run(state, upgrade, is_healthy),
        };
        match checked {
            Ok(ask_at) if state.now < refuses_at => lookup_until.min(ask_at).min(refuses_at),
            Ok(ask_at) => lookup_until.min(ask_at),
            Err(problem) => {
                self.ended(Err(MembershipError::Invalid { problem }), state, callers);
                lookup_until
            }
        }
    }

    /// Handles the result that the core reports for a membership change.
    pub(super) fn ended(
        &mut self,
        result: Result<Configuration, MembershipError>,
        state: &State,
        callers: &mut Callers,
    ) {
        let node = state.node.id();
        match &result {
            Ok(members) => tracing::info!(%node, ?members, "the membership has changed"),
            Err(error) => tracing::warn!(%node, %error, "the membership has not changed"),
        }
        self.refuses_at = None;
        if let Some(member) = self.current.take().and_then(|it| it.rejoining) {
            self.refusals.ended(member, result.as_ref().err(), state);
        }
        callers.change_ended(result);
    }

    pub(super) fn stop(&mut self) {
        if let Some((_, caller, _)) = self.lookup.take().map(|it| *it) {
            caller.answer(Err(MembershipError::Stopped));
        }
    }
}

/// Updates [`Membership::refuses_at`], and returns it.
fn refusal_time(
    refuses_at: &mut Option<Duration>,
    objection: Option<&Objection>,
    state: &State,
) -> Duration {
    let grace = silence_max(state).min(state.options.request_timeout / 4);
    let lasts = matches!(objection, Some(Objection::RefuseSoon(_)));
    *refuses_at = lasts.then(|| refuses_at.unwrap_or(state.after(grace)));
    refuses_at.unwrap_or(NEVER)
}

/// Fails if a leader must not change the voters to those of `target`, because of their roles. A cluster that was
/// founded with too many witnesses can still get more full nodes, and remove one witness after the other.
fn check_witnesses(target: &Configuration, state: &State) -> Result<(), String> {
    let is_witness = |voter: &&Member| match voter.incarnation {
        Some(incarnation) => witness::is_witness_incarnation(incarnation),
        None => state.is_witness(voter.id),
    };
    let witnesses = Vec::from_iter(target.voters().iter().filter(is_witness).map(|it| it.id));
    let present = state.node.configuration().voters().iter().filter(|it| witness::is_witness(it));
    let is_no_worse = witnesses.len() <= present.count() && witnesses.len() < target.voters().len();
    if is_no_worse || !state.leads() {
        return Ok(());
    }
    witness::check_voters(&witnesses, target.voters().len())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::replica::driver::fixtures::*;

    const ANY: Judge<'static> = &|_, _| Ok(());

    #[test]
    fn change_for_a_silent_member_fails_after_the_lookup() {
        let mut membership = Membership::default();
        let mut callers = Callers::default();
        let (mut state, mut others) = leader_with_followers();
        let upgrade = Upgrade::default();
        let named = |id| Member::of_incarnation(NodeId(id), Incarnation(id), "");
        // The first configuration names no incarnations, so a learner gets one here.
        let target = Configuration::of_members(
            [1, 2, 3].map(|id| Member::new(NodeId(id), "")),
            [],
            [named(4)],
        );
        state.node.change_membership(&target).unwrap();
        exchange(&mut state, &mut others);

        let change = || MembershipChange::AddLearner(Member::new(NodeId(4), ""));
        let (first, mut first_receipt) = caller();
        let (second, mut second_receipt) = caller();
        membership.change(change(), first, &mut state, &mut callers, ANY);
        assert_eq!(membership.looked_up(), [Member::new(NodeId(4), "")]);
        membership.change(change(), second, &mut state, &mut callers, ANY);
        assert_matches!(second_receipt.error(), Some(MembershipError::InProgress { .. }));
        state.now = membership.run(&mut state, &mut callers, &upgrade, ANY);
        assert_eq!(membership.run(&mut state, &mut callers, &upgrade, ANY), NEVER);
        assert_matches!(
            first_receipt.error(),
            Some(MembershipError::NotHeard { id: NodeId(4), .. })
        );
    }

    #[test]
    fn lasting_objection_ends_a_change_that_is_not_in_the_log() {
        const FULL: Judge<'static> = &|_, _| Err(Objection::RefuseSoon("full".to_owned()));
        for first_judge in [ANY, FULL] {
            let mut membership = Membership::default();
            let mut callers = Callers::default();
            let mut state = leader();
            let upgrade = Upgrade::default();
            let (operator, mut receipt) = caller();
            let remove = MembershipChange::Remove(NodeId(3));
            membership.change(remove, operator, &mut state, &mut callers, first_judge);
            state.now = membership.run(&mut state, &mut callers, &upgrade, FULL);
            assert_eq!(receipt.result(), None);
            membership.run(&mut state, &mut callers, &upgrade, FULL);
            let problem = "full".to_owned();
            assert_eq!(receipt.error(), Some(MembershipError::Invalid { problem }));
            assert!(!membership.is_changing(&state));
        }
    }

    #[test]
    fn stalled_change_gives_way_to_a_lost_voter_on_a_host() {
        for (is_on_host, rejoining, silent, age, is_cancelled) in [
            (true, 3, 4, 10 * SECOND, true),
            (false, 3, 4, 10 * SECOND, false),
            (true, 5, 4, 10 * SECOND, false),
            (true, 3, 3, 10 * SECOND, false),
            (true, 3, 4, MS, false),
        ] {
            let mut membership = Membership::default();
            let mut callers = Callers::default();
            let (mut state, mut others) = leader_with_followers();
            state.settings.is_on_host = is_on_host;
            let add =
                MembershipChange::AddVoter(Member::of_incarnation(NodeId(4), Incarnation(4), ""));
            let (operator, mut receipt) = caller();
            membership.change(add, operator, &mut state, &mut callers, ANY);
            exchange(&mut state, &mut others);

            state.now += age;
            membership.cancel_stalled_change(
                NodeId(rejoining),
                &[NodeId(silent)],
                &mut state,
                &mut callers,
            );
            assert_eq!(receipt.error().is_some(), is_cancelled);
            assert_eq!(state.is_member(NodeId(4)), !is_cancelled);
        }
    }

    #[test]
    fn refused_node_waits_and_gives_way_to_other_changes() {
        let mut membership = Membership::default();
        let mut callers = Callers::default();
        let (mut state, mut others) = leader_with_followers();
        let wiped = Member::of_incarnation(NodeId(3), Incarnation(33), "");
        let too_old = MembershipError::Invalid { problem: "too old".to_owned() };
        for pause in [1, 2, 4, 8, 8] {
            let (first, _receipt) = caller();
            membership.rejoin(wiped.clone(), first, &mut state, &mut callers);
            assert!(state.node.cancel_change(), "the change has begun");
            membership.ended(Err(too_old.clone()), &state, &mut callers);
            state.now += pause * SECOND - MS;
            let (early, mut receipt) = caller();
            membership.rejoin(wiped.clone(), early, &mut state, &mut callers);
            assert_eq!(receipt.error(), Some(too_old.clone()));
            state.now += MS;
        }

        let (again, mut of_node) = caller();
        membership.rejoin(wiped, again, &mut state, &mut callers);
        let (operator, mut of_operator) = caller();
        membership.change(
            MembershipChange::Remove(NodeId(3)),
            operator,
            &mut state,
            &mut callers,
            ANY,
        );
        assert_eq!((of_node.error(), of_operator.result()), (Some(MembershipError::Busy), None));
        exchange(&mut state, &mut others);
        assert!(!state.is_member(NodeId(3)));
    }
}
