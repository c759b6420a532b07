//! Simulates a clone: a process that runs on a copy of a node's disk, cannot reach the original
//! node, and dials the original's peers.
//!
//! The simulated network has no connections. So this module gives each peer the table (`Runs`) that
//! the TCP transports use to accept or refuse a connection. It opens and closes the connections in
//! that table according to the crashes and partitions of the run.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use raft_rsm::Identity;
use raft_rsm::raft_core::NodeId;
use raft_rsm::transport::{Runs, TcpLimits};

use super::Nemesis;
use crate::executor::WORLD;

/// The clone's run id, which is the number by which a peer tells two processes of the same node apart. The
/// original node's run id is the number of times that the node has started.
const CLONE: u64 = u64::MAX;

const DIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Once a peer has refused the clone this many times in a row, the peer must keep refusing it, even while the
/// original node is not connected.
const KNOWN_AFTER: u32 = 13;

/// The connections of one process of a peer.
struct Peer {
    runs: Runs,
    /// The run id of the original, and its connection.
    original: Option<(u64, Box<dyn Send>)>,
    refusals: u32,
}

impl Peer {
    /// Lets the clone dial this peer. Then lets the original node dial, unless it is already connected.
    /// `original` is that node's run id, or `None` if that node cannot reach the peer.
    fn dial(&mut self, own: Identity, original: Option<u64>, now: Duration) -> Result<(), &str> {
        self.original.take_if(|(life, _)| Some(*life) != original);
        // The manual says that a peer cannot detect a new clone while the original is not connected. So it is
        // no violation if the peer accepts the clone in that case. The simulator closes such a connection
        // again at once.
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

impl Nemesis {
    /// Starts a task that dials as a clone of the node `id` until the time `until`.
    pub(super) fn start_clone(&self, id: NodeId, until: Duration) {
        let cluster = self.cluster.clone();
        let Some((own, _)) = cluster.listening(id) else { return };
        self.emit_fault("clone", format!("of node {id}"));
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
                cluster.sleep(DIAL_INTERVAL).await;
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }
}
