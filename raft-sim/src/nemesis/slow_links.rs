//! Puts nodes behind slow links: during the other faults, and for a last catch-up after them.

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::raft_core::NodeId;

use super::Nemesis;
use crate::checkers::{SLOW_CATCH_UP, SLOW_LINK_BYTES_PER_SECOND_MIN};
use crate::event::Event;
use crate::executor::WORLD;
use crate::network::SlowLink;
use crate::random::Random;

/// The share of the runs with slow links.
const CHANCE: f64 = 0.125;

const SLOW_LINK: &str = "slow link";

/// At the end of a run, a follower catches up over a slow link. That link gets enough bandwidth to carry the
/// leader's snapshot and log within this many seconds.
const PAYLOAD_SECONDS_MAX: u64 = 10;

/// The time limit for the last catch-up. It is generous, because a catch-up with small snapshot chunks and
/// small message limits needs many round trips.
const CATCH_UP_MAX: Duration = Duration::from_secs(200);

impl Nemesis {
    /// With the probability `CHANCE`, starts a task that slows down one link after the other, until
    /// the time `until`. Returns whether the run has slow links.
    pub(crate) fn draw_slow_links(&self, mut random: Random, until: Duration) -> bool {
        if !random.chance(CHANCE) {
            return false;
        }
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            let ids = nemesis.cluster.ids();
            loop {
                let node = *random.choose(&ids);
                let slow = draw_link(&mut random, node);
                let pause = random.duration(&(Duration::ZERO..until / 8));
                let lasts = random.duration(&(until / 16..until / 2));
                cluster.sleep(pause).await;
                if cluster.now() >= until {
                    return;
                }
                nemesis.begin_slow_link(SLOW_LINK, slow);
                cluster.sleep(lasts.min(until - cluster.now())).await;
                cluster.network().set_slow_link(None);
                nemesis.emit(Event::FaultEnded { kind: SLOW_LINK });
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
        true
    }

    /// Chooses a follower that is not needed for a majority, and keeps it down while `work` runs. The
    /// follower then has to catch up over a slow link, and the liveness checker watches it.
    pub(crate) async fn catch_up_slowly(&self, mut random: Random, work: impl Future<Output = ()>) {
        let cluster = &self.cluster;
        let Some(leader) = cluster.leader().and_then(|id| cluster.status(id)) else { return };
        let configuration = &leader.configuration;
        let voters = Some(configuration.voters()).filter(|voters| voters.len() > 2);
        let dispensable = voters.into_iter().flatten().chain(configuration.learners());
        let ids: Vec<NodeId> = dispensable.map(|it| it.id).filter(|id| *id != leader.id).collect();
        let Some(&node) = ids.get(random.index(ids.len())) else { return };
        self.keep_down(node);
        work.await;
        let Some(leader) = cluster.leader().and_then(|id| cluster.status(id)) else {
            return self.let_start(node);
        };
        let mut slow = draw_link(&mut random, node);
        let payload_bytes = leader.snapshot_bytes.saturating_add(leader.log_bytes);
        slow.bytes_per_second = slow.bytes_per_second.max(payload_bytes / PAYLOAD_SECONDS_MAX);
        self.begin_slow_link(SLOW_CATCH_UP, slow);
        self.let_start(node);
        // If the follower does not catch up, the link stays slow until the checkers end the run.
        let has_all = || cluster.status(node).filter(|status| status.applied >= leader.commit);
        if self.when(cluster.now() + CATCH_UP_MAX, has_all).await.is_some() {
            self.emit(Event::FaultEnded { kind: SLOW_CATCH_UP });
            cluster.network().set_slow_link(None);
        }
    }

    fn begin_slow_link(&self, kind: &'static str, slow: SlowLink) {
        let SlowLink { node, bytes_per_second, round_trip } = slow;
        let what = format!(
            "the link of node {node} carries {bytes_per_second} bytes a second, with a round trip of {round_trip:?}"
        );
        self.emit(Event::Fault { kind, what });
        self.cluster.network().set_slow_link(Some(slow));
    }
}

fn draw_link(random: &mut Random, node: NodeId) -> SlowLink {
    let bytes_per_second = SLOW_LINK_BYTES_PER_SECOND_MIN * random.choose(&[1, 1, 8, 32]);
    let round_trip = Duration::from_millis(*random.choose(&[1, 30, 100]));
    SlowLink { node, bytes_per_second, round_trip }
}
