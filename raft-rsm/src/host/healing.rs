//! *Healing*: without an operator, a host brings back the replicas that it has lost, and deletes the replicas
//! that their groups have removed.
//!
//! Invariant: a lost replica returns only as a new member, with a new incarnation, and through the group's
//! leader. Suppose that an empty replica simply took the place of the lost voter. It could vote twice in a
//! term, or help to elect a leader that lacks a committed entry. So the leader adds the new replica as a
//! learner, and replaces the old voter when the learner has caught up. The leader does so only while this
//! host is still in the configuration, so healing never undoes a concurrent `drain`.
//!
//! The host learns in three ways that a group may need healing:
//!
//! - It fetches the other hosts' lists of replicas (`healing/survey.rs`). A host with an empty directory has
//!   no other way to learn of its sleeping groups.
//! - A packet arrives for a replica that the host does not have (`tombstones.rs`).
//! - One of the host's replicas is not running, is not a voter, or is otherwise unhealthy (`health.rs`).
//!
//! Tombstones heal in the same way, because hosts that are wiped in turn would otherwise forget a used id.
//!
//! None of these signs is proof. A sign only makes the group a *suspect*, and causes an *examination*: the
//! host asks all other hosts about this group, and `healing/verdict.rs` decides from their answers.

mod repair;
mod state;
mod successors;
mod survey;
pub(super) mod tombstones;
mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{join_all, join3, select};
use futures::{FutureExt, StreamExt};
use raft_core::{Configuration, NodeId};
use tracing::Instrument;

pub(super) use self::state::{Healing, HealingStatus};
use self::state::{MissingReason, State};
use self::survey::Surveys;
use self::verdict::{Findings, Own, Verdict};
use super::groups::Groups;
use super::groups::record::Tombstone;
use super::protocol::{Change, Terms};
use super::{GroupError, GroupId, GroupStatus, HostClient};
use crate::client::ask_once;
use crate::codec::protocol::{Kind, encode_request};
use crate::host::groups::replica::{Need, Replica};
use crate::sync::lock;
use crate::{Runtime, with_causes};

/// The maximum number of groups that the host examines or heals concurrently.
const HEALING_MAX: usize = 64;

/// The time between two ticks of the healing task.
const TICK: Duration = Duration::from_millis(250);

/// The maximum number of replicas whose health one tick checks. Each tick also queues at most this many
/// groups with a missing replica for another examination.
const GROUPS_EACH_TICK: usize = 256;

/// The maximum number of groups waiting for an examination. Further suspects are dropped. A dropped group
/// becomes a suspect again at the next sign that it needs healing.
const WAITING_MAX: usize = 1_000_000;

/// The time limit for one request that asks the leader to replace a lost voter with a new replica. After a
/// timeout, the host asks again. The leader continues the membership change meanwhile.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);

/// The time limit for healing one group whose replica is still catching up. After that, the group gives way
/// to another, because the host heals at most [`HEALING_MAX`] groups at once.
const RETURN_MAX: Duration = Duration::from_mins(10);

/// How long a replica must have been without a vote before the host suspects an interrupted move.
const LEFT_OVER_AFTER: Duration = Duration::from_mins(2);

/// Starts the healing task. It ends when the host closes its port.
pub(super) fn start(groups: &Arc<Groups>, client: HostClient, runtime: &Arc<dyn Runtime>) {
    let healer = Healer { groups: Arc::clone(groups), client, runtime: Arc::clone(runtime) };
    // Publish the unsurveyed hosts before the task starts. Otherwise this host could look ready until the
    // task's first tick.
    let mut surveys = Surveys::new(&healer);
    surveys.publish(&healer);
    let task = async move { healer.run(surveys).await }.in_current_span().boxed();
    runtime.spawn("healing", select(task, groups.parts.routes.stopped().boxed()).map(drop).boxed());
}

#[derive(Clone)]
struct Healer {
    groups: Arc<Groups>,
    client: HostClient,
    runtime: Arc<dyn Runtime>,
}

impl Healer {
    fn healing(&self) -> &Healing {
        &self.groups.healing
    }

    fn host(&self) -> NodeId {
        self.groups.parts.identity.node
    }

    async fn run(&self, mut surveys: Surveys) {
        // The channel needs no bound: each queued group is also in `State::examining`, whose size is limited.
        let (queue, queued) = mpsc::unbounded();
        let ticks = async {
            let mut next_replica = GroupId(0);
            let mut next_missing = GroupId(0);
            loop {
                surveys.run_for(self, TICK).await;
                self.suspect_damaged();
                next_replica = self.suspect_troubled(next_replica);
                next_missing = self.queue_suspects(next_missing, &queue);
            }
        };
        let healer = self.clone();
        let heal = move |group| healer.clone().heal(group);
        let examinations = queued.for_each_concurrent(HEALING_MAX, heal).boxed();
        join3(ticks, examinations, self.pin_hosts().boxed()).await;
    }

