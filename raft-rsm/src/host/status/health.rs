//! Evaluates the health of one replica on a host: whether it needs a warning, whether it keeps the host from
//! being ready, and whether the healing task should examine its group.
//!
//! A single node can test its health with a query. A host cannot send a query to each of its replicas at each
//! health check, because that would wake them all. So this file relies on the replica's status, on the
//! problems that the status shows ([`Trouble`]), and on whether replicas on other hosts need this replica's
//! vote ([`Need`]).

use std::fmt;

use raft_core::NodeId;

use super::details::Concern;
use crate::host::groups::replica::Need;
use crate::{Impairment, Overload, Status, Trouble};

#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The kind of the replica's [problem](crate::host::GroupStatus::problem).
    pub(crate) problem: Option<Concern>,
    pub(crate) warning: Option<Warning>,
    /// Whether the replica keeps its host from being ready. This is the case if the replica is unhealthy or
    /// has not caught up, while replicas on other hosts may need its vote. Its group might then lose its
    /// majority if an operator stopped another host.
    pub(crate) delays_readiness: bool,
    /// Whether the healing task should examine the group. This is set if the replica is not a healthy voter,
    /// because the cause may be that the group has removed the replica.
    pub(crate) is_suspect: bool,
}

/// The value of [`crate::host::GroupStatus::warning`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Warning {
    Trouble(Trouble),
    NoVoter,
    /// The replica has been no voter for a long time, and the host is not healing it.
    LeftOver,
    /// The replica runs, but a part of its stored data is damaged, and no other voter can replace it.
    Damaged,
    /// The given host has another group with this id.
    SameId(NodeId),
    /// The given host has a tombstone for this id, which may belong to another group.
    Tombstone(NodeId),
    /// The replica lacks entries that its group has committed, or has not applied them.
    Behind,
    /// See [`Impairment::Restoring`].
    Restoring,
    /// The host has just started, and has not yet learned from the other hosts whether the replica is behind.
    Uncompared,
    /// The replica is the leader, and the voter on the given host does not answer or is still catching up,
    /// although that host is in contact.
    VoterLags(NodeId),
    /// The follower on the given host is behind, and is making no progress.
    FollowerStalls(NodeId),
    /// The replica is a sole voter, and the given host leads the same group with other voters.
    OtherLeader(NodeId),
    /// See [`Status::overload`].
    Overloaded,
}

impl Health {
    pub(crate) fn concern(&self) -> Option<Concern> {
        self.problem.or(self.warning.map(Warning::concern))
    }

    /// Returns the health of a replica that has not started, or has stopped.
    pub(crate) fn of_stopped(need: Need, concern: Concern) -> Health {
        let delays_readiness = need != Need::None;
        Health { problem: Some(concern), warning: None, delays_readiness, is_suspect: true }
    }

    /// Returns the health of a replica that has started. `runs(host)` tells whether `host` is in contact with
    /// this host.
    pub(crate) fn of(status: &Status, need: Need, runs: impl Fn(NodeId) -> bool) -> Health {
        let mut health = Health { is_suspect: !is_voter(status), ..Health::default() };
        let mut own_trouble = None;
        let mut mild_trouble = None;
        let mut is_unfit = is_behind(status, need);
        for trouble in status.troubles() {
            let is_unready = trouble.prevents_service();
            health.is_suspect |= is_unready;
            // `NoLeader` and `MachineHangs` do not make the host unready, because in both cases the replica
            // still votes and stores entries. A missing leader is no fault of this host. A command that hangs
            // here may hang on all of the group's hosts, which would then all become unready although their
            // other groups are healthy.
            is_unfit |= is_unready && !matches!(trouble, Trouble::NoLeader | Trouble::MachineHangs);
            match trouble {
                Trouble::Stopped | Trouble::Waits => health.problem = Some(Concern::Waiting),
                // These get their warnings below.
                Trouble::Removed | Trouble::NoLeader | Trouble::Restoring | Trouble::Overloaded => {
                }
                // A host reports its certificate once, and the leader reports a follower that does not catch up.
                Trouble::RefusesClients | Trouble::Lagging | Trouble::SnapshotTooLong => {}
                // This warning does not fail `hosts --check`, so it must hide no other one.
                Trouble::MigrationFails => mild_trouble = Some(trouble),
                Trouble::Repairing
                | Trouble::CannotStore
                | Trouble::MachineHangs
                | Trouble::Diverged
                | Trouble::Outvoted
                | Trouble::RefusesSnapshots
                | Trouble::DiskFull => own_trouble = own_trouble.or(Some(trouble)),
            }
        }
        health.delays_readiness = is_unfit && need != Need::None;
        let warning = own_trouble.map(Warning::Trouble).or_else(|| of_group(status, need, runs));
        let warning = warning.or(mild_trouble.map(Warning::Trouble));
        let warning = warning.or(status.overload.is_some().then_some(Warning::Overloaded));
        Health { warning: warning.filter(|_| status.running), ..health }
    }
}

