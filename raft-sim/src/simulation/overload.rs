//! Runs an [`Overload`] on a second cluster, with the settings and some faults of the seed's plan.
//!
//! The run is separate because the linearizability checker cannot search hundreds of concurrent requests, and
//! because the other liveness checks assume that a cluster without faults refuses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join};
use raft_rsm::{ClientOptions, Options, ProposeError, Status};

use super::rollout::{FAULTS_LAST, some_faults};
use super::{Failure, OVERTIME_MAX, RECOVERED_WITHIN, Run};
use crate::checkers::{self, LEADER_WITHIN};
use crate::cluster::{Cluster, Deduplication, NodeSetup, Replica};
use crate::executor::Executor;
use crate::faults::Faults;
use crate::network::Conditions;
use crate::overload::mixed::Mixed;
use crate::overload::{ENTRY_BYTES, Load, OVERLOAD, Overload, Replicas, Settings, Tally};
use crate::plan::Plan;
use crate::random::Random;
use crate::recorder::TraceTo;
use crate::report::Report;
use crate::workload::Factory;

/// The share of the runs that are followed by an overload.
const SHARE: f64 = 0.1;

/// The longest `batch_delay_max` that a node draws.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(10);

/// Runs an overload after `first`, if the seed draws one, and reports a violation to `first`. A stall is the pause
/// of a machine, so an overload needs [`Faults::pauses`].
pub(super) fn follow(first: &Run, plan: &Plan, faults: &Faults, trace: Option<TraceTo>) {
    if !faults.pauses || !Random::new(plan.seed).fork("has overload").chance(SHARE) {
        return;
    }
    match run(plan, faults, trace, |_| ()) {
        Ok(report) => first.cluster.emit_fault(OVERLOAD, format!("digest {}", report.digest)),
        Err(Failure::Violated(found)) => {
            let problem = format!("the overload after the run: {}", found.violation.problem);
            first.violate(&found.violation.checker, problem);
        }
        Err(Failure::Plan(error)) => first.violate(OVERLOAD, error.to_string()),
    }
}

fn run(
    first: &Plan,
    faults: &Faults,
    trace: Option<TraceTo>,
    plant: fn(&Executor),
) -> Result<Report, Failure> {
    let mut random = Random::new(first.seed).fork(OVERLOAD);
    let mixed = Mixed::draw(random.fork("mixed costs"), settings(&first.setups[0]));
    let mut overload = Overload::draw(&mut random);
    overload.batch_share = first.setups.iter().map(batch_share).max().unwrap_or_default();
    let planned = some_faults(first, &mut random);
    let mut plan = Plan {
        seed: random.next(),
        duration: FAULTS_LAST,
        faults: planned.clone(),
        ..first.clone()
    };
    plan.setups.iter_mut().for_each(remember_names);
    let trace =
        trace.map(|trace| -> TraceTo { Arc::new(move |line| trace(&format!("overload: {line}"))) });
    let program: Factory<Tally> = Arc::new(Tally::default);
    let run = Run::new(&plan, checkers::of_safety(), Arc::new(program), trace, None);
    plant(&run.executor);
    let cluster = run.cluster.clone();
    cluster.draw_databases();
    cluster.draw_own_storages();
    cluster.draw_priorities();
    let nemesis = run.nemesis(&plan);
    let Faults { bit_rot, old_copies, .. } = *faults;
    let baseline = plan.baseline.clone();
    let recorder = Arc::clone(&run.recorder);
    let story = async move {
        cluster.start_all();
        let load = load_on(&Cluster::of(cluster.clone()));
        if let Some(mixed) = mixed {
            cluster.network().set_conditions(Conditions::reliable());
            if let Err(problem) = mixed.run(&load).await {
                return recorder.violate(cluster.now(), OVERLOAD, format!("{problem}; {mixed:?}"));
            }
            cluster.network().set_conditions(baseline);
        }
        let until = cluster.now() + FAULTS_LAST;
        if bit_rot {
            cluster.begin_rot();
        }
        if old_copies {
            nemesis.restore_old_copies(random.fork("old copies"), until);
        }
        let faults = async {
            join(nemesis.schedule(&planned, until), cluster.sleep(FAULTS_LAST)).await;
            nemesis.heal().await;
            nemesis.shut_down_others(LEADER_WITHIN).await;
            nemesis.recover(RECOVERED_WITHIN).await;
        };
        if let Err(problem) = overload.run(&load, random, faults.boxed()).await {
            recorder.violate(cluster.now(), OVERLOAD, format!("{problem}; {overload:?}"));
        }
    };
    run.drive(story.boxed(), OVERTIME_MAX, &|| "a request does not end".to_owned());
    run.end(&plan, None, BTreeMap::new())
}

/// The nodes of a plan differ in none of these settings.
fn settings(NodeSetup { options, apply_time, .. }: &NodeSetup) -> Settings {
    let limits = &options.core.limits;
    let accepted_bytes = limits.uncommitted_bytes_max.min(limits.tail_bytes_max);
    let accepted_max = limits.uncommitted_entries_max.min(accepted_bytes / ENTRY_BYTES);
    let message_entries = limits.message_entries_max.min(limits.message_bytes_max / ENTRY_BYTES);
    let bytes =
        limits.inflight_bytes_max.min(limits.write_bytes_max).min(limits.applying_bytes_max);
    let batch_max = accepted_max
        .min(message_entries * limits.inflight_messages_max)
        .min(limits.applying_entries_max)
        .min(bytes / ENTRY_BYTES);
    Settings {
        request_timeout: options.request_timeout,
        accepted_max,
        batch_max,
        batch_time: apply_time.end + BATCH_DELAY_MAX,
    }
}

/// Returns the mean time of a batch, divided among as many entries as the node's limits allow in it.
fn batch_share(setup: &NodeSetup) -> Duration {
    let limits = &setup.options.core.limits;
    let entries = limits.applying_entries_max.min(limits.applying_bytes_max / ENTRY_BYTES).max(1);
    (setup.apply_time.start + setup.apply_time.end) / 2 / u32::try_from(entries).unwrap_or(u32::MAX)
}

/// Restores the default limits for idempotency keys, because a command whose key is forgotten may be applied twice.
fn remember_names(NodeSetup { options, .. }: &mut NodeSetup) {
    let default = Options::new(options.core.id);
    options.name_age_max = default.name_age_max;
    options.names_max = default.names_max;
    options.name_bytes_max = default.name_bytes_max;
}

fn load_on(cluster: &Cluster<Tally>) -> Load {
    let client = cluster.client(0, ClientOptions::default());
    Load::new(cluster.executor().clone(), Arc::new(cluster.clone()), client)
}

impl Replicas for Cluster<Tally> {
    fn leader_status(&self) -> Option<Status> {
        self.status(self.leader()?)
    }

    fn leading_replica(&self) -> Option<Replica<Tally>> {
        self.replica(self.leader()?)
    }

    fn propose_at_leader(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>> {
        Box::pin(
            async move { self.propose(self.leader().ok_or(ProposeError::Stopped)?, command).await },
        )
    }

    fn propose_at_any(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>> {
        let members = |leader: Status| self.any.full_nodes(leader.configuration.members());
        let ids = self.leader_status().map_or_else(|| self.ids(), members);
        let id = *Random::new(command).choose(&ids);
        Box::pin(async move { self.forward(id, &Deduplication::None, command).await })
    }
}

#[cfg(test)]
mod tests;
