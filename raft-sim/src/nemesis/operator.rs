//! The simulated operator requests membership changes and leadership transfers. It also adds nodes
//! that lost their disks as members again.
//!
//! The simulator wipes a disk only while Raft can tolerate the loss. The acknowledged entries must
//! remain on enough other disks, and no membership change is allowed to depend on the lost node.
//! Therefore:
//!
//! - Only one node at a time loses its disk.
//! - A voter loses its disk only if there are at least three voters.
//! - No disk is wiped while a log contains an incomplete membership change.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use raft_rsm::raft_core::{Configuration, EntryId, Incarnation, LogIndex, Member, NodeId};
use raft_rsm::{MembershipChange, MembershipError, Status, TransferError};

use super::{Nemesis, answers};
use crate::cluster::AnyReplica;
use crate::event::{Crash, Event, Operation, OperationOutcome};
use crate::executor::WORLD;
use crate::faults::{Beside, Change, Moment};
use crate::trace;

/// The maximum number of voters after a membership change that the operator requests.
const VOTERS_MAX: usize = 7;

/// The time between two checks whether the operator can take its next step.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The operations that the operator has begun.
#[derive(Default)]
pub(super) struct Operator {
    /// The number of requests for membership changes that are not answered yet.
    changing: usize,
    /// Whether the operator tries invalid changes after the planned ones: see `invalid_changes.rs`.
    pub(super) tries_invalid_changes: bool,
    /// Whether the disk of a node may be full at its first start.
    pub(super) fills_new_disks: bool,
    /// The nodes that lost their disks and have not regained their earlier role yet. The flag is
    /// true for a former voter.
    pub(super) wiped: BTreeSet<(NodeId, bool)>,
    /// The nodes that have recovered from an old copy, each with its last life that has the option `verify_start`.
    pub(super) verified_lives: BTreeSet<(NodeId, u64)>,
    /// The incarnations that leaders have chosen for new members, and that the operator may have to correct.
    /// If a request adds a member without an incarnation, the leader takes the incarnation of whichever
    /// process answers as that member. This can be the wrong one, because that process may be running without
    /// the node's disk. Refused requests are not recorded here.
    chosen: BTreeSet<Incarnation>,
    /// The addresses that the operator's requests have assigned to nodes. Refused requests are not recorded
    /// here.
    addresses: BTreeSet<(NodeId, String)>,
}

impl Nemesis {
    /// Returns whether a membership change can be requested: the cluster has a leader, and every
    /// node that lost its disk has regained its earlier role.
    pub(super) fn may_change(&self) -> bool {
        self.operator().wiped.is_empty() && self.leading().is_some()
    }

    /// Returns whether all membership changes are answered, and every node that lost its disk has
    /// regained its earlier role.
    pub(super) fn is_idle(&self) -> bool {
        let operator = self.operator();
        operator.changing == 0 && operator.wiped.is_empty()
    }

    /// Asks the leader to change the members, and returns after the time `lasts`. The request
    /// itself continues until the leader answers.
    pub(super) async fn change(&self, change: Change, pick: u64, beside: Beside, lasts: Duration) {
        let cluster = &self.cluster;
        let Some((leader, replica)) = self.leading() else { return };
        let configuration = replica.status().configuration;
        let Some(wish) = ChangeGenerator::new(self, &configuration, pick).change(change) else {
            return;
        };
        match beside {
            Beside::Nothing => self.ask_to_change(vec![(replica, wish)]),
            Beside::AnotherOne => {
                let other = ChangeGenerator::new(self, &configuration, pick.rotate_left(17));
                let other = other.change(Change::Any).unwrap_or_else(|| wish.clone());
                self.ask_to_change(vec![(replica.clone(), wish), (replica, other)]);
            }
            Beside::Kill(after) => {
                self.ask_to_change(vec![(replica, wish)]);
                cluster.sleep(after.min(lasts)).await;
                let left = lasts.saturating_sub(after);
                return self.crash(&[leader], Crash::Killed, Moment::Now, left).await;
            }
        }
        cluster.sleep(lasts).await;
    }

