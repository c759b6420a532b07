//! The operations on groups: create, place and destroy. The client carries out each operation as a series of
//! requests to individual hosts, and each host checks that its step is safe (`groups.rs`). So an operation
//! can be repeated after any failure.

pub(super) mod connector;
mod create;
mod destroy;
mod discovery;
mod drain;
mod restore;
mod silence;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raft_core::{Configuration, EntryId, Member, NodeId};

use self::connector::Hosts;
use self::silence::Silence;
use super::groups::ids;
use super::protocol::{Answer, Change, LISTED_MAX, Outcome, Request, Terms, no_host};
use super::{GroupError, GroupId, GroupStatus, HostStatus};
use crate::transport::Connector;
use crate::{Client, ClientOptions, ConnectOptions, MembershipChange, Runtime, StateMachine};

/// Creates, moves and destroys groups, and provides a [`Client`] for each group. These clients all share the
/// `HostClient`'s connections. Create a `HostClient` with [`ConnectOptions::connect_hosts`].
///
/// An operation on a group is retried until [`ClientOptions::deadline`] has passed. An attempt that is in
/// progress at the deadline still runs to completion. Every operation except `restore` is safe to repeat,
/// even after an error or a crash of the caller. With TLS, the operations require the operator role.
#[derive(Clone)]
pub struct HostClient {
    hosts: Arc<Hosts>,
    silence: Arc<Silence>,
    /// Closes the dropped sessions of all groups.
    closing: Arc<crate::runtime::Background>,
    runtime: Arc<dyn Runtime>,
    options: ClientOptions,
}

impl ConnectOptions {
    /// Returns a client for [hosts](crate::host). The address list must include every host, with its id.
    /// Like a [`Client`], it chooses one cluster, and never changes it. Only a request for the
    /// [status](HostClient::status) of a host makes no choice.
    #[must_use]
    pub fn connect_hosts(&self) -> HostClient {
        let (connector, runtime, options) = self.parts();
        HostClient::new(connector, runtime, options)
    }
}

/// The statuses of a group's replicas, by host. Hosts that did not answer or have no replica are omitted.
type Replicas = BTreeMap<NodeId, GroupStatus>;

impl HostClient {
    /// Like [`ConnectOptions::connect_hosts`], but with a simulator's connector and runtime.
    #[doc(hidden)]
    #[must_use]
    pub fn new(
        connector: Arc<dyn Connector>,
        runtime: Arc<dyn Runtime>,
        options: ClientOptions,
    ) -> HostClient {
        let chooser = Client::new(Arc::clone(&connector), Arc::clone(&runtime), options.clone());
        HostClient::on(Hosts::new(connector, Some(chooser)), runtime, options)
    }

    pub(super) fn on(
        hosts: Arc<Hosts>,
        runtime: Arc<dyn Runtime>,
        options: ClientOptions,
    ) -> HostClient {
        let options = options.with_valid_pauses();
        HostClient { hosts, silence: Arc::default(), closing: Arc::default(), runtime, options }
    }

    /// Returns a client for a group. Reuse the client, because it caches the leader. The client keeps working
    /// when the group moves to other hosts. Its requests fail with [`crate::ClientError::NotAdmitted`] if the
    /// group is destroyed, or if no host has it. A command that the state machine rejects fails with the same
    /// error; use [`HostClient::locate`] to tell the cases apart.
    #[must_use]
    pub fn group<M: StateMachine>(&self, id: GroupId) -> Client<M> {
        let HostClient { closing, runtime, options, .. } = self.clone();
        Client::with_background(self.hosts.of_group(id), runtime, options, closing)
    }

    /// Returns the reachable hosts that have a replica of the group, without waking the group.
    ///
    /// # Errors
    /// [`GroupError::Destroyed`], or [`GroupError::Unknown`] if all hosts answer that they have no replica.
    /// If some hosts do not answer and the others have no replica, the error is [`GroupError::Unavailable`].
    pub async fn locate(&self, id: GroupId) -> Result<Vec<NodeId>, GroupError> {
        let (replicas, mut silent) = self.replicas(id).await?;
        if !replicas.is_empty() {
            return Ok(replicas.into_keys().collect());
        }
        Err(silent.pop_first().map_or(GroupError::Unknown(id), |(_, error)| {
            GroupError::Unavailable(
                format!("no host that answers has group {id}: {error}"),
                error.cause(),
            )
        }))
    }

