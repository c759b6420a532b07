//! Rollouts in which the changed program runs on several nodes at once, while the old nodes restart too.
//!
//! If a voter keeps the previous program, the majority must list the minority without a further command. The previous
//! program must then bring all nodes back, or a majority if a node has stored a wrong state. If the operator has
//! accepted the change, no upgraded node may stop.

use std::time::Duration;

use futures::future::{join, join3};
use raft_rsm::{NodeId, Status};

use super::checker::Phase;
use super::{FAULTS_LAST, PAUSE, REACTS_WITHIN, Story, emit};
use crate::edited::Command;
use crate::event::Crash;
use crate::faults::Planned;
use crate::runtime::WALL_ORIGIN;
use crate::simulation::story::catch_up;

/// After this time, the value that has accepted a change has expired.
pub(super) const VALUE_EXPIRES: Duration = Duration::from_hours(26);

impl Story {
    /// Gives all full `voters` but at least one a wrong program, and then takes it back. `voter_count` includes a
    /// witness.
    pub(super) async fn take_back_unfinished(
        &mut self,
        voters: &[NodeId],
        voter_count: usize,
        members: &[NodeId],
        faults: &[Planned],
    ) -> Result<(), String> {
        let (changed, old) = self.divide(voters, members);
        emit(&self.cluster, format!("an unfinished rollout, {changed:?}"));
        self.guard.enter(Phase::Unfinished);
        for id in &changed {
            self.restart(*id, true).await;
            self.restart_some(&old).await;
        }
        self.propose(Command::Affected).await;
        self.minority_is_listed(voters, voter_count, &changed).await?;

        let end = self.cluster.now() + FAULTS_LAST;
        let supervised = self.supervise(members, end);
        join3(self.nemesis.schedule(faults, end), self.work_until(end), supervised).await;
        self.heal().await;
        let pause = *self.rollout.random.choose(&[Duration::ZERO, PAUSE, 20 * PAUSE]);
        for id in &changed {
            self.cluster.crash(*id, Crash::Killed);
            self.guard.installation(*id).lock().go_back();
            let end = self.cluster.now() + pause;
            join(self.work_until(end), self.supervise(members, end)).await;
        }
        self.previous_program_serves(members).await
    }

    /// Rolls out a program whose other response the operator has accepted. Then finishes or takes back the rollout.
    pub(super) async fn accept_change(
        &mut self,
        voters: &[NodeId],
        members: &[NodeId],
        faults: &[Planned],
    ) -> Result<(), String> {
        let (changed, old) = self.divide(voters, members);
        emit(&self.cluster, format!("an accepted change, {changed:?}"));
        if self.rollout.random.chance(0.5) {
            self.work_with_affected_command().await;
        }
        self.guard.enter(Phase::Accepted);
        let value = (WALL_ORIGIN + self.cluster.now()).as_secs() / 3600;
        for id in &changed {
            self.restart_accepting(*id, value).await;
            self.restart_some(&old).await;
            self.work_with_affected_command().await;
        }
        let end = self.cluster.now() + FAULTS_LAST;
        join(self.nemesis.schedule(faults, end), self.work_until(end)).await;
        self.heal().await;

        if self.rollout.random.chance(0.3) {
            for id in &changed {
                self.restart(*id, false).await;
            }
            self.guard.count("accepted changes that were taken back");
        } else {
            for id in &old {
                self.restart_accepting(*id, value).await;
                self.work_with_affected_command().await;
            }
            self.guard.count("accepted changes");
        }
        // The nodes may have replayed from different snapshots, so their checksums may still differ.
        for id in self.cluster.running() {
            self.cluster.stop(id).await;
            self.cluster.crash(id, Crash::Killed);
        }
        self.cluster.sleep(VALUE_EXPIRES).await;
        self.heal().await;
        self.work_with_affected_command().await;
        self.all_run_unlisted(members).await
    }

    /// Returns the members that get the changed program, and the others. Both include a voter.
    fn divide(&mut self, voters: &[NodeId], members: &[NodeId]) -> (Vec<NodeId>, Vec<NodeId>) {
        let random = &mut self.rollout.random;
        let at = *random.choose(&Vec::from_iter(0..voters.len()));
        let [first, last] = [at, (at + 1) % voters.len()].map(|at| voters[at]);
        members.iter().copied().partition(|id| *id == first || (*id != last && random.chance(0.7)))
    }

    async fn restart(&mut self, id: NodeId, is_changed: bool) {
        if self.rollout.random.chance(0.5) {
            self.cluster.stop(id).await;
        }
        self.cluster.crash(id, Crash::Killed);
        self.guard.installation(id).lock().is_changed = is_changed;
        (self.rollout.plant)(&self.cluster, id);
        self.cluster.start(id);
        self.propose(Command::Plain).await;
        catch_up(&self.cluster).await;
    }

