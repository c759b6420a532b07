//! Reads and writes under load wait for little more than the round trips that they need.

use std::future::Future;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::ClientOptions;
use raft_rsm::raft_core::NodeId;
use raft_sim::NodeSetup;
use raft_sim::disk::Speed;
use raft_sim::event::Site;
use raft_sim::network::{Conditions, Delay, Passage};
use raft_sim::registers::{Registers, Write};

use super::harness::{Harness, MS, run, unchanged};

const MICRO: Duration = Duration::from_micros(1);

/// Gives all links this round trip, and all nodes fast disks. Returns the leader.
async fn prepare(harness: &Harness<Registers>, round_trip: Duration) -> NodeId {
    let one_way = Passage::through(Delay::Uniform(round_trip / 2..round_trip / 2 + 50 * MICRO));
    let requests = one_way.clone();
    let responses = one_way;
    let leader = harness.one_leader().await;
    harness.set_conditions(Conditions { requests, responses, ..Conditions::reliable() });
    for id in harness.ids() {
        harness.cluster.disk(id).set_speed(Speed { latency: 50 * MICRO..100 * MICRO, factor: 1 });
    }
    leader
}

/// Begins `count` requests at random times, on average `spacing` apart. Returns the times that they
/// took, without those of the first quarter.
async fn times<F: Future<Output = ()> + Send + 'static>(
    harness: &Harness<Registers>,
    (count, spacing): (usize, Duration),
    request: impl Fn() -> F,
) -> Vec<Duration> {
    let mut requests = Vec::new();
    for _ in 0..count {
        let cluster = harness.cluster.clone();
        let began_at = harness.now();
        let request = request();
        requests.push(harness.cluster.spawn(async move {
            request.await;
            cluster.now() - began_at
        }));
        harness.sleep(harness.draw(|random| random.duration(&(MICRO..2 * spacing)))).await;
    }
    join_all(requests).await.into_iter().skip(count / 4).map(Result::unwrap).collect()
}

fn mean(times: &[Duration]) -> Duration {
    times.iter().sum::<Duration>() / u32::try_from(times.len()).unwrap()
}

async fn read_times(harness: &Harness<Registers>, at: NodeId, spacing: Duration) -> Vec<Duration> {
    let client = harness.cluster.client_of(0, &[at], ClientOptions::default());
    // The client is beside the node.
    let near = Passage::through(Delay::Uniform(MICRO..2 * MICRO));
    let near = Conditions { requests: near.clone(), responses: near, ..Conditions::reliable() };
    let site = Site::Client(0);
    let node = Site::Node(at);
    for (from, to) in [(site, node), (node, site)] {
        harness.cluster.network().set_link_conditions(from, to, Some(near.clone()));
    }
    let read = || {
        let client = client.clone();
        async move { drop(client.query(&1).await.unwrap()) }
    };
    times(harness, (200, spacing), read).await
}

#[test]
fn read_waits_a_tenth_of_a_round_trip_for_its_round() {
    for (seed, round_trip) in (0..).zip([10, 30, 100].map(|it| MS * it)) {
        let scenario = |harness| async move {
            let leader = prepare(&harness, round_trip).await;
            // A follower needs one more round trip, to ask the leader.
            for (at, trips) in [(leader, 1), (harness.after(leader, 1), 2)] {
                let times = read_times(&harness, at, round_trip / 20).await;
                let least = round_trip * trips;
                let mean = mean(&times);
                assert!(times.iter().all(|time| *time >= least), "an older round confirms a read");
                assert!(mean < least + round_trip / 10, "{mean:?} for {trips} of {round_trip:?}");
            }
        };
        run(3, seed..seed + 1, Registers::default, unchanged, scenario);
    }
}

#[test]
fn reads_on_a_fast_link_share_one_round_in_each_round_trip() {
    let scenario = |harness| async move {
        let leader = prepare(&harness, MS).await;
        let packets = || harness.cluster.network().totals().packets_out;
        let before = packets();
        let began_at = harness.now();
        read_times(&harness, leader, MS / 10).await;
        let round_trips = u64::try_from((harness.now() - began_at).as_millis()).unwrap();
        // A round has two heartbeats and two answers. One round may be periodic.
        let rounds = (packets() - before) / 4;
        assert!((round_trips / 2..=round_trips + 1).contains(&rounds), "{rounds}, {round_trips}");
    };
    run(3, 0..1, Registers::default, unchanged, scenario);
}

/// A message for each command would use up `inflight_messages_max` early in each round trip.
#[test]
fn write_on_a_long_link_does_not_wait_for_earlier_ones() {
    let round_trip = 30 * MS;
    let set_up = |_, setup: &mut NodeSetup| setup.options.core.limits.inflight_messages_max = 20;
    let scenario = |harness| async move {
        let leader = prepare(&harness, round_trip).await;
        let write = || {
            let write = Write { register: 0, version: 0, value: Vec::new() };
            let proposed = harness.cluster.propose(leader, write);
            async move { _ = proposed.await.unwrap() }
        };
        // After an idle time, the leader's window for commands first has to grow.
        times(&harness, (500, MS / 3), write).await;
        let mean = mean(&times(&harness, (500, MS / 3), write).await);
        assert!(mean < round_trip * 11 / 10, "{mean:?}");
    };
    run(3, 0..1, Registers::default, set_up, scenario);
}
