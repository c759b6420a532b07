//! The operator requests two membership changes that the leader must refuse. One would leave too
//! few running voters for a majority. The other adds a voter whose program is too old.
//!
//! This module reports a violation itself if the leader accepts such a change. The checkers would
//! miss the harm, because all nodes are started with the newest program when the faults end.

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::MembershipChange;
use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};

use super::Nemesis;
use super::operator::POLL_INTERVAL;
use crate::event::{Crash, Event};
use crate::executor::WORLD;
use crate::random::Random;

const WRONG_REMOVAL: &str = "wrong removal";
const OLD_PROGRAM: &str = "old program";

/// The time limit for each of the operator's two waits: for other membership changes to end, and for the
/// leader's answer.
const WAIT_MAX: Duration = Duration::from_secs(3);

impl Nemesis {
    /// Makes the operator try the invalid changes after each planned membership change.
    pub(crate) fn enable_invalid_changes(&self) {
        self.operator().tries_invalid_changes = true;
    }

    /// Starts a task that tries both invalid changes before the time `until`, as far as that is possible with
    /// the current members. `pick`, the random number of the preceding planned change, seeds the task's
    /// choices.
    pub(super) fn try_invalid_changes(&self, pick: u64, until: Duration) {
        if !self.operator().tries_invalid_changes {
            return;
        }
        let nemesis = self.clone();
        let mut random = Random::new(pick).fork("slip");
        let task = async move {
            let soon = || until.min(nemesis.cluster.now().saturating_add(WAIT_MAX));
            let when_idle = || nemesis.committed().filter(|_| nemesis.is_idle());
            let first = random.chance(0.5);
            // The removal is tried twice, because an attempt is often skipped: it needs at least three voters
            // and a leader.
            for removes in [first, !first, true] {
                let Some(members) = nemesis.when(soon(), when_idle).await else { return };
                match removes {
                    true => nemesis.remove_wrong_voters(&members, &mut random, soon()).await,
                    false => nemesis.add_old_program(&members, &mut random, soon()).await,
                };
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    /// Kills a minority of the voters, and then asks the leader to remove, demote or replace
    /// running voters.
    async fn remove_wrong_voters(
        &self,
        configuration: &Configuration,
        random: &mut Random,
        until: Duration,
    ) -> Option<()> {
        let (leader, replica) = self.leading()?;
        let mut live = configuration.voters().to_vec();
        random.shuffle(&mut live);
        let followers = live.iter().map(|voter| voter.id).filter(|id| *id != leader);
        let dead: Vec<NodeId> = followers.take(live.len().checked_sub(1)? / 2).collect();
        dead.first()?;
        live.retain(|voter| !dead.contains(&voter.id));
        let surplus = &live[dead.len()..];
        let wish = match (surplus, random.index(4)) {
            ([voter], 0) => MembershipChange::AddLearner(voter.clone()),
            ([voter], 1) => {
                let incarnation = Some(Incarnation(random.next() >> 1));
                MembershipChange::AddVoter(Member { incarnation, ..voter.clone() })
            }
            ([voter], _) => MembershipChange::Remove(voter.id),
            (_, _) => {
                let without = |all: Configuration, voter: &Member| all.without_member(voter.id);
                MembershipChange::To(surplus.iter().fold(configuration.clone(), without))
            }
        };
        let numbers: Vec<u64> = dead.iter().map(|id| id.0).collect();
        let what = format!("the nodes {numbers:?} are dead");
        self.emit(Event::Fault { kind: WRONG_REMOVAL, what: what.clone() });
        dead.iter().for_each(|id| self.keep_down(*id));
        self.ask_to_change(vec![(replica, wish)]);
        let has_no_majority = |now: &Configuration| {
            let is_replaced = |voter: &Member| now.member(voter.id) != Some(voter);
            let lost = now.voters().iter().filter(|v| dead.contains(&v.id) || is_replaced(v));
            lost.count() * 2 >= now.voters().len()
                && dead.iter().all(|id| self.cluster.life(*id).is_none())
        };
        self.watch_invalid_change(leader, until, &what, has_no_majority).await;
        dead.iter().for_each(|id| self.let_start(*id));
        self.emit(Event::FaultEnded { kind: WRONG_REMOVAL });
        Some(())
    }

    /// Restarts a non-voter with a program that is too old for the version in force, and asks the
    /// leader to make it a voter.
    async fn add_old_program(
        &self,
        configuration: &Configuration,
        random: &mut Random,
        until: Duration,
    ) -> Option<()> {
        let (leader, replica) = self.leading()?;
        // The old program offers only the state machine versions below the one in force. Every program can
        // run version 1, so no program is too old while that version is in force.
        let version = replica.status().version.checked_sub(1).filter(|version| *version > 0)?;
        let mut others = self.cluster.running();
        others.retain(|id| !configuration.is_voter(*id) && !self.cluster.is_witness(*id));
        let id = *others.get(random.index(others.len()))?;
        let what = format!("node {id} offers only version {version}");
        self.emit(Event::Fault { kind: OLD_PROGRAM, what: what.clone() });
        let life = self.cluster.restart_with_version(id, version);
        self.ask_to_change(vec![(replica, MembershipChange::AddVoter(Member::new(id, "")))]);
        let is_voter = |now: &Configuration| now.is_voter(id) && self.cluster.lives(id) == life;
        self.watch_invalid_change(leader, until, &what, is_voter).await;
        self.cluster.crash(id, Crash::Killed);
        self.start(id);
        self.emit(Event::FaultEnded { kind: OLD_PROGRAM });
        Some(())
    }

    /// Watches the leader until it answers, but at most until the time `until`. Reports a violation if
    /// `is_harmful` returns true for the leader's configuration during that time.
    async fn watch_invalid_change(
        &self,
        leader: NodeId,
        until: Duration,
        circumstance: &str,
        is_harmful: impl Fn(&Configuration) -> bool,
    ) {
        let cluster = &self.cluster;
        let life = cluster.life(leader);
        while cluster.now() < until && !self.is_idle() {
            cluster.sleep(POLL_INTERVAL.min(until.saturating_sub(cluster.now()))).await;
            // The status is ignored if the leader has restarted. After a restart with a damaged log, a node
            // may show an earlier configuration, which could be mistaken for the invalid one.
            let status = cluster.status(leader).filter(|_| cluster.life(leader) == life);
            if let Some(status) = status.filter(|status| is_harmful(&status.configuration)) {
                let members = crate::trace::members(&status.configuration);
                let what = format!("node {leader} has the members {members}, but {circumstance}");
                return cluster.report_unnoticed(what);
            }
        }
    }
}
