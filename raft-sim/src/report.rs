//! A [`Report`] tells what happened in a run, with the [`Counts`] of its events.

mod overlaps;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::Consistency;
use raft_rsm::raft_core::{NodeId, Role, Term};
use raft_rsm::transport::Packet;
use serde::Serialize;

use self::overlaps::Overlaps;
use crate::checkers::View;
use crate::checkers::linearizability::Undecided;
use crate::disk::DiskCounters;
use crate::event::{
    CallId, CallOutcome, Crash, Event, Operation, OperationOutcome, RequestKind, TransferReason,
};
use crate::network::NetworkCounters;

/// These kinds of [`Event::Fault`] report normal work, so they are counted in [`Counts::workload`] instead of
/// `Counts::faults`.
pub(crate) const HAND_OVER: &str = "hand-over by priority";
pub(crate) const WITNESS_HAND_OVER: &str = "hand-over by a witness";
pub(crate) const LEADER_WORK: &str = "work of a leader";

/// The keys in [`Counts::workload`] that count early applies, in which a node applies an entry before the
/// entry is on its own disk.
const EARLY_APPLIES: &str = "entries applied early";
const EARLY_CRASHES: &str = "crashes after an early apply";

/// Counts of what happened in one run, or in many.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// How many times a node became leader.
    pub elections_won: u64,
    /// How many times a node became candidate.
    pub candidacies: u64,
    /// Starts of nodes, including the first ones.
    pub starts: u64,
    /// Processes killed.
    pub kills: u64,
    /// Machines that lost power.
    pub power_losses: u64,
    /// Nodes that could not start, or that stopped by themselves, for example because their disk
    /// failed.
    pub stops: u64,
    /// Nodes that were shut down.
    pub shutdowns: u64,
    /// How many times a node was paused.
    pub pauses: u64,
    /// Writes of the nodes to their storage.
    pub writes: u64,
    /// Writes to the storage that failed.
    pub writes_failed: u64,
    /// Commands that the state machines applied. A command counts once for each node.
    pub applied: u64,
    /// Snapshots that were stored, whether the node took them itself or received them.
    pub snapshots_stored: u64,
    /// Snapshots from a leader that replaced a follower's log.
    pub snapshots_installed: u64,
    /// How many times a state machine was restored, at a start or from a leader's snapshot.
    pub restores: u64,
    /// Operations that clients began.
    pub operations: u64,
    /// Requests that were answered. A request that is sent again counts again.
    pub calls_answered: u64,
    /// Requests that definitely had no effect.
    pub calls_refused: u64,
    /// Requests whose outcome is unknown to the client.
    pub calls_maybe: u64,
    /// Answered queries, by consistency and by the node that answered: a leader or another node.
    pub reads: BTreeMap<String, u64>,
    /// Outcomes of membership changes.
    pub membership: MembershipCounts,
    /// Outcomes of leadership transfers.
    pub transfers: TransferCounts,
    /// Faults that took effect, by kind.
    pub faults: BTreeMap<String, u64>,
    /// The workload's counters, by name: see [`Workload::counts`](crate::Workload::counts). The map also has
    /// counters of the simulator itself. These count the overlapping read rounds, the hand-overs by priority,
    /// the starts of a leader's work, the commands that nodes applied in their own tasks, the entries that a
    /// leader applied before they were on its disk, and the crashes of nodes that had applied such entries.
    pub workload: BTreeMap<String, u64>,
    /// Counters of the network, for all nodes together.
    pub network: NetworkCounters,
    /// Counters of the disks, for all nodes together.
    pub disks: DiskCounters,
}

/// Counts the membership changes by outcome, and the nodes that lost their disks.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MembershipCounts {
    /// Requested changes that were completed.
    pub done: u64,
    /// Requested changes that were refused.
    pub refused: u64,
    /// Requested changes that were begun, but not completed as far as the operator knows.
    pub failed: u64,
    /// How many times a leader entered a joint configuration.
    pub joint_entered: u64,
    /// How many times a leader left a joint configuration.
    pub joint_left: u64,
    /// Joint configurations that one leader entered and another leader left. The same node in a
    /// later term counts as another leader.
    pub joint_left_by_another: u64,
    /// Nodes that lost their disks.
    pub wiped: u64,
    /// Wiped nodes that regained their earlier role.
    pub readmitted: u64,
}

/// Outcomes of leadership transfers.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TransferCounts {
    /// Requested transfers that were completed.
    pub done: u64,
    /// Requested transfers that were refused.
    pub refused: u64,
    /// Requested transfers that were not completed in time.
    pub failed: u64,
    /// Transfers that a leader began by itself because its disk was slow or stuck.
    pub by_sick_disks: u64,
}

