//! [`Plan::draw`] turns a seed into a plan: the cluster and its settings, its clients, and the
//! faults with their times. `settings.rs` draws the settings of the nodes.

mod settings;

use std::fmt;
use std::time::Duration;

use raft_rsm::Options;
use raft_rsm::raft_core::NodeId;

use crate::cluster::NodeSetup;
use crate::disk::Operation;
use crate::event::Crash;
use crate::faults::{Beside, Change, Fault, Faults, FaultsError, Moment, Planned, Target};
use crate::network::{Conditions, Delay, Passage};
use crate::random::Random;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The maximum number of members at the start.
pub(crate) const NODES_MAX: usize = 9;

/// The number of spare nodes, which membership changes can add as members.
pub(crate) const SPARES: usize = 2;

/// The maximum duration of the faults. The limit bounds the memory of a plan, because all faults are drawn
/// before the run.
pub(crate) const DURATION_MAX: Duration = Duration::from_hours(24);

/// The limits within which a seed's plan is drawn. If a number is `None`, the seed decides it.
#[derive(Clone, Debug, PartialEq)]
pub struct Bounds {
    /// The number of members at the start.
    pub nodes: Option<usize>,
    /// The number of clients.
    pub clients: Option<usize>,
    /// The total number of operations that the clients make before the faults end.
    pub operations: Option<usize>,
    /// The average pause of a client between two operations. By default, the operations are spread
    /// over the duration of the faults.
    pub pause: Option<Duration>,
    /// How long faults happen, in virtual time. The run itself is some seconds longer.
    pub duration: Duration,
    /// The kinds of faults that can happen.
    pub faults: Faults,
    /// If set, only the faults with these numbers (as a [`Plan`] prints them) happen, and the seed's
    /// other faults are left out.
    pub keep: Option<Vec<usize>>,
    /// Whether the settings of the nodes are drawn: protocol switches, limits, sizes of files and
    /// snapshots, and the version of the program at each start. Otherwise the nodes have the
    /// settings of [`NodeSetup::new`].
    pub draws_settings: bool,
}

impl Default for Bounds {
    /// Returns bounds with 50 seconds of faults of all kinds. The seed draws everything else.
    fn default() -> Bounds {
        Bounds {
            nodes: None,
            clients: None,
            operations: None,
            pause: None,
            duration: 50 * SECOND,
            faults: Faults::all(),
            keep: None,
            draws_settings: true,
        }
    }
}

/// Why bounds are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The number of nodes is 0 or too large.
    #[error("a cluster of {0} nodes: the number of nodes must be from 1 to {NODES_MAX}")]
    Nodes(usize),
    /// The number of clients is 0.
    #[error("a workload with no clients: at least one client is needed")]
    NoClients,
    /// The number of operations is 0.
    #[error("a workload with no operations: at least one operation is needed")]
    NoOperations,
    /// The duration is 0 or too long.
    #[error("faults for {0:?}: the duration must be more than 0, and a day at most")]
    Duration(Duration),
    /// There is no checker with this name.
    #[error("there is no checker named {name:?}; the checkers are: {}", crate::checkers::NAMES.join(", "))]
    Checker {
        /// The unknown name.
        name: String,
    },
    /// Raft cannot tolerate the faults.
    #[error(transparent)]
    Faults(#[from] FaultsError),
}

/// The plan of a run. The same plan always gives the same run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed, which also decides everything that is not in the plan.
    pub seed: u64,
    /// The settings of the nodes: first the members, then the spare nodes.
    pub setups: Vec<NodeSetup>,
    /// The number of clients.
    pub clients: usize,
    /// The total number of operations that the clients make before the faults end.
    pub operations: usize,
    /// The average pause of a client between two operations.
    pub(crate) pause: Duration,
    /// How long faults happen.
    pub duration: Duration,
    /// The conditions of the network while no fault changes them.
    pub(crate) baseline: Conditions,
    /// The faults, in the order of their times.
    pub(crate) faults: Vec<Planned>,
}