    /// Checks the health of the next batch of replicas, starting at group `from`, and marks the groups of the
    /// unhealthy ones as suspects. Returns the group at which the next tick continues.
    fn suspect_troubled(&self, from: GroupId) -> GroupId {
        let replicas = self.groups.replicas(from, GROUPS_EACH_TICK);
        for replica in replicas.iter().filter(|replica| replica.look(&mut |_, _| ()).is_suspect) {
            self.healing().suspect(replica.group);
        }
        after(replicas.get(GROUPS_EACH_TICK - 1).map(|last| last.group))
    }

    /// Queues an examination for all suspects, and for the next batch of groups with a missing replica,
    /// starting at group `from`. Returns the group at which the next tick continues.
    fn queue_suspects(&self, from: GroupId, queue: &mpsc::UnboundedSender<GroupId>) -> GroupId {
        let State { missing, suspects, examining, .. } = &mut *lock(&self.healing().0);
        let again = Vec::from_iter(missing.range(from..).map(|(id, _)| *id).take(GROUPS_EACH_TICK));
        for group in std::mem::take(suspects).into_iter().chain(again.iter().copied()) {
            if examining.len() < WAITING_MAX && !examining.contains(&group) {
                examining.insert(group);
                let _ = queue.unbounded_send(group);
            }
        }
        after(again.get(GROUPS_EACH_TICK - 1).copied())
    }

    /// Examines a group repeatedly, until nothing is left to do, a step fails, or `RETURN_MAX` has passed.
    async fn heal(self, group: GroupId) {
        let ends_at = self.runtime.now().saturating_add(RETURN_MAX);
        while self.runtime.now() < ends_at {
            match self.examine(group).await {
                Ok(Next::Examine) => {}
                Ok(Next::Rest) => break,
                Err(error) => {
                    tracing::debug!(host = %self.host(), %group, %error, "cannot heal a replica yet");
                    self.healing().note_obstacle(group, error.to_string());
                    break;
                }
            }
        }
        lock(&self.healing().0).examining.remove(&group);
    }

    /// Asks all hosts about the group, records the result, and takes at most one healing step.
    async fn examine(&self, group: GroupId) -> Result<Next, GroupError> {
        let host = self.host();
        // Read this host's state first, and ask the other hosts afterwards. A leader adds a member to its
        // configuration before it sends entries to this member. So if the local replica has entries, the
        // configuration in the leader's later answer includes the replica, unless the group has removed it.
        // In the opposite order, the leader could add the replica and send it entries between the two steps.
        // The replica would then have entries but be absent from the answer, and so would look removed.
        let replica = self.groups.replica(group).ok();
        let findings = self.ask(group, replica.as_deref()).await;
        let verdict = findings.verdict();
        let was_missing = self.healing().missing(group).is_some();
        if let (Verdict::Member { leader: Some(leader) }, true) = (&verdict, was_missing) {
            // The replica is a member again. But the host must not report that it is ready until the replica
            // has stored the entry that made it a voter. So require the replica to reach the leader's last
            // entry.
            let last = self.client.await_commit(leader.host, leader.status).await?;
            if let Some(replica) = &replica {
                replica.raise_need(Need::UpTo(last.index));
            }
        }
        if let Some(replica) = &replica {
            self.update(replica, &findings);
        }
        if findings.lacks_voter() && self.groups.awaits_creation(group, findings.voters()) {
            self.healing().set_missing(group, None);
            return Ok(Next::Rest);
        }
        self.healing().set_missing(group, self.missing_reason(group, &findings));
        if let Some(replica) = &replica
            && !matches!(verdict, Verdict::Destroyed(_) | Verdict::Removed { .. })
            && let Some(next) = self.repair(replica, findings.has_source()).await?
        {
            return Ok(next);
        }
        match (verdict, replica) {
            (Verdict::Destroyed(tombstone), replica) => {
                self.bury(group, tombstone, replica.is_some(), &findings).await.map(|()| Next::Rest)
            }
            // The learner of an interrupted move does not return to a drained host.
            (Verdict::Awaited { .. }, None)
                if self.groups.is_drained() && !findings.lacks_voter() =>
            {
                Ok(Next::Rest)
            }
            (Verdict::Removed { leader }, Some(replica)) => {
                let at = self.client.await_commit(leader.host, leader.status).await?;
                self.groups.delete_left_over(&replica, at).await?;
                tracing::info!(%host, %group, "has deleted a replica that its group has removed");
                Ok(Next::Examine)
            }
            // The replica that should replace the lost voter has an empty log, and is waiting for other
            // nodes. Delete this replica and create another, because this one may wait for ever if the host
            // has restarted while the log was still empty.
            //
            // The replica can get stuck in two ways. First, with `verify_start`, it waits for all members to
            // answer, but one of them may be lost too. Second, a snapshot that the replica had just received
            // may be damaged. The replica then cannot run until a voter that lists it as a member repairs it,
            // but the leader adds only running replicas. A newly created replica has neither problem.
            (Verdict::Awaited { leader }, Some(replica))
                if replica.waits_without_data(&self.groups.parts.log) =>
            {
                let at = self.client.await_commit(leader.host, leader.status).await?;
                self.groups.delete_left_over(&replica, at).await?;
                self.come_back(leader.host, leader.status).await
            }
            (Verdict::Awaited { leader }, _) => self.come_back(leader.host, leader.status).await,
            (Verdict::Removed { .. }, None) | (Verdict::Member { .. } | Verdict::Undecided, _) => {
                Ok(Next::Rest)
            }
        }
    }

