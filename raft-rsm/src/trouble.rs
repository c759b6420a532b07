//! Judges the health of one replica. Readiness probes, operator commands and dashboards all use these rules,
//! so that they agree.

use std::fmt;

use crate::{Impairment, Status};

/// A reason why a replica needs attention: see [`Status::troubles`]. Its `Display` text is a phrase without a subject,
/// such as "knows no leader", to be printed after the name of the replica.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "health", alias = "readiness")]
pub enum Trouble {
    /// The replica is stopping, or has stopped.
    Stopped,
    /// See [`Status::is_removed`].
    Removed,
    /// See [`Status::waits_for`].
    Waits,
    /// See [`Status::lost`].
    Repairing,
    /// The replica's disk is full, and the replica has not stored all entries that it knows to be committed.
    CannotStore,
    /// See [`Status::machine_hangs`].
    MachineHangs,
    /// The replica knows no leader.
    NoLeader,
    /// See [`Status::diverged`].
    Diverged,
    /// The replica's disk is full, but the replica has stored all entries that it knows to be committed.
    DiskFull,
    /// See [`Status::snapshot_refusal`].
    RefusesSnapshots,
    /// See [`Status::migration_trial`].
    MigrationFails,
    /// The replica lists itself in [`Status::outvoted`].
    Outvoted,
    /// See [`Impairment::Restoring`].
    Restoring,
    /// See [`Impairment::RefusesClients`].
    RefusesClients,
    /// See [`Impairment::Lagging`].
    Lagging,
    /// See [`Status::overload`].
    Overloaded,
    /// See [`Refused::snapshots_too_long`](crate::Refused::snapshots_too_long).
    SnapshotTooLong,
}

impl Status {
    /// Returns the reasons why this node needs attention. A healthy node has none, and those that
    /// [prevent service](Trouble::prevents_service) come first.
    ///
    /// The result describes only this node, and not the other members. A healthy [witness](Status::is_witness) has no
    /// trouble either, although it serves no requests. The [guide](crate::guide::embedding#run-under-a-supervisor)
    /// shows a readiness probe.
    pub fn troubles(&self) -> impl Iterator<Item = Trouble> + use<> {
        let is_impaired = |impairment| self.impaired.contains(&(self.id, impairment));
        let lacks_entries = self.durable < self.commit;
        let differs = self.diverged.is_some() || !self.outvoted.is_empty();
        let all = [
            (!self.running).then_some(Trouble::Stopped),
            self.is_removed().then_some(Trouble::Removed),
            self.outvoted.contains(&self.id).then_some(Trouble::Outvoted),
            self.waits_for.as_ref().map(|_| Trouble::Waits),
            self.lost.map(|_| Trouble::Repairing),
            (self.disk_full && lacks_entries).then_some(Trouble::CannotStore),
            self.machine_hangs.then_some(Trouble::MachineHangs),
            self.leader.is_none().then_some(Trouble::NoLeader),
            differs.then_some(Trouble::Diverged),
            (self.disk_full && !lacks_entries).then_some(Trouble::DiskFull),
            self.snapshot_refusal.as_ref().map(|_| Trouble::RefusesSnapshots),
            self.migration_trial
                .as_ref()
                .and_then(|it| it.failure.as_ref())
                .map(|_| Trouble::MigrationFails),
            is_impaired(Impairment::Restoring).then_some(Trouble::Restoring),
            is_impaired(Impairment::RefusesClients).then_some(Trouble::RefusesClients),
            is_impaired(Impairment::Lagging).then_some(Trouble::Lagging),
            self.overload.as_ref().map(|_| Trouble::Overloaded),
            (self.refused.snapshots_too_long > 0).then_some(Trouble::SnapshotTooLong),
        ];
        all.into_iter().flatten()
    }
}

impl Trouble {
    /// Returns whether requests should go to another node while this trouble lasts. A restart seldom helps, because
    /// the node may only be waiting for the others.
    ///
    /// The result is `false` if requests only wait, or if the other nodes are likely to have the same trouble. For
    /// example, an overload must not take all nodes out of service.
    #[must_use]
    pub fn prevents_service(self) -> bool {
        self.unready_code().is_some()
    }

    /// Returns the error code with which the probe `/readyz` of `raft-service` fails, or `None` if this trouble does
    /// not prevent service. The codes never change, and several troubles may share one.
    #[must_use]
    pub fn unready_code(self) -> Option<&'static str> {
        match self {
            Trouble::Stopped => Some("stopped"),
            Trouble::Removed => Some("removed"),
            Trouble::Outvoted => Some("outvoted"),
            Trouble::Waits => Some("waiting"),
            Trouble::Repairing => Some("repairing"),
            Trouble::CannotStore => Some("disk-full"),
            Trouble::MachineHangs => Some("does-not-apply"),
            Trouble::NoLeader => Some("no-leader"),
            Trouble::Diverged
            | Trouble::DiskFull
            | Trouble::RefusesSnapshots
            | Trouble::MigrationFails
            | Trouble::Restoring
            | Trouble::RefusesClients
            | Trouble::Lagging
            | Trouble::Overloaded
            | Trouble::SnapshotTooLong => None,
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Trouble::Stopped => "is stopping",
            Trouble::Removed => "was removed from the members",
            Trouble::Outvoted => {
                "is outvoted, and answers nothing until its results agree with those of the majority"
            }
            Trouble::Waits => "waits before it takes part",
            Trouble::Repairing => "has lost entries, and waits for a leader to replace them",
            Trouble::CannotStore => {
                "has a full disk, and no room for committed entries; free some space"
            }
            Trouble::MachineHangs => {
                "has a state machine that hangs in a command; wait if you expect such a long command, or else \
                 see its log, and restart the process"
            }
            Trouble::NoLeader => "knows no leader",
            Trouble::Diverged => {
                "has a state that differs from that of another replica; see its log"
            }
            Trouble::DiskFull => "has a full disk; free some space",
            Trouble::RefusesSnapshots => "refuses its snapshots, so its log keeps growing",
            Trouble::MigrationFails => "holds a new version back, because its trial has failed",
            Trouble::Restoring => return Impairment::Restoring.fmt(f),
            Trouble::RefusesClients => return Impairment::RefusesClients.fmt(f),
            Trouble::Lagging => return Impairment::Lagging.fmt(f),
            Trouble::Overloaded => "is overloaded",
            Trouble::SnapshotTooLong => "has refused a snapshot as too long",
        })
    }
}
