//! A clone runs on a copy of a node's disk, does not reach its original, and dials its peers.
//!
//! The simulated network has no connections. So each peer gets the table with which the TCP
//! transports decide, and the crashes and partitions of the run open and close its connections.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use raft_rsm::raft_core::NodeId;
use raft_rsm::transport::{Runs, TcpLimits};
use raft_rsm::{Identity, StateMachine};

use super::Nemesis;
use crate::executor::WORLD;

/// The run id of the clone. The original has the number of its life.
const CLONE: u64 = u64::MAX;

const DIALS_EACH: Duration = Duration::from_secs(1);

/// After this many refusals in a row, a peer must refuse the clone even without its original.
const KNOWN_AFTER: u32 = 13;

/// The connections of one life of a peer.
struct Peer {
    runs: Runs,
    /// The life of the original, and its connection.
    original: Option<(u64, Box<dyn Send>)>,
    refusals: u32,
}

impl Peer {
    /// Lets the clone dial, and then the life `original` of the node, if that reaches the peer.
    fn dial(&mut self, own: Identity, original: Option<u64>, now: Duration) -> Result<(), &str> {
        self.original.take_if(|(life, _)| Some(*life) != original);
        // The manual lists a new clone without a connected original as undetectable. Its connection
        // ends at once here.
        if self.runs.simulate(own, CLONE, now).is_none() {
            self.refusals += 1;
        } else if self.original.is_some() || self.refusals >= KNOWN_AFTER {
            return Err("accepts the clone");
        } else {
            self.refusals = 0;
        }
        if let (None, Some(life)) = (&self.original, original) {
            let connection = self.runs.simulate(own, life, now).ok_or("refuses the original")?;
            self.original = Some((life, connection));
        }
        Ok(())
    }
}

impl<M: StateMachine> Nemesis<M> {
    /// Starts a task that dials as a clone of the node `id` until the time `until`.
    pub(super) fn start_clone(&self, id: NodeId, until: Duration) {
        let cluster = self.cluster.clone();
        let Some((own, _)) = cluster.listening(id) else { return };
        self.tell_fault("clone", format!("of node {id}"));
        let task = async move {
            let mut peers: BTreeMap<(NodeId, u64), Peer> = BTreeMap::new();
            while cluster.now() < until {
                let original = cluster.listening(id).filter(|(now, _)| *now == own);
                for other in cluster.ids().into_iter().filter(|other| *other != id) {
                    let Some((_, life)) = cluster.listening(other) else { continue };
                    let peer = peers.entry((other, life)).or_insert_with(|| Peer {
                        runs: Runs::new(&TcpLimits::default()),
                        original: None,
                        refusals: 0,
                    });
                    let original = original.filter(|_| !cluster.are_apart(id, other));
                    if let Err(what) = peer.dial(own, original.map(|it| it.1), cluster.now()) {
                        return cluster
                            .report_unnoticed(format!("node {other} {what} of node {id}"));
                    }
                }
                cluster.sleep(DIALS_EACH).await;
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }
}
