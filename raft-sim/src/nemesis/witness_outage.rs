//! An outage of full nodes beside a witness, during which the operator changes the members.
//!
//! The witness either joins during the outage, or its small disk fills up, and may be damaged. The leader may refuse
//! a change. But writes must succeed once the nodes are back, although the witness's disk stays small, and even if
//! the leader then loses its disk.

use std::pin::pin;
use std::time::Duration;

use futures::future::{join, join_all, select};
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::{MembershipChange, ProposeError};

use super::Nemesis;
use super::operator::POLL_INTERVAL;
use crate::cluster::{AnyCluster, Cluster};
use crate::event::{Crash, Event};
use crate::faults::Faults;
use crate::plan::Plan;
use crate::random::Random;
use crate::registers::{Registers, Write};

const NAME: &str = "outage beside a witness";

/// The share of the runs with a witness that end with such an outage.
const SHARE: f64 = 0.7;

/// The time limit of each step.
const WITHIN: Duration = Duration::from_mins(1);

/// No client uses this register.
const REGISTER: u8 = 249;

pub(crate) struct WitnessOutage {
    cluster: AnyCluster,
    witness: NodeId,
    faults: Faults,
    random: Random,
    /// The full voters that the outage stops.
    down: Vec<NodeId>,
    /// The number of commands so far, which makes each of them unique.
    commands: u64,
}

impl WitnessOutage {
    pub(crate) fn draw(
        plan: &Plan,
        faults: &Faults,
        cluster: &AnyCluster,
    ) -> Option<WitnessOutage> {
        let mut random = Random::new(plan.seed).fork(NAME);
        let witness = plan.setups.iter().find(|it| it.options.witness)?.options.core.id;
        let is_allowed = faults.kills && faults.membership && cluster.program().is_built_in();
        (is_allowed && random.chance(SHARE)).then(|| WitnessOutage {
            cluster: cluster.clone(),
            witness,
            faults: faults.clone(),
            random,
            down: Vec::new(),
            commands: 0,
        })
    }

    pub(crate) async fn carry_out(mut self, nemesis: &Nemesis) {
        let story = async {
            let joins = self.random.chance(0.35);
            if let Some(members) = self.arrange(nemesis, joins).await {
                nemesis.emit(Event::Fault { kind: NAME, what: format!("node {}", self.witness) });
                if let Err(problem) = self.outage(nemesis, &members, joins).await {
                    self.cluster.report_liveness(problem);
                }
                nemesis.emit(Event::FaultEnded { kind: NAME });
            }
            nemesis.recover(WITHIN).await;
            // A leader delays each compaction for a follower that lags.
            self.cluster.sleep(Duration::from_secs(3)).await;
        };
        select(pin!(story), pin!(nemesis.shut_down_others(Duration::MAX))).await;
    }

    /// Changes the voters to a drawn number of full nodes, and the witness unless it `joins` later.
    async fn arrange(&mut self, nemesis: &Nemesis, joins: bool) -> Option<Configuration> {
        let cluster = &self.cluster;
        let present = nemesis.committed()?;
        let count = *self.random.choose(&[2, 2, 2, 3, 4]) + usize::from(joins);
        let mut ids = cluster.ids();
        ids.retain(|id| *id != self.witness);
        ids.sort_by_key(|id| !present.is_voter(*id));
        ids.truncate(count);
        ids.extend((!joins).then_some(self.witness));
        let voters = ids.iter().map(|id| member(&present, *id));
        let target = Configuration::of_members(voters, [], []);
        let members = change(nemesis, MembershipChange::To(target)).await?;
        nemesis.recover(WITHIN).await;
        let is_arranged = members.voters().len() > 2 && members.is_voter(self.witness) != joins;
        if !is_arranged || members.members().iter().any(|it| !ids.contains(&it.id)) {
            return None;
        }
        let all_have_log = || ids.iter().all(|id| has_log(cluster, *id)).then_some(());
        nemesis.when(cluster.now() + WITHIN, all_have_log).await.map(|()| members)
    }

