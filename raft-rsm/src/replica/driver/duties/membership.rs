//! Checks and begins membership changes. The core carries them out.
//!
//! A change first waits until the leader knows the incarnations of its nodes
//! (`membership/incarnation_lookup.rs`). The core then adds new voters as learners, and promotes them only
//! after the leader has checked which versions their programs support (`membership/new_voters.rs`).

mod incarnation_lookup;
mod new_voters;

use std::time::Duration;

use raft_core::{Configuration, Incarnation, Member, NodeId};

use self::incarnation_lookup::IncarnationLookup;
use self::new_voters::NewVoters;
use super::NEVER;
use super::versions::Versions;
use crate::error::MembershipError;
use crate::membership::MembershipChange;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::peer_message::Program;
use crate::replica::driver::state::State;
use crate::replica::responder::ChangeCaller;

#[derive(Default)]
pub(crate) struct Membership {
    /// The change that has not been passed to the core yet, with its caller and the caller's deadline.
    lookup: Option<(Box<IncarnationLookup>, ChangeCaller, Duration)>,
    /// Checks the versions of the voters that the current change adds. `None` once the change ends.
    new_voters: Option<NewVoters>,
}

impl Membership {
    pub(crate) fn change(
        &mut self,
        change: MembershipChange,
        caller: ChangeCaller,
        state: &mut State,
        callers: &mut Callers,
    ) {
        if self.lookup.is_some() {
            let configuration = state.node.configuration().clone();
            return caller.answer(Err(MembershipError::InProgress { configuration }));
        }
        // Voters that join get extra time to catch up.
        let deadline = state
            .after(state.options.request_timeout.saturating_add(state.options.core.catch_up_max));
        let lookup = IncarnationLookup::new(change, state);
        match lookup.asked.is_empty() {
            true => self.begin(Ok(lookup.change), caller, deadline, state, callers),
            false => self.lookup = Some((Box::new(lookup), caller, deadline)),
        }
    }

    /// Gives a member a new incarnation.
    pub(crate) fn rejoin(
        &mut self,
        member: Member,
        caller: ChangeCaller,
        state: &mut State,
        callers: &mut Callers,
    ) {
        // On hosts, a node id names the same host for all groups, even after the host has got a new address.
        // So the addresses need not match.
        let may_move = state.is_on_host;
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
        let change = MembershipChange::rejoin(member, state.node.configuration(), may_move);
        self.change(change, caller, state, callers);
    }

    fn begin(
        &mut self,
        change: Result<MembershipChange, MembershipError>,
        caller: ChangeCaller,
        deadline: Duration,
        state: &mut State,
        callers: &mut Callers,
    ) {
        let node = &mut state.node;
        let target = change.map(|change| change.target(node.configuration()));
        if let Err(error) = target.and_then(|target| Ok(node.change_membership_checked(&target)?)) {
            return caller.answer(Err(error));
        }
        node.hold_change(true);
        self.new_voters = Some(NewVoters::default());
        callers.add_change(caller, deadline);
    }

    /// Records that a message has arrived from the node `from`.
    pub(crate) fn heard(&mut self, from: NodeId, incarnation: Incarnation) {
        if let Some((lookup, ..)) = &mut self.lookup {
            lookup.heard(from, incarnation);
        }
    }

    /// Cancels a change that would replace the voter on `host` with a new incarnation, if that voter still
    /// runs. The driver calls this when a replica on `host` has answered. A host has only one replica of a
    /// group. So if the old incarnation is running, the new incarnation cannot be running, and the change is
    /// outdated. If the change went on, the leader would ignore the running voter for `catch_up_max`.
    pub(crate) fn keep_running_voter(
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

    pub(crate) fn heard_version(&mut self, from: NodeId, program: Program, now: Duration) {
        if let Some(new_voters) = &mut self.new_voters {
            new_voters.heard(from, program, now);
        }
    }

    /// Whether this leader has begun or inherited a change that is not complete.
    pub(super) fn is_changing(&self, state: &State) -> bool {
        self.lookup.is_some()
            || self.new_voters.is_some()
            || !state.node.configuration_is_committed()
            || state.node.configuration().is_joint()
    }

    /// Returns the members for which the transport must accept any incarnation.
    pub(super) fn looked_up(&self) -> &[Member] {
        self.lookup.as_ref().map_or(&[], |(lookup, ..)| &lookup.asked)
    }

    pub(super) fn run(
        &mut self,
        state: &mut State,
        callers: &mut Callers,
        versions: &Versions,
    ) -> Duration {
        if let Some((lookup, caller, deadline)) = self.lookup.take_if(|(it, ..)| it.is_over(state))
        {
            self.begin(lookup.result(state), caller, deadline, state, callers);
        }
        let lookup_until = self.lookup.as_ref().map_or(NEVER, |(lookup, ..)| lookup.until);
        match self.new_voters.as_mut().map_or(Ok(NEVER), |voters| voters.run(state, versions)) {
            Ok(ask_at) => lookup_until.min(ask_at),
            Err(problem) => {
                self.ended(Err(MembershipError::Invalid { problem }), state, callers);
                lookup_until
            }
        }
    }

    /// Handles the result that the core reports for a membership change.
    pub(crate) fn ended(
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
        self.new_voters = None;
        callers.change_ended(result);
    }

    pub(super) fn stop(&mut self) {
        if let Some((_, caller, _)) = self.lookup.take() {
            caller.answer(Err(MembershipError::Stopped));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn change_for_a_silent_member_fails_after_the_lookup() {
        let mut membership = Membership::default();
        let mut callers = Callers::default();
        let (mut state, mut others) = leader_with_followers();
        let versions = Versions::default();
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
        membership.change(change(), first, &mut state, &mut callers);
        assert_eq!(membership.looked_up(), [Member::new(NodeId(4), "")]);
        membership.change(change(), second, &mut state, &mut callers);
        assert!(matches!(second_receipt.error(), Some(MembershipError::InProgress { .. })));
        state.now = membership.run(&mut state, &mut callers, &versions);
        assert_eq!(membership.run(&mut state, &mut callers, &versions), NEVER);
        assert!(matches!(
            first_receipt.error(),
            Some(MembershipError::NotHeard { id: NodeId(4), .. })
        ));
    }
}
