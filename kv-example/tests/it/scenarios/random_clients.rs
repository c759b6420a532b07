//! Scenarios in which clients write as fast as they can, while nodes and the network fail.

use std::convert::Infallible;

use futures::future::{join_all, pending};
use kv_example::store::Version;
use raft_rsm::raft_core::NodeId;
use raft_sim::event::Crash;
use raft_sim::network::{Conditions, Lie};
use raft_sim::{Random, Report};
use test_support::is_long;

use super::harness::{
    ELECTION_TIMEOUT, Harness, MS, SECOND, THRESHOLD, TestClient, during, play_seed, play_seeds,
};

/// The number of rounds in a scenario. Faults happen in each round.
const ROUNDS: usize = 2;

/// The number of keys in scenarios with random keys.
const KEYS: usize = 10;

/// The clients, the servers and the faults of a scenario.
#[derive(Copy, Clone, Debug)]
struct Scenario {
    clients: u64,
    servers: usize,
    is_unreliable: bool,
    /// Whether all nodes crash in the middle of each round.
    crashes: bool,
    /// Whether the network is split at random, every 1 to 1.2 s.
    partitions: bool,
    threshold: Option<u64>,
    has_random_keys: bool,
    /// Whether clients use sessions, so that each write is made exactly once.
    in_sessions: bool,
}

/// Returns a scenario without faults.
const fn scenario(clients: u64, servers: usize) -> Scenario {
    Scenario {
        clients,
        servers,
        is_unreliable: false,
        crashes: false,
        partitions: false,
        threshold: None,
        has_random_keys: false,
        in_sessions: false,
    }
}

/// Counts of the puts that succeeded, and of those whose outcome is unknown.
#[derive(Copy, Clone, Debug, Default)]
struct Puts {
    done: u64,
    maybe: u64,
}

impl Scenario {
    const fn unreliable(self) -> Scenario {
        Scenario { is_unreliable: true, ..self }
    }

    const fn crashes(self) -> Scenario {
        Scenario { crashes: true, ..self }
    }

    const fn partitions(self) -> Scenario {
        Scenario { partitions: true, ..self }
    }

    const fn snapshots(self) -> Scenario {
        Scenario { threshold: Some(THRESHOLD), ..self }
    }

    const fn random_keys(self) -> Scenario {
        Scenario { has_random_keys: true, ..self }
    }

    const fn in_sessions(self) -> Scenario {
        Scenario { in_sessions: true, ..self }
    }

    fn play(self) {
        // On an unreliable network, clients mostly wait, so a run takes little CPU time and the
        // test can afford more seeds.
        let seeds = if self.is_unreliable { 0..5 } else { 0..2 };
        let run = move |harness| self.run(harness);
        let reports = play_seeds(seeds, self.servers, self.threshold, run);
        reports.iter().for_each(|report| self.check_report(report));
    }

    /// Returns the length of a round. Clients on a reliable network write so fast that a short
    /// run can afford only the time that its faults need.
    fn round_length(self) -> std::time::Duration {
        let needs_time = self.is_unreliable || self.partitions;
        if needs_time || is_long() { 5 * SECOND } else { 400 * MS }
    }

    /// Checks that the faults of the scenario have really happened.
    fn check_report(self, report: &Report) {
        let counts = &report.counts;
        assert_eq!(self.crashes, counts.kills + counts.power_losses > 0);
        assert_eq!(self.threshold.is_some(), counts.snapshots_stored > 0);
        assert!(!self.is_unreliable || counts.calls_maybe > 0, "no call was lost");
        assert!(!self.partitions || counts.elections_won > 1, "the leader was never cut off");
    }

