//! Makes heartbeat rounds overlap, by starting bursts of linearizable reads within the nodes' processes. The
//! clients of a run read too seldom to cause such overlaps.

use std::time::Duration;

use raft_rsm::Consistency;

use crate::cluster::AnyCluster;
use crate::executor::WORLD;
use crate::random::Random;

const PAUSE_MAX: Duration = Duration::from_secs(3);
const READS_IN_A_BURST: usize = 12;

/// The longest time between two reads of a burst.
const SPACING_MAX: Duration = Duration::from_millis(2);

/// Starts bursts at random times before `until`. Each read goes to a random node.
pub(super) fn begin(cluster: &AnyCluster, mut random: Random, until: Duration) {
    let world = cluster;
    let cluster = cluster.clone();
    let bursts = async move {
        loop {
            cluster.sleep(random.duration(&(Duration::ZERO..PAUSE_MAX))).await;
            if cluster.now() >= until {
                return;
            }
            for _ in 0..READS_IN_A_BURST {
                let id = *random.choose(&cluster.ids());
                if let Some(replica) = cluster.replica(id) {
                    cluster.report_own_read(id);
                    let read =
                        async move { replica.query_nothing(Consistency::Linearizable).await };
                    drop(cluster.spawn_in(WORLD, Box::pin(read)));
                }
                cluster.sleep(random.duration(&(Duration::ZERO..SPACING_MAX))).await;
            }
        }
    };
    drop(world.spawn_in(WORLD, Box::pin(bursts)));
}