    /// Starts a task that requests these changes at the same time and waits for the answers.
    pub(super) fn ask_to_change(&self, wishes: Vec<(Arc<AnyReplica>, MembershipChange)>) {
        self.operator().changing += 1;
        let nemesis = self.clone();
        let task = async move {
            let asked = wishes.into_iter().map(|(replica, wish)| nemesis.ask(replica, wish));
            futures::future::join_all(asked).await;
            nemesis.operator().changing -= 1;
        };
        self.cluster.executor().spawn(WORLD, "operator", task.boxed());
    }

    async fn ask(&self, replica: Arc<AnyReplica>, wish: MembershipChange) -> bool {
        let change_timeout = self.change_timeout(&replica);
        let what = describe(&wish);
        let added = added_member(&wish);
        let unnamed = added.filter(|member| member.incarnation.is_none()).map(|member| member.id);
        let address = added.map(|member| (member.id, member.address.clone()));
        let new_address = address.filter(|it| self.operator().addresses.insert(it.clone()));
        let result = replica.change_membership(wish).await;
        let outcome = match &result {
            Ok(_) => OperationOutcome::Done,
            Err(
                MembershipError::Maybe(_)
                | MembershipError::NotCaughtUp { .. }
                | MembershipError::NotHeard { .. },
            ) => OperationOutcome::Failed,
            Err(_) => OperationOutcome::Refused,
        };
        if let Some(id) = unnamed.filter(|_| outcome != OperationOutcome::Refused) {
            let chosen = replica.status().configuration.member(id).and_then(|it| it.incarnation);
            self.operator().chosen.extend(chosen);
        }
        if let Some(address) = new_address.filter(|_| outcome == OperationOutcome::Refused) {
            self.operator().addresses.remove(&address);
        }
        let said = match &result {
            Ok(configuration) => trace::members(configuration),
            Err(error) => answers::membership_error(error),
        };
        let is_open = matches!(result, Err(MembershipError::Maybe(_)));
        self.operated(Operation::Membership, outcome, format!("{what}: {said}"));
        if is_open {
            // The outcome is unknown, so the leader might still complete the change within the time
            // `change_timeout`. Until then, the operator treats the request as unanswered.
            self.cluster.sleep(change_timeout).await;
        }
        result.is_ok()
    }

    /// Returns how long a leader might continue with a change after it has reported an unknown
    /// outcome. A leader gives up after `catch_up_max` by its own clock. The result is twice that
    /// time, because the leader's clock can be slow.
    fn change_timeout(&self, replica: &AnyReplica) -> Duration {
        let mut catch_up_max = Duration::ZERO;
        self.cluster.set_up(replica.status().id, |setup| {
            catch_up_max = setup.options.core.catch_up_max;
        });
        catch_up_max * 2
    }

    /// Asks the leader to transfer its leadership.
    pub(crate) fn transfer(&self, to: Option<NodeId>) {
        let Some((leader, replica)) = self.leading() else { return };
        self.cluster.mark_transfer_requested(leader);
        let nemesis = self.clone();
        let task = async move {
            let result = replica.transfer_leadership(to).await;
            let outcome = match &result {
                Ok(_) => OperationOutcome::Done,
                Err(TransferError::TimedOut { .. } | TransferError::Stopped) => {
                    OperationOutcome::Failed
                }
                Err(_) => OperationOutcome::Refused,
            };
            nemesis.cluster.clear_transfer_requested(leader);
            let to = to.map_or("whoever is best prepared".to_owned(), |to| format!("node {to}"));
            let said = match result {
                Ok(leader) => format!("node {leader} leads"),
                Err(error) => answers::transfer_error(&error),
            };
            let what = format!("node {leader} hands the lead over to {to}: {said}");
            nemesis.operated(Operation::Transfer, outcome, what);
        };
        self.cluster.executor().spawn(WORLD, "operator", task.boxed());
    }

