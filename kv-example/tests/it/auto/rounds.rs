//! Tests of `--auto` with crashes during the bootstrap, and with disks that are lost under load.
//! The nodes must recover without any command of an operator.

use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use raft_sim::Random;
use test_support::{TIME_LIMIT, short_or_long};

use super::nodes::Nodes;
use crate::load::Load;

/// A little longer than the interval at which a node without data polls the other nodes.
const PAUSE_MAX: Duration = Duration::from_millis(250);
const WIPES_PER_ROUND: usize = 2;

#[derive(Debug, Default)]
struct Counts {
    kills_without_data: u64,
    /// The number of kills that hit a node with a partly created data directory.
    kills_with_partial_data: u64,
    kills_with_data: u64,
    wipes: u64,
    acknowledged_writes: u64,
}

/// One round of the test: the life of one cluster, from its bootstrap on.
struct Round<'r> {
    nodes: Nodes,
    ids: Vec<usize>,
    /// All cluster ids that have appeared in any data directory.
    clusters: BTreeSet<String>,
    random: &'r mut Random,
    counts: &'r mut Counts,
}

impl Round<'_> {
    fn pause(&mut self, max: Duration) {
        sleep(self.random.duration(&(Duration::ZERO..max)));
    }

    fn count_files(&self, id: usize) -> usize {
        fs::read_dir(self.nodes.data(id)).map_or(0, Iterator::count)
    }

    /// Waits until a random moment during the start of these nodes, and returns the node to kill.
    /// Returns `None` once all of them are ready.
    ///
    /// The steps of a start take only milliseconds, so a random delay would seldom hit them. Most
    /// calls therefore wait until a node creates a file, and return that node.
    fn next_victim(&mut self, ids: &[usize]) -> Option<usize> {
        if self.random.chance(0.2) {
            self.pause(PAUSE_MAX);
            return Some(*self.random.choose(ids));
        }
        let mut files: Vec<_> = ids.iter().map(|id| self.count_files(*id)).collect();
        let deadline = Instant::now() + TIME_LIMIT;
        while Instant::now() < deadline && !ids.iter().all(|id| self.nodes.node(*id).is_ready()) {
            for (&id, files) in ids.iter().zip(&mut files) {
                let now = self.count_files(id);
                if std::mem::replace(files, now) != now && self.random.chance(0.4) {
                    let max = *self.random.choose(&[1, 5, 50]);
                    self.pause(Duration::from_millis(max));
                    return Some(id);
                }
            }
            sleep(Duration::from_millis(1));
        }
        None
    }

    fn crash(&mut self, victims: &[usize]) {
        for &id in victims {
            self.nodes.kill(id);
            let cluster = self.nodes.cluster_id(id);
            *match (&cluster, self.nodes.data(id).join("log").exists()) {
                (None, false) => &mut self.counts.kills_without_data,
                (None, true) => &mut self.counts.kills_with_partial_data,
                (Some(_), _) => &mut self.counts.kills_with_data,
            } += 1;
            self.clusters.extend(cluster);
        }
        self.pause(PAUSE_MAX / 5);
        victims.iter().for_each(|id| self.nodes.start(*id));
    }

    fn found(&mut self) {
        let mut ids = self.ids.clone();
        self.random.shuffle(&mut ids);
        for &id in &ids {
            self.pause(PAUSE_MAX / 5);
            self.nodes.start(id);
        }
        for _ in 0..4 * ids.len() {
            let Some(victim) = self.next_victim(&ids) else { break };
            self.random.shuffle(&mut ids);
            match self.random.chance(0.7) {
                true => self.crash(&[victim]),
                false => {
                    let last = self.random.index(ids.len());
                    self.crash(&ids[..=last]);
                }
            }
        }
        self.settle();
    }

    fn wipe(&mut self) {
        let id = *self.random.choose(&self.ids);
        self.nodes.wipe(id);
        self.counts.wipes += 1;
        self.pause(PAUSE_MAX);
        self.nodes.start(id);
        for _ in 0..self.random.index(3) {
            let Some(returning) = self.next_victim(&[id]) else { break };
            // Kill the node that is rejoining, or a random node, which may be the leader.
            let victims = [returning, *self.random.choose(&self.ids)];
            let victim = *self.random.choose(&victims);
            self.crash(&[victim]);
        }
        self.settle();
    }

    fn settle(&mut self) {
        self.clusters.insert(self.nodes.wait_for_one_cluster());
        assert_eq!(self.clusters.len(), 1, "{:?}", self.clusters);
    }

    fn run(mut self) {
        self.nodes.options = ["--snapshot-log-bytes", "20000"].map(str::to_owned).into();
        // The clients begin before the nodes. They check each write, and fail if one is lost.
        let load = Load::start(&self.nodes.members, 2);
        self.found();
        load.goes_on();
        for _ in 0..WIPES_PER_ROUND {
            self.wipe();
            load.goes_on();
        }
        let writes = load.end();
        // The version of a key counts its writes.
        let version =
            |line| serde_json::from_str::<serde_json::Value>(line).ok()?["version"].as_u64();
        let keys = self.nodes.run(&["scan", "--json"]).ok();
        assert_eq!(keys.text().lines().map(version).sum::<Option<u64>>(), Some(writes));
        self.counts.acknowledged_writes += writes;
    }
}

/// `AUTO_ROUNDS` sets the number of rounds. The seed fixes the random choices of a run, but not the timing of
/// its processes.
fn run_rounds(count: usize) {
    let rounds = std::env::var("AUTO_ROUNDS").map_or(short_or_long(1, 3), |it| it.parse().unwrap());
    let mut random = Random::new(test_support::seed());
    let mut counts = Counts::default();
    for _ in 0..rounds {
        let nodes = Nodes::new(count);
        let ids = (1..=count).collect();
        let clusters = BTreeSet::new();
        Round { nodes, ids, clusters, random: &mut random, counts: &mut counts }.run();
    }
    println!("{count} nodes, {rounds} rounds: {counts:?}");
}

#[test]
fn three_nodes_survive_kills_and_wipes_by_themselves() {
    run_rounds(3);
}

#[test]
fn five_nodes_survive_kills_and_wipes_by_themselves() {
    run_rounds(5);
}