/// Facts from earlier events that are needed to count later ones.
#[derive(Debug, Default)]
pub(crate) struct Counting {
    /// The queries that are not answered yet: the node that was asked, and the consistency.
    queries: BTreeMap<CallId, (NodeId, Consistency)>,
    /// The term in which each leader entered its joint configuration.
    entered_in: BTreeMap<NodeId, Term>,
    overlaps: Overlaps,
}

impl Counting {
    /// Counts the events whose meaning depends on earlier events. `before` is the state of the
    /// cluster before the event.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only a few kinds of events matter here")]
    pub(crate) fn count(
        &mut self,
        counts: &mut Counts,
        now: Duration,
        before: &View,
        event: &Event,
    ) {
        match event {
            Event::Sent { packet, .. } => {
                if let Packet::Raft(envelope) = &**packet
                    && self.overlaps.starts_one(now, envelope)
                {
                    *counts.workload.entry(overlaps::KEY.to_owned()).or_default() += 1;
                }
            }
            Event::Asked { call, to, kind: RequestKind::Query(consistency), .. } => {
                self.queries.insert(*call, (*to, *consistency));
            }
            Event::CallEnded { call, outcome } => {
                let Some((to, consistency)) = self.queries.remove(call) else { return };
                if *outcome == CallOutcome::Answered {
                    let leads = before.node(to).is_some_and(|node| node.role == Role::Leader);
                    let by = if leads { "a leader" } else { "another node" };
                    let kind = format!("{consistency:?} by {by}").to_lowercase();
                    *counts.reads.entry(kind).or_default() += 1;
                }
            }
            Event::Configured { node, configuration, leads: Some(term), .. } => {
                let was_joint =
                    before.node(*node).is_some_and(|node| node.configuration.is_joint());
                let membership = &mut counts.membership;
                match (was_joint, configuration.is_joint()) {
                    (false, true) => {
                        membership.joint_entered += 1;
                        self.entered_in.insert(*node, *term);
                    }
                    (true, false) => {
                        membership.joint_left += 1;
                        let entered = self.entered_in.remove(node);
                        membership.joint_left_by_another += u64::from(entered != Some(*term));
                    }
                    (true, true) | (false, false) => {}
                }
            }
            Event::Progress { node, applied, .. } => {
                let Some(node) = before.node(*node) else { return };
                let known = node.applied.max(node.stored.durable.log.end());
                if *applied > known {
                    *counts.workload.entry(EARLY_APPLIES.to_owned()).or_default() +=
                        applied.0 - known.0;
                }
            }
            Event::Crashed { node, .. } => {
                let node = before.node(*node).filter(|node| node.is_running);
                if node.is_some_and(|node| node.applied > node.stored.durable.log.end()) {
                    *counts.workload.entry(EARLY_CRASHES.to_owned()).or_default() += 1;
                }
            }
            _ => {}
        }
    }
}

