//! Moves all groups away from some hosts. A drain *searches* for the affected groups by listing the replicas
//! of all hosts, moves these groups, and searches again until it finds no further one.
//!
//! Invariant: a drain succeeds only if its last search has found each drained host marked and empty, or down.
//! The mark (`groups/drained.rs`) keeps other drains from filling the host again. A host that hangs can neither
//! delete nor add replicas, so there it is enough that each of its groups has moved.
//!
//! An operator may also drain hosts in turn, for maintenance, so that only a drained host is left as a target. A
//! drain then *reuses* that host, and warns. This ends the mark, so later drains treat the host like any other.
//! Three rules limit the reuse:
//!
//! - The host was marked and empty in the call's first search, so its own drain had nothing left to move.
//! - The call gives it only a minority of a group's voters.
//! - Each group of that search has a target. Otherwise the call would end the mark and fail, and its repetition
//!   would move the refused group there, even the only copy.
//!
//! After a successful drain, the operator wipes the host. Suppose that only the link from the client to this
//! host has failed, and that the host has the only replica of some group. No other host knows this group, so
//! the drain cannot find it. If the drain still succeeded, the group's data would be lost. A *silent* host,
//! one that does not answer the client, is therefore considered down only if it stays silent, and no
//! remaining host is in contact with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use raft_core::NodeId;

use super::{HostClient, Replicas};
use crate::error::Cause;
use crate::host::groups::ids;
use crate::host::protocol::{Change, Request, Terms};
use crate::host::{GroupError, GroupId, GroupStatus, HostStatus, hash};
use crate::sync::lock;

/// The maximum number of groups that one call moves concurrently.
const MOVING_MAX: usize = 128;

/// After this many moves have failed, a drain starts no further moves, because the errors probably share a
/// cause.
const ERRORS_MAX: usize = 1000;

/// How long a drained host must stay silent to be considered down. If `ClientOptions::deadline` is shorter,
/// that duration is used instead.
const DOWN_AFTER: Duration = Duration::from_secs(10);

/// The pause before a silent host is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// The maximum number of searches in one call. If the last one still finds new groups, some program probably
/// keeps adding groups to the drained hosts, and the call fails.
const SEARCHES_MAX: usize = 8;

/// The hosts that no drain is emptying. Each host's [`HostStatus::replicas`] also counts the
/// replicas that the drain plans to move to that host.
type Targets = BTreeMap<NodeId, HostStatus>;

/// Where the groups of one search may go.
struct Plan {
    targets: Targets,
    /// The targets whose mark this call may still end. If a host is marked again later, another drain wants it empty.
    reusable: BTreeSet<NodeId>,
}

impl Plan {
    fn new(
        mut targets: Targets,
        groups: &BTreeMap<GroupId, GroupStatus>,
        drained: &[NodeId],
        may_reuse: bool,
    ) -> Plan {
        let mut trial = targets.clone();
        let has_target = |group| choose(group, &Replicas::new(), drained, &mut trial).is_ok();
        if !may_reuse || !groups.values().all(has_target) {
            targets.retain(|_, it| !it.details.is_drained);
        }
        let reusable =
            targets.values().filter(|it| it.details.is_drained).map(|it| it.id).collect();
        Plan { targets, reusable }
    }
}

/// The result of one search, in which the client asks all hosts for their replicas.
#[derive(Default)]
struct Search {
    /// The groups with a member or a replica on a drained host, each with its most advanced replica.
    affected: BTreeMap<GroupId, GroupStatus>,
    /// Those of `affected` with a replica on a drained host that could delete it.
    remaining: BTreeSet<GroupId>,
    targets: Targets,
    /// The hosts that have answered, and are not drained by this call.
    respondents: Vec<NodeId>,
    /// The further hosts that are not in the client's list and have not answered, each with the error.
    unlisted: BTreeMap<NodeId, GroupError>,
    /// The drained hosts that did not return their list of replicas, each with the error.
    silent: BTreeMap<NodeId, GroupError>,
    /// The first error from a host that is not being drained.
    error: Option<GroupError>,
}

