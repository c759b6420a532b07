//! Gives each group its own [checkers](crate::checkers), and reports the events of its replicas to them.
//!
//! The checkers were written for a cluster of single nodes, so they see each replica as a node with the id of
//! its host. But a host can delete its replica of a group and later get a new one. This must be reported to
//! the checkers as a lost disk. Otherwise the checkers would expect the entries of the old replica in the new
//! one, and report a false violation.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::channel::mpsc::UnboundedSender;
use raft_rsm::host::{GroupId, Probe};
use raft_rsm::raft_core::{Configuration, Member, Role};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::transport::Packet;
use raft_rsm::{Incarnation, LogIndex, NodeId, Status, StopReason, Storage};

use super::{BEATS, Counts, Setup, lock};
use crate::Timeline;
use crate::checkers::{RaftCheckers, SUSPECTED_CHANGE, View};
use crate::cluster::changes::Seen;
use crate::disk::Disk;
use crate::edited::Installation;
use crate::event::{Crash, Digest, Event, Listener, ParcelId};
use crate::executor::Executor;
use crate::expected_errors::{
    is_damage_of_rows, is_database_failure, is_database_full, is_planned_panic, is_refused_program,
    is_version_too_old,
};
use crate::network::describe;
use crate::observed::{AFTER_LONG_WORK, ObservedStorage, Observer, real_refusal};
use crate::recorder::{UNNOTICED, Violation};

/// The only group whose machine can change: see `story/rollout.rs`.
pub(super) const EDITED: GroupId = GroupId(900_000);

/// Calls its argument with the current status of one replica.
type ReadStatus = dyn Fn(&mut dyn FnMut(&Status)) + Send + Sync;
type Filter = Box<dyn FnMut(GroupId, &mut Packet) -> bool + Send>;

/// The checkers of all groups of a run, with the counts and the first violation.
pub(super) struct Watch {
    executor: Executor,
    traces: bool,
    timeline: Option<(GroupId, Timeline)>,
    /// The packets of the timeline's group that have not arrived.
    in_flight: Mutex<Vec<(ParcelId, Arc<Packet>)>>,
    /// The hosts on which the next command panics.
    pub(super) panicking: Mutex<BTreeSet<NodeId>>,
    /// Whether all replicas refuse their snapshots, as an injected fault.
    pub(super) refuses_snapshots: Arc<AtomicBool>,
    groups: Mutex<BTreeMap<GroupId, Group>>,
    /// The running replicas of each host, sorted by group. They are listed apart from `groups` because
    /// [`Watch::look`] visits all of them after nearly every step of their host.
    replicas: Mutex<BTreeMap<NodeId, Vec<Replica>>>,
    /// The hosts whose disks may return errors until their next start.
    pub(super) failing: Mutex<BTreeSet<NodeId>>,
    /// The hosts on which a replica has stopped because its database found the disk full during `restore`.
    /// The manual allows this stop, and the operator restarts these hosts.
    pub(super) stopped_restores: Mutex<BTreeSet<NodeId>>,
    /// The replicas whose rows have ever been damaged, and whether each may still stop for that reason.
    pub(super) damaged: Mutex<BTreeMap<(GroupId, NodeId), bool>>,
    /// The program of the group [`EDITED`] on each host.
    installations: Mutex<BTreeMap<NodeId, Installation>>,
    /// The commit index that each replica has found on its disk at its latest start.
    stored_commits: Mutex<BTreeMap<(GroupId, NodeId), LogIndex>>,
    /// Announces each replica that starts.
    pub(super) starts: Mutex<Option<UnboundedSender<(GroupId, NodeId)>>>,
    pub(super) filter: Mutex<Option<Filter>>,
    pub(super) counts: Mutex<Counts>,
    pub(super) violation: Mutex<Option<String>>,
}

struct Replica {
    group: GroupId,
    read_status: Arc<ReadStatus>,
    /// The status that was last reported.
    seen: Seen,
}