    async fn run(self, harness: Harness) {
        harness.cluster.wait_for_leader().await;
        if self.is_unreliable {
            harness.cluster.network().set_conditions(Conditions::unreliable());
        }
        let mut puts = Puts::default();
        for round in 0..ROUNDS {
            let work = self.round(&harness, round, &mut puts);
            match self.threshold {
                Some(_) => during(harness.watch_logs(), work).await,
                None => work.await,
            }
        }
        if self.has_random_keys {
            return;
        }
        let found = harness.client(u64::MAX).get("k").await;
        let Version(version) = found.map_or(Version::ABSENT, |versioned| versioned.version);
        let is_all_well = !self.is_unreliable && !self.crashes && !self.partitions;
        if is_all_well || self.in_sessions {
            assert_eq!(puts.maybe, 0, "the outcome of a put is unknown");
        }
        let possible = puts.done..=puts.done + puts.maybe;
        assert!(possible.contains(&version), "version {version} after {puts:?}");
    }

    async fn round(self, harness: &Harness, round: usize, puts: &mut Puts) {
        let random = harness.random.fork(&format!("round {round}"));
        let until = harness.cluster.now() + self.round_length();
        let clients = (0..self.clients).map(|number| {
            let client = match self.in_sessions {
                true => harness.client_in_session(number),
                false => harness.client(number),
            };
            let random = random.fork(&format!("client {number}"));
            harness.cluster.spawn(self.put_until(client, until, random))
        });
        let clients = join_all(clients.collect::<Vec<_>>());
        let network = async {
            if self.partitions {
                split_at_random(harness, random.fork("splits")).await
            } else {
                pending().await
            }
        };
        let rest = async {
            if self.crashes {
                harness.sleep(self.round_length() / 2).await;
                crash_all(harness, random.fork("crashes")).await;
            }
            harness.sleep(until.saturating_sub(harness.cluster.now())).await;
        };
        during(network, rest).await;
        harness.cluster.network().heal();
        for done in clients.await {
            let Puts { done, maybe } = done.unwrap();
            puts.done += done;
            puts.maybe += maybe;
        }
    }

    /// Runs one client until the round ends, and returns its counts.
    async fn put_until(
        self,
        client: TestClient,
        until: std::time::Duration,
        mut random: Random,
    ) -> Puts {
        let mut puts = Puts::default();
        let mut believed = [Version::ABSENT; KEYS];
        while client.harness.cluster.now() < until {
            let number = if self.has_random_keys { random.index(KEYS) } else { 0 };
            let key = if self.has_random_keys { format!("k{number}") } else { "k".to_owned() };
            let value = format!("{:x}", random.next());
            // A deletion makes new keys skip versions. If the scenario has a single key, there are
            // no deletions, because the final version of that key must count all puts.
            if self.in_sessions && self.has_random_keys && random.chance(0.3) {
                client.delete(&key, believed[number]).await;
                believed[number] = Version::ABSENT;
            }
            let (version, is_done) = client.put_until_written(&key, value, believed[number]).await;
            believed[number] = version;
            *(if is_done { &mut puts.done } else { &mut puts.maybe }) += 1;
        }
        puts
    }
}

/// Splits the network at random every 1 to 1.2 s, after one second without a split.
async fn split_at_random(harness: &Harness, mut random: Random) -> Infallible {
    harness.sleep(SECOND).await;
    loop {
        let left: Vec<NodeId> =
            harness.cluster.ids().into_iter().filter(|_| random.chance(0.5)).collect();
        harness.split(&left);
        harness.sleep(random.duration(&(SECOND..1200 * MS))).await;
    }
}

/// Crashes all nodes at once, and restarts them a while later.
async fn crash_all(harness: &Harness, mut random: Random) {
    let crash = *random.choose(&[Crash::Killed, Crash::PowerLost]);
    for id in harness.cluster.ids() {
        harness.cluster.crash(id, crash);
    }
    harness.sleep(ELECTION_TIMEOUT).await;
    harness.cluster.start_all();
}

#[test]
fn kv_basic() {
    scenario(1, 5).play();
}

#[test]
fn kv_concurrent() {
    scenario(5, 5).play();
}

#[test]
fn kv_unreliable() {
    scenario(5, 5).unreliable().play();
}