impl Search {
    fn add_affected(&mut self, replica: GroupStatus) {
        if self.affected.get(&replica.id).is_none_or(|known| known.last < replica.last) {
            self.affected.insert(replica.id, replica);
        }
    }
}

impl HostClient {
    /// Moves all groups away from these hosts, which need not be up. A remaining host can receive a replica
    /// if it is healthy, has the group's state machine, and has enough capacity. Each replica goes to the
    /// suitable host with the fewest replicas. Up to 128 groups move at the same time, and the deadline applies
    /// to each group.
    ///
    /// The call first marks the hosts as drained, even if it fails later. It succeeds only after it has seen that
    /// no group needs these hosts. Later drains avoid such a host, until its directory is emptied or
    /// [`HostClient::place`] names it. But if no other host can take a replica, they use an empty drained host
    /// for a minority of the group's voters, provided that all their groups can then move. This logs a warning and
    /// ends the mark, so drain that host again before you empty it.
    ///
    /// A drained host is considered down if it does not answer for 10 seconds (or for the deadline, if that
    /// is shorter), and no other host is in contact with it. The call cannot find a group whose hosts are all
    /// down.
    ///
    /// # Errors
    /// Returns the first error, once all groups have been tried or 1,000 moves have failed. The possible
    /// causes are that a host does not answer, that a group has no leader, or that too few hosts remain for a
    /// group's voters. A drained host that is down is not an error.
    pub async fn drain(&self, hosts: &[NodeId]) -> Result<(), GroupError> {
        self.drain_with(hosts, |_, _| ()).await
    }

    /// Like [`HostClient::drain`]. After each group, `progress` is called with that group's result and the
    /// total number of groups found so far.
    ///
    /// # Errors
    /// Those of [`HostClient::drain`].
    pub async fn drain_with(
        &self,
        hosts: &[NodeId],
        mut progress: impl FnMut(&Result<(), GroupError>, usize),
    ) -> Result<(), GroupError> {
        let patience = DOWN_AFTER.min(self.options.deadline);
        let mut silent_since = BTreeMap::new();
        let mut tried: BTreeSet<GroupId> = BTreeSet::new();
        let mut moves = 0;
        for attempt in 0..SEARCHES_MAX {
            let Search { affected, remaining, targets, respondents, unlisted, mut silent, error } =
                self.search(hosts).await?;
            let now = self.runtime.now();
            silent_since.retain(|host, _| silent.contains_key(host));
            for host in silent.keys() {
                silent_since.entry(*host).or_insert(now);
            }
            // Another operation may have brought a group back since this call has moved it.
            let is_due = |id: &GroupId| remaining.contains(id) || !tried.contains(id);
            let new = Vec::from_iter(affected.keys().copied().filter(is_due));
            moves += new.len();
            tried.extend(new.iter().copied());
            if !new.is_empty() {
                let report = |moved: &_| progress(moved, moves);
                let plan = Plan::new(targets, &affected, hosts, attempt == 0 && error.is_none());
                let moved = self.move_all(new, hosts, plan, report).await;
                // An error from the search takes precedence over an error from a move. The search's error is
                // not returned earlier, so that the groups that were found still get moved.
                error.map_or(moved, Err)?;
                continue;
            }
            if let Some(error) = error {
                return Err(error);
            }
            let Some(since) = silent_since.values().max() else { return Ok(()) };
            let down_at = since.saturating_add(patience);
            if !self.any_returns(&silent, down_at).await {
                // Only the other hosts know the groups of a host that is down, so all running ones must answer.
                silent.extend(unlisted);
                return self.refuse_running(silent, &respondents).await;
            }
        }
        Err(GroupError::unavailable(
            "the drained hosts keep getting groups, or keep failing; do not empty them yet, and stop the programs \
             that place groups there".to_owned(),
        ))
    }