    /// Returns the result of [`super::Host::groups`] on `host`.
    ///
    /// # Errors
    /// The host does not answer.
    pub async fn groups(&self, host: NodeId) -> Result<Vec<GroupStatus>, GroupError> {
        let mut all = Vec::new();
        self.visit_groups(host, false, |it| all.push(it)).await.map(|()| all)
    }

    /// Returns the hosts in the user's list, and any others that the client has found in the groups'
    /// configurations.
    #[doc(hidden)]
    #[must_use]
    pub fn hosts(&self) -> Vec<NodeId> {
        self.hosts.connector.nodes()
    }

    /// Like [`HostClient::groups`], but passes each status to `visit`, and so need not keep them all in
    /// memory. The list is fetched in pages. If `repeats` is true, the request for the first page is retried
    /// until the deadline. Requests for later pages are always retried.
    #[doc(hidden)]
    pub async fn visit_groups(
        &self,
        host: NodeId,
        repeats: bool,
        mut visit: impl FnMut(GroupStatus),
    ) -> Result<(), GroupError> {
        let mut next = Some(0);
        while let Some(from) = next {
            let ask = || self.statuses(host, Request::List(GroupId(from)));
            // After the first page, retry even if `repeats` is false. A host that has returned one page is
            // known to be up, so a single timeout should not abort the listing.
            let page = if repeats || from > 0 { self.repeat(ask).await? } else { ask().await? };
            next = page
                .get(LISTED_MAX - 1)
                .and_then(|last| last.id.0.checked_add(1))
                .filter(|it| *it > from);
            page.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// Returns the result of [`super::Host::status`] on `host`.
    ///
    /// # Errors
    /// The host does not answer.
    pub async fn status(&self, host: NodeId) -> Result<HostStatus, GroupError> {
        let answer = self.hosts.ask(host, &Request::Status, self.options.call_timeout).await?;
        let Answer::Host(status) = answer else { return Err(no_host(host)) };
        Ok(*status)
    }

    /// Moves a group so that its voters are on exactly these hosts. The group keeps serving requests
    /// meanwhile. All other hosts delete their replicas, including learners. A host that is unreachable, or
    /// whose disk hangs, deletes its replica on its own once it has recovered. A host in `hosts` that was
    /// [drained](HostClient::drain) takes replicas again from now on.
    ///
    /// # Errors
    /// The group does not exist or has no leader, a new replica cannot start or catch up in time, a new
    /// host's disk is full, or one of `hosts` does not answer.
    pub async fn place(&self, id: GroupId, hosts: &[NodeId]) -> Result<(), GroupError> {
        let hosts = self.sorted(hosts)?;
        let attempt =
            || async { self.try_place(id, self.leader(id).await?, &hosts, Terms::default()).await };
        self.repeat(attempt).await
    }

    /// Places a group on its current voters, which removes its learners. Unlike [`HostClient::place`], it leaves a
    /// drained host drained.
    #[doc(hidden)]
    pub async fn repair(&self, id: GroupId) -> Result<(), GroupError> {
        let attempt = || async {
            let (leader, replicas, silent) = self.leader(id).await?;
            let voters = self.sorted(&ids(&replicas[&leader].configuration))?;
            self.try_place(id, (leader, replicas, silent), &voters, Terms::AUTOMATIC).await
        };
        self.repeat(attempt).await
    }

    /// One attempt at a move. It starts a replica on each new host, changes the membership, and then deletes
    /// the replicas on all other hosts. `found` is the result of [`HostClient::leader`].
    fn try_place<'a>(
        &'a self,
        id: GroupId,
        found: (NodeId, Replicas, Silent),
        hosts: &'a [NodeId],
        terms: Terms,
    ) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let (leader, mut replicas, silent) = found;
            let known = replicas[&leader].clone();
            let terms = Terms { known_voter: known.known_voter(), ..terms };
            let mut voters = Vec::new();
            for host in hosts {
                let voter = known.configuration.voters().iter().find(|voter| voter.id == *host);
                if let Some(voter) = voter
                    && !replicas.contains_key(host)
                    && !silent.contains_key(host)
                {
                    self.start_founder(voter, &replicas).await?;
                }
                let answer = match (silent.get(host), voter) {
                    (Some(_), Some(voter)) => Answer::Joined(voter.clone()),
                    // Fail instead of sending `Join` to a new host that has not reported its status. The host may
                    // be reachable again by now, and may have an outdated replica. `is_left_over` below can
                    // detect an outdated replica only from its status.
                    (Some(problem), None) => {
                        return Err(GroupError::Unavailable(
                            format!("group {id}: {problem}"),
                            problem.cause(),
                        ));
                    }
                    (None, _) => {
                        let join =
                            Change::Join { machine: known.machine.clone(), origin: known.origin };
                        self.change_on(terms, *host, id, join).await?
                    }
                };
                let Answer::Joined(member) = answer else { return Err(no_host(*host)) };
                if let Some(old) = replicas.get(host).filter(|it| is_left_over(it, &member, &known))
                {
                    let at = self.committed_entry(id, &known.configuration).await?;
                    self.change(*host, id, Change::Delete { run: old.run, at }).await?;
                    return Err(GroupError::unavailable(format!(
                        "group {id}: host {host} has deleted an outdated replica, and needs a new one"
                    )));
                }
                voters.push(member);
            }
            let target = Configuration::of_members(voters, [], []);
            let change = MembershipChange::To(target.clone());
            let group = self.group::<()>(id);
            // Go straight to the leader. If the client first tried another host that hangs, the change would wait
            // there for its whole deadline.
            group.remember_leader(leader);
            let changed = group.change_membership(&change, self.options.deadline).await;
            changed.map_err(|error| {
                GroupError::Unavailable(format!("group {id}: {error}"), error.cause())
            })?;
            replicas.retain(|host, _| !hosts.contains(host));
            if !replicas.is_empty() {
                let at = self.committed_entry(id, &target).await?;
                for (host, GroupStatus { run, .. }) in replicas {
                    self.change(host, id, Change::Delete { run, at }).await?;
                }
            }
            // The configuration now has the requested voters. Still report an error if one of `hosts` has not
            // answered, because that host may have lost its disk, and with it the voter.
            hosts.iter().find_map(|host| silent.get(host)).map_or(Ok(()), |problem| {
                Err(GroupError::unavailable(format!(
                    "group {id} has the wanted voters, but {problem}"
                )))
            })
        })
    }

    /// Starts `voter` if it is a founder that an interrupted creation has not started. Without this step,
    /// `Join` would start a replica with a new incarnation on the voter's host. The founder could then never
    /// start, and the group may need its vote for a majority.
    async fn start_founder(&self, voter: &Member, replicas: &Replicas) -> Result<(), GroupError> {
        let Some((founder, first)) = replicas.values().find_map(|it| Some((it, it.first.clone()?)))
        else {
            return Ok(());
        };
        let host = voter.id;
        let id = founder.id;
        let machine = founder.machine.clone();
        let reserve = Change::Reserve { machine: machine.clone(), hosts: ids(&first) };
        if voter.incarnation.is_some_and(|it| first.is_voter_as(host, it))
            && let Answer::Reserved(own) = self.change(host, id, reserve).await?
        {
            self.change(host, id, Change::Bootstrap { machine, first, token: own.token }).await?;
        }
        Ok(())
    }

    /// Returns the id of a committed entry at which the group's membership is `configuration`. Fails if the
    /// leader has a different configuration.
    async fn committed_entry(
        &self,
        id: GroupId,
        configuration: &Configuration,
    ) -> Result<EntryId, GroupError> {
        let (leader, replicas, _) = self.repeat(|| self.leader(id)).await?;
        let before = &replicas[&leader];
        if before.configuration != *configuration {
            return Err(interfered(id));
        }
        self.await_commit(leader, before).await
    }

    /// Waits until the leader has committed the entry `before.last`, and returns that entry's id. `before` is
    /// a status that the leader has reported earlier. Fails if the term has changed since then, because
    /// another leader may have replaced the entry.
    pub(super) async fn await_commit(
        &self,
        leader: NodeId,
        before: &GroupStatus,
    ) -> Result<EntryId, GroupError> {
        let id = before.id;
        let commit = || async {
            let status = self.describe(leader, id).await?;
            let has_ended = status.term != before.term || status.commit >= before.last.index;
            let stuck = || GroupError::unavailable(format!("group {id} commits no entries"));
            has_ended.then_some(status.term).ok_or_else(stuck)
        };
        if before.commit >= before.last.index {
            return Ok(before.last);
        }
        let term = self.repeat(commit).await;
        match term == Ok(before.term) {
            true => Ok(before.last),
            false => Err(interfered(id)),
        }
    }

    /// Returns the leader's host, together with the result of [`HostClient::replicas`].
    async fn leader(&self, id: GroupId) -> Result<(NodeId, Replicas, Silent), GroupError> {
        let (replicas, silent) = self.replicas(id).await?;
        let mut leaders = replicas.iter().filter(|(host, status)| status.leader == Some(**host));
        if let Some((leader, newest)) = leaders.clone().max_by_key(|(_, status)| status.term) {
            // Usually the leader with the highest term is the real one. But if two leaders have no voter in
            // common, one of them may run on an old copy of its directory, and their terms are unrelated.
            // Fail in that case instead of choosing: with the wrong leader, the caller would delete the
            // up-to-date replicas.
            let is_apart = |it: &GroupStatus| {
                ids(&it.configuration).iter().all(|host| !newest.configuration.contains(*host))
            };
            if let Some((other, _)) = leaders.find(|(_, it)| is_apart(it)) {
                return Err(GroupError::unavailable(format!(
                    "hosts {leader} and {other} both lead group {id}, with different voters; if this lasts, one \
                     of them runs on an old copy of its directory, and must start with an empty one"
                )));
            }
            return Ok((*leader, replicas, silent));
        }
        if replicas.is_empty() && silent.is_empty() {
            return Err(GroupError::Unknown(id));
        }
        let wake = |host: &NodeId| self.ask(*host, Request::Wake(id), self.options.call_timeout);
        join_all(replicas.keys().map(wake)).await;
        let problem = |(host, it): (_, GroupStatus)| Some(format!("host {host}: {}", it.problem?));
        let causes = replicas
            .into_iter()
            .filter_map(problem)
            .chain(silent.values().map(ToString::to_string));
        let text = causes
            .fold(format!("group {id} has no leader"), |text, cause| format!("{text}; {cause}"));
        Err(GroupError::unavailable(text))
    }

    /// Asks all hosts about the group. Returns the replicas that they have, and the hosts that have not
    /// answered.
    fn replicas(&self, id: GroupId) -> BoxFuture<'_, Result<(Replicas, Silent), GroupError>> {
        Box::pin(async move {
            let mut replicas = Replicas::new();
            let mut silent = Silent::new();
            let mut destroyers = Vec::new();
            for (host, answer) in self.describe_on_all(id).await {
                match answer {
                    Ok(status) => drop(replicas.insert(host, status)),
                    Err(GroupError::Unknown(_)) => {}
                    Err(error @ GroupError::Unavailable(..)) => drop(silent.insert(host, error)),
                    Err(GroupError::Destroyed(_)) => destroyers.push(host),
                    Err(error @ GroupError::Refused(_)) => return Err(error),
                }
            }
            if !destroyers.is_empty() {
                return Err(self.explain_tombstones(id, &destroyers, &replicas).await);
            }
            let origins = BTreeSet::from_iter(replicas.values().map(|it| it.origin));
            if origins.len() > 1 { Err(GroupError::same_id(id)) } else { Ok((replicas, silent)) }
        })
    }

    /// Validates a list of hosts, and returns it sorted.
    fn sorted(&self, hosts: &[NodeId]) -> Result<Vec<NodeId>, GroupError> {
        let sorted = BTreeSet::from_iter(hosts.iter().copied());
        let listed = &self.hosts.listed;
        let problem = match hosts.iter().find(|host| !listed.contains(host)) {
            _ if listed.is_empty() => {
                "the client knows no hosts; list them as ID=HOST:PORT".to_owned()
            }
            Some(host) => format!("host {host} is not in the list of the client"),
            None if hosts.is_empty() || sorted.len() < hosts.len() => {
                "a group needs at least one host, and has at most one replica on each".to_owned()
            }
            None => return Ok(sorted.into_iter().collect()),
        };
        Err(GroupError::Refused(problem))
    }

    /// Repeats `attempt` while it fails with [`GroupError::Unavailable`], until the deadline. The pauses are
    /// random, so that two callers do not keep interrupting each other.
    async fn repeat<T, F: Future<Output = Result<T, GroupError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, GroupError> {
        let ClientOptions { deadline, backoff_min: mut pause, backoff_max, .. } = self.options;
        let ends_at = self.runtime.now().saturating_add(deadline);
        loop {
            match attempt().await {
                Err(GroupError::Unavailable(..)) if self.may_wait_until(ends_at) => {}
                result => return result,
            }
            let left = ends_at.saturating_sub(self.runtime.now());
            self.runtime
                .sleep(crate::client::jitter(pause.min(deadline), self.runtime.random()).min(left))
                .await;
            pause = pause.saturating_mul(2).min(backoff_max);
        }
    }

    /// Returns whether `time` is still to come, and a later attempt could succeed.
    fn may_wait_until(&self, time: Duration) -> bool {
        self.runtime.now() < time && !self.runtime.has_ended()
    }

    /// Returns the status of the group's replica on `host`, without waking the replica.
    ///
    /// # Errors
    /// The host does not answer, or has no replica of the group.
    pub async fn describe(&self, host: NodeId, id: GroupId) -> Result<GroupStatus, GroupError> {
        self.describe_unless_moved(host, id).await?.ok_or(GroupError::Unknown(id))
    }

    /// Like [`HostClient::describe`], but returns `None` if the host has deleted its replica after the group
    /// committed that replica's removal.
    pub(super) async fn describe_unless_moved(
        &self,
        host: NodeId,
        id: GroupId,
    ) -> Result<Option<GroupStatus>, GroupError> {
        Ok(self.statuses(host, Request::Describe(id)).await?.pop())
    }

    fn statuses(
        &self,
        host: NodeId,
        request: Request,
    ) -> BoxFuture<'_, Result<Vec<GroupStatus>, GroupError>> {
        Box::pin(async move {
            let timeout = self.options.call_timeout;
            let runtime = &*self.runtime;
            let outcome = if matches!(request, Request::Describe(_)) {
                self.silence.guard(host, runtime, timeout, self.ask(host, request, timeout)).await
            } else {
                self.ask(host, request, timeout).await
            };
            match outcome? {
                Answer::Statuses(statuses) => Ok(statuses),
                Answer::Moved => Ok(Vec::new()),
                Answer::Done
                | Answer::Reserved(_)
                | Answer::Joined(_)
                | Answer::Host(_)
                | Answer::Tombstones(_) => Err(no_host(host)),
            }
        })
    }

    async fn change(&self, host: NodeId, id: GroupId, change: Change) -> Outcome {
        self.change_on(Terms::default(), host, id, change).await
    }

    async fn change_on(&self, terms: Terms, host: NodeId, id: GroupId, change: Change) -> Outcome {
        self.hosts.ask(host, &Request::Change(id, change, terms), self.options.deadline).await
    }

    fn ask(&self, host: NodeId, request: Request, timeout: Duration) -> BoxFuture<'_, Outcome> {
        Box::pin(async move { self.hosts.ask(host, &request, timeout).await })
    }
}

/// The hosts that have not answered, each with the reason.
type Silent = BTreeMap<NodeId, GroupError>;

/// Returns whether `replica` must be deleted before its host can join the group again. This is the case if
/// the replica is not in the leader's configuration, and either has a problem or still considers itself a
/// voter.
///
/// A replica that still considers itself a voter has missed its removal. It cannot simply be added again,
/// because it may know none of the current voters, and would then reject the leader's entries.
fn is_left_over(replica: &GroupStatus, member: &Member, leader: &GroupStatus) -> bool {
    let (Some(incarnation), members) = (member.incarnation, &leader.configuration) else {
        return false;
    };
    let mut all = members.voters().iter().chain(members.outgoing()).chain(members.learners());
    !all.any(|it| it.is(member.id, incarnation))
        && (replica.problem.is_some() || replica.configuration.is_voter_as(member.id, incarnation))
}

fn interfered(id: GroupId) -> GroupError {
    GroupError::unavailable(format!(
        "an election or another operation on group {id} has interfered"
    ))
}

impl fmt::Debug for HostClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostClient").field("hosts", &self.hosts.listed).finish_non_exhaustive()
    }
}
