//! Checks that groups elect a leader, catch up and sleep again. No check sends a request or wakes a replica.
//!
//! This restriction matters because a request wakes a sleeping group. Suppose that a bug lets the followers
//! sleep on after their leader has crashed. A check that sent a request would cause the missing election, and
//! so hide the bug.

use std::time::Duration;

use raft_rsm::host::GroupId;
use raft_rsm::raft_core::Role;
use raft_rsm::{NodeId, Status};

use super::watch::Totals;
use super::{World, lock};

/// The time within which a group must recover after the faults. It allows for a repair that waits 15 seconds
/// for its next attempt, and for the 6 seconds that a host needs to notice a hanging disk.
const SETTLES_WITHIN: Duration = Duration::from_secs(25);

impl World {
    /// Waits until `check` passes. If it still fails after the time `within`, panics with the error of
    /// `check`.
    pub async fn until(&self, within: Duration, check: impl Fn() -> Result<(), String>) {
        let ends_at = self.now() + within + self.time_for_turns();
        while let Err(problem) = check() {
            assert!(self.now() < ends_at, "{problem}");
            self.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until each group has a leader, has caught up and sleeps. The hosts in `down` are ignored. Panics
    /// if this takes too long.
    pub async fn settle(&self, groups: &[GroupId], down: &[NodeId]) {
        let within = if down.is_empty() { SETTLES_WITHIN } else { Duration::from_secs(10) };
        let ends_at = self.now() + within + self.time_for_turns();
        for id in groups {
            let explain = |problem| format!("group {id} {problem}{}", self.describe(*id));
            while let Err(problem) = self.is_settled(*id, down) {
                assert!(self.now() < ends_at, "{}", explain(problem));
                // A replica can stop if the disk is full while it restores a snapshot. Its host must then be
                // restarted. `World::heal` restarts such hosts when it ends the faults, but a replica may
                // report its stop later. So check again here.
                self.restart_stopped_restores();
                if self.now() + within / 2 > ends_at {
                    self.end_needless_verification(*id);
                }
                self.sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Returns the additional time that a group may need. If a host allows only a few turns at a time, the
    /// group might have to wait until the additional groups of `Setup::crowd` have had their turns.
    fn time_for_turns(&self) -> Duration {
        Duration::from_secs(self.setup.crowd / (2 * self.setup.turns_max as u64))
    }

    /// Checks whether a host is ready, using the same conditions as the HTTP route `/readyz`.
    pub fn readiness(&self, id: NodeId) -> Result<(), String> {
        let status = self.host(id).ok_or(format!("host {id} does not run"))?.status();
        let led: usize = status.leaders.values().sum();
        let no_leader = (led * 2 < status.replicas).then(|| "leaders".to_owned());
        let reason = status.failure.or(status.waits_for).or(no_leader);
        reason.map_or(Ok(()), |reason| Err(format!("host {id} waits for {reason}")))
    }

    /// Checks all hosts as the command `hosts --check` does, but leaves out that command's warning about
    /// small disks.
    pub fn check(&self) -> Result<(), String> {
        let mut statuses = Vec::new();
        for id in &self.ids {
            self.readiness(*id)?;
            statuses.extend(self.host(*id).map(|host| host.status()));
        }
        for status in &statuses {
            let voters: usize = statuses.iter().filter_map(|it| it.voters.get(&status.id)).sum();
            let is_well = status.problems + status.warnings == 0
                && status.without_contact.is_empty()
                && status.details.refusals.is_empty()
                && status.details.unheard.is_empty()
                && voters <= status.replicas;
            if !is_well {
                return Err(format!("host {} needs attention: {status:?}", status.id));
            }
        }
        Ok(())
    }

    /// Returns the status of the leader with the latest term.
    pub fn leader(&self, id: GroupId) -> Option<Status> {
        self.watch
            .statuses(id)
            .into_values()
            .filter(|it| it.role == Role::Leader)
            .max_by_key(|it| it.term)
    }

    fn is_settled(&self, id: GroupId, down: &[NodeId]) -> Result<(), String> {
        if let Some(host) =
            self.ids.iter().find(|it| !down.contains(it) && self.host(**it).is_none())
        {
            return Err(format!("waits for the start of host {host}"));
        }
        let statuses = self.watch.statuses(id);
        let leaders =
            statuses.values().filter(|it| it.role == Role::Leader && !down.contains(&it.id));
        let leader = leaders.max_by_key(|it| it.term).ok_or("has no leader without a request")?;
        let members = leader.configuration.members();
        let mut all_run = true;
        let members = || members.iter().filter(|it| !down.contains(&it.id));
        for member in members() {
            let host = member.id;
            match statuses.get(&host).filter(|it| member.is(host, it.incarnation)) {
                Some(it)
                    if (it.leader, it.last, it.applied)
                        == (Some(leader.id), leader.last, leader.last.index) => {}
                // A missing replica is acceptable in three cases. First, an interrupted move can leave a
                // learner whose replica is deleted. Second, a host without healing may have lost the replica.
                // Third, a host without healing may never have started the replica when the group was
                // created.
                None if !leader.configuration.is_voter(host)
                    || lock(&self.lost_replicas).contains(&host)
                    || (!self.setup.heals && self.watch.missing_founders(id).contains(&host)) =>
                {
                    all_run = false
                }
                Some(_) | None => return Err(format!("does not catch up on host {host}")),
            }
        }
        // The group need not sleep while a replica is missing, because the leader keeps trying to reach it.
        if all_run {
            if down.is_empty() && leader.version.max(1) < leader.version_known {
                return Err("does not raise its version".to_owned());
            }
            let replicas = self.replicas(id);
            if let Some(member) = members().find(|it| !replicas[&it.id].asleep) {
                return Err(format!("does not sleep on host {}", member.id));
            }
        }
        Ok(())
    }

    /// Waits until each group has had a period without Raft messages: no elections, heartbeats or entries.
    pub(crate) async fn await_no_messages(&self, groups: &[GroupId]) {
        self.await_none(groups, Duration::from_millis(400), SETTLES_WITHIN, |it| it.messages).await;
    }

    /// Waits until each group has had a period without any packet. This can take minutes, because a voter
    /// with a higher priority keeps sending offers until it is the leader. The current leader may be slow to
    /// accept an offer: it doubles its waiting time with each recent attempt to transfer the leadership.
    pub async fn await_no_packets(&self, groups: &[GroupId]) {
        self.await_none(groups, Duration::from_secs(2), Duration::from_mins(5), |it| it.packets)
            .await;
    }

    /// Waits until each group has been quiet for the duration `time`. A group is quiet while the counter that
    /// `count` selects from its totals does not grow. Panics if the wait takes longer than `within`.
    async fn await_none(
        &self,
        groups: &[GroupId],
        time: Duration,
        within: Duration,
        count: fn(Totals) -> u64,
    ) {
        let mut groups = groups.to_vec();
        let ends_at = self.now() + within;
        while let Some(id) = groups.first() {
            assert!(self.now() < ends_at, "group {id} keeps sending{}", self.describe(*id));
            let before: Vec<_> =
                groups.drain(..).map(|id| (id, count(self.watch.totals(id)))).collect();
            self.sleep(time).await;
            groups.extend(
                before.iter().filter(|(id, n)| count(self.watch.totals(*id)) > *n).map(|it| it.0),
            );
        }
    }

    /// Returns a line for each replica of the group.
    pub(super) fn describe(&self, id: GroupId) -> String {
        let statuses = self.watch.statuses(id);
        let mut text = String::new();
        for (host, replica) in self.replicas(id) {
            text += &format!(
                "\n  host {host}: asleep {}, problem {:?}",
                replica.asleep, replica.problem
            );
            if let Some(Status {
                role,
                term,
                leader,
                last,
                applied,
                lost,
                incarnation,
                configuration,
                ..
            }) = statuses.get(&host)
            {
                text += &format!(
                    ", {role:?} in term {term}, leader {leader:?}, last {last}, applied {applied}"
                );
                text += &format!(", lost {lost:?}, {incarnation:?}, {configuration:?}");
            }
        }
        for error in self.ids.iter().filter_map(|host| self.readiness(*host).err()) {
            text += &format!("\n  {error}");
        }
        text
    }
}