pub(crate) fn is_voter(status: &Status) -> bool {
    status.configuration.is_voter_as(status.id, status.incarnation)
}

/// Returns whether the replica has yet to catch up to its goal, the index in `Need::UpTo`. It has caught up
/// once it has stored all entries up to the goal, and has applied those of them that it knows to be
/// committed. Its commit index need not reach the goal, because a leader on a busy host delays its commit
/// notices.
fn is_behind(status: &Status, need: Need) -> bool {
    let Need::UpTo(goal) = need else { return false };
    let applies = status.applied < goal.min(status.commit) && !status.machine_hangs;
    status.durable < goal || applies
}

/// Returns a warning about the replica's membership, its leader, or replication within its group, if one
/// applies.
fn of_group(status: &Status, need: Need, runs: impl Fn(NodeId) -> bool) -> Option<Warning> {
    let members = &status.configuration;
    let lags_itself = status.catching_up.iter().any(|it| it.id == status.id);
    let tries_migration = status.migration_trial.as_ref().is_some_and(|it| it.failure.is_none());
    let stalled = status.catching_up.iter().find(|it| it.stalled.is_some());
    let lagging = status.catching_up.iter().map(|it| it.id).chain(status.silent.iter().copied());
    // Do not warn about a voter whose host is down. `HostStatus::without_contact` reports that host once,
    // which is clearer than a warning for each of its groups.
    let mut lagging = lagging.filter(|host| members.is_voter(*host) && runs(*host));
    if !is_voter(status) {
        Some(Warning::NoVoter)
    } else if status.leader.is_none() {
        Some(Warning::Trouble(Trouble::NoLeader))
    } else if is_behind(status, need) || lags_itself {
        Some(Warning::Behind)
    } else if tries_migration || status.impaired.contains(&(status.id, Impairment::Restoring)) {
        Some(Warning::Restoring)
    } else if need == Need::Unknown && members.voters().len() > 1 {
        Some(Warning::Uncompared)
    } else {
        let stalls = stalled.map(|it| Warning::FollowerStalls(it.id));
        stalls.or_else(|| lagging.next().map(Warning::VoterLags))
    }
}

impl Warning {
    fn concern(self) -> Concern {
        match self {
            Warning::Trouble(Trouble::Stopped | Trouble::Waits) => Concern::Waiting,
            Warning::Trouble(Trouble::Repairing) => Concern::Repairing,
            Warning::Trouble(Trouble::CannotStore | Trouble::DiskFull) => Concern::DiskFull,
            Warning::Trouble(Trouble::MachineHangs) => Concern::MachineHangs,
            Warning::Trouble(Trouble::NoLeader) => Concern::NoLeader,
            Warning::Trouble(Trouble::Diverged | Trouble::Outvoted) => Concern::Diverged,
            Warning::Trouble(Trouble::RefusesSnapshots) => Concern::RefusesSnapshots,
            Warning::Trouble(Trouble::MigrationFails) => Concern::MigrationFails,
            Warning::Trouble(Trouble::Removed) | Warning::NoVoter => Concern::NoVoter,
            Warning::Trouble(Trouble::Restoring | Trouble::Lagging) => Concern::Behind,
            Warning::Trouble(Trouble::RefusesClients | Trouble::SnapshotTooLong) => Concern::Other,
            Warning::LeftOver => Concern::LeftOver,
            Warning::Damaged => Concern::Damaged,
            Warning::SameId(_) | Warning::Tombstone(_) => Concern::SameId,
            Warning::Behind | Warning::Restoring | Warning::Uncompared | Warning::VoterLags(_) => {
                Concern::Behind
            }
            Warning::FollowerStalls(_) => Concern::Stalled,
            Warning::OtherLeader(_) => Concern::OtherLeader,
            Warning::Trouble(Trouble::Overloaded) | Warning::Overloaded => Concern::Overloaded,
        }
    }