    async fn restart_accepting(&mut self, id: NodeId, value: u64) {
        self.cluster.set_up(id, |setup| setup.options.accept_change = Some(value));
        self.restart(id, true).await;
    }

    async fn restart_some(&mut self, old: &[NodeId]) {
        for id in old {
            if self.rollout.random.chance(0.4) {
                self.guard.count("restarts of old nodes during a rollout");
                self.restart(*id, false).await;
            }
        }
    }

    /// The pause lets the voters compare their responses before the command shows the change.
    async fn work_with_affected_command(&self) {
        self.work_until(self.cluster.now() + 10 * PAUSE).await;
        self.propose(Command::Affected).await;
        self.work_until(self.cluster.now() + 20 * PAUSE).await;
    }

    /// Waits without a further command.
    async fn minority_is_listed(
        &self,
        voters: &[NodeId],
        voter_count: usize,
        changed: &[NodeId],
    ) -> Result<(), String> {
        let (new, old): (Vec<NodeId>, _) = voters.iter().partition(|id| changed.contains(id));
        if 2 * new.len().max(old.len()) <= voter_count {
            let differs =
                |id: &NodeId| self.cluster.status(*id).is_some_and(|it| it.diverged.is_some());
            // Without a majority, only one of the two states may serve.
            let serves =
                |id: &NodeId| self.cluster.status(*id).is_none_or(|it| !it.outvoted.contains(id));
            let is_decided = || {
                self.cluster.has_databases() || !(new.iter().any(serves) && old.iter().any(serves))
            };
            let is_shown =
                || (voters.iter().any(differs) && is_decided()) || self.guard.have_states_mixed();
            return self
                .until("no status shows the difference, or both states serve", || {
                    is_shown().then_some(())
                })
                .await;
        }
        let has_wrong_majority = new.len() > old.len();
        let (majority, minority) = if has_wrong_majority { (new, old) } else { (old, new) };
        let lists_all = |it: Status| minority.iter().all(|id| it.outvoted.contains(id));
        let is_listed =
            || majority.iter().all(|id| self.cluster.status(*id).is_some_and(lists_all));
        let problem = format!("the majority does not list {minority:?} as outvoted");
        self.until(&problem, || (is_listed() || self.guard.have_states_mixed()).then_some(()))
            .await?;
        if has_wrong_majority {
            self.guard.count("wrong majorities");
        }
        Ok(())
    }

    async fn previous_program_serves(&self, members: &[NodeId]) -> Result<(), String> {
        let Story { cluster, guard, .. } = self;
        self.heal().await;
        let commit = members.iter().filter_map(|id| Some(cluster.status(*id)?.commit)).max();
        let is_back = |status: Status| Some(status.applied) >= commit && is_unlisted(&status);
        let end = cluster.now() + REACTS_WITHIN;
        let has_wrong_state = || guard.has_spread() || guard.any_conduct(|it| it.is_wrong);
        let lags = |id: &&NodeId| !cluster.status(**id).is_some_and(is_back);
        while let Some(id) = members.iter().find(lags).filter(|_| !has_wrong_state()) {
            if cluster.now() > end {
                return Err(format!(
                    "with the previous program, node {id} lags or reports a change"
                ));
            }
            self.supervise(members, cluster.now() + PAUSE).await;
        }
        if has_wrong_state() {
            // No program undoes a stored state, so some nodes may need an empty disk. But a majority must run.
            guard.count("unfinished rollouts with a wrong state on disk");
            let end = cluster.now() + FAULTS_LAST;
            join(self.work_until(end), self.supervise(members, end)).await;
            if !guard.has_spread() {
                self.propose(Command::Plain).await;
            }
            return Ok(());
        }
        for id in members {
            let answer = self.client.query_at(*id, &()).await;
            if answer != Ok(false) {
                return Err(format!("with the previous program, node {id} answers {answer:?}"));
            }
        }
        self.propose(Command::Plain).await;
        guard.count("unfinished rollouts that were taken back");
        Ok(())
    }

    async fn all_run_unlisted(&self, members: &[NodeId]) -> Result<(), String> {
        let is_calm = |id: &NodeId| self.cluster.status(*id).is_some_and(|it| is_unlisted(&it));
        let problem = "a node reports a difference that the operator has accepted";
        self.until(problem, || members.iter().all(is_calm).then_some(())).await
    }
}

fn is_unlisted(status: &Status) -> bool {
    status.running && status.outvoted.is_empty() && status.diverged.is_none()
}