#[derive(Default)]
struct Group {
    view: View,
    checkers: RaftCheckers,
    /// For each host: the incarnation of the replica whose writes `view` has recorded.
    incarnations: BTreeMap<NodeId, Incarnation>,
    /// For each host with a running replica: access to its status.
    running: BTreeMap<NodeId, Arc<ReadStatus>>,
    /// The incarnations of all replicas that have ever started.
    started: BTreeSet<Incarnation>,
    /// Two configurations: that of the group's first leader, and that of the leader whose status has changed
    /// most recently.
    configurations: Option<(Configuration, Configuration)>,
    /// The founder whose host lost data before any other replica had started.
    lost_alone: Option<Incarnation>,
    totals: Totals,
}

#[derive(Copy, Clone, Default)]
pub(super) struct Totals {
    pub(super) starts: u64,
    pub(super) packets: u64,
    /// The number of packets with a Raft message. Other packets do not count, such as those in which a voter
    /// with a higher priority offers to lead.
    pub(super) messages: u64,
}

impl Group {
    /// Returns the hosts of the missing founders. A founder is missing if it has never started because the
    /// group's creation was interrupted, and if repeating `create` cannot start it either. `create` cannot
    /// start a founder if the group's voters have changed since the creation, or if the founder's host has
    /// had another replica of the group. Only a leader can replace such a voter.
    fn missing_founders(&self) -> Vec<NodeId> {
        let Some((first, latest)) = &self.configurations else { return Vec::new() };
        let has_moved = first.voters() != latest.voters();
        (latest.voters().iter().chain(latest.outgoing()))
            .filter(|it| it.incarnation.is_some_and(|it| !self.started.contains(&it)))
            .filter(|it| has_moved || self.incarnations.contains_key(&it.id))
            .map(|it| it.id)
            .collect()
    }
}

impl Watch {
    pub(super) fn new(executor: Executor, setup: &Setup) -> Watch {
        Watch {
            executor,
            traces: setup.traces,
            timeline: setup.timeline.clone(),
            in_flight: Mutex::default(),
            panicking: Mutex::default(),
            refuses_snapshots: Arc::default(),
            groups: Mutex::default(),
            replicas: Mutex::default(),
            failing: Mutex::default(),
            stopped_restores: Mutex::default(),
            damaged: Mutex::default(),
            installations: Mutex::default(),
            stored_commits: Mutex::default(),
            starts: Mutex::default(),
            filter: Mutex::default(),
            counts: Mutex::default(),
            violation: Mutex::default(),
        }
    }

    pub(super) fn installation(&self, host: NodeId) -> Installation {
        lock(&self.installations).entry(host).or_insert_with(|| Installation::of(host)).clone()
    }

    fn timeline_of(&self, id: GroupId) -> Option<&Timeline> {
        self.timeline.as_ref().filter(|(group, _)| *group == id).map(|(_, timeline)| timeline)
    }

    /// Adds an event to the timeline, without showing it to the checkers.
    fn draw(&self, event: impl FnOnce() -> Event) {
        if let Some((id, timeline)) = &self.timeline {
            self.with(*id, |group| timeline.record(self.executor.now(), &group.view, &event()));
        }
    }

    pub(super) fn fault(&self, kind: &'static str, host: NodeId) {
        self.draw(|| Event::Fault { kind, what: format!("host {host}") });
    }

    pub(super) fn healed(&self) {
        self.draw(|| Event::Healed);
    }

    pub(super) fn delivered(&self, id: GroupId, packet: &Packet) {
        if self.timeline_of(id).is_none() {
            return;
        }
        let mut in_flight = lock(&self.in_flight);
        if let Some(at) = in_flight.iter().rposition(|(_, sent)| **sent == *packet) {
            let (parcel, _) = in_flight.remove(at);
            drop(in_flight);
            self.draw(|| Event::Delivered { parcel, to: packet.to() });
        }
    }

    pub(super) fn end_timeline(&self, problem: &str) {
        if let Some((_, timeline)) = &self.timeline {
            let checker = "hosts".to_owned();
            let problem = problem.to_owned();
            timeline.violate(&Violation { checker, problem, at: self.executor.now() }, false);
        }
    }

    pub(super) fn violate(&self, problem: String) {
        lock(&self.violation).get_or_insert(problem);
    }