impl Plan {
    /// Draws the plan of a seed.
    ///
    /// # Errors
    /// The bounds are invalid.
    pub fn draw(seed: u64, bounds: &Bounds) -> Result<Plan, PlanError> {
        bounds.faults.check()?;
        if bounds.duration.is_zero() || bounds.duration > DURATION_MAX {
            return Err(PlanError::Duration(bounds.duration));
        }
        let random = Random::new(seed);
        let mut shape = random.fork("shape");
        let drawn = *shape.choose(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 5, 5, 5, 6, 7, 7]);
        let nodes = bounds.nodes.unwrap_or(drawn);
        let drawn = *shape.choose(&[1, 2, 3, 4, 5, 5, 8, 15]);
        let clients = bounds.clients.unwrap_or(drawn);
        let drawn = 200 + shape.index(300);
        let operations = bounds.operations.unwrap_or(drawn);
        if !(1..=NODES_MAX).contains(&nodes) {
            return Err(PlanError::Nodes(nodes));
        }
        if clients == 0 {
            return Err(PlanError::NoClients);
        }
        if operations == 0 {
            return Err(PlanError::NoOperations);
        }
        let spares = if bounds.faults.membership { SPARES } else { 0 };
        let ids: Vec<NodeId> = (1..=(nodes + spares) as u64).map(NodeId).collect();
        let mut setups: Vec<NodeSetup> = ids.iter().map(|id| NodeSetup::new(*id)).collect();
        setups.iter_mut().skip(nodes).for_each(|setup| setup.is_spare = true);
        settings::draw_clocks(
            &mut random.fork("clocks"),
            &mut setups,
            bounds.faults.clock_drift_ppm,
        );
        if bounds.draws_settings {
            settings::draw(&random, &mut setups, bounds.faults.clock_drift_ppm);
        }
        let baseline = match shape.index(6) {
            0 | 1 if bounds.faults.bad_network => Conditions::unreliable(),
            2 if bounds.faults.bad_network => with_long_tail(Conditions::reliable()),
            _ if bounds.faults.bad_network && has_read_bursts(seed, bounds) => long_links(),
            _ => Conditions::reliable(),
        };
        let mut faults = draw_faults(&mut random.fork("faults"), &ids, clients, bounds);
        if let Some(keep) = &bounds.keep {
            faults.retain(|planned| keep.contains(&planned.number));
        }
        let duration = bounds.duration;
        let share = u32::try_from(operations.div_ceil(clients)).unwrap_or(u32::MAX);
        let pause = bounds.pause.unwrap_or(duration / share);
        Ok(Plan { seed, setups, clients, operations, pause, duration, baseline, faults })
    }
}

impl Plan {
    /// Returns the number of planned faults.
    #[must_use]
    pub fn fault_count(&self) -> usize {
        self.faults.len()
    }

    /// Returns the number of members at the start.
    #[must_use]
    pub(crate) fn members(&self) -> usize {
        self.setups.iter().filter(|setup| !setup.is_spare).count()
    }

    /// Makes one node a witness in a sixth of the seeds. The draw prefers clusters of three, which need each of
    /// their nodes. A spare node joins as a witness later.
    pub(crate) fn with_drawn_witness(mut self) -> Plan {
        let mut random = Random::new(self.seed).fork("witness");
        let share = match self.members() {
            0..=2 => 0.1,
            3 => 0.35,
            _ => 0.11,
        };
        let has_witness = self.setups.iter().any(|setup| setup.options.witness);
        if !has_witness && random.chance(share) {
            let joins = self.members() < 3 || random.chance(0.15);
            let mut nodes =
                Vec::from_iter(self.setups.iter_mut().filter(|it| it.is_spare == joins));
            let at = random.index(nodes.len());
            if let Some(setup) = nodes.get_mut(at) {
                setup.options.witness = true;
            }
        }
        self
    }
}

