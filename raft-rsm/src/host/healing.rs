//! Brings back the replicas that this host lacks, and deletes those that no group wants, without an operator.
//!
//! A host with an empty directory cannot know its groups. So it lists the replicas of the other hosts at its
//! start (`healing/survey.rs`). Later, a packet for an absent replica and a replica in trouble are the signs.
//! A sign only causes an *examination*: the host asks all hosts about that group, and `healing/verdict.rs`
//! decides from their answers.
//!
//! A lost replica returns with a new incarnation, because the old one may have voted. The leader adds it as a
//! learner, and replaces the old voter when it has caught up. The leader does so only while this host is
//! still a member, so a concurrent `drain` is never undone.

mod survey;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{join, join_all, select};
use futures::{FutureExt, StreamExt};
use raft_core::{Configuration, NodeId};
use tracing::Instrument;

use self::survey::Surveys;
use self::verdict::{Findings, Own, Verdict};
use super::groups::Groups;
use super::protocol::Change;
use super::replica::{Need, Replica};
use super::{GroupError, GroupId, GroupStatus, HostClient};
use crate::client::ask_once;
use crate::codec::protocol::{Kind, encode_request};
use crate::sync::lock;
use crate::{Runtime, with_causes};

/// The most groups that the host examines or brings back at the same time.
const HEALING_MAX: usize = 64;

/// Each tick looks at this many replicas, and examines at most this many of the missing ones again.
const TICK: Duration = Duration::from_millis(250);
const GROUPS_EACH_TICK: usize = 256;

/// The most groups that wait for an examination. The signs of further groups come again.
const WAITING_MAX: usize = 1_000_000;

/// How long one request for the admission waits. The leader continues the change afterwards.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);

/// After this time, a replica that still catches up gives its place to another group.
const RETURN_MAX: Duration = Duration::from_secs(10 * 60);

/// Why a replica that other hosts count on is not back yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MissingReason {
    /// It waits for its examination, or catches up.
    Returning,
    NoMajority,
    Obstacle(String),
}

/// The knowledge that the task shares with the rest of the host.
#[derive(Default)]
pub(super) struct Healing(Mutex<State>);

#[derive(Default)]
struct State {
    /// The hosts that have listed their replicas since the start. `None` if this host does not heal.
    surveyed: Option<BTreeSet<NodeId>>,
    /// The running hosts that have not listed their replicas yet.
    unsurveyed: Vec<NodeId>,
    /// The groups that have a voter on this host, which the host lacks.
    missing: BTreeMap<GroupId, MissingReason>,
    /// The groups that the next tick examines.
    suspects: BTreeSet<GroupId>,
    /// The groups whose examinations are queued or in progress.
    examining: BTreeSet<GroupId>,
}

/// What the healing still waits for. Each part keeps the host from being ready.
#[derive(Clone, Default)]
pub(super) struct HealingStatus {
    /// One of the hosts that have yet to list their replicas.
    pub(super) unsurveyed: Option<NodeId>,
    pub(super) missing: usize,
    pub(super) without_majority: usize,
    /// One of the obstacles that keep replicas from returning.
    pub(super) obstacle: Option<String>,
}

impl Healing {
    /// A host in `contacts` counts at once, even before the next tick has begun its survey.
    pub(super) fn status(&self, contacts: &[NodeId]) -> HealingStatus {
        let state = lock(&self.0);
        let mut healing = HealingStatus::default();
        if let Some(surveyed) = &state.surveyed {
            let new = contacts.iter().filter(|host| !surveyed.contains(host));
            healing.unsurveyed = state.unsurveyed.iter().chain(new).next().copied();
        }
        for reason in state.missing.values() {
            healing.missing += 1;
            match reason {
                MissingReason::Returning => {}
                MissingReason::NoMajority => healing.without_majority += 1,
                MissingReason::Obstacle(text) => {
                    _ = healing.obstacle.get_or_insert_with(|| text.clone())
                }
            }
        }
        healing
    }