    /// Returns what this host still lacks of the group after an examination.
    fn missing_reason(&self, group: GroupId, findings: &Findings) -> Option<MissingReason> {
        let before = self.healing().missing(group);
        let since = if let Some(MissingReason::NoMajority(since)) = before {
            since
        } else {
            self.runtime.now()
        };
        let has_tombstone = self.groups.tombstone(group).is_some();
        let awaits_tombstone = matches!(before, Some(MissingReason::Tombstone(_)));
        match (findings.lacks_voter(), findings.verdict()) {
            _ if findings.is_disputed() => {
                match has_tombstone && !findings.is_awaited_by_leader() {
                    true => Some(MissingReason::KeptElsewhere),
                    false => Some(MissingReason::Disputed),
                }
            }
            _ if before == Some(MissingReason::KeptElsewhere) => None,
            (_, Verdict::Destroyed(_)) => {
                before.filter(|_| !has_tombstone || !self.have_all_answered(findings))
            }
            (false, Verdict::Undecided) if awaits_tombstone => {
                before.filter(|_| !self.have_all_answered(findings))
            }
            // If no host that knows the group has answered, a replica that was missing still counts as
            // missing. Otherwise a brief network failure would make a host with an empty disk look ready.
            (false, Verdict::Undecided) if findings.is_blind() => {
                before.map(|_| MissingReason::NoMajority(since))
            }
            (true, Verdict::Undecided) if !findings.can_elect() => {
                Some(MissingReason::NoMajority(since))
            }
            (true, _) => Some(MissingReason::Returning),
            (false, _) => None,
        }
    }

    /// Stores the tombstone of a destroyed group, and deletes the replica that it covers.
    async fn bury(
        &self,
        group: GroupId,
        tombstone: Tombstone,
        has_replica: bool,
        findings: &Findings,
    ) -> Result<(), GroupError> {
        if has_replica {
            tracing::info!(host = %self.host(), %group, "deleting the replica of a destroyed group");
        } else if self.groups.tombstone(group).is_some() || !self.have_all_answered(findings) {
            return Ok(());
        } else if self.groups.parts.log.usage().room_bytes == 0 {
            // Many tombstones would use up the reserve, which the host needs for votes and deletions.
            return Err(self.groups.unavailable("its disk is full; free some space"));
        }
        self.groups.change(group, Change::Destroy, Terms { tombstone, ..Terms::AUTOMATIC }).await?;
        self.healing().set_missing(group, None);
        Ok(())
    }

    fn is_in_contact(&self, host: NodeId) -> bool {
        self.groups.parts.routes.host.contacts.session(host).is_open
    }

    /// Returns whether all hosts that are in contact have answered.
    fn have_all_answered(&self, findings: &Findings) -> bool {
        !findings.silent().any(|host| self.is_in_contact(host))
    }

    /// Passes the results of an examination on to the replica, whose health depends on them.
    fn update(&self, replica: &Replica, findings: &Findings) {
        let now = self.runtime.now();
        let is_idle_learner = !replica.status().is_voter && !findings.lacks_voter();
        let conflict = findings
            .conflict(replica.with_notes(|it| it.conflict), |host| self.is_in_contact(host));
        replica.with_notes(|notes| {
            notes.other_leader = findings.other_leader(notes.other_leader);
            notes.conflict = conflict;
            notes.has_caught_up |= findings.has_caught_up();
            let since = notes.without_vote_since.unwrap_or(now);
            notes.without_vote_since = is_idle_learner.then_some(since);
            notes.is_left_over = is_idle_learner && now.saturating_sub(since) >= LEFT_OVER_AFTER;
        });
        // A host that is in contact but has not answered may have a replica that needs the local replica's
        // vote. So `set_needed(false)` is called only if all hosts that are in contact have answered.
        if findings.is_needed() || self.have_all_answered(findings) {
            replica.set_needed(findings.is_needed());
        }
    }