/// Draws the faults of a run. Each run has only a random selection of the allowed kinds, so that
/// different seeds test different combinations.
fn draw_faults(
    random: &mut Random,
    ids: &[NodeId],
    clients: usize,
    bounds: &Bounds,
) -> Vec<Planned> {
    let kinds: Vec<Kind> = Kind::of(&bounds.faults, ids.len());
    if kinds.is_empty() {
        return Vec::new();
    }
    let mut shuffled = kinds;
    random.shuffle(&mut shuffled);
    let few = 1 + random.index(shuffled.len());
    shuffled.truncate(few);
    let gap = MS * *random.choose(&[300, 1000, 2000, 5000]);
    let mut planned = Vec::new();
    let mut at = SECOND;
    while at < bounds.duration {
        let kind = *random.choose(&shuffled);
        let lasts = random.duration(&(10 * MS..(gap * 2).max(500 * MS)));
        let number = planned.len();
        let fault = kind.draw(random, ids, clients);
        planned.push(Planned { number, at, lasts, fault });
        at += random.duration(&(MS..gap * 2));
    }
    planned
}

/// The kinds of faults that the plan draws from.
#[derive(Copy, Clone, Debug)]
enum Kind {
    Kill,
    PowerLoss,
    KillAll,
    PowerLossAll,
    RollingRestart,
    Pause,
    Split,
    Isolate,
    OneWay,
    Bridge,
    Flap,
    Close,
    Network,
    SlowDisk,
    StuckDisk,
    FailingDisk,
    FullDisk,
    WipedDisk,
    Membership,
    Transfer,
}

impl Kind {
    fn of(faults: &Faults, nodes: usize) -> Vec<Kind> {
        let mut kinds = Vec::new();
        let mut add = |is_on: bool, more: &[Kind]| {
            if is_on {
                kinds.extend_from_slice(more);
            }
        };
        add(faults.kills, &[Kind::Kill, Kind::KillAll, Kind::RollingRestart]);
        add(faults.power_losses, &[Kind::PowerLoss, Kind::PowerLossAll]);
        add(faults.pauses, &[Kind::Pause]);
        add(faults.slow_disks, &[Kind::SlowDisk, Kind::StuckDisk]);
        add(faults.failing_disks, &[Kind::FailingDisk, Kind::FullDisk]);
        add(faults.bad_network, &[Kind::Network]);
        add(faults.membership, &[Kind::Membership]);
        add(faults.transfers, &[Kind::Transfer]);
        if nodes > 1 {
            add(faults.partitions, &[Kind::Split, Kind::Isolate, Kind::OneWay, Kind::Flap]);
            add(faults.partitions && nodes > 2, &[Kind::Bridge]);
            add(faults.wiped_disks && nodes > 2, &[Kind::WipedDisk]);
            add(faults.closed_connections, &[Kind::Close]);
        }
        kinds
    }

    /// Draws a fault. This method consumes the same number of random values for every cluster size, because a
    /// seed must give the same kinds of faults at the same times when it is run with fewer nodes.
    fn draw(self, random: &mut Random, ids: &[NodeId], clients: usize) -> Fault {
        let place = random.index(ids.len());
        let id = ids[place];
        let node = if random.chance(0.5) { Target::LeaderOr(id) } else { Target::Node(id) };
        // `other` is a different node from `id`, if there is one.
        let further = 1 + random.index(ids.len().saturating_sub(1));
        let other = ids[(place + further) % ids.len()];
        let mask = random.next();
        let without_clients = random.next();
        let few = u32::try_from(random.index(60)).unwrap_or(0);
        let within = Moment::WithinWrites(few / 5);
        match self {
            Kind::Kill => {
                let moment = *random.choose(&[Moment::Now, Moment::AfterSteps(few), within]);
                Fault::Crash { node, crash: Crash::Killed, moment }
            }
            Kind::PowerLoss => {
                let moment = *random.choose(&[Moment::Now, within, within]);
                Fault::Crash { node, crash: Crash::PowerLost, moment }
            }
            Kind::KillAll => {
                let moment = *random.choose(&[Moment::Now, within]);
                Fault::CrashAll { crash: Crash::Killed, moment }
            }
            Kind::PowerLossAll => Fault::CrashAll { crash: Crash::PowerLost, moment: within },
            Kind::RollingRestart => Fault::RollingRestart,
            Kind::Pause => Fault::Pause { node },
            Kind::Split => Fault::Split {
                group: group_of(ids, mask),
                clients: clients_of(clients, without_clients),
            },
            Kind::Isolate => Fault::Isolate { node },
            Kind::OneWay => Fault::OneWay { from: node, to: other },
            Kind::Bridge => {
                let rest: Vec<NodeId> = ids.iter().copied().filter(|id| *id != other).collect();
                Fault::Bridge { node: other, group: group_of(&rest, mask) }
            }
            Kind::Flap => {
                Fault::Flap { one: node, other, each: MS * *random.choose(&[20, 200, 700]) }
            }
            Kind::Close => Fault::Close { one: node, other },
            Kind::Network => Fault::Network { conditions: Box::new(draw_conditions(random)) },
            Kind::SlowDisk => Fault::SlowDisk { node, factor: *random.choose(&[5, 50, 300]) },
            Kind::StuckDisk => Fault::StuckDisk { node },
            Kind::FailingDisk => {
                let operation =
                    *random.choose(&[Operation::Write, Operation::Sync, Operation::Rename]);
                Fault::FailingDisk { node, operation }
            }
            Kind::FullDisk => Fault::FullDisk { node },
            Kind::WipedDisk => Fault::WipedDisk { node },
            Kind::Membership => draw_change(random, mask),
            Kind::Transfer => {
                let to = random.chance(0.5).then_some(other);
                Fault::Transfer { to }
            }
        }
    }
}