    pub(super) fn count(&self, kind: &'static str) {
        *lock(&self.counts).entry(kind).or_default() += 1;
    }

    pub(super) fn trace(&self, line: std::fmt::Arguments<'_>) {
        if self.traces {
            let _ = writeln!(std::io::stdout(), "{:.4} {line}", self.executor.now().as_secs_f64());
        }
    }

    fn with<T>(&self, id: GroupId, work: impl FnOnce(&mut Group) -> T) -> T {
        work(lock(&self.groups).entry(id).or_default())
    }

    fn with_replicas(&self, host: NodeId, work: impl FnOnce(&mut Vec<Replica>)) {
        work(lock(&self.replicas).entry(host).or_default());
    }

    fn check(&self, id: GroupId, group: &mut Group, event: &Event) {
        if self.traces
            && let Event::Sent { packet, .. } = event
        {
            self.trace(format_args!(
                "group {id}: {} to {}: {}",
                packet.from(),
                packet.to(),
                describe(packet)
            ));
        } else {
            self.trace(format_args!("group {id}: {event:?}"));
        }
        let now = self.executor.now();
        let timeline = self.timeline_of(id);
        timeline.iter().for_each(|timeline| timeline.record(now, &group.view, event));
        for checker in &mut group.checkers.0 {
            if let Err(problem) = checker.observe(now, &group.view, event) {
                if let Some(timeline) = timeline {
                    let checker = checker.name().to_owned();
                    timeline
                        .violate(&Violation { checker, problem: problem.clone(), at: now }, true);
                }
                self.violate(format!("group {id}: {}: {problem}", checker.name()));
            }
        }
        group.view.apply(event);
    }

    pub(super) fn sent(&self, id: GroupId, packet: &Packet) {
        if id != BEATS {
            self.with(id, |group| {
                group.totals.packets += 1;
                group.totals.messages += u64::from(matches!(packet, Packet::Raft(_)));
                let parcel = ParcelId(group.totals.packets);
                let packet = Arc::new(packet.clone());
                if self.timeline_of(id).is_some() {
                    lock(&self.in_flight).push((parcel, Arc::clone(&packet)));
                }
                self.check(id, group, &Event::Sent { parcel, packet, bytes: 0, digest: Digest(0) });
            });
        }
    }

    /// Reports the changes in the statuses of all replicas of a host. The checkers run while a status is
    /// locked, so a checker must not read a status itself.
    pub(super) fn look(&self, host: NodeId) {
        self.with_replicas(host, |replicas| replicas.iter_mut().for_each(|it| self.look_at(it)));
    }

    fn look_at_group(&self, id: GroupId, host: NodeId) {
        self.with_replicas(host, |replicas| {
            if let Ok(at) = replicas.binary_search_by_key(&id, |it| it.group) {
                self.look_at(&mut replicas[at]);
            }
        });
    }

    fn look_at(&self, replica: &mut Replica) {
        let Replica { group: id, read_status, seen } = replica;
        read_status(&mut |status| {
            assert_eq!(real_refusal(status), None, "group {id}");
            let now = Seen::of(status);
            if now == *seen {
                return;
            }
            let before = std::mem::replace(seen, now);
            self.with(*id, |group| self.report_changes(*id, group, before, status));
        });
    }

    fn report_changes(&self, id: GroupId, group: &mut Group, before: Seen, status: &Status) {
        let was_damaged = |host: &NodeId| lock(&self.damaged).contains_key(&(id, *host));
        before.changes(status, |event| {
            if let Event::Fault { kind: SUSPECTED_CHANGE, what } = &event
                && id != EDITED
                && !(status.outvoted.iter().all(was_damaged)
                    && status
                        .diverged
                        .is_none_or(|it| was_damaged(&status.id) || was_damaged(&it.peer)))
            {
                self.violate(format!("group {id}: {what}"));
            }
            if status.role == Role::Leader {
                let latest = || status.configuration.clone();
                group.configurations.get_or_insert_with(|| (latest(), latest())).1 = latest();
            }
            self.check(id, group, &event);
        });
    }

