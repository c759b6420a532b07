//! Planned work beside a voter that restores, hangs or is full. The leader leaves or crashes, or a voter is
//! removed.
//!
//! Writes must go on, unless the leader refuses the change. The clients of the workload cannot show this,
//! because they also read from the impaired voter. So the operator writes: it closes a session that does not
//! exist, which takes an entry and a turn of the applier, and works with any state machine.

use std::time::Duration;

use futures::future::join;
use raft_rsm::raft_core::NodeId;
use raft_rsm::testing::NumberedCommands;
use raft_rsm::{MembershipChange, ProposeError, SessionId};

use super::Nemesis;
use crate::event::{Crash, Event};
use crate::faults::Faults;
use crate::random::Random;

/// The share of the runs that end with such work.
const SHARE: f64 = 0.3;

/// A machine that runs in the driver's task hangs only when its work moves to another thread. If that has not
/// happened within this time, it does not hang at all, because no node could notice a hang that begins with the
/// work.
const BEGINS_WITHIN: Duration = Duration::from_secs(1);

/// The operator writes for this further time before the work begins, so that the voter notices its impairment.
const NOTICED_WITHIN: Duration = Duration::from_secs(2);

/// The operator writes for this time from the beginning of the work.
const WRITES_FOR: Duration = Duration::from_secs(4);

/// The longest time without a successful write. It allows for an election after a hand-over that has failed.
const GAP_MAX: Duration = Duration::from_secs(3);

const WRITE_EACH: Duration = Duration::from_millis(200);