impl Counts {
    pub(crate) fn count(&mut self, event: &Event) {
        match event {
            Event::Started { .. } => self.starts += 1,
            Event::NotStarted { .. } => self.stops += 1,
            Event::Stopped { was_asked, .. } => {
                self.stops += u64::from(!was_asked);
                self.shutdowns += u64::from(*was_asked);
            }
            Event::Crashed { crash: Crash::Killed, .. } => self.kills += 1,
            Event::Crashed { crash: Crash::PowerLost, .. } => self.power_losses += 1,
            Event::Paused { .. } => self.pauses += 1,
            Event::Role { role: Role::Leader, changed: true, .. } => self.elections_won += 1,
            Event::Role { role: Role::Candidate, changed: true, .. } => self.candidacies += 1,
            Event::WriteBegan { reset, .. } => {
                self.writes += 1;
                self.snapshots_installed += u64::from(reset.is_some());
            }
            Event::WriteEnded { error: Some(_), .. } => self.writes_failed += 1,
            Event::Applied { .. } => self.applied += 1,
            Event::Restored { .. } => self.restores += 1,
            Event::SnapshotStored { .. } => self.snapshots_stored += 1,
            Event::CallEnded { outcome, .. } => match outcome {
                CallOutcome::Answered => self.calls_answered += 1,
                CallOutcome::Refused => self.calls_refused += 1,
                CallOutcome::Maybe => self.calls_maybe += 1,
            },
            Event::OperationBegan { .. } => self.operations += 1,
            Event::Fault { kind, .. }
                if [HAND_OVER, WITNESS_HAND_OVER, LEADER_WORK].contains(kind) =>
            {
                *self.workload.entry((*kind).to_owned()).or_default() += 1;
            }
            Event::Fault { kind, .. } => *self.faults.entry((*kind).to_owned()).or_default() += 1,
            Event::Wiped { .. } => self.membership.wiped += 1,
            Event::Readmitted { .. } => self.membership.readmitted += 1,
            Event::HandingOver { why: TransferReason::SickDisk, .. } => {
                self.transfers.by_sick_disks += 1
            }
            Event::Operated { operation, outcome, .. } => {
                let membership = &mut self.membership;
                let transfers = &mut self.transfers;
                let count = match (operation, outcome) {
                    (Operation::Membership, OperationOutcome::Done) => &mut membership.done,
                    (Operation::Membership, OperationOutcome::Refused) => &mut membership.refused,
                    (Operation::Membership, OperationOutcome::Failed) => &mut membership.failed,
                    (Operation::Transfer, OperationOutcome::Done) => &mut transfers.done,
                    (Operation::Transfer, OperationOutcome::Refused) => &mut transfers.refused,
                    (Operation::Transfer, OperationOutcome::Failed) => &mut transfers.failed,
                };
                *count += 1;
            }
            Event::HandingOver { why: TransferReason::Asked, .. }
            | Event::Configured { .. }
            | Event::Repairing { .. }
            | Event::StateSaving { .. }
            | Event::OldCopy { .. }
            | Event::Resumed { .. }
            | Event::Role { .. }
            | Event::Progress { .. }
            | Event::Sent { .. }
            | Event::Lost { .. }
            | Event::WriteEnded { .. }
            | Event::Delivered { .. }
            | Event::Asked { .. }
            | Event::RequestArrived { .. }
            | Event::OperationEnded { .. }
            | Event::FaultEnded { .. }
            | Event::Healed => {}
        }
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counts) {
        self.elections_won += other.elections_won;
        self.candidacies += other.candidacies;
        self.starts += other.starts;
        self.kills += other.kills;
        self.power_losses += other.power_losses;
        self.stops += other.stops;
        self.shutdowns += other.shutdowns;
        self.pauses += other.pauses;
        self.writes += other.writes;
        self.writes_failed += other.writes_failed;
        self.applied += other.applied;
        self.snapshots_stored += other.snapshots_stored;
        self.snapshots_installed += other.snapshots_installed;
        self.restores += other.restores;
        self.operations += other.operations;
        self.calls_answered += other.calls_answered;
        self.calls_refused += other.calls_refused;
        self.calls_maybe += other.calls_maybe;
        for (kind, count) in &other.reads {
            *self.reads.entry(kind.clone()).or_default() += count;
        }
        for (kind, count) in &other.workload {
            *self.workload.entry(kind.clone()).or_default() += count;
        }
        self.membership.add(other.membership);
        self.transfers.add(other.transfers);
        self.network += other.network;
        self.disks.add(&other.disks);
        for (kind, count) in &other.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
    }
}

impl MembershipCounts {
    fn add(&mut self, other: MembershipCounts) {
        self.done += other.done;
        self.refused += other.refused;
        self.failed += other.failed;
        self.joint_entered += other.joint_entered;
        self.joint_left += other.joint_left;
        self.joint_left_by_another += other.joint_left_by_another;
        self.wiped += other.wiped;
        self.readmitted += other.readmitted;
    }
}

impl TransferCounts {
    fn add(&mut self, other: TransferCounts) {
        self.done += other.done;
        self.refused += other.refused;
        self.failed += other.failed;
        self.by_sick_disks += other.by_sick_disks;
    }
}

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The number of members at the start.
    pub nodes: usize,
    /// The digest of all events. The same seed always gives the same digest.
    pub digest: String,
    /// The length of the run, in virtual time.
    pub virtual_time: Duration,
    /// The number of steps of the executor.
    pub steps: u64,
    /// The number of events.
    pub events: u64,
    /// Counts of what happened.
    pub counts: Counts,
    /// Set if the linearizability checker gave up before it found an order of the operations that explains
    /// the answers. The run then counts as passed, although it might have a violation.
    pub undecided: Option<Undecided>,
}

impl Report {
    /// The report of a run that ended with a panic.
    pub(crate) fn empty(seed: u64, nodes: usize) -> Report {
        Report {
            seed,
            nodes,
            digest: String::new(),
            virtual_time: Duration::ZERO,
            steps: 0,
            events: 0,
            counts: Counts::default(),
            undecided: None,
        }
    }
}