    fn search<'a>(&'a self, drained: &'a [NodeId]) -> BoxFuture<'a, Result<Search, GroupError>> {
        Box::pin(async move {
            let listed = self.sorted(&self.hosts.listed)?;
            let mut search = Search::default();
            let answers = self.discover_also(drained).await;
            let (leaving, staying): (Vec<_>, Vec<_>) =
                answers.into_iter().partition(|(host, _)| drained.contains(host));
            for (host, status) in leaving {
                let has_answered = status.is_ok();
                let searched = async { self.search_drained(&status?, &mut search).await };
                match searched.await {
                    Ok(()) => {}
                    Err(error @ GroupError::Refused(_)) if has_answered => return Err(error),
                    Err(error) => _ = search.silent.insert(host, error),
                }
            }
            for (host, status) in staying {
                let is_listed = listed.contains(&host);
                if !is_listed && let Err(error) = status {
                    search.unlisted.insert(host, error);
                    continue;
                }
                match self.search_other(host, drained, &mut search).await {
                    Ok(status) if status.details.is_drained && status.replicas > 0 => {}
                    // The operator may have left a host out of the list because it is about to go.
                    Ok(status) => search.targets.extend(is_listed.then_some((host, status))),
                    Err(error) => _ = search.error.get_or_insert(error),
                }
            }
            Ok(search)
        })
    }

    /// Marks a host as drained, and then lists its replicas.
    async fn search_drained(
        &self,
        host: &HostStatus,
        search: &mut Search,
    ) -> Result<(), GroupError> {
        if !host.details.is_drained && !host.hangs && host.failure.is_none() {
            self.hosts.ask(host.id, &Request::Drain, self.options.deadline).await?;
        }
        let visit = |it: GroupStatus| {
            search.remaining.extend((!host.hangs).then_some(it.id));
            search.add_affected(it);
        };
        self.visit_groups(host.id, false, visit).await
    }

    /// Finds the groups on `host` with a member on a drained host. Returns the status of `host`.
    async fn search_other(
        &self,
        host: NodeId,
        drained: &[NodeId],
        search: &mut Search,
    ) -> Result<HostStatus, GroupError> {
        let mut replicas = 0;
        let visit = |it: GroupStatus| {
            replicas += 1;
            let names_drained = drained.iter().any(|host| it.configuration.contains(*host));
            if names_drained || search.affected.contains_key(&it.id) {
                search.add_affected(it);
            }
        };
        self.visit_groups(host, true, visit).await?;
        search.respondents.push(host);
        Ok(HostStatus { replicas, ..self.repeat(|| self.status(host)).await? })
    }

    /// Returns whether one of the silent hosts answers before the time `until`.
    async fn any_returns(&self, silent: &BTreeMap<NodeId, GroupError>, until: Duration) -> bool {
        while self.may_wait_until(until) {
            self.runtime.sleep(ASK_AGAIN).await;
            for host in silent.keys() {
                if self.status(*host).await.is_ok() {
                    return true;
                }
            }
        }
        false
    }

    /// Fails if a silent host may still be running: one of the `others` is in contact with it, there is no other
    /// host that could tell, or only TLS keeps the client from reaching it.
    async fn refuse_running(
        &self,
        silent: BTreeMap<NodeId, GroupError>,
        others: &[NodeId],
    ) -> Result<(), GroupError> {
        if let Some(error) = silent.values().find(|it| it.cause() == Cause::TlsRefusal) {
            return Err(error.clone());
        }
        for &other in others {
            let contacts = self.repeat(|| self.status(other)).await?.in_contact;
            if let Some((host, error)) = silent.iter().find(|(host, _)| contacts.contains(host)) {
                return Err(GroupError::unavailable(format!(
                    "host {host} may have further groups, and host {other} is still in contact with it: {error}"
                )));
            }
        }
        silent.into_values().next().filter(|_| others.is_empty()).map_or(Ok(()), Err)
    }

    async fn move_all(
        &self,
        mut groups: Vec<GroupId>,
        hosts: &[NodeId],
        plan: Plan,
        mut report: impl FnMut(&Result<(), GroupError>),
    ) -> Result<(), GroupError> {
        let plan = Mutex::new(plan);
        let errors = AtomicUsize::new(0);
        // Move the groups in random order. Otherwise each repeated drain would reach `ERRORS_MAX` with the
        // same failing groups, and would never try the others.
        let salt = self.runtime.random();
        groups.sort_by_cached_key(|id| hash([salt, id.0]));
        let begun = std::iter::from_fn(|| {
            groups.pop().filter(|_| errors.load(Ordering::Relaxed) < ERRORS_MAX)
        });
        let moves = stream::iter(begun).map(|id| self.move_away(id, hosts, &plan));
        let mut moves = moves.buffer_unordered(MOVING_MAX);
        let mut result = Ok(());
        while let Some(moved) = moves.next().await {
            report(&moved);
            if moved.is_err() {
                errors.fetch_add(1, Ordering::Relaxed);
            }
            result = result.and(moved);
        }
        result
    }