/// A change that takes longer has failed.
const ENDS_WITHIN: Duration = Duration::from_mins(1);

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Harm {
    Restores,
    Hangs,
    IsFull,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Work {
    Transfer,
    Shutdown,
    Crash,
    RemoveLeader,
    RemoveHealthy,
    RemoveImpaired,
}

/// The work that a seed has drawn.
#[derive(Copy, Clone)]
pub(crate) struct ImpairedWork {
    harm: Harm,
    work: Work,
    /// Selects the impaired voter.
    pick: usize,
}

impl ImpairedWork {
    pub(crate) fn draw(seed: u64, faults: &Faults) -> Option<ImpairedWork> {
        let mut random = Random::new(seed).fork("impaired voter");
        let (harm, may_harm) = *random.choose(&[
            (Harm::Restores, faults.kills),
            (Harm::Hangs, faults.pauses),
            (Harm::IsFull, faults.failing_disks),
        ]);
        let (work, may_work) = *random.choose(&[
            (Work::Transfer, faults.transfers),
            (Work::Shutdown, faults.transfers && faults.kills),
            (Work::Crash, faults.kills),
            (Work::RemoveLeader, faults.membership),
            (Work::RemoveHealthy, faults.membership),
            (Work::RemoveImpaired, faults.membership),
        ]);
        let pick = random.index(1 << 16);
        (may_harm && may_work && random.chance(SHARE)).then_some(ImpairedWork { harm, work, pick })
    }
}

impl Nemesis {
    /// Returns when the voter is healthy again. The error describes a write that has not succeeded.
    pub(crate) async fn work_beside_impaired(&self, drawn: ImpairedWork) -> Result<(), String> {
        const NAME: &str = "work beside an impaired voter";
        let ImpairedWork { harm, work, pick } = drawn;
        let cluster = &self.cluster;
        let Some((leader, configuration)) = cluster.leader().zip(self.committed()) else {
            return Ok(());
        };
        let voters = configuration.voters().iter().map(|voter| voter.id);
        let followers: Vec<NodeId> = voters.filter(|id| *id != leader).collect();
        if followers.len() < 2 {
            return Ok(());
        }
        let [impaired, healthy] = [pick, pick + 1].map(|at| followers[at % followers.len()]);
        let what = format!("{work:?} while node {impaired} {harm:?}");
        self.emit(Event::Fault { kind: NAME, what: what.clone() });
        let heals_at = cluster.now() + BEGINS_WITHIN + NOTICED_WITHIN + WRITES_FOR + GAP_MAX;
        self.impair(impaired, harm, heals_at);

        let mut written = self.write_until(cluster.now() + BEGINS_WITHIN).await;
        cluster.stall_applier(impaired, Duration::ZERO);
        written = written.and(self.write_until(cluster.now() + NOTICED_WITHIN).await);
        // A node may still have room in a preallocated file, or may not know its free space. Its disk would then
        // fail in the middle of the work, which no leader can foresee. So only a disk with an effect stays full.
        if cluster.status(impaired).is_some_and(|it| it.running && !it.disk_full) {
            cluster.disk(impaired).set_full(false);
        }
        // With a priority, the leadership may have moved meanwhile.
        if written.is_ok() && cluster.leader() == Some(leader) {
            let working = self.work(work, impaired, healthy);
            let lacks_room = work == Work::Shutdown && harm == Harm::IsFull && followers.len() < 4;
            if work == Work::Crash || lacks_room {
                // A write may be in doubt while the leader is away, so writes need to go on only afterwards.
                working.await;
                // A restarted leader replays its log first, and a slow machine needs seconds for that.
                let status = || self.committed().and_then(|_| cluster.status(cluster.leader()?));
                let replayed = || status().filter(|it| it.applied >= it.commit);
                self.when(cluster.now() + GAP_MAX, replayed).await;
                written = self.write_until(cluster.now() + WRITES_FOR).await;
            } else {
                (written, ()) = join(self.write_until(cluster.now() + WRITES_FOR), working).await;
            }
            let is_voter = cluster
                .leader()
                .and_then(|id| cluster.status(id))
                .is_some_and(|it| it.configuration.is_voter(impaired));
            if work == Work::RemoveImpaired && is_voter {
                written = written.and(Err("the voter was not removed".to_owned()));
            }
        }

        cluster.disk(impaired).set_full(false);
        self.start(impaired);
        if harm != Harm::IsFull {
            cluster.sleep(heals_at.saturating_sub(cluster.now())).await;
        }
        self.when(cluster.now() + ENDS_WITHIN, || self.committed().filter(|_| self.is_idle()))
            .await;
        self.emit(Event::FaultEnded { kind: NAME });
        written.map_err(|problem| format!("{problem}, during this work: {what}"))
    }

    fn impair(&self, id: NodeId, harm: Harm, until: Duration) {
        let cluster = &self.cluster;
        match harm {
            Harm::Restores => {
                cluster.crash(id, Crash::Killed);
                cluster.stall_applier(id, until);
                self.start(id);
            }
            Harm::Hangs => cluster.stall_applier(id, until),
            Harm::IsFull => cluster.disk(id).set_full(true),
        }
    }

    async fn work(&self, work: Work, impaired: NodeId, healthy: NodeId) {
        let Some((leader, replica)) = self.leading() else { return };
        let remove = |id| self.ask_to_change(vec![(replica.clone(), MembershipChange::Remove(id))]);
        match work {
            Work::Transfer => self.transfer(None),
            Work::Shutdown => {
                self.cluster.stop(leader).await;
                self.start(leader);
            }
            Work::Crash => {
                self.cluster.crash(leader, Crash::Killed);
                self.start(leader);
            }
            Work::RemoveLeader => {
                self.cluster.mark_transfer_requested(leader);
                remove(leader);
            }
            Work::RemoveHealthy => remove(healthy),
            Work::RemoveImpaired => {
                // A hand-over by priority can abort a change, so the operator asks again.
                let until = self.cluster.now() + WRITES_FOR;
                let stays = || {
                    self.leading().filter(|(_, it)| {
                        self.is_idle() && it.status().configuration.is_voter(impaired)
                    })
                };
                while let Some((_, replica)) = self.when(until, stays).await {
                    self.ask_to_change(vec![(replica, MembershipChange::Remove(impaired))]);
                    self.cluster.sleep(WRITE_EACH).await;
                }
            }
        }
    }

    /// Writes at the leader again and again, and goes on beyond `until` up to the first success.
    async fn write_until(&self, until: Duration) -> Result<(), String> {
        let cluster = &self.cluster;
        let mut succeeded_at = cluster.now();
        while succeeded_at < until {
            let result = match self.leading() {
                Some((_, replica)) => replica.close_session(SessionId(0)).await,
                None => Err(ProposeError::NotLeader { leader: None }),
            };
            let gap = cluster.now() - succeeded_at;
            match result {
                Err(error) if error.may_take_effect() => {
                    return Err(format!("a write is in doubt: {error}"));
                }
                Ok(()) | Err(_) if gap > GAP_MAX => {
                    return Err(format!(
                        "no write has succeeded for {gap:?}; the last one gave {result:?}"
                    ));
                }
                Ok(()) => succeeded_at = cluster.now(),
                Err(_) => {}
            }
            cluster.sleep(WRITE_EACH).await;
        }
        Ok(())
    }
}
