//! Judges the health of one replica. Readiness probes, operator commands and dashboards all use these rules,
//! so that they agree.

use std::fmt;

use crate::Status;

/// A reason why a replica needs attention. Its `Display` text is a phrase without a subject, such as "knows
/// no leader", to be printed after the name of the replica.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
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
}

impl Trouble {
    /// Returns the troubles in a status. Those that prevent service come first.
    pub fn all(status: &Status) -> impl Iterator<Item = Trouble> + use<> {
        let lacks_entries = status.durable < status.commit;
        let differs = status.diverged.is_some() || !status.outvoted.is_empty();
        let all = [
            (!status.running).then_some(Trouble::Stopped),
            status.is_removed().then_some(Trouble::Removed),
            status.outvoted.contains(&status.id).then_some(Trouble::Outvoted),
            status.waits_for.as_ref().map(|_| Trouble::Waits),
            status.lost.map(|_| Trouble::Repairing),
            (status.disk_full && lacks_entries).then_some(Trouble::CannotStore),
            status.machine_hangs.then_some(Trouble::MachineHangs),
            status.leader.is_none().then_some(Trouble::NoLeader),
            differs.then_some(Trouble::Diverged),
            (status.disk_full && !lacks_entries).then_some(Trouble::DiskFull),
            status.snapshot_refusal.as_ref().map(|_| Trouble::RefusesSnapshots),
            status
                .migration_trial
                .as_ref()
                .and_then(|it| it.failure.as_ref())
                .map(|_| Trouble::MigrationFails),
        ];
        all.into_iter().flatten()
    }

    /// Returns the code with which a readiness probe fails, or `None` if the replica can serve requests
    /// despite this trouble.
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
            | Trouble::MigrationFails => None,
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Trouble::Stopped => "is stopping",
            Trouble::Removed => "was removed from the members",
            Trouble::Outvoted => {
                "was outvoted, and stays out until its state agrees with that of the majority"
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
        })
    }
}
