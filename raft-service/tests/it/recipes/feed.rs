//! The recipe "Follow every change", with limits that a few changes reach.

use std::path::Path;
use std::sync::{Arc, Mutex};

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Recovery, Restore};
use raft_rsm::{NodeId, block_on};
use raft_sim::{Cluster, Operation, Random, Requests, Simulation};
use test_cluster::{Kind, Site};
use test_support::{seeds, wait_until};

const KEPT_MAX: u64 = 8;
const BATCH_MAX: usize = 2;

include!("../../../examples/recipes/feed.rs");

const FAULTS_END: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// A consumer's copy while it was not loading, with its cursor.
type Copied = (Cursor, OrdMap<String, String>);

#[derive(Default)]
struct Seen {
    copies: Vec<Copied>,
    loading_steps: u64,
}

async fn consume(cluster: Cluster<Store>, mut random: Random, seen: Arc<Mutex<Seen>>) {
    let client = cluster.client(1000, raft_rsm::ClientOptions::default());
    let mut consumer = Consumer::default();
    loop {
        let result = consumer.step(&client).await;
        match consumer.position.clone() {
            Position { load_from: Some(_), .. } => seen.lock().unwrap().loading_steps += 1,
            Position { cursor, .. } => {
                let copy = cursor.map(|cursor| (cursor, consumer.copy.clone()));
                seen.lock().unwrap().copies.extend(copy);
            }
        }
        let pauses = cluster.now() + PAUSE_MAX < FAULTS_END && random.chance(0.2);
        if pauses || result.is_err() {
            cluster.sleep(random.duration(&(Duration::ZERO..PAUSE_MAX))).await;
        }
    }
}

fn random_change(random: &mut Random) -> Operation<Change, Position> {
    let value = random.chance(0.8).then(|| random.next().to_string());
    Operation::Command((random.index(12).to_string(), value))
}

#[test]
fn copy_of_a_pausing_consumer_equals_the_state() {
    let mut loading_steps = 0;
    for seed in seeds(0..60) {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let mut simulated = None;
        let simulation = Simulation::new(seed).duration(FAULTS_END).operations(200);
        let simulation = simulation.machine(Store::default).workload(Requests::new(random_change));
        let run = simulation.run_with(|cluster| {
            drop(cluster.spawn(consume(cluster.clone(), Random::new(seed), Arc::clone(&seen))));
            simulated = Some(cluster.clone());
        });
        run.unwrap_or_else(|failure| panic!("{failure}"));

        let mut store = Store::default();
        let mut states = Vec::new();
        // The run ends too soon after its last commands for the consumer to read them.
        let mut newest_during_faults = None;
        for told in simulated.unwrap().told() {
            let Some((change, _)) = told.command else { continue };
            store.apply(&told.context, change);
            states.push((store.newest().unwrap(), store.values.clone()));
            if told.at < FAULTS_END {
                newest_during_faults = store.newest().map(|cursor| cursor.number);
            }
        }
        let seen = seen.lock().unwrap();
        for copied in &seen.copies {
            let state = states.iter().find(|(cursor, _)| *cursor == copied.0);
            assert_eq!(Some(copied), state, "seed {seed}");
        }
        let newest_copied = seen.copies.last().map(|(cursor, _)| cursor.number);
        assert!(newest_copied >= newest_during_faults, "seed {seed}: the consumer lags");
        loading_steps += seen.loading_steps;
    }
    assert!(loading_steps > 0);
}

fn put(site: &Site<Store>, keys: &str, value: &str) {
    for key in keys.chars() {
        site.propose_at(1, &(key.to_string(), Some(value.to_owned())));
    }
}

fn restore(site: &mut Site<Store>, backup: &Path) {
    site.wipe(1);
    Restore::begin(&site.path(1)).unwrap().copy(backup).unwrap();
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open(site.path(1), Arc::new(StdFileSystem), runtime));
    block_on(recovery.unwrap().begin_cluster(site.list())).unwrap();
    site.start(1);
    // The old client would first wait for the old cluster until its deadline.
    site.set_list(site.list().clone());
}

/// Returns whether the consumer has to start over. Then lets it catch up, and checks its copy.
#[track_caller]
fn catch_up(consumer: &mut Consumer, site: &Site<Store>, expected: &str) -> bool {
    let read = |position: &Position| block_on(site.client.query(position)).unwrap();
    let starts_over = read(&consumer.position).starts_over;
    wait_until("the end of the feed", || {
        let is_at_end = read(&consumer.position).next == consumer.position;
        if !is_at_end {
            block_on(consumer.step(&site.client)).unwrap();
        }
        is_at_end
    });
    let copy = Vec::from_iter(consumer.copy.iter().map(|(key, value)| format!("{key}={value}")));
    assert_eq!(copy.join(" "), expected);
    starts_over
}

#[test]
fn consumer_starts_over_only_if_a_restore_undoes_its_change() {
    let mut site = Site::<Store>::new(Kind::Files, 1);
    put(&site, "abc", "1");
    let backup = site.path("backup");
    block_on(site.client.back_up(NodeId(1), &backup, |_, _| ())).unwrap();
    let mut consumer = Consumer::default();
    assert!(!catch_up(&mut consumer, &site, "a=1 b=1 c=1"));

    restore(&mut site, &backup);
    put(&site, "d", "2");
    assert!(!catch_up(&mut consumer, &site, "a=1 b=1 c=1 d=2"));

    // Another change gets the number of the consumer's cursor.
    restore(&mut site, &backup);
    put(&site, "e", "3");
    assert!(catch_up(&mut consumer, &site, "a=1 b=1 c=1 e=3"));

    restore(&mut site, &backup);
    assert!(catch_up(&mut consumer, &site, "a=1 b=1 c=1"));
}

#[test]
fn restore_during_a_load_leaves_no_undone_value() {
    let mut site = Site::<Store>::new(Kind::Files, 1);
    put(&site, "abcdefghi", "1");
    let backup = site.path("backup");
    block_on(site.client.back_up(NodeId(1), &backup, |_, _| ())).unwrap();
    let mut consumer = Consumer::default();
    block_on(consumer.step(&site.client)).unwrap();
    // The next batch has only two of these changes, and so must not load the new value of `c`.
    put(&site, "abc", "2");
    block_on(consumer.step(&site.client)).unwrap();
    assert_eq!(consumer.position.load_from.as_deref(), Some("c"));
    block_on(consumer.step(&site.client)).unwrap();

    restore(&mut site, &backup);
    assert!(catch_up(&mut consumer, &site, "a=1 b=1 c=1 d=1 e=1 f=1 g=1 h=1 i=1"));
}