    /// Wipes a node's disk as soon as the cluster can tolerate the loss. If no such moment comes within
    /// `lasts`, the disk is not wiped. After a wipe, the operator gives the node its earlier role back, even
    /// if that takes longer than `lasts`.
    pub(super) async fn wipe(&self, id: NodeId, lasts: Duration) {
        let cluster = &self.cluster;
        let end = cluster.now().saturating_add(lasts);
        let is_voter = loop {
            if let Some(is_voter) = self.may_wipe(id) {
                break is_voter;
            }
            if cluster.now() >= end {
                return;
            }
            cluster.sleep(POLL_INTERVAL.min(end.saturating_sub(cluster.now()))).await;
        };
        self.operator().wiped.insert((id, is_voter));
        cluster.remember_address(id);
        self.lose_directory(id, end).await;
        cluster.wipe(id);
        cluster.note_lost_entries(id);
        let nemesis = self.clone();
        let task = async move { nemesis.readmit(id, is_voter).await };
        cluster.executor().spawn(WORLD, "operator", task.boxed());
        self.active().down.add(id);
        cluster.sleep(end.saturating_sub(cluster.now()) / 2).await;
        self.fill_new_disk(id, end.saturating_sub(cluster.now()) / 2);
        self.let_start(id);
        cluster.sleep(end.saturating_sub(cluster.now())).await;
    }

    /// Checks whether the node can lose its disk at this moment. If so, returns whether the node is
    /// a voter. Otherwise returns `None`.
    pub(super) fn may_wipe(&self, id: NodeId) -> Option<bool> {
        if !self.is_idle() {
            return None;
        }
        let settled = self.settled()?;
        if self.is_needed_for_repair(id, &settled)
            || self.cluster.replaces_log_of_witness(id, &settled)
        {
            return None;
        }
        let status = self.cluster.status(id)?;
        let is_itself = |member: &Member| member.incarnation == Some(status.incarnation);
        match settled.member(id) {
            Some(member) if !is_itself(member) => None,
            Some(_) if settled.is_voter(id) => (settled.voters().len() > 2).then_some(true),
            Some(_) | None => Some(false),
        }
    }

    /// Returns whether damage has taken entries from another voter, and only `id` can still have them on its disk.
    /// A wipe or an old copy of its disk would destroy them, and the cluster would rightly elect no leader.
    fn is_needed_for_repair(&self, id: NodeId, configuration: &Configuration) -> bool {
        let others = configuration.voters().iter().filter(|voter| voter.id != id);
        let others: Vec<_> = others.filter_map(|voter| self.cluster.status(voter.id)).collect();
        let has_copy = |lost: EntryId| {
            let mut full = others.iter().filter(|it| !it.is_witness());
            full.any(|it| order(it.last) >= order(lost) && it.durable >= lost.index)
        };
        !others.iter().filter_map(|it| it.lost).all(has_copy)
    }

    /// Returns the configuration of the cluster, or `None` if a log might contain another
    /// configuration that could still take effect. The configuration is certain under these
    /// conditions:
    ///
    /// - All nodes run.
    /// - The leader has committed its whole log, and its configuration is not joint.
    /// - The log of each member ends with an entry of the leader's term and has the same
    ///   configuration.
    /// - Any other node has the same configuration too, or its log is too old to win an election.
    fn settled(&self) -> Option<Configuration> {
        let cluster = &self.cluster;
        // A node that starts automatically has no data until it is added as a member. So `statuses` leaves
        // out a non-member that is still waiting to be added.
        let members = self.committed()?;
        let is_outside = |id: &NodeId| cluster.is_waiting(*id) && !members.contains(*id);
        let statuses: Option<Vec<Status>> =
            (cluster.ids().into_iter().filter(|id| !is_outside(id)))
                .map(|id| cluster.status(id))
                .collect();
        let statuses = statuses?;
        let (_, leader) = self.leading()?;
        let leader = leader.status();
        let configuration = leader.configuration;
        if configuration.is_joint() || leader.commit < leader.last.index {
            return None;
        }
        let members = || statuses.iter().filter(|status| configuration.contains(status.id));
        let shortest = members().map(|status| order(status.last)).min()?;
        let is_settled = |status: &Status| {
            status.configuration == configuration
                || (!configuration.contains(status.id) && order(status.last) < shortest)
        };
        let is_of_the_term = members().all(|status| status.last.term == leader.term);
        (is_of_the_term && statuses.iter().all(is_settled)).then_some(configuration)
    }