    async fn outage(
        &mut self,
        nemesis: &Nemesis,
        members: &Configuration,
        joins: bool,
    ) -> Result<(), String> {
        let cluster = &self.cluster.clone();
        let room_bytes = self.random.within(1_500_000..2_000_000);
        // A storage of the user knows neither its room nor a repair.
        let is_small = !joins && self.faults.failing_disks && !cluster.draws_own_storages();
        if is_small {
            // The manual sizes the disk for the default values of these two.
            cluster.set_up(self.witness, |setup| {
                setup.segment_bytes = setup.segment_bytes.min(64 * 1024);
                setup.options.core.limits.kept_entries_max = 0;
            });
            self.restart_witness(nemesis).await?;
            cluster.disk(self.witness).set_free_bytes(room_bytes);
        }
        self.down = cluster.full_nodes(members.voters());
        self.random.shuffle(&mut self.down);
        self.down.truncate(1 + self.random.index((members.voters().len() - 1) / 2));
        self.down.iter().for_each(|id| nemesis.keep_down(*id));
        // The leader notices the outage before the witness is full.
        cluster.sleep(Duration::from_secs(3)).await;
        self.write_once("with a minority down").await?;
        self.fill(if is_small { room_bytes + 500_000 } else { 300_000 }).await;

        if is_small && self.random.chance(0.6) {
            self.disturb(nemesis).await;
        }
        let is_damaged = is_small && self.faults.bit_rot && self.random.chance(0.3);
        if is_damaged {
            cluster.begin_rot();
            for _ in 0..6 {
                self.restart_witness(nemesis).await?;
                cluster.sleep(Duration::from_secs(1)).await;
            }
            cluster.end_rot();
        }
        self.change_members(nemesis, joins, is_damaged).await?;

        let members = nemesis.committed().filter(|it| it.voters().len() > 2 && nemesis.is_idle());
        let may_wipe = self.faults.wiped_disks && !is_damaged && self.random.chance(0.7);
        let wiped = cluster.leader().filter(|id| {
            may_wipe && *id != self.witness && members.is_some_and(|it| it.is_voter(*id))
        });
        if let Some(id) = wiped {
            nemesis.operator().wiped.insert((id, true));
            cluster.wipe(id);
            cluster.note_lost_entries(id);
            nemesis.start(id);
        }
        self.down.iter().for_each(|id| nemesis.let_start(*id));
        let readmission = async {
            if let Some(id) = wiped {
                select(pin!(nemesis.readmit(id, true)), cluster.sleep(WITHIN)).await;
            }
        };
        join(self.write_once("after the nodes have returned"), readmission).await.0?;
        let has_room = || {
            let is_member = nemesis.committed()?.contains(self.witness);
            let has_room = cluster.status(self.witness).is_some_and(|it| !it.disk_full);
            (!is_member || (has_room && has_log(cluster, self.witness))).then_some(())
        };
        let has_room = nemesis.when(cluster.now() + WITHIN, has_room).await;
        has_room.ok_or_else(|| "the witness stays full, although all voters run".to_owned())
    }

    /// Proposes more while a running voter restarts, or while a node returns and fails again before it has caught up.
    async fn disturb(&mut self, nemesis: &Nemesis) {
        let cluster = self.cluster.clone();
        let Some(leader) = cluster.leader() else { return };
        let id = *self.random.choose(&[leader, self.witness, self.down[0]]);
        nemesis.keep_down(id);
        cluster.sleep(self.random.duration(&(Duration::ZERO..Duration::from_secs(4)))).await;
        nemesis.active().down.remove(&id);
        cluster.start(id);
        let has_returned = self.down.contains(&id);
        if has_returned {
            let until = cluster.now() + WITHIN / 6;
            while cluster.status(id).is_none() && cluster.now() < until {
                cluster.sleep(Duration::from_micros(200)).await;
            }
            cluster.disk(id).set_stuck_until(Some(cluster.now() + WITHIN));
            cluster.sleep(Duration::from_millis(500)).await;
        }
        self.fill(500_000).await;
        if has_returned {
            cluster.crash(id, Crash::Killed);
            cluster.disk(id).set_stuck_until(None);
        }
    }

    async fn restart_witness(&self, nemesis: &Nemesis) -> Result<(), String> {
        let cluster = &self.cluster;
        cluster.crash(self.witness, Crash::Killed);
        cluster.start(self.witness);
        let status = nemesis.when(cluster.now() + WITHIN, || cluster.status(self.witness)).await;
        status.map(drop).ok_or_else(|| "the witness does not start".to_owned())
    }