    /// Returns the warning's text, with the details that only the replica's `status` has.
    pub(crate) fn describe(self, status: &Status) -> String {
        if let (Warning::Overloaded, Some(overload)) = (self, &status.overload) {
            return format!(
                "{self}: {}; send this group fewer requests, or make them cheaper",
                capacity(overload)
            );
        }
        let failure = status.migration_trial.as_ref().and_then(|trial| trial.failure.as_ref());
        match (&status.snapshot_refusal, failure) {
            (Some(refusal), _) => format!("{self}; {refusal}"),
            (None, Some(failure)) => format!("{self}; {failure}"),
            (None, None) => self.to_string(),
        }
    }
}

fn capacity(overload: &Overload) -> String {
    let times = [("commands", overload.command_time), ("queries", overload.query_time)];
    let rates = times
        .into_iter()
        .filter_map(|(calls, time)| Some(format!("{:.1} {calls}", time?.as_secs_f64().recip())));
    format!("its state machine completes {} a second", Vec::from_iter(rates).join(" or "))
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Warning::Trouble(trouble) => write!(f, "it {trouble}"),
            Warning::NoVoter => f.write_str("it is no voter, because it joins or leaves its group"),
            Warning::LeftOver => f.write_str("it is no voter; unless the group is moving, `place` it again"),
            Warning::Damaged => f.write_str(
                "its stored data is damaged, and no other voter can replace it; start the other hosts of the \
                 group; if it has none, save the state with queries, and restart the host",
            ),
            Warning::SameId(host) => write!(
                f,
                "host {host} has another group with this id; back up both, restore them under new ids, and \
                 destroy this id"
            ),
            Warning::Tombstone(host) => write!(
                f,
                "host {host} has destroyed a group with this id, which may be another one; if you need the data, \
                 back it up and restore it under a new id; then destroy this id"
            ),
            Warning::Overloaded => f.write_str("it is overloaded"),
            Warning::Behind => f.write_str("it has not caught up with its group yet"),
            Warning::Restoring => write!(f, "it {}; wait until it has finished", Impairment::Restoring),
            Warning::Uncompared => {
                f.write_str("it may be behind; the other hosts have not answered yet")
            }
            Warning::VoterLags(host) => {
                write!(f, "its voter on host {host} does not answer, or has not caught up yet")
            }
            Warning::OtherLeader(host) => write!(
                f,
                "host {host} leads this group too; one of the two runs on an old copy of its directory, and \
                 must start with an empty one"
            ),
            Warning::FollowerStalls(host) => {
                write!(f, "its follower on host {host} does not catch up; see the log")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{Counter, TestCluster};

    #[test]
    fn migrating_replica_gets_the_advice_to_wait() {
        let mut status = TestCluster::start(1, Counter::default).node(NodeId(1)).status();
        status.leader = Some(status.id);
        status.impaired = vec![(status.id, Impairment::Restoring)];
        assert_eq!(Health::of(&status, Need::Unknown, |_| true).concern(), Some(Concern::Behind));
    }

    #[test]
    fn overloaded_replica_is_ready_and_hides_no_other_warning() {
        let mut status = TestCluster::start(1, Counter::default).node(NodeId(1)).status();
        status.leader = Some(status.id);
        status.impaired.clear();
        let command_time = Some(Duration::from_millis(20));
        status.overload = Some(Box::new(Overload { command_time, query_time: None }));
        let health = Health::of(&status, Need::Unknown, |_| true);
        assert_eq!(health.concern(), Some(Concern::Overloaded));
        assert!(!health.delays_readiness && !health.is_suspect);
        assert!(Warning::Overloaded.describe(&status).contains("50.0 commands a second"));
        status.disk_full = true;
        assert_eq!(Health::of(&status, Need::Unknown, |_| true).concern(), Some(Concern::DiskFull));
    }
}