fn draw_change(random: &mut Random, pick: u64) -> Fault {
    let change = *random.choose(&[
        Change::AddLearner,
        Change::AddVoter,
        Change::AddVoter,
        Change::RemoveVoter,
        Change::RemoveLearner,
        Change::Demote,
        Change::Promote,
        Change::Replace,
        Change::Move,
        Change::Any,
        Change::Any,
        Change::Any,
    ]);
    let after = random.duration(&(Duration::ZERO..50 * MS));
    let beside = *random.choose(&[
        Beside::Nothing,
        Beside::Nothing,
        Beside::Nothing,
        Beside::AnotherOne,
        Beside::Kill(after),
        Beside::Kill(after / 10),
    ]);
    Fault::Membership { change, pick, beside }
}

/// Returns the nodes whose bit is set in `mask`. The result is never empty. If there are several
/// nodes, the result never contains all of them.
fn group_of(ids: &[NodeId], mask: u64) -> Vec<NodeId> {
    let mut group: Vec<NodeId> =
        ids.iter().copied().filter(|id| mask >> (id.0 % 64) & 1 == 1).collect();
    if group.is_empty() {
        group.extend(ids.first());
    } else if group.len() == ids.len() && ids.len() > 1 {
        group.pop();
    }
    group
}

/// Returns the clients whose bit is set in `mask`. Returns no clients if the highest bit is clear,
/// which is the case for half of the random masks.
fn clients_of(clients: usize, mask: u64) -> Vec<u64> {
    let is_any = mask >> 63 == 1;
    (0..clients as u64).filter(|client| is_any && mask >> (client % 63) & 1 == 1).collect()
}

/// Whether a run has bursts of reads. A third of the seeds have them.
pub(crate) fn has_read_bursts(seed: u64, bounds: &Bounds) -> bool {
    bounds.draws_settings && Random::new(seed).fork("read bursts").chance(0.33)
}

/// Whether the machines are slow during the faults. That causes snapshots only if the seed has drawn their default
/// thresholds.
pub(crate) fn has_slow_machines(plan: &Plan, bounds: &Bounds) -> bool {
    let default_bytes = Options::new(NodeId(1)).snapshot_log_bytes;
    bounds.draws_settings
        && bounds.faults.pauses
        && plan.setups.iter().all(|setup| setup.options.snapshot_log_bytes == default_bytes)
}

/// Returns reliable links with a steady round-trip time of 10 to 12 ms. This is long enough that the
/// heartbeat rounds for different reads overlap.
fn long_links() -> Conditions {
    let passage = Passage::through(Delay::Uniform(5 * MS..6 * MS));
    Conditions { requests: passage.clone(), responses: passage, ..Conditions::reliable() }
}

fn with_long_tail(mut conditions: Conditions) -> Conditions {
    let latency = Delay::LongTail { usual: 5 * MS, longest: 2 * SECOND };
    conditions.requests.latency = latency.clone();
    conditions.responses.latency = latency;
    conditions
}