    async fn change_members(
        &mut self,
        nemesis: &Nemesis,
        joins: bool,
        is_damaged: bool,
    ) -> Result<(), String> {
        if joins {
            change(nemesis, MembershipChange::AddVoter(Member::new(self.witness, ""))).await;
            let leader = self.cluster.leader().filter(|id| *id != self.witness);
            if let Some(id) = leader.filter(|_| self.random.chance(0.7)) {
                change(nemesis, MembershipChange::Remove(id)).await;
                return Ok(());
            }
        } else if let [id] = self.down[..]
            && self.random.chance(0.5)
        {
            // This is the manual's advice for a full witness. An election can abort a change.
            for _ in 0..3 {
                change(nemesis, MembershipChange::Remove(id)).await;
            }
            // A repair may need entries that the witness had compacted, and for which it has no room.
            if !is_damaged {
                self.write_once("after the removal of the node that is down").await?;
            }
        }
        for _ in 0..=self.random.index(2) {
            let Some((_, leader)) = nemesis.leading() else { break };
            let members = leader.status().configuration;
            let leaving = self.random.choose(members.voters()).clone();
            let mut others = self.cluster.ids();
            others.retain(|id| !members.is_voter(*id) && !self.down.contains(id));
            let new = others.get(self.random.index(others.len())).map(|id| member(&members, *id));
            let wish = match (self.random.index(5), new) {
                (0, Some(new)) => MembershipChange::AddVoter(new),
                (1, Some(new)) => {
                    MembershipChange::To(members.without_member(leaving.id).with_voter(new))
                }
                (2, _) => MembershipChange::AddLearner(leaving),
                _ => MembershipChange::Remove(leaving.id),
            };
            change(nemesis, wish).await;
        }
        Ok(())
    }

    /// Proposes bursts of large commands, until they have this size or the disks refuse a whole burst.
    async fn fill(&mut self, total_bytes: u64) {
        let (count, bytes) = *self.random.choose(&[(1, 200_000), (8, 50_000), (3, 150_000)]);
        let until = self.cluster.now() + WITHIN;
        let mut accepted_bytes = 0;
        while accepted_bytes < total_bytes && self.cluster.now() < until {
            let results = join_all((0..count).map(|_| self.propose(bytes))).await;
            if results.iter().all(|it| *it == Err(ProposeError::DiskFull)) {
                return self.cluster.count("outages that fill a witness");
            }
            let accepted = results.iter().filter(|it| it.is_ok());
            accepted_bytes += (accepted.count() * bytes) as u64;
            self.cluster.sleep(POLL_INTERVAL).await;
        }
    }

    async fn write_once(&mut self, when: &str) -> Result<(), String> {
        let until = self.cluster.now() + WITHIN;
        while let Err(error) = self.propose(0).await {
            if self.cluster.now() >= until {
                return Err(format!("no write succeeds beside the witness {when}: {error}"));
            }
            self.cluster.sleep(4 * POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Proposes a write that expects a wrong version, so that the state stays small.
    fn propose(&mut self, bytes: usize) -> impl Future<Output = Result<(), ProposeError>> + use<> {
        self.commands += 1;
        let write = Write { register: REGISTER, version: self.commands, value: vec![0; bytes] };
        let cluster = Cluster::<Registers>::of(self.cluster.clone());
        let proposal = self.cluster.leader().map(|leader| cluster.propose(leader, write));
        async { proposal.ok_or(ProposeError::NotLeader { leader: None })?.await.map(drop) }
    }
}

/// Asks for the change, and returns the members after the answer, if they are committed.
async fn change(nemesis: &Nemesis, wish: MembershipChange) -> Option<Configuration> {
    let cluster = &nemesis.cluster;
    let full_leader = || nemesis.leading().filter(|(id, _)| !cluster.is_witness(*id));
    let (_, leader) = nemesis.when(cluster.now() + WITHIN / 6, full_leader).await?;
    nemesis.ask_to_change(vec![(leader, wish)]);
    nemesis.when(cluster.now() + WITHIN, || nemesis.is_idle().then_some(())).await?;
    nemesis.when(cluster.now() + WITHIN / 6, || nemesis.committed()).await
}

fn member(members: &Configuration, id: NodeId) -> Member {
    members.member(id).cloned().unwrap_or_else(|| Member::new(id, ""))
}

fn has_log(cluster: &AnyCluster, id: NodeId) -> bool {
    let leader = cluster.leader().and_then(|leader| cluster.status(leader));
    leader.zip(cluster.status(id)).is_some_and(|(leader, own)| own.durable >= leader.last.index)
}