    /// Gives a node that lost its disk its earlier role back, with its new incarnation. A former
    /// voter first becomes a learner.
    pub(super) async fn readmit(&self, id: NodeId, as_voter: bool) {
        while !self.try_to_readmit(id, as_voter).await {
            self.cluster.sleep(POLL_INTERVAL).await;
        }
        self.operator().wiped.remove(&(id, as_voter));
        self.cluster.note_readmission(id);
    }

    /// Requests the next membership change that the node needs to regain its role, if there is a
    /// leader. Returns true when no change is left to request.
    async fn try_to_readmit(&self, id: NodeId, as_voter: bool) -> bool {
        let Some((_, replica)) = self.leading() else {
            self.end_needless_verification();
            return false;
        };
        let leader = replica.status();
        let configuration = leader.configuration;
        let is_committed = leader.commit == leader.last.index && !configuration.is_joint();
        let Some(member) = configuration.member(id) else { return is_committed };
        // The operator may have shut the node down, if it is not a member.
        let Some(status) = self.cluster.status(id) else { return false };
        let own = status.incarnation;
        let member = Member::of_incarnation(id, own, member.address.clone());
        let change = if configuration.is_voter_as(id, own) {
            return is_committed;
        } else if configuration.learners().iter().any(|learner| learner.is(id, own)) {
            if !as_voter {
                return is_committed;
            }
            MembershipChange::AddVoter(member)
        } else {
            MembershipChange::AddLearner(member)
        };
        if self.cluster.is_automatic() {
            // The node asks the leader to add it, without the operator.
            return false;
        }
        self.operator().changing += 1;
        self.ask(replica, change).await;
        self.operator().changing -= 1;
        false
    }

    /// Waits until the cluster has recovered, but at most for the time `within`. The cluster has
    /// recovered when each node that lost its disk has its earlier role, no membership change is
    /// incomplete, all members run, and the newest version of the state machine is in force. Call
    /// this method after all faults have ended.
    pub(crate) async fn recover(&self, within: Duration) {
        let until = self.cluster.now().saturating_add(within);
        while self.cluster.now() < until {
            // Wipes a learner whose own configuration is outdated: see `is_outdated`. This step cannot wait
            // for `is_idle`, because the operator may be busy waiting for that very learner to catch up.
            let outdated = self.committed().and_then(|present| {
                present.learners().iter().map(|it| it.id).find(|id| self.is_outdated(*id, &present))
            });
            if let Some(id) = outdated.filter(|_| self.operator().changing == 0) {
                self.operator().wiped.insert((id, false));
                self.cluster.wipe(id);
                self.start(id);
                self.readmit(id, false).await;
                continue;
            }
            if let Some(configuration) = self.committed().filter(|_| self.is_idle()) {
                // A membership change may have added a node that the operator had shut down.
                configuration.members().iter().for_each(|member| self.start(member.id));
                let corrected = configuration.learners().iter().find_map(|it| self.corrected(it));
                if let Some((learner, (_, leader))) = corrected.zip(self.leading()) {
                    self.ask_to_change(vec![(leader, MembershipChange::AddLearner(learner))]);
                    continue;
                }
                let version = self.leading().map(|(_, leader)| leader.status().version);
                if version == Some(self.cluster.program().version()) {
                    return;
                }
            }
            self.cluster.sleep(POLL_INTERVAL).await;
        }
    }

