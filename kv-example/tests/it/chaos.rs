//! Tests of clients while nodes are killed or paused again and again. The history of the
//! clients must be linearizable, and a write in a session or with an idempotency key must take
//! effect exactly once.
//!
//! `CHAOS_SECONDS=60 cargo test -p kv-example --test it chaos` sets how long a test runs. The
//! default is a few seconds.

mod binary;
mod http;

use std::assert_matches;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kv_example::bench::history::{Call, Event, Line, Outcome};
use raft_sim::checkers::linearizability::{Verdict, check};
use raft_sim::history::{Ended, History, OperationId};
use raft_sim::model::register::{Reply, Request, VersionedStore};

use crate::process::{Cluster, PROGRAM};
use crate::witness::WITNESS;

/// The number of clients that read and write a few keys. Their history is checked.
const READERS_AND_WRITERS: u32 = 14;
/// The number of clients that write each of their keys once, without an expected version. If such a
/// write took effect twice, its key would have version 2.
const ONCE: u32 = 6;
/// The number of keys for readers and writers. It is small, so that clients use the same keys.
const KEYS: u32 = 8;
/// The faults go on until the clients have done this many exactly-once writes for each second of a
/// test.
const WRITES_PER_SECOND: u64 = 17;

type Told = History<Request<String, String>, Reply<String>>;

