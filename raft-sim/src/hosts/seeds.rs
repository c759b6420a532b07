//! Draws the settings of a run, and runs ranges of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use raft_rsm::host::GroupId;
use raft_rsm::{NodeId, Options};

use super::faults::FAULTS;
use super::losses::LOSSES;
use super::{Counts, lock};
use crate::observed::RowLayout;
use crate::{Random, Timeline};

/// The default number of seeds in a test. It must be large enough for each kind of fault to occur.
const SEEDS: u64 = 40;

/// How long slow machines work before the faults and the operators begin.
pub(super) const WARM_UP: Duration = Duration::from_secs(16);

/// The settings of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Setup {
    pub seed: u64,
    pub hosts: u64,
    /// The first host that may lose data. If it is set, each group needs at least three voters to survive the
    /// loss. With `None`, the drawn faults destroy no data.
    pub unreliable: Option<NodeId>,
    /// Whether a host can be chosen at random to start with an old program, which offers only version 1 of
    /// its state machines.
    pub upgrades: bool,
    pub segment_bytes: u64,
    pub snapshot_log_bytes: u64,
    pub tail_bytes_max: usize,
    /// Scales the limits on how many replicas of a host can have a turn at the same time. A small value lets
    /// a run with few groups reach these limits.
    pub turns_max: usize,
    pub batch_delay_max: Duration,
    pub divergence_check_entries: u64,
    /// Whether the machines are slow while the clients work.
    pub(crate) has_slow_machines: bool,
    /// Whether the machines that get the clients' commands keep their states in rows.
    pub(crate) has_rows: bool,
    /// How long the clients and the operators work.
    pub busy_for: Duration,
    /// The size of the *crowd*: additional groups that get no commands.
    pub crowd: u64,
    /// Whether the hosts have healing. If false, they leave lost replicas to the operator.
    pub heals: bool,
    /// If set, only the faults with these numbers happen.
    pub keep: Option<BTreeSet<usize>>,
    /// Whether the run prints its events to stdout.
    pub traces: bool,
    /// Records the events of one group.
    pub timeline: Option<(GroupId, Timeline)>,
}

impl Setup {
    /// Returns the settings for a story that injects its own faults.
    pub fn plain(hosts: u64) -> Setup {
        Setup {
            seed: 0,
            hosts,
            unreliable: None,
            upgrades: false,
            segment_bytes: 64 * 1024,
            snapshot_log_bytes: 500,
            tail_bytes_max: 1 << 29,
            turns_max: 256,
            batch_delay_max: Duration::from_millis(2),
            divergence_check_entries: 1024,
            has_slow_machines: false,
            has_rows: false,
            busy_for: Duration::ZERO,
            crowd: 0,
            heals: true,
            keep: None,
            timeline: None,
            traces: std::env::var_os("HOST_TRACE").is_some(),
        }
    }

    pub fn draw(seed: u64) -> Setup {
        let mut random = Random::new(seed).fork("setup");
        let hosts = random.within(3..6);
        let unreliable = NodeId(1 + random.within(0..hosts));
        let mut setup = Setup {
            seed,
            unreliable: random.chance(0.6).then_some(unreliable),
            upgrades: random.chance(0.3),
            segment_bytes: 1024 * random.choose(&[32, 32, 64, 256]),
            snapshot_log_bytes: *random.choose(&[200, 500, 500, 5000]),
            busy_for: Duration::from_secs(*random.choose(&[2, 2, 3, 3, 4, 4, 7, 15])),
            batch_delay_max: Duration::from_millis(*random.choose(&[2, 2, 2, 20, 150])),
            tail_bytes_max: *random.choose(&[300, 2000, 1 << 29, 1 << 29]),
            turns_max: *random.choose(&[1, 2, 256, 256]),
            crowd: match random.index(200) {
                0 => 200,
                1..20 => 12,
                _ => 0,
            },
            divergence_check_entries: *random.choose(&[2, 8, 8, 1024]),
            has_rows: RowLayout::draw(seed).is_some(),
            ..Setup::plain(hosts)
        };
        // A snapshot by time needs a log that stays below its threshold, and ten seconds of work without a restart.
        if setup.busy_for > Duration::from_secs(10) && random.chance(0.3) {
            setup.has_slow_machines = true;
            setup.snapshot_log_bytes = Options::new(NodeId(1)).snapshot_log_bytes;
            setup.busy_for += WARM_UP;
        }
        setup
    }
}

/// Runs the seeds on `jobs` threads, or on all cores. Passes each violation to `report` at once. Returns the
/// summed counts of the runs that passed, and the violation of each failed seed.
pub(crate) fn sweep(
    seeds: Range<u64>,
    jobs: Option<NonZeroUsize>,
    run: &(dyn Fn(u64) -> Result<Counts, String> + Sync),
    report: &(dyn Fn(&str) + Sync),
) -> (Counts, BTreeMap<u64, String>) {
    let jobs = jobs.or(thread::available_parallelism().ok()).map_or(1, usize::from);
    let threads = seeds.clone().take(jobs);
    let seeds = Mutex::new(seeds);
    let counts = Mutex::new(Counts::new());
    let failed = Mutex::new(BTreeMap::new());
    let work = || {
        for seed in std::iter::from_fn(|| lock(&seeds).next()) {
            match run(seed) {
                Ok(run) => run
                    .into_iter()
                    .for_each(|(kind, n)| *lock(&counts).entry(kind).or_default() += n),
                Err(problem) => {
                    report(&format!("seed {seed}: {problem}"));
                    lock(&failed).insert(seed, problem);
                }
            }
        }
    };
    thread::scope(|scope| threads.for_each(|_| drop(scope.spawn(work))));
    (counts.into_inner().unwrap(), failed.into_inner().unwrap())
}

/// Runs the seeds of a test, and panics if one of them fails. Also checks the coverage: every kind of fault,
/// and every event named in `work`, must have occurred in at least one run. That check is skipped if
/// `HOST_SEEDS` selects fewer seeds than the default.
pub fn run_seeds(work: &[&'static str], run: impl Fn(u64) -> Result<Counts, String> + Sync) {
    let seeds = std::env::var("HOST_SEEDS").map_or(0..SEEDS, |text| {
        let (first, end) = text.split_once("..").unwrap();
        first.parse().unwrap()..end.parse().unwrap()
    });
    let (counts, failed) = sweep(seeds.clone(), None, &run, &|line| println!("{line}"));
    println!("{counts:?}");
    assert!(failed.is_empty(), "these seeds have failed: {:?}", failed.keys());
    let faults = FAULTS.iter().map(|it| it.0).chain(LOSSES.iter().map(|it| it.0));
    for kind in faults.chain(work.iter().copied()).filter(|_| seeds.end - seeds.start >= SEEDS) {
        assert!(counts.contains_key(kind), "no run had: {kind}");
    }
}
