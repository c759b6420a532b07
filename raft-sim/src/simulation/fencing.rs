//! Gives each node work that runs only while the node leads, and checks the fencing numbers of that work.
//!
//! The work is a task of `Raft::while_leading`. The work of a later term must have a greater fencing number,
//! also after a restore. `Leadership::confirm` must fail if work with a greater number started before the
//! call. Otherwise an external system could accept the writes of a former leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::Leadership;
use raft_rsm::raft_core::{NodeId, Role, Term};

use crate::cluster::{AnyCluster, AnyReplica};
use crate::random::Random;
use crate::report::LEADER_WORK;
use crate::sync::lock;

/// The share of the runs in which the leaders run such work.
const SHARE: f64 = 0.33;

/// The longest pause between two confirmations.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// The fencing numbers of a run, including those of its restored clusters.
#[derive(Clone, Default)]
pub(super) struct Fencing(Arc<Mutex<Numbers>>);

#[derive(Default)]
struct Numbers {
    /// For each term of the current cluster in which work has started: the fencing number of this work.
    started: BTreeMap<Term, u64>,
    /// The greatest fencing number of the earlier clusters.
    inherited: u64,
    problem: Option<String>,
}

impl Numbers {
    fn greatest(&self) -> u64 {
        self.started.last_key_value().map_or(self.inherited, |(_, number)| *number)
    }

    /// Checks and records the fencing number when a leader's work starts. The numbers must grow with the
    /// terms. They need not grow with the start times, because the work of a paused leader can start after
    /// that of its successor.
    fn start(&mut self, term: Term, number: u64) {
        let before = self.started.range(..=term).next_back().map_or(self.inherited, |(_, it)| *it);
        let after = self.started.range(term..).next().map_or(u64::MAX, |(_, it)| *it);
        if number <= before || number >= after {
            self.problem.get_or_insert(format!(
                "the fencing number {number} of term {term} is not between {before} and {after}"
            ));
        }
        self.started.insert(term, number);
    }

    /// Checks a confirmed fencing number. `greatest` is the result of [`Numbers::greatest`] when the
    /// confirmation began.
    fn confirm(&mut self, number: u64, greatest: u64) {
        if number < greatest {
            self.problem.get_or_insert(format!(
                "the fencing number {number} was confirmed after work with {greatest} had started"
            ));
        }
    }
}

impl Fencing {
    /// Returns `None` if the run has no work of the leader.
    pub(super) fn draw(seed: u64) -> Option<Fencing> {
        Random::new(seed).fork("work of the leader").chance(SHARE).then(Fencing::default)
    }

    /// Runs the leader's work in `cluster`. The fencing numbers in this cluster must exceed those of every
    /// cluster that was passed to this method before.
    pub(super) fn begin(&self, cluster: &AnyCluster) {
        let mut numbers = lock(&self.0);
        numbers.inherited = numbers.greatest();
        numbers.started.clear();
        drop(numbers);
        let parts = (self.clone(), cluster.clone());
        cluster.spawn_on_each_node(Arc::new(move |id, replica| {
            let (fencing, cluster) = parts.clone();
            Box::pin(async move {
                let work = |leadership| fencing.work(&cluster, id, &replica, leadership);
                replica.while_leading(work).await;
            })
        }));
    }

    pub(super) fn problem(&self) -> Option<String> {
        lock(&self.0).problem.clone()
    }

    async fn work(
        &self,
        cluster: &AnyCluster,
        id: NodeId,
        replica: &AnyReplica,
        leadership: Leadership,
    ) {
        let term = replica.status().term;
        let number = leadership.fencing_number();
        lock(&self.0).start(term, number);
        cluster.emit_fault(LEADER_WORK, format!("node {id}, number {number}"));
        let mut random = cluster.random_of(id, LEADER_WORK);
        loop {
            let status = replica.status();
            if (status.role, status.term) != (Role::Leader, term) {
                let problem =
                    format!("the work of node {id} outlives its leadership in term {term}");
                lock(&self.0).problem.get_or_insert(problem);
            }
            let greatest = lock(&self.0).greatest();
            if leadership.confirm().await.is_ok() {
                lock(&self.0).confirm(number, greatest);
            }
            cluster.sleep(random.duration(&(Duration::ZERO..PAUSE_MAX))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_checker_reports_numbers_out_of_order() {
        let is_reported = |starts: &[(u64, u64)]| {
            let mut numbers = Numbers { inherited: 10, ..Numbers::default() };
            starts.iter().for_each(|(term, number)| numbers.start(Term(*term), *number));
            numbers.problem.is_some()
        };
        assert!(!is_reported(&[(1, 11), (3, 20), (2, 15)]));
        for wrong in [&[(1, 10)][..], &[(1, 11), (2, 11)], &[(2, 11), (1, 12)], &[(1, 11), (1, 12)]]
        {
            assert!(is_reported(wrong), "{wrong:?}");
        }
    }

    #[test]
    fn fencing_checker_reports_stale_confirmation() {
        let mut numbers = Numbers::default();
        numbers.confirm(7, 7);
        assert_eq!(numbers.problem, None);
        numbers.confirm(7, 8);
        assert!(numbers.problem.is_some());
    }
}