    pub(super) fn crashed(&self, node: NodeId, crash: Crash) {
        self.with_replicas(node, Vec::clear);
        for (id, group) in lock(&self.groups).iter_mut() {
            if group.running.remove(&node).is_some() {
                self.check(*id, group, &Event::Crashed { node, crash });
            }
        }
    }

    /// Tells the checkers that a host restarts from an old copy, so that they no longer expect the host to
    /// remember its writes and votes.
    pub(super) fn rolled_back(&self, node: NodeId) {
        for (id, group) in lock(&self.groups).iter_mut() {
            group.incarnations.remove(&node);
            self.check(*id, group, &Event::OldCopy { node, is_restored: true });
        }
    }

    pub(super) fn forget(&self, id: GroupId) {
        lock(&self.groups).remove(&id);
    }

    /// Returns the statuses of the running replicas of a group.
    pub(super) fn statuses(&self, id: GroupId) -> BTreeMap<NodeId, Status> {
        let mut all = BTreeMap::new();
        let mut add = |status: &Status| drop(all.insert(status.id, status.clone()));
        self.with(id, |group| group.running.values().for_each(|read| read(&mut add)));
        all
    }

    pub(super) fn missing_founders(&self, id: GroupId) -> Vec<NodeId> {
        self.with(id, |group| group.missing_founders())
    }

    pub(super) fn lost_data(&self, host: NodeId) {
        for group in lock(&self.groups).values_mut().filter(|it| it.started.len() == 1) {
            group.lost_alone = group.incarnations.get(&host).copied().or(group.lost_alone);
        }
    }

    /// Returns whether `member` has never started, or was lost before any other replica had started.
    pub(super) fn was_never_visible(&self, id: GroupId, member: &Member) -> bool {
        let Some(own) = member.incarnation else { return false };
        self.with(id, |group| !group.started.contains(&own) || group.lost_alone == Some(own))
    }

    /// Returns whether `host` is allowed to lose its data. The result is false while a group has a missing
    /// founder on another host, because that group would then lack two voters.
    pub(super) fn tolerates_loss_of(&self, host: NodeId) -> bool {
        lock(&self.groups).values().flat_map(Group::missing_founders).all(|it| it == host)
    }

    pub(super) fn stored_commit(&self, id: GroupId, host: NodeId) -> LogIndex {
        lock(&self.stored_commits).get(&(id, host)).copied().unwrap_or_default()
    }

    pub(super) fn totals(&self, id: GroupId) -> Totals {
        self.with(id, |group| group.totals)
    }

    /// Drops the handles of the replicas. They refer back to this `Watch`, so it would otherwise never be
    /// freed.
    pub(super) fn clear(&self) {
        lock(&self.replicas).clear();
        let dropped = (std::mem::take(&mut *lock(&self.groups)), lock(&self.filter).take());
        drop(dropped);
    }
}

/// Watches the replicas of one process.
#[derive(Clone)]
pub(super) struct HostProbe {
    pub(super) watch: Arc<Watch>,
    pub(super) host: NodeId,
    pub(super) disk: Disk,
    pub(super) backups: Arc<dyn FileSystem>,
}

impl HostProbe {
    /// Returns a function that tells whether the next command on this host must panic.
    pub(super) fn trap(&self) -> Arc<dyn Fn() -> bool + Send + Sync> {
        let watch = Arc::clone(&self.watch);
        let host = self.host;
        Arc::new(move || lock(&watch.panicking).remove(&host))
    }

    pub(super) fn observer(&self, id: GroupId) -> Observer {
        let watch = Arc::clone(&self.watch);
        let host = self.host;
        let look = Arc::new(move || watch.look_at_group(id, host));
        let listener = Arc::new(ReplicaListener(self.clone(), id));
        Observer::new(host, self.watch.executor.clone(), listener, look, Arc::default())
    }
}