    /// Asks for an examination. A missing replica gets further ones anyway.
    pub(super) fn suspect(&self, group: GroupId) {
        let mut state = lock(&self.0);
        if state.suspects.len() < WAITING_MAX && !state.missing.contains_key(&group) {
            state.suspects.insert(group);
        }
    }

    fn set_missing(&self, group: GroupId, reason: Option<MissingReason>) {
        let missing = &mut lock(&self.0).missing;
        match reason {
            Some(reason) if missing.len() < WAITING_MAX => _ = missing.insert(group, reason),
            Some(_) => {}
            None => _ = missing.remove(&group),
        }
    }

    fn note_obstacle(&self, group: GroupId, text: String) {
        if let Some(reason) = lock(&self.0).missing.get_mut(&group) {
            *reason = MissingReason::Obstacle(text);
        }
    }

    fn is_missing(&self, group: GroupId) -> bool {
        lock(&self.0).missing.contains_key(&group)
    }
}

/// Starts the task. It ends with the routes.
pub(super) fn start(groups: &Arc<Groups>, client: HostClient, runtime: &Arc<dyn Runtime>) {
    let healer = Healer { groups: Arc::clone(groups), client, runtime: Arc::clone(runtime) };
    // The host must not look ready before the first tick.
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
        // `State::examining` limits this queue.
        let (queue, queued) = mpsc::unbounded();
        let ticks = async {
            let mut next_replica = GroupId(0);
            let mut next_missing = GroupId(0);
            loop {
                surveys.run_for(self, TICK).await;
                next_replica = self.suspect_troubled(next_replica);
                next_missing = self.queue_suspects(next_missing, &queue);
            }
        };
        let healer = self.clone();
        let heal = move |group| healer.clone().heal(group);
        let examinations = queued.for_each_concurrent(HEALING_MAX, heal).boxed();
        join(ticks, examinations).await;
    }

    /// Looks at some replicas from the group `from` on. Returns the group at which the next tick continues.
    fn suspect_troubled(&self, from: GroupId) -> GroupId {
        let replicas = self.groups.replicas(from, GROUPS_EACH_TICK);
        for replica in replicas.iter().filter(|replica| replica.look(&mut |_, _| ()).is_suspect) {
            self.healing().suspect(replica.group);
        }
        after(replicas.get(GROUPS_EACH_TICK - 1).map(|last| last.group))
    }

    /// Queues the suspects, and some missing groups from `from` on. Returns where the next tick continues.
    fn queue_suspects(&self, from: GroupId, queue: &mpsc::UnboundedSender<GroupId>) -> GroupId {
        let State { missing, suspects, examining, .. } = &mut *lock(&self.healing().0);
        let again = Vec::from_iter(missing.range(from..).map(|it| *it.0).take(GROUPS_EACH_TICK));
        for group in std::mem::take(suspects).into_iter().chain(again.iter().copied()) {
            if examining.len() < WAITING_MAX && examining.insert(group) {
                let _ = queue.unbounded_send(group);
            }
        }
        after(again.get(GROUPS_EACH_TICK - 1).copied())
    }

    /// Examines a group until no further step is due.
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

    async fn examine(&self, group: GroupId) -> Result<Next, GroupError> {
        let host = self.host();
        // The own state comes first. A leader names a new member before it sends entries to it.
        let replica = match self.groups.replica(group) {
            Err(GroupError::Destroyed(_)) => {
                self.healing().set_missing(group, None);
                return Ok(Next::Rest);
            }
            found => found.ok(),
        };
        let findings = self.ask(group, replica.as_deref()).await;
        let verdict = findings.verdict();
        let was_missing = self.healing().is_missing(group);
        if let (Verdict::Member { leader: Some(leader) }, true) = (&verdict, was_missing) {
            // The new voter counts only when it has the entry that has made it one.
            let last = self.client.await_commit(leader.host, leader.status).await?;
            replica.iter().for_each(|replica| replica.raise_need(Need::UpTo(last.index)));
        }
        if let Some(replica) = &replica {
            self.update(replica, &findings);
        }
        let reason = match (findings.lacks_voter(), &verdict) {
            // Otherwise a short failure of the links would make a wiped host ready.
            (false, Verdict::Undecided) if findings.is_blind() => {
                was_missing.then_some(MissingReason::NoMajority)
            }
            (true, _) if self.groups.awaits_creation(group, findings.voters()) => {
                self.healing().set_missing(group, None);
                return Ok(Next::Rest);
            }
            (true, Verdict::Undecided) => Some(MissingReason::NoMajority),
            (true, _) => Some(MissingReason::Returning),
            (false, _) => None,
        };
        self.healing().set_missing(group, reason);
        match (verdict, replica) {
            (Verdict::Destroyed, Some(_)) => {
                tracing::info!(%host, %group, "deleting the replica of a destroyed group");
                self.groups.change(group, Change::Destroy).await.map(|_| Next::Rest)
            }
            (Verdict::Removed { leader }, Some(replica)) => {
                let at = self.client.await_commit(leader.host, leader.status).await?;
                self.groups.delete_left_over(&replica, at).await?;
                tracing::info!(%host, %group, "has deleted a replica that its group has removed");
                Ok(Next::Examine)
            }
            // This empty replica waits for `verify_start`, perhaps for another lost voter. A new one skips that wait.
            (Verdict::Awaited { leader }, Some(replica)) if replica.waits_without_data() => {
                let at = self.client.await_commit(leader.host, leader.status).await?;
                self.groups.delete_left_over(&replica, at).await?;
                self.come_back(leader.host, leader.status).await
            }
            (Verdict::Awaited { leader }, _) => self.come_back(leader.host, leader.status).await,
            (Verdict::Destroyed | Verdict::Removed { .. }, None)
            | (Verdict::Member { .. } | Verdict::Undecided, _) => Ok(Next::Rest),
        }
    }

    fn update(&self, replica: &Replica, findings: &Findings) {
        replica.set_other_leader(findings.other_leader(replica.other_leader()));
        let contacts = &self.groups.parts.routes.host.contacts;
        // A host that runs and has missed one request may still count on the replica.
        let is_certain = !findings.silent().any(|host| contacts.session(host).is_open);
        if findings.is_needed() || is_certain {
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
        let answers = join_all(others.into_iter().map(describe)).await;
        Findings::new(host, own, self.groups.has_left(group), answers)
    }

    /// Starts an empty replica, unless there is one, and asks the leader to put it in the place of the lost one.
    async fn come_back(&self, leader: NodeId, status: &GroupStatus) -> Result<Next, GroupError> {
        let group = status.id;
        self.refuse_twin(&status.configuration).await?;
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
            // Either the group has left this host, or the leader runs 0.1.2, which refuses a new address.
            Ok(_) => {
                return Err(GroupError::Unavailable(format!(
                    "the leader of group {group} does not admit this host at its address; run `group repair`"
                )));
            }
            Err(error) => {
                self.healing().note_obstacle(group, format!("group {group}: {error}"));
                // A leader that refuses at once does not send data, so another group may take this place.
                if self.runtime.now().saturating_sub(asked_at) < ADMISSION_WAIT / 2 {
                    return Ok(Next::Rest);
                }
            }
        }
        Ok(Next::Examine)
    }

    /// Fails if another process has the id of this host, at the address that the group knows. The two would
    /// take the replicas from each other for ever.
    async fn refuse_twin(&self, members: &Configuration) -> Result<(), GroupError> {
        let parts = &self.groups.parts;
        let known = members.member(self.host()).map(|member| &member.address);
        let Some(address) = known.filter(|address| **address != parts.address) else {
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

/// Whether a step has changed something, so that the group needs another examination at once.
enum Next {
    Examine,
    Rest,
}

/// Returns the group after `last`, or the first one.
fn after(last: Option<GroupId>) -> GroupId {
    GroupId(last.map_or(0, |last| last.0.wrapping_add(1)))
}