    /// If an earlier request of the operator has given `learner` a wrong address or incarnation, returns the
    /// learner with the correct value. The manual says to correct such a mistake by adding the node again.
    fn corrected(&self, learner: &Member) -> Option<Member> {
        if let Some(address) = self.cluster.address_of_waiting(learner.id) {
            let was_given =
                self.operator().addresses.contains(&(learner.id, learner.address.clone()));
            let is_wrong = was_given && !learner.address.is_empty() && learner.address != address;
            return is_wrong.then(|| Member { address, ..learner.clone() });
        }
        let own = self.cluster.status(learner.id)?.incarnation;
        let named = learner.incarnation?;
        let is_wrong = named != own && self.operator().chosen.contains(&named);
        is_wrong.then(|| Member { incarnation: Some(own), ..learner.clone() })
    }

    /// Whether this learner's own configuration is so old that it shows the node as a voter and contains none
    /// of the present members. To that node, the present members look like a second cluster with the same id.
    /// The manual tells the operator to empty the node's directory in this case.
    fn is_outdated(&self, id: NodeId, present: &Configuration) -> bool {
        let Some(own) = self.cluster.status(id) else { return false };
        let is_present = |known: &&Member| {
            let now = present.member(known.id).and_then(|member| member.incarnation);
            known.id != id && now.is_some() && now == known.incarnation
        };
        own.leader.is_none()
            && own.lost.is_none()
            && own.configuration.voters().len() > 1
            && own.configuration.is_voter_as(id, own.incarnation)
            && !own.configuration.members().iter().any(is_present)
    }