impl Probe for HostProbe {
    fn storage(
        &self,
        id: GroupId,
        incarnation: Incarnation,
        storage: Arc<dyn Storage>,
    ) -> Arc<dyn Storage> {
        let is_new = self.watch.with(id, |group| {
            group.totals.starts += 1;
            let is_new = group.incarnations.get(&self.host) != Some(&incarnation);
            group.started.insert(incarnation);
            if is_new {
                self.watch.check(id, group, &Event::Wiped { node: self.host });
            }
            is_new
        });
        Arc::new(ObservedStorage::new(storage, self.observer(id)).with_unknown_log(is_new))
    }

    fn started(&self, id: GroupId, status: Box<ReadStatus>) {
        let status: Arc<ReadStatus> = Arc::from(status);
        let replica =
            Replica { group: id, read_status: Arc::clone(&status), seen: Seen::default() };
        self.watch.with_replicas(self.host, |replicas| {
            match replicas.binary_search_by_key(&id, |it| it.group) {
                Ok(at) => replicas[at] = replica,
                Err(at) => replicas.insert(at, replica),
            }
        });
        self.watch.with(id, |group| {
            status(&mut |it| _ = group.incarnations.insert(self.host, it.incarnation));
            group.running.insert(self.host, status)
        });
    }

    fn stopped(&self, id: GroupId, reason: &StopReason) {
        let watch = &self.watch;
        let node = self.host;
        let text = reason.to_string();
        let was_asked = *reason == StopReason::Shutdown;
        let is_of_disk = matches!(reason, StopReason::Storage { .. }) || is_database_failure(&text);
        let restores = |it: &Status| it.snapshot.is_some_and(|last| it.applied < last.index);
        let lacks_room =
            is_database_full(&text) && watch.statuses(id).get(&node).is_some_and(restores);
        lock(&watch.stopped_restores).extend(lacks_room.then_some(node));
        let is_refused =
            id == EDITED && is_refused_program(&text) && watch.installation(node).lock().is_wrong;
        if is_refused {
            watch.count("refused replays");
        }
        let is_damaged =
            lock(&watch.damaged).get(&(id, node)) == Some(&true) && is_damage_of_rows(&text);
        if is_damaged {
            watch.count("stops for damaged rows");
        }
        let is_expected = was_asked
            || is_damaged
            || is_refused
            || lacks_room
            || (is_of_disk && lock(&watch.failing).contains(&node))
            || is_version_too_old(&text, 1)
            || is_planned_panic(&text);
        if !is_expected {
            watch.violate(format!("group {id} has stopped on host {node}: {text}"));
        }
        watch.with_replicas(node, |replicas| replicas.retain(|it| it.group != id));
        watch.with(id, |group| {
            watch.check(id, group, &Event::Stopped { node, reason: reason.clone(), was_asked });
            group.running.remove(&node)
        });
    }

    fn backups(&self) -> Arc<dyn FileSystem> {
        Arc::clone(&self.backups)
    }
}

struct ReplicaListener(HostProbe, GroupId);

impl Listener for ReplicaListener {
    fn event(&self, _: Duration, event: Event) {
        let ReplicaListener(HostProbe { watch, disk, .. }, id) = self;
        if let Event::SnapshotStored { last, .. } = event {
            let path =
                format!("/groups/{id}/snapshots/{:020}-{:020}.snapshot", last.index.0, last.term.0);
            let is_file = disk.read_file(path.as_ref()).is_some();
            watch.count(if is_file { "snapshots in files" } else { "snapshots in the log" });
        } else if let Event::Started { node, hard_state, last, .. } = event {
            lock(&watch.stored_commits).insert((*id, node), hard_state.commit.min(last.index));
            lock(&watch.starts).iter().for_each(|starts| _ = starts.unbounded_send((*id, node)));
        } else if let Event::Fault { kind: AFTER_LONG_WORK, .. } = event {
            watch.count(AFTER_LONG_WORK);
        } else if let Event::Fault { kind: UNNOTICED, what } = &event {
            watch.violate(format!("group {id}: {what}"));
        } else if let Event::StateSaving { .. } = event {
            watch.count("commits of databases");
        } else if matches!(event, Event::Repairing { lost, .. } if lost.index.0 > 0) {
            watch.count("starts under repair");
        }
        watch.with(*id, |group| watch.check(*id, group, &event));
    }
}
