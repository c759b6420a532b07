//! Reads and subscribes in the processes of the nodes that stay, while their leader departs. Unlike a client, these
//! callers do not repeat a request, so they show each refusal.
//!
//! Only one failure is no fault of the departure: a read may time out if its node was receiving or restoring a
//! snapshot while the read waited.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, join, join_all, select};
use raft_rsm::{Consistency, LogIndex, NodeId, QueryError, SubscriptionError};

use crate::cluster::{AnyCluster, AnyReplica};
use crate::nemesis::{Departure, Nemesis};
use crate::random::Random;

const EXCUSED: &str = "reads that time out behind a snapshot";

pub(super) struct Readers<'a> {
    cluster: &'a AnyCluster,
    /// The serialized query. Without one, there are no reads.
    query: Option<Vec<u8>>,
    random: Random,
    has_departed: AtomicBool,
    /// The node that stops or is removed, and so may refuse reads.
    leaving: OnceLock<NodeId>,
}

impl Readers<'_> {
    pub(super) fn new(cluster: &AnyCluster, query: Option<Vec<u8>>, random: Random) -> Readers<'_> {
        Readers { cluster, query, random, has_departed: false.into(), leaving: OnceLock::new() }
    }

    /// Carries out the departure, and reports a failed read to the cluster.
    pub(super) async fn beside(&self, nemesis: &Nemesis, departure: Departure) {
        let depart = async {
            nemesis.depart(departure, &self.leaving).await;
            self.has_departed.store(true, Ordering::Relaxed);
        };
        join(depart, self.run()).await;
    }

    async fn run(&self) {
        let leader = self.cluster.leader().and_then(|id| self.cluster.status(id));
        let Some((leader, query)) = leader.zip(self.query.as_ref()) else { return };
        let members = self.cluster.full_nodes(leader.configuration.members());
        join_all(members.into_iter().map(|id| self.run_at(id, query))).await;
    }

    async fn run_at(&self, id: NodeId, query: &[u8]) {
        let Some(replica) = self.cluster.replica(id) else { return };
        let Some(mut items) = replica.subscribe(query, LogIndex::ZERO) else { return };
        let subscription = async {
            loop {
                let applied = replica.status().applied;
                match self.reporting(id, items.next()).await? {
                    Ok(_) => {}
                    Err(SubscriptionError::Interrupted { reason })
                        if reason == QueryError::TimedOut.to_string()
                            && self.has_awaited_snapshot(id, applied) =>
                    {
                        self.cluster.count(EXCUSED);
                    }
                    Err(error) => return Some(error.to_string()),
                }
            }
        };
        let (Either::Left((error, _)) | Either::Right((error, _))) =
            select(pin!(self.read(id, &replica, query)), pin!(subscription)).await;
        if let Some(error) = error.filter(|_| self.leaving.get() != Some(&id)) {
            let at = self.cluster.now();
            let problem = format!("a departure fails a read at node {id}, at {at:?}: {error}");
            self.cluster.report_liveness(problem);
        }
    }

    /// Returns the first error.
    async fn read(&self, id: NodeId, replica: &AnyReplica, query: &[u8]) -> Option<String> {
        let mut random = self.random.fork(&id.to_string());
        // The pauses grow, so that a long departure has only a few reads.
        let mut pause_max = Duration::from_millis(8);
        while !self.has_departed.load(Ordering::Relaxed) {
            let consistency = *random.choose(&[Consistency::Linearizable, Consistency::Lease]);
            let applied = replica.status().applied;
            match self.reporting(id, replica.query(query, consistency)?).await {
                Ok(()) => self.cluster.count("answered reads beside departures"),
                Err(QueryError::TimedOut) if self.has_awaited_snapshot(id, applied) => {
                    self.cluster.count(EXCUSED);
                }
                Err(error) => return Some(error.to_string()),
            }
            self.cluster.sleep(random.duration(&(Duration::ZERO..pause_max))).await;
            pause_max += pause_max / 16;
        }
        None
    }

    /// Returns whether the node has been receiving or restoring a snapshot during the read that ends now. `applied`
    /// is the node's applied index at the start of that read.
    fn has_awaited_snapshot(&self, id: NodeId, applied: LogIndex) -> bool {
        self.cluster.incoming_snapshot(id).is_some_and(|last| last > applied)
    }

    /// Tells the checkers of each poll of `call`, because each may begin a read.
    async fn reporting<T>(&self, id: NodeId, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        poll_fn(|cx| {
            self.cluster.report_own_read(id);
            call.as_mut().poll(cx)
        })
        .await
    }
}

#[cfg(test)]
mod tests;