#[test]
fn kv_many_partitions_one_client() {
    scenario(1, 5).partitions().play();
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn kv_many_partitions_many_clients() {
    scenario(5, 5).partitions().play();
}

#[test]
fn kv_persist_one() {
    scenario(1, 5).crashes().play();
}

#[test]
fn kv_persist_concurrent() {
    scenario(5, 5).crashes().play();
}

#[test]
fn kv_persist_concurrent_unreliable() {
    scenario(5, 5).unreliable().crashes().play();
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn kv_persist_partition() {
    scenario(5, 5).crashes().partitions().play();
}

#[test]
fn kv_persist_partition_unreliable() {
    scenario(5, 5).unreliable().crashes().partitions().play();
}

#[test]
fn kv_persist_partition_unreliable_linearizable() {
    scenario(15, 7).unreliable().crashes().partitions().random_keys().play();
}

#[test]
fn kv_snapshot_recover() {
    scenario(1, 5).crashes().snapshots().play();
}

#[test]
fn kv_snapshot_recover_many_clients() {
    scenario(20, 5).crashes().snapshots().play();
}

#[test]
fn kv_snapshot_unreliable() {
    scenario(5, 5).unreliable().snapshots().play();
}

#[test]
fn kv_snapshot_unreliable_recover() {
    scenario(5, 5).unreliable().crashes().snapshots().play();
}

#[test]
fn kv_snapshot_unreliable_recover_partition() {
    scenario(5, 5).unreliable().crashes().partitions().snapshots().play();
}

#[test]
fn kv_snapshot_unreliable_recover_partition_linearizable() {
    scenario(15, 7).unreliable().crashes().partitions().snapshots().random_keys().play();
}

#[test]
fn kv_session_basic() {
    scenario(1, 5).in_sessions().play();
}

#[test]
fn kv_session_concurrent() {
    scenario(5, 5).in_sessions().play();
}

#[test]
fn kv_session_unreliable() {
    scenario(5, 5).in_sessions().unreliable().play();
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn kv_session_many_partitions_many_clients() {
    scenario(5, 5).in_sessions().partitions().play();
}

#[test]
fn kv_session_persist_concurrent_unreliable() {
    scenario(5, 5).in_sessions().unreliable().crashes().play();
}

#[test]
fn kv_session_persist_partition_unreliable_linearizable() {
    scenario(15, 7).in_sessions().unreliable().crashes().partitions().random_keys().play();
}

#[test]
fn kv_session_snapshot_unreliable_recover() {
    scenario(5, 5).in_sessions().unreliable().crashes().snapshots().play();
}

#[test]
fn kv_session_snapshot_unreliable_recover_partition() {
    scenario(5, 5).in_sessions().unreliable().crashes().partitions().snapshots().play();
}

#[test]
fn kv_session_snapshot_unreliable_partition_linearizable() {
    scenario(15, 7)
        .in_sessions()
        .unreliable()
        .crashes()
        .partitions()
        .snapshots()
        .random_keys()
        .play();
}

/// Runs the scenarios that make sense on a single server.
#[test]
fn kv_single_server_random_clients() {
    for scenario in [
        scenario(1, 1),
        scenario(5, 1),
        scenario(5, 1).unreliable(),
        scenario(5, 1).unreliable().crashes(),
        scenario(20, 1).crashes().snapshots(),
        scenario(15, 1).unreliable().crashes().snapshots().random_keys(),
        scenario(5, 1).in_sessions().unreliable().crashes(),
        scenario(15, 1).in_sessions().unreliable().crashes().snapshots().random_keys(),
    ] {
        scenario.play();
    }
}

#[test]
#[should_panic(expected = "no order of the operations explains")]
fn checker_finds_network_that_swaps_answers() {
    let run = |harness: Harness| async move {
        harness.cluster.network().lie(Some(Lie::AnswersOfAnotherCall));
        // With a single key, `run` would find the fault itself: it compares the number of puts
        // with the final version of the key. With random keys, only the checker can find the
        // fault.
        scenario(5, 5).unreliable().random_keys().run(harness).await;
    };
    play_seed(0, 5, |_| (), run);
}

#[test]
#[should_panic(expected = "the log of node")]
fn scenario_finds_log_without_compaction() {
    play_seed(0, 3, |_| (), |harness| scenario(5, 3).snapshots().run(harness));
}