fn seconds() -> Duration {
    let seconds = std::env::var("CHAOS_SECONDS").ok().map(|text| text.parse().expect("a number"));
    Duration::from_secs(seconds.unwrap_or(4))
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn chaos_over_the_binary_protocol() {
    over_the_binary_protocol(&Chaos::start(Victims::Leader, &[]));
}

#[test]
fn kills_of_each_full_node() {
    over_the_binary_protocol(&Chaos::start(Victims::Each { witness: None }, &[]));
}

#[test]
fn kills_of_each_node_with_a_witness() {
    over_the_binary_protocol(&Chaos::start(Victims::Each { witness: Some(WITNESS) }, &[]));
}

fn over_the_binary_protocol(chaos: &Chaos) {
    let path = chaos.cluster().path("history.jsonl");
    let (report, once) = chaos.run(|chaos| {
        std::thread::scope(|scope| {
            let once = scope.spawn(|| binary::write_once(chaos));
            let report = binary::bench(chaos, &path);
            (report, once.join().unwrap())
        })
    });
    let told = read(&std::fs::read_to_string(&path).unwrap());
    assert_eq!(report["operations"], told.outcomes().answered - conflicts(&told), "{report}");
    chaos.judge("binary", &told, &once);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn chaos_over_http() {
    let chaos = Chaos::start(Victims::Leader, &["--http", "127.0.0.1:0"]);
    let told = Mutex::new(Told::new());
    let once = chaos.run(|chaos| {
        std::thread::scope(|scope| {
            for number in 0..READERS_AND_WRITERS {
                let told = &told;
                scope.spawn(move || http::read_and_write(chaos, u64::from(number), told));
            }
            let writers: Vec<_> = (0..ONCE)
                .map(|number| scope.spawn(move || http::write_once(chaos, number)))
                .collect();
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<Vec<_>>()
        })
    });
    chaos.judge("HTTP", &told.into_inner().unwrap(), &once);
}

#[derive(Copy, Clone, PartialEq)]
enum Victims {
    /// The leader is killed and paused in turn.
    Leader,
    /// One node after the other is killed.
    Each { witness: Option<usize> },
}

impl Victims {
    fn role_flags(self, id: usize) -> &'static [&'static str] {
        if self == (Victims::Each { witness: Some(id) }) { &["--witness"] } else { &[] }
    }
}

/// The cluster, and counts of the faults so far.
struct Chaos {
    victims: Victims,
    cluster: Mutex<Cluster>,
    begin: Instant,
    /// Whether the clients have ended.
    over: AtomicBool,
    kills: AtomicU64,
    stops: AtomicU64,
}

impl Chaos {
    fn start(victims: Victims, options: &[&str]) -> Chaos {
        let mut cluster = Cluster::new(PROGRAM, 3, options);
        for id in 1..=3 {
            cluster.restart_with(id, &[&["--init"], victims.role_flags(id)].concat());
        }
        cluster.leader();
        let (over, kills, stops) = Default::default();
        Chaos { victims, cluster: Mutex::new(cluster), begin: Instant::now(), over, kills, stops }
    }

    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap()
    }

    /// Returns whether clients should start new requests.
    fn goes_on(&self) -> bool {
        self.begin.elapsed() < seconds()
    }

    /// Returns whether a client that has written `count` keys once should write another. On a busy
    /// machine, it goes on after the end of the time until it has done its share of the requests.
    fn wants_more_than(&self, count: usize) -> bool {
        self.goes_on() || (count as u64) * u64::from(ONCE) < seconds().as_secs() * WRITES_PER_SECOND
    }

    /// Runs `clients`, and disturbs the victims until they end.
    fn run<T>(&self, clients: impl FnOnce(&Chaos) -> T) -> T {
        std::thread::scope(|scope| {
            scope.spawn(|| self.disturb());
            let result = catch_unwind(AssertUnwindSafe(|| clients(self)));
            self.over.store(true, Ordering::SeqCst);
            result.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// All nodes run again when this function returns.
    fn disturb(&self) {
        const AWAY: Duration = Duration::from_millis(700);
        const QUIET: Duration = Duration::from_millis(1_000);
        while !self.over.load(Ordering::SeqCst) || self.kills.load(Ordering::SeqCst) == 0 {
            let leader = self.cluster().leader();
            let kills = self.kills.load(Ordering::SeqCst);
            let victim = match self.victims {
                Victims::Leader => (kills <= self.stops.load(Ordering::SeqCst)).then_some(leader),
                Victims::Each { .. } => Some(usize::try_from(kills % 3).unwrap() + 1),
            };
            if let Some(victim) = victim {
                self.cluster().kill(victim);
                std::thread::sleep(AWAY);
                self.cluster().restart_with(victim, self.victims.role_flags(victim));
                self.kills.fetch_add(1, Ordering::SeqCst);
            } else {
                self.cluster().node(leader).signal("STOP");
                std::thread::sleep(AWAY);
                self.cluster().node(leader).signal("CONT");
                self.stops.fetch_add(1, Ordering::SeqCst);
            }
            std::thread::sleep(QUIET);
        }
    }

    fn judge(&self, protocol: &str, told: &Told, once: &[String]) {
        let verdict = check(&VersionedStore::<String, String>::new(), told);
        assert_matches!(verdict, Verdict::Linearizable, "{verdict:#?}");
        let versions = versions(&self.cluster());
        for key in once {
            assert_eq!(versions.get(key), Some(&1), "{key} was acknowledged");
        }
        let written = versions.iter().filter(|(key, _)| key.starts_with("once/"));
        let twice: Vec<_> = written.filter(|(_, version)| **version != 1).collect();
        assert!(twice.is_empty(), "written more than once: {twice:?}");
        let outcomes = told.outcomes();
        let answered = outcomes.answered - conflicts(told) + once.len();
        let seconds = seconds();
        let kills = self.kills.load(Ordering::SeqCst);
        let stops = self.stops.load(Ordering::SeqCst);
        println!(
            "{protocol}: {seconds:?}, {kills} kills and {stops} stops: {answered} requests done, {} of them \
             exactly once; {} conflicts, {} maybe, {} failed; longest gap in writes {:?}",
            once.len(),
            conflicts(told),
            outcomes.maybe,
            outcomes.failed,
            longest_gap(told)
        );
        assert!(kills > 0 && outcomes.answered > 0, "{kills} kills, {outcomes:?}");
    }
}

/// Returns how many writes were refused because the key did not exist or did not have the version
/// that the write required.
fn conflicts(told: &Told) -> usize {
    let answers = told.operations().iter().filter_map(|operation| operation.answer());
    answers
        .filter(|(_, reply)| matches!(reply, Reply::VersionMismatch { .. } | Reply::NoKey))
        .count()
}

/// Returns the longest time between two acknowledged writes.
fn longest_gap(told: &Told) -> Duration {
    let answers = told.operations().iter().filter_map(|operation| operation.answer());
    let writes = answers.filter(|(_, reply)| matches!(reply, Reply::Written { .. }));
    let mut times = Vec::from_iter(writes.map(|(end, _)| end.time));
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Returns the final version of each key in the store.
fn versions(cluster: &Cluster) -> BTreeMap<String, u64> {
    let scanned = cluster.run(&["scan", "--json"]).ok();
    let entries = scanned.text().lines().map(|line| {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        (entry["key"].as_str().unwrap().to_owned(), entry["version"].as_u64().unwrap())
    });
    entries.collect()
}

/// Parses the history file of `bench` into the form that the checker needs.
fn read(text: &str) -> Told {
    let mut told = Told::new();
    let mut open: BTreeMap<(u32, u64), (OperationId, bool)> = BTreeMap::new();
    for line in text.lines() {
        let Line { time_us, client, op, event } = serde_json::from_str(line).unwrap();
        let now = Duration::from_micros(time_us);
        match event {
            Event::Call(call) => {
                let (request, is_read) = match call {
                    Call::Get { key } => (Request::Get { key: key.to_owned() }, true),
                    Call::Put { key, version, value } => {
                        let key = key.to_owned();
                        let value = value.to_owned();
                        (Request::Put { key, value, version }, false)
                    }
                };
                let id = told.begin(u64::from(client), request, now);
                open.insert((client, op), (id, is_read));
            }
            Event::Answer(outcome) => {
                let (id, is_read) = open.remove(&(client, op)).expect("the call is in the history");
                let ended = match (outcome, is_read) {
                    (Outcome::Ok { version, value }, true) => {
                        Ended::Answered(Reply::Value(value.map(|value| (version, value))))
                    }
                    (Outcome::Ok { version, .. }, false) => {
                        Ended::Answered(Reply::Written { version })
                    }
                    (Outcome::Conflict { version: 0 }, _) => Ended::Answered(Reply::NoKey),
                    (Outcome::Conflict { version }, _) => {
                        Ended::Answered(Reply::VersionMismatch { current: version })
                    }
                    (Outcome::No { .. }, _) => Ended::Failed,
                    (Outcome::Maybe { .. }, _) => Ended::Maybe,
                };
                told.end(id, ended, now);
            }
        }
    }
    told
}
