//! One host restarts with a changed state machine, and later with the previous one.
//!
//! The change comes before the affected command, so that the replica is outvoted, or after it, so that its replay is
//! refused. Neither may need a further command after a restart.

use std::time::Duration;

use raft_rsm::NodeId;
use raft_rsm::host::GroupId;

use super::operations::HEALS_WITHIN;
use super::{RECOVERS_WITHIN, Story};
use crate::edited::{Command, Edited, Effect};
use crate::hosts::faults::any_crash;
use crate::hosts::watch::EDITED;

/// The share of the runs with frequent comparisons that have a rollout.
const SHARE: f64 = 0.4;

/// With more entries between two comparisons, a rollout would need too many commands.
const CHECK_ENTRIES_MAX: u64 = 8;

/// After this time without commands, each replica has stored the record of the last one.
const RECORDED_WITHIN: Duration = Duration::from_secs(10);

impl Story<'_> {
    pub(super) async fn rollout(&self, groups: &[GroupId]) {
        let Story { world, client, .. } = self;
        let random = &mut world.random("rollout");
        let hosts = &self.shuffled_hosts(random)[..3];
        let host = hosts[0];
        let checks_often = (1..=CHECK_ENTRIES_MAX).contains(&world.setup.divergence_check_entries);
        let is_drawn = checks_often && random.chance(SHARE);
        if !is_drawn || !world.happens("changed machine", host) {
            return;
        }
        let all = [groups, &self.crowd()].concat();
        let installation = world.watch.installation(host);
        let effect = *random.choose(&[Effect::ResponseAndState, Effect::Digest]);
        hosts.iter().for_each(|host| world.watch.installation(*host).lock().effect = effect);
        let is_replay = random.chance(0.4);
        installation.lock().is_changed = !is_replay;
        client.create::<Edited>(EDITED, hosts).await.unwrap();
        self.diverge().await;
        if is_replay {
            world.sleep(RECORDED_WITHIN).await;
            installation.lock().is_changed = true;
            world.restart(host, any_crash(random));
            world.settle(&all, &[]).await;
        }
        for _ in 0..=random.index(3) {
            world.until(RECOVERS_WITHIN, || self.is_kept_out(host)).await;
            world.restart(host, any_crash(random));
            world.settle(&all, &[]).await;
        }
        world.until(RECOVERS_WITHIN, || self.is_kept_out(host)).await;
        installation.lock().go_back();
        world.restart(host, any_crash(random));
        // An outvoted replica that has stored its wrong state needs an empty disk.
        let keeps = || installation.lock().is_wrong && !is_replay;
        let is_settled = || if keeps() { self.is_kept_out(host) } else { self.is_back() };
        world.until(HEALS_WITHIN, is_settled).await;
        if !keeps() {
            world.settle(&[EDITED], &[]).await;
            assert_eq!(client.group::<Edited>(EDITED).query_at(host, &()).await, Ok(false));
            world.count("returns to the previous machine");
        }
        client.destroy(EDITED).await.unwrap();
        world.settle(&all, &[]).await;
    }

    /// Proposes the affected command, and enough others for a comparison.
    async fn diverge(&self) {
        let world = self.world;
        let group = self.client.group::<Edited>(EDITED);
        world.settle(&[EDITED], &[]).await;
        group.propose_once(b"affected", &Command::Affected).await.unwrap();
        for number in 0..world.setup.divergence_check_entries {
            // No replica lags, so no snapshot carries the wrong state to another one.
            world.sleep(Duration::from_millis(200)).await;
            group.propose_once(&number.to_le_bytes(), &Command::Plain).await.unwrap();
        }
    }

    /// Checks that the replica on `host` is outvoted or has stopped, unless a leader's snapshot has corrected its state.
    fn is_kept_out(&self, host: NodeId) -> Result<(), String> {
        let world = self.world;
        let statuses = world.watch.statuses(EDITED);
        let commit = statuses.values().map(|it| it.commit).max();
        let is_safe = match statuses.get(&host) {
            Some(own) if own.outvoted == [host] => world.check().is_err(),
            Some(own) => {
                Some(own.applied) == commit && !world.watch.installation(host).lock().is_wrong
            }
            None => world.watch.installation(host).lock().is_wrong && world.check().is_err(),
        };
        let problem = || format!("the changed machine is not kept out{}", world.describe(EDITED));
        is_safe.ok_or_else(problem)
    }

    fn is_back(&self) -> Result<(), String> {
        let world = self.world;
        let statuses = world.watch.statuses(EDITED);
        let agreeing =
            statuses.values().filter(|it| it.outvoted.is_empty() && it.diverged.is_none());
        let problem = || format!("the previous machine does not return{}", world.describe(EDITED));
        (agreeing.count() == 3).ok_or_else(problem)
    }
}