    /// Keeps all non-members shut down until `during` has elapsed, and starts a node again if it becomes a
    /// member. The shutdown is only necessary if some node runs without PreVote or CheckQuorum. A removed
    /// node that does not know of its removal then starts elections forever (Raft dissertation, §4.2.3), so
    /// the operator has to stop it.
    pub(crate) async fn shut_down_others(&self, during: Duration) {
        let cluster = &self.cluster;
        let until = cluster.now().saturating_add(during);
        while cluster.now() < until {
            if let Some(configuration) = self.committed().filter(|_| !self.is_quiet()) {
                let is_other = |id: &NodeId| !configuration.contains(*id);
                let (others, members): (Vec<_>, Vec<_>) =
                    cluster.ids().into_iter().partition(is_other);
                others.into_iter().for_each(|id| cluster.crash(id, Crash::Killed));
                members.into_iter().for_each(|id| self.start(id));
            }
            cluster.sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether all nodes have PreVote and CheckQuorum, so that removed nodes cannot disrupt
    /// the cluster.
    fn is_quiet(&self) -> bool {
        self.cluster.ids().into_iter().all(|id| {
            let mut is_quiet = false;
            self.cluster.set_up(id, |setup| {
                is_quiet = setup.options.core.pre_vote && setup.options.core.check_quorum;
            });
            is_quiet
        })
    }

    /// Returns the leader's configuration, if it is committed and not joint.
    pub(crate) fn committed(&self) -> Option<Configuration> {
        let (_, leader) = self.leading()?;
        let leader = leader.status();
        let is_committed = leader.commit == leader.last.index && leader.commit > LogIndex::ZERO;
        (is_committed && !leader.configuration.is_joint()).then_some(leader.configuration)
    }

    pub(super) fn leading(&self) -> Option<(NodeId, Arc<AnyReplica>)> {
        let leader = self.cluster.leader()?;
        Some((leader, self.cluster.replica(leader)?))
    }

    fn operated(&self, operation: Operation, outcome: OperationOutcome, what: String) {
        self.emit(Event::Operated { operation, outcome, what });
    }

    pub(super) fn operator(&self) -> MutexGuard<'_, Operator> {
        self.operator.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the sort key of a log: the log with the larger key is more up-to-date (Raft paper,
/// §5.4.1).
fn order(last: EntryId) -> (u64, u64) {
    (last.term.0, last.index.0)
}

fn added_member(change: &MembershipChange) -> Option<&Member> {
    let (MembershipChange::AddVoter(member) | MembershipChange::AddLearner(member)) = change else {
        return None;
    };
    Some(member)
}

fn describe(change: &MembershipChange) -> String {
    match change {
        MembershipChange::To(target) => trace::members(target),
        MembershipChange::AddVoter(member) => format!("node {} a voter", member.id),
        MembershipChange::AddLearner(member) => format!("node {} a learner", member.id),
        MembershipChange::Remove(id) => format!("node {id} out"),
        _ => format!("{change:?}"),
    }
}

/// Draws a membership change that fits the current configuration.
struct ChangeGenerator<'c> {
    configuration: &'c Configuration,
    /// The nodes that are not members, each as the [`Member`] that a change would add.
    others: Vec<Member>,
    pick: u64,
}

impl<'c> ChangeGenerator<'c> {
    fn new(nemesis: &Nemesis, configuration: &'c Configuration, pick: u64) -> ChangeGenerator<'c> {
        let cluster = &nemesis.cluster;
        let others = cluster.ids().into_iter().filter(|id| !configuration.contains(*id));
        let others = others.map(|id| {
            let incarnation = cluster.status(id).map(|status| status.incarnation);
            Member {
                incarnation: incarnation.filter(|_| pick >> 40 & 1 == 1),
                ..Member::new(id, "")
            }
        });
        ChangeGenerator { configuration, others: others.collect(), pick }
    }

    /// Returns a change of this kind, if the current members allow one.
    fn change(&self, change: Change) -> Option<MembershipChange> {
        let voters = self.configuration.voters();
        let learners = self.configuration.learners();
        let can_grow = voters.len() < VOTERS_MAX;
        let leaving = || self.one_of(voters).filter(|_| voters.len() > 1);
        Some(match change {
            Change::AddLearner => MembershipChange::AddLearner(self.one_of(&self.others)?),
            Change::AddVoter => {
                MembershipChange::AddVoter(self.one_of(&self.others).filter(|_| can_grow)?)
            }
            Change::RemoveVoter => MembershipChange::Remove(leaving()?.id),
            Change::RemoveLearner => MembershipChange::Remove(self.one_of(learners)?.id),
            Change::Demote => MembershipChange::AddLearner(leaving()?),
            Change::Promote => {
                MembershipChange::AddVoter(self.one_of(learners).filter(|_| can_grow)?)
            }
            Change::Replace => {
                let without = self.configuration.without_member(self.one_of(voters)?.id);
                MembershipChange::To(without.with_voter(self.one_of(&self.others)?))
            }
            Change::Move => {
                let members: Vec<Member> =
                    self.configuration.members().into_iter().cloned().collect();
                let member = self.one_of(&members)?;
                let address = format!("elsewhere:{}", self.pick % 1000);
                let member = Member { address, ..member };
                match self.configuration.is_voter(member.id) {
                    true => MembershipChange::AddVoter(member),
                    false => MembershipChange::AddLearner(member),
                }
            }
            Change::Any => MembershipChange::To(self.any()?),
        })
    }

    /// Draws a role for each node: voter, learner or none.
    fn any(&self) -> Option<Configuration> {
        let members = self.configuration.members().into_iter().chain(&self.others);
        let mut voters = Vec::new();
        let mut learners = Vec::new();
        for member in members {
            match self.pick >> (2 * (member.id.0 % 20)) & 3 {
                0 => {}
                1 => learners.push(member.clone()),
                _ => voters.push(member.clone()),
            }
        }
        voters.truncate(VOTERS_MAX);
        let target = Configuration::of_members(voters, [], learners);
        (!target.voters().is_empty()).then_some(target)
    }

    fn one_of(&self, members: &[Member]) -> Option<Member> {
        let place = usize::try_from(self.pick >> 44).unwrap_or(0).checked_rem(members.len())?;
        members.get(place).cloned()
    }
}