    /// Moves each of the group's voters that is on one of the drained `hosts` to a target of the `plan`.
    fn move_away<'a>(
        &'a self,
        id: GroupId,
        hosts: &'a [NodeId],
        plan: &'a Mutex<Plan>,
    ) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            // Each attempt plans anew, because another drain may have changed the voters meanwhile.
            let attempt = || async {
                let (leader, replicas, silent) = self.leader(id).await?;
                let voters = choose(&replicas[&leader], &replicas, hosts, &mut lock(plan).targets)?;
                self.reuse_drained(&replicas[&leader], &voters, plan).await?;
                let placed =
                    self.try_place(id, (leader, replicas, silent), &voters, Terms::AUTOMATIC).await;
                if placed.is_err() {
                    self.drop_drained_targets(&voters, plan).await;
                }
                placed
            };
            self.repeat(attempt).await
        })
    }

    /// Starts a replica on each of `voters` that is reusable, which ends its mark.
    async fn reuse_drained(
        &self,
        group: &GroupStatus,
        voters: &[NodeId],
        plan: &Mutex<Plan>,
    ) -> Result<(), GroupError> {
        for host in voters {
            let is_reusable = lock(plan).reusable.contains(host);
            if is_reusable && !group.configuration.is_voter(*host) {
                let terms = Terms { known_voter: group.known_voter(), ..Terms::default() };
                let join = Change::Join { machine: group.machine.clone(), origin: group.origin };
                self.change_on(terms, *host, group.id, join).await?;
                if lock(plan).reusable.remove(host) {
                    tracing::warn!(%host, "a drained host is used again; drain it once more before you empty it");
                }
            }
        }
        Ok(())
    }

    /// Removes those of `hosts` from the targets that another drain has marked since the search.
    async fn drop_drained_targets(&self, hosts: &[NodeId], plan: &Mutex<Plan>) {
        for host in hosts {
            if self.status(*host).await.is_ok_and(|it| it.details.is_drained) {
                lock(plan).targets.remove(host);
            }
        }
    }
}

/// Returns the voters of `leader`, sorted, with a target in the place of each drained host.
fn choose(
    leader: &GroupStatus,
    replicas: &Replicas,
    drained: &[NodeId],
    targets: &mut Targets,
) -> Result<Vec<NodeId>, GroupError> {
    let mut voters = ids(&leader.configuration);
    while let Some(at) = voters.iter().position(|voter| drained.contains(voter)) {
        // The first choice is a host that already has a replica of the group, which an interrupted call may
        // have started. After that, ready hosts come before unready ones, and then hosts with fewer replicas
        // before those with more. A drained host is the last resort.
        let stays = |voter: &&NodeId| targets.get(*voter).is_some_and(|it| !it.details.is_drained);
        let has_safe_majority = 2 * voters.iter().filter(stays).count() > voters.len();
        let has_replica = |it: &HostStatus| replicas.contains_key(&it.id);
        let free = targets.values_mut().filter(|it| {
            !voters.contains(&it.id)
                && it.takes_replicas()
                && (has_safe_majority || !it.details.is_drained)
                && it.machines.contains(&leader.machine)
                && (it.replicas < it.replicas_max || has_replica(it))
        });
        let best = free.min_by_key(|it| {
            (it.details.is_drained, !has_replica(it), it.waits_for.is_some(), it.replicas)
        });
        let target = best.ok_or_else(|| {
            GroupError::Refused(format!(
                "no other host works, and has the machine and the room for group {}; add a host, or name a \
                 drained one in `place` to use it again",
                leader.id
            ))
        })?;
        if !has_replica(target) {
            target.replicas += 1;
        }
        voters[at] = target.id;
    }
    voters.sort_unstable();
    Ok(voters)
}