    async fn ask(&self, group: GroupId, replica: Option<&Replica>) -> Findings {
        let host = self.host();
        let own = replica.map(|replica| Own {
            incarnation: replica.stored.identity.incarnation,
            status: replica.status_or_stored(&self.groups.parts.log),
        });
        let mut others = self.client.hosts();
        others.retain(|other| *other != host);
        let describe =
            |other| async move { (other, self.client.describe_unless_moved(other, group).await) };
        let mut answers = join_all(others.into_iter().map(describe)).await;
        let mut tombstones = BTreeMap::new();
        tombstones.extend(self.groups.tombstone(group).map(|it| (host, it)));
        for (other, answer) in &mut answers {
            if let Err(GroupError::Destroyed(_)) = answer {
                match self.client.tombstone(*other, group).await {
                    Ok(tombstone) => _ = tombstones.insert(*other, tombstone),
                    Err(error) => *answer = Err(error),
                }
            }
        }
        Findings::new(host, own, self.groups.has_left(group), answers, tombstones)
    }

    /// Starts an empty replica if the host has none, and asks the leader to replace the lost member with it.
    async fn come_back(&self, leader: NodeId, status: &GroupStatus) -> Result<Next, GroupError> {
        let group = status.id;
        self.refuse_twin(leader, &status.configuration).await?;
        let replica = self.groups.bring_back(group, status).await?;
        if !replica.runs() {
            return Err(replica.not_running());
        }
        replica.mark_awaited();
        let member = self.groups.parts.member(replica.stored.identity.incarnation);
        let request = encode_request(Kind::Rejoin, Some(&member));
        let request = request.map_err(|error| GroupError::Refused(with_causes(&error)))?;
        let connector = self.groups.parts.hosts.of_group(group);
        let asked_at = self.runtime.now();
        match ask_once::<Configuration>(&*connector, leader, request, ADMISSION_WAIT).await {
            Ok(members) if members.members().contains(&&member) => {}
            // The leader has not added the replica, for example because the group has moved away from this host.
            Ok(_) => {
                return Err(GroupError::unavailable(format!(
                    "the leader of group {group} does not admit this host at its address; if this lasts, \
                     run `group repair`"
                )));
            }
            Err(error) => {
                self.healing().note_obstacle(group, format!("group {group}: {error}"));
                // An error in the second half of `ADMISSION_WAIT` is probably a timeout while the replica
                // catches up, so examine the group again at once. An error in the first half means that no
                // catch-up is in progress. In that case, give up until a later tick, so that another group
                // can be healed meanwhile.
                if self.runtime.now().saturating_sub(asked_at) < ADMISSION_WAIT / 2 {
                    return Ok(Next::Rest);
                }
            }
        }
        Ok(Next::Examine)
    }

    /// Fails if another process with this host's id answers at the address that the group's configuration
    /// has for this host. Without this check, each of the two processes would keep
    /// replacing the other's replicas with its own.
    async fn refuse_twin(&self, leader: NodeId, members: &Configuration) -> Result<(), GroupError> {
        let parts = &self.groups.parts;
        // The voter's address comes first, because a learner with this id may be this process's own replica,
        // which the leader has added while the other process did not answer.
        let voter = members.voters().iter().find(|voter| voter.id == self.host());
        let known = voter.or(members.member(self.host())).map(|member| &member.address);
        // A host name may now lead to this host's successor. The leader's host then refuses the contact.
        let Some(address) =
            known.filter(|address| **address != parts.address || !self.is_in_contact(leader))
        else {
            return Ok(());
        };
        match parts.hosts.connector.identify(address, ADMISSION_WAIT).await {
            Ok(other) if other.node == self.host() && other != parts.identity => {
                Err(GroupError::Refused(format!(
                    "another process runs as this host at {address}; stop one of the two"
                )))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Whether to examine the group again at once, for example because a replica was just created or deleted.
enum Next {
    Examine,
    Rest,
}

/// Returns the group id after `last`. If `last` is `None`, returns the lowest id, so that the scan starts
/// over.
fn after(last: Option<GroupId>) -> GroupId {
    GroupId(last.map_or(0, |last| last.0.wrapping_add(1)))
}