fn draw_conditions(random: &mut Random) -> Conditions {
    let mut conditions = match random.index(4) {
        0 => Conditions::unreliable().with_long_reordering(),
        1 => with_long_tail(Conditions::unreliable()),
        _ => Conditions::unreliable(),
    };
    conditions.requests.loss = *random.choose(&[0.0, 0.1, 0.3, 0.6]);
    conditions.responses.loss = *random.choose(&[0.0, 0.1, 0.3, 0.6]);
    conditions.duplicate = *random.choose(&[0.0, 0.05, 0.3]);
    conditions.bandwidth_bytes_per_second = *random.choose(&[None, None, Some(20_000)]);
    conditions
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { seed, setups, clients, operations, pause: _, duration, baseline, faults } = self;
        writeln!(
            f,
            "seed {seed}: {} nodes and {} spare ones, {clients} clients, {operations} operations, \
             faults for {duration:?}",
            self.members(),
            setups.len() - self.members()
        )?;
        if let Some(setup) = setups.first() {
            writeln!(f, "node 1: {:?}", setup.options)?;
        }
        if let Some(setup) = setups.iter().find(|setup| setup.options.witness) {
            writeln!(f, "witness: node {}", setup.options.core.id)?;
        }
        writeln!(f, "network: {baseline:?}")?;
        for planned in faults {
            writeln!(f, "{planned}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(nodes: usize, faults: Faults) -> Vec<Fault> {
        let bounds = Bounds { nodes: Some(nodes), faults, ..Bounds::default() };
        let plans = (0..100).map(|seed| Plan::draw(seed, &bounds).unwrap());
        plans.flat_map(|plan| plan.faults.into_iter().map(|planned| planned.fault)).collect()
    }

    #[test]
    fn plan_draws_proper_groups_and_links_with_distinct_ends() {
        for nodes in 2..=5 {
            for fault in faults(nodes, Faults::all()) {
                let all = nodes + SPARES;
                if let Fault::Split { group, .. } = &fault {
                    assert!((1..all).contains(&group.len()));
                }
                if let Fault::Bridge { node, group } = &fault {
                    assert!((1..all - 1).contains(&group.len()) && !group.contains(node));
                }
                if let Fault::OneWay { from: one, to: other }
                | Fault::Close { one, other }
                | Fault::Flap { one, other, .. } = fault
                {
                    let (Target::Node(one) | Target::LeaderOr(one)) = one;
                    assert_ne!(one, other);
                }
            }
        }
    }

    #[test]
    fn plan_draws_kills_and_power_losses_independently() {
        let is_crash = |fault: &Fault, wanted: Crash| {
            if let Fault::Crash { crash, .. } | Fault::CrashAll { crash, .. } = fault {
                return *crash == wanted;
            }
            *fault == Fault::RollingRestart && wanted == Crash::Killed
        };
        for (chosen, crash) in [
            (Faults { kills: true, ..Faults::none() }, Crash::Killed),
            (Faults { power_losses: true, ..Faults::none() }, Crash::PowerLost),
        ] {
            let drawn = faults(3, chosen);
            assert!(drawn.iter().all(|fault| is_crash(fault, crash)), "{drawn:?}");
            assert!(drawn.iter().any(|fault| matches!(fault, Fault::CrashAll { .. })));
            let is_within = |moment: &Moment| matches!(moment, Moment::WithinWrites(_));
            assert!(
                drawn
                    .iter()
                    .any(|fault| matches!(fault, Fault::Crash { moment, .. } if is_within(moment)))
            );
        }
    }

    #[test]
    fn plan_draws_same_fault_times_for_smaller_cluster() {
        let draw = |nodes, clients| {
            let bounds = Bounds { nodes: Some(nodes), clients: Some(clients), ..Bounds::default() };
            let faults = Plan::draw(7, &bounds).unwrap().faults;
            let times = faults.iter().map(|planned| (planned.at, planned.fault.kind()));
            times.collect::<Vec<_>>()
        };
        assert_eq!(draw(7, 9), draw(3, 1));
    }
}
