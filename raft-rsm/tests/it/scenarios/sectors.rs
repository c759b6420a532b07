//! The power of a whole cluster fails, and one disk destroys the sector that it was writing. One
//! node lags, so only one intact log has the latest acknowledged commands.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_sim::event::{Crash, Site};
use raft_sim::{Cluster, Random, Simulation};

use super::counter::{Command, Counter};
use super::harness::{MS, SECOND};

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The cluster works again, and has all acknowledged commands.
    Kept,
    Lost,
    /// No command is applied within half a minute.
    Blocked,
}

#[derive(Copy, Clone, Debug)]
struct Failure {
    destroys_sector: bool,
    /// The delay with which the node with the intact log starts after the others.
    late: Duration,
    verify_start: bool,
}

/// Returns the response to a command, if some node is a leader and applies it.
async fn count(cluster: &Cluster<Counter>, command: Command) -> Option<u64> {
    cluster.propose(cluster.leader()?, command).await.ok()
}

async fn story(cluster: Cluster<Counter>, failure: Failure, mut random: Random) -> Outcome {
    cluster.sleep(3 * SECOND).await;
    let leader = cluster.leader().unwrap();
    let mut ids: Vec<NodeId> = cluster.ids();
    ids.sort_by_key(|id| *id == leader);
    random.shuffle(&mut ids[1..]);
    let [lagging, damaged, intact] = ids[..] else { panic!("three nodes") };
    cluster.network().isolate(Site::Node(lagging));
    cluster.disk(damaged).set_destroys_sectors(failure.destroys_sector);
    let changes = 60 + u32::try_from(random.index(600)).unwrap();
    cluster.disk(damaged).cut_within_work(changes, Crash::PowerLost);

    let acknowledged = AtomicU64::new(0);
    let client = async {
        while let Some(count) = count(&cluster, Command::Inc).await {
            acknowledged.store(count, Ordering::Relaxed);
        }
        std::future::pending::<()>().await;
    };
    let power = async {
        while cluster.life(damaged).is_some() {
            cluster.sleep(MS).await;
        }
    };
    futures::future::select(Box::pin(client), Box::pin(power)).await;
    ids.iter().for_each(|id| cluster.crash(*id, Crash::PowerLost));
    cluster.network().heal();

    let since = cluster.now();
    cluster.start(lagging);
    cluster.start(damaged);
    while cluster.now() < since + 30 * SECOND {
        if cluster.now() - since >= failure.late {
            cluster.start(intact);
        }
        match count(&cluster, Command::Null).await {
            Some(count) if count < acknowledged.load(Ordering::Relaxed) => return Outcome::Lost,
            Some(_) => return Outcome::Kept,
            None => cluster.sleep(20 * MS).await,
        }
    }
    Outcome::Blocked
}

/// Returns how many seeds have each outcome.
fn outcomes(seeds: Range<u64>, failure: Failure) -> BTreeMap<Outcome, u64> {
    let outcomes = Arc::new(Mutex::new(BTreeMap::new()));
    for seed in seeds {
        let outcomes = Arc::clone(&outcomes);
        let simulation = Simulation::new(seed).nodes(3);
        let report = simulation.machine(Counter::default).scenario(
            |setup| setup.options.verify_start = failure.verify_start,
            |cluster| async move {
                let outcome = story(cluster, failure, Random::new(seed).fork("story")).await;
                *outcomes.lock().unwrap().entry(outcome).or_default() += 1;
            },
        );
        report.unwrap();
    }
    std::mem::take(&mut outcomes.lock().unwrap())
}

#[test]
fn destroyed_sector_loses_no_command_and_blocks_no_start() {
    for (late, verify_start) in [(0, true), (3, true), (0, false), (3, false), (1000, false)] {
        let failure = Failure { destroys_sector: true, late: late * SECOND, verify_start };
        let outcomes = outcomes(test_support::seeds(0..40), failure);
        println!("{failure:?}: {outcomes:?}");
        assert!(outcomes.keys().eq([&Outcome::Kept]), "{failure:?}: {outcomes:?}");
    }
}

#[test]
fn torn_write_does_not_block_the_start_of_a_majority() {
    let failure = Failure { destroys_sector: false, late: 1000 * SECOND, verify_start: false };
    assert_eq!(outcomes(0..10, failure), [(Outcome::Kept, 10)].into());
    let verified = Failure { verify_start: true, ..failure };
    assert_eq!(outcomes(0..10, verified), [(Outcome::Blocked, 10)].into());
}
