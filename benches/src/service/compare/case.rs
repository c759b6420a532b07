//! The list of scenarios, with their parameters and contestants.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};

use crate::service::contestant::SMALL_BYTES;
use crate::service::load::PAYLOAD_BYTES;

/// The round trip between two nodes in `long-link`, and in the scenarios whose names begin with `far`.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(30);
const LARGE_BYTES: usize = 4096;

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// Three cores in one thread commit batches of 1, 64 and 1024 entries
    Core,
    /// The same under callgrind, in a single round
    Instructions,
    /// Three nodes and up to 4096 clients share two tokio workers, with logs in memory
    Runtime,
    /// The same with one caller, who keeps 2048 commands in flight and in order. openraft 0.9 uses
    /// `client_write_ff`, and 0.10 `client_write_many`
    OrderedRuntime,
    /// One node applies a log of 1,000,000 entries in memory
    Restart,
    /// The leader falls silent, with election timeouts of 150 to 300 ms. openraft adds a lease of
    /// 120 ms, so it gets 60 to 120 ms: the first timeout then expires equally soon on average
    Election,
    /// The same, but the leader's connections close. Only this library takes part
    ElectionClosed,
    /// Three processes sync to disk, and 256 clients put and get 200,000 keys. The scenarios below
    /// use such processes too
    Durable,
    /// One client waits for each put, with values of 256 bytes to 1 MB
    LonePut,
    /// The system calls and the sleeps of such a put. Needs Linux, and the right to run `perf`
    SystemCalls,
    /// One client waits for each linearizable get
    LoneGet,
    /// One caller keeps 2048 puts in flight and in order, and then 256 independent callers put. The
    /// caller of etcd waits for each transaction of 128 puts
    Ordered,
    /// The same with a round trip of 30 ms between the nodes
    FarOrdered,
    /// 64 clients put values of 4 KiB, and then of 64 KiB
    LargeValues,
    /// The slowest puts, with and without snapshots: 256 clients with values of 256 bytes, and 64
    /// clients with 4 KiB
    Snapshots,
    /// A follower restarts, and gets 98 MB by snapshot
    CatchUp,
    /// The same with a round trip of 30 ms between the nodes
    FarCatchUp,
    /// A follower restarts, and gets 98 MB from a log that is never compacted
    LogCatchUp,
    /// The same with a round trip of 30 ms between the nodes
    FarLogCatchUp,
    /// 64 clients put new keys with 4 KiB: 256 MiB times --seconds, at most 1 GiB. Counts all
    /// writes to the device of TMPDIR, on Linux, in at most 3 rounds
    DiskBytes,
    /// 500 gets per second, with a round trip of 30 ms between the nodes, and none to the clients
    LongLink,
    /// 2000 puts and then gets per second, whether or not the earlier ones have ended
    OpenLoop,
    /// 20,000 such puts per second on 200,000 keys. Failures are counted. A snapshot follows about
    /// every 400,000 puts, so use --seconds 10
    SteadyPuts,
    /// 500 such puts per second, beside four clients that put 1 MiB
    MixedSizes,
    /// 1, 64 or 256 clients insert single rows into SQLite
    SqlInserts,
    /// 1024 clients spread their writes evenly over the groups of three hosts, on one connection to each
    Groups,
}

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Contestant {
    /// This library. In `runtime`, its state machine never blocks, and so runs on tokio's workers
    /// like those of the others. From `durable` on, the program kv-example with its native client
    This,
    /// This library with the default, a state machine that may block, in `runtime` and
    /// `ordered-runtime`
    ThisBlocking,
    /// kv-example over HTTP/1.1, in `durable`
    ThisHttp,
    /// The same over TLS, with client certificates
    ThisHttps,
    /// kv-example with its native client over TLS, in `durable`
    ThisTls,
    /// A map as the manual teaches it, with TLS, an HTTP port and native clients
    ThisManual,
    /// The same with clients that send JSON over HTTPS
    ThisManualHttps,
    /// `this-manual` with `large_command_bytes` of 128 KiB, in `mixed-sizes`
    ThisOvertaking,
    /// kv-example with a log that is never compacted, in `snapshots`
    NoSnapshots,
    /// The store of kv-example on raft-service, with the default options and allocator, in
    /// `durable`
    ThisService,
    /// raft-sqlite on raft-service, in `sql-inserts`
    ThisSqlite,
    /// Hosts with machines that declare that they never block, in `groups`
    ThisHost,
    /// Hosts with machines that may block, in `groups`
    ThisHostBlocking,
    /// Version 0.7, in `core` and `instructions`
    RaftRs,
    /// Version 0.2, in `core` and `instructions`
    Omnipaxos,
    /// From `runtime` to `election`
    #[value(name = "openraft-0.9")]
    Openraft09,
    /// From `runtime` to `election`
    #[value(name = "openraft-0.10")]
    Openraft010,
    /// Always over gRPC, from `durable` on. It also keeps a history and a B-tree on disk
    Etcd,
    /// The least that a replicated log can do: send, write, sync, and acknowledge by majority. In
    /// `lone-put`, `system-calls` and `large-values`
    BareLog,
    /// Version 0.15 with a sync for each write of its log, in `sql-inserts`
    Hiqlite,
}

impl Contestant {
    pub(super) fn is_ours(self) -> bool {
        use Contestant::*;
        matches!(self, This | ThisBlocking | ThisHttp | ThisService | ThisSqlite)
            || matches!(self, ThisHost | ThisHostBlocking | ThisTls | ThisHttps)
            || self.follows_manual()
    }

    /// Returns the variant of this library with which the report compares this one.
    pub(super) fn reference(self) -> Contestant {
        if self == Contestant::ThisOvertaking { Contestant::ThisManual } else { Contestant::This }
    }

    pub(super) fn follows_manual(self) -> bool {
        matches!(self, Self::ThisManual | Self::ThisManualHttps | Self::ThisOvertaking)
    }

    pub(super) fn runs_kv_example(self) -> bool {
        matches!(
            self,
            Contestant::This
                | Contestant::ThisHttp
                | Contestant::ThisHttps
                | Contestant::ThisTls
                | Contestant::NoSnapshots
        )
    }
}

/// A contestant, and the build of its servers.
#[derive(Copy, Clone)]
pub(super) struct Entrant {
    pub(super) contestant: Contestant,
    /// Whether the servers are the earlier build in `--before`.
    pub(super) is_before: bool,
}

impl fmt::Display for Entrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", name(self.contestant), if self.is_before { "-before" } else { "" })
    }
}

#[derive(Copy, Clone, Args)]
pub(super) struct Case {
    pub(super) scenario: Scenario,
    /// The number of clients, of entries in a batch, of commands in flight, of groups, or of
    /// operations per second
    pub(super) concurrency: usize,
    /// The size of a command or a value
    pub(super) payload_bytes: usize,
}

impl Case {
    pub(super) fn unsupported<T>(self, contestant: Contestant) -> Result<T> {
        bail!("{} cannot run {}", name(contestant), name(self.scenario))
    }
}

/// The meaning of one figure of a measurement.
#[derive(Copy, Clone)]
pub(super) struct Unit {
    pub(super) name: &'static str,
    pub(super) more_is_better: bool,
    /// Whether the figure counts failures. It is usually 0, so the report lists all rounds, and has no ratio.
    pub(super) counts_failures: bool,
}

/// Returns the name of `value` on the command line.
pub(super) fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_default(|value| value.get_name().to_owned())
}

impl Scenario {
    pub(super) fn has_servers(self) -> bool {
        matches!(self, Self::Durable | Self::LonePut | Self::LargeValues | Self::DiskBytes)
            || matches!(self, Self::SqlInserts | Self::Groups | Self::SystemCalls | Self::Snapshots)
            || matches!(self, Self::LoneGet | Self::Ordered | Self::FarOrdered)
            || self.is_catch_up()
            || self.has_fixed_rate()
    }

    /// Returns whether `--before` applies. Earlier servers may lack ordered sessions, and `this-overtaking`.
    pub(super) fn runs_earlier_servers(self) -> bool {
        self.has_servers() && !matches!(self, Self::Ordered | Self::FarOrdered | Self::MixedSizes)
    }

    pub(super) fn is_catch_up(self) -> bool {
        matches!(self, Self::CatchUp | Self::FarCatchUp) || self.is_catch_up_by_log()
    }

    pub(super) fn is_catch_up_by_log(self) -> bool {
        matches!(self, Self::LogCatchUp | Self::FarLogCatchUp)
    }

    pub(super) fn has_long_link(self) -> bool {
        matches!(self, Self::LongLink | Self::FarCatchUp | Self::FarLogCatchUp | Self::FarOrdered)
    }

    pub(super) fn has_fixed_rate(self) -> bool {
        matches!(self, Self::LongLink | Self::OpenLoop | Self::SteadyPuts | Self::MixedSizes)
    }

    /// Returns the maximum number of rounds, if this scenario has one. Scenarios that count instructions or
    /// bytes need few rounds, because their results vary less than timings.
    pub(super) fn rounds_max(self) -> Option<u16> {
        let of_counts = [(Self::Instructions, 1), (Self::DiskBytes, 3)];
        of_counts.into_iter().find(|(scenario, _)| *scenario == self).map(|(_, rounds)| rounds)
    }

    pub(super) fn contestants(self) -> &'static [Contestant] {
        use Contestant::*;
        match self {
            Self::Core | Self::Instructions => &[This, RaftRs, Omnipaxos],
            Self::Runtime | Self::OrderedRuntime => &[This, Openraft09, ThisBlocking, Openraft010],
            Self::Restart | Self::Election => &[This, Openraft09, Openraft010],
            Self::ElectionClosed => &[This],
            Self::Durable => &[
                This,
                ThisService,
                ThisManual,
                ThisManualHttps,
                Etcd,
                ThisHttp,
                ThisHttps,
                ThisTls,
            ],
            Self::LonePut => &[This, ThisManual, ThisManualHttps, BareLog, Etcd],
            Self::SystemCalls | Self::LargeValues => &[This, ThisManual, BareLog, Etcd],
            Self::LoneGet => &[This, ThisManual, Etcd],
            Self::Snapshots => &[This, NoSnapshots],
            Self::SteadyPuts => &[This, ThisManual],
            Self::MixedSizes => &[ThisOvertaking, ThisManual],
            Self::CatchUp
            | Self::FarCatchUp
            | Self::LogCatchUp
            | Self::FarLogCatchUp
            | Self::Ordered
            | Self::FarOrdered
            | Self::DiskBytes
            | Self::LongLink
            | Self::OpenLoop => &[This, ThisManual, Etcd],
            Self::SqlInserts => &[ThisSqlite, Hiqlite],
            Self::Groups => &[ThisHost, ThisHostBlocking],
        }
    }

    /// Returns the cases. `clients`, `rates` and `sizes` replace the defaults unless they are empty.
    pub(super) fn cases(
        self,
        clients: &[u32],
        rates: &[u32],
        groups: &[u32],
        sizes: &[usize],
    ) -> Vec<Case> {
        let given = if self.has_fixed_rate() { rates } else { clients };
        let given_or = |default| if given.is_empty() { default } else { given };
        let defaults: &[(&[u32], &[usize])] = match self {
            Self::Core | Self::Instructions => &[(&[1, 64, 1024], &[PAYLOAD_BYTES])],
            Self::Runtime => &[
                (given_or(&[1, 256, 4096]), &[0]),
                (given_or(&[1, 64, 4096]), &[PAYLOAD_BYTES]),
                (given_or(&[1, 64]), &[LARGE_BYTES]),
            ],
            Self::OrderedRuntime => &[(given_or(&[2048]), &[0, PAYLOAD_BYTES])],
            Self::Ordered | Self::FarOrdered => &[(given_or(&[2048]), &[PAYLOAD_BYTES])],
            Self::Restart | Self::Election | Self::ElectionClosed => {
                return vec![Case { scenario: self, concurrency: 1, payload_bytes: SMALL_BYTES }];
            }
            Self::Durable => &[(given_or(&[256]), &[PAYLOAD_BYTES])],
            Self::LonePut => &[(&[1], &[PAYLOAD_BYTES, LARGE_BYTES, 16 * LARGE_BYTES, 1_000_000])],
            Self::LoneGet | Self::SystemCalls => &[(&[1], &[PAYLOAD_BYTES])],
            Self::Groups => &[(groups, &[PAYLOAD_BYTES])],
            Self::LargeValues => &[(given_or(&[64]), &[LARGE_BYTES, 16 * LARGE_BYTES])],
            // A value of 4 KiB would not fit into one page of etcd's database.
            Self::CatchUp | Self::FarCatchUp | Self::LogCatchUp | Self::FarLogCatchUp => {
                &[(&[1], &[4000])]
            }
            Self::Snapshots => {
                &[(given_or(&[256]), &[PAYLOAD_BYTES]), (given_or(&[64]), &[LARGE_BYTES])]
            }
            Self::DiskBytes => &[(given_or(&[64]), &[LARGE_BYTES])],
            Self::LongLink | Self::MixedSizes => &[(given_or(&[500]), &[PAYLOAD_BYTES])],
            Self::OpenLoop => &[(given_or(&[2000]), &[PAYLOAD_BYTES])],
            Self::SteadyPuts => &[(given_or(&[20_000]), &[PAYLOAD_BYTES])],
            Self::SqlInserts => &[(given_or(&[1, 64, 256]), &[PAYLOAD_BYTES])],
        };
        let mut pairs = BTreeSet::new();
        for &(counts, default_sizes) in defaults {
            for &bytes in if sizes.is_empty() { default_sizes } else { sizes } {
                pairs.extend(counts.iter().map(|&count| (bytes, count as usize)));
            }
        }
        let case =
            |(payload_bytes, concurrency)| Case { scenario: self, concurrency, payload_bytes };
        pairs.into_iter().map(case).collect()
    }

    /// A measurement returns one figure for each unit.
    pub(super) fn units(self) -> Vec<Unit> {
        let more = |name| Unit { name, more_is_better: true, counts_failures: false };
        let less = |name| Unit { more_is_better: false, ..more(name) };
        let puts = more("puts per second");
        let put_cpu = less("µs of the servers' CPU per put");
        let get_cpu = less("µs of the servers' CPU per get");
        let threads = less("threads of a node, peak");
        let memory = less("MiB of a node's memory, peak");
        match self {
            Self::Core => vec![more("entries per CPU second")],
            Self::Instructions => vec![less("instructions per entry")],
            Self::Runtime | Self::OrderedRuntime => vec![more("writes per second")],
            Self::Restart => vec![less("ms until all entries are applied")],
            Self::Election | Self::ElectionClosed => vec![less("ms until the next write")],
            Self::Durable => {
                vec![puts, more("linearizable gets per second"), put_cpu, get_cpu, threads, memory]
            }
            Self::LonePut => vec![less("µs for the median put"), put_cpu],
            Self::LoneGet => vec![less("µs for the median get"), get_cpu],
            Self::Ordered | Self::FarOrdered => vec![
                more("puts per second of one ordered caller"),
                more("puts per second of 256 independent callers"),
                more("times the independent callers' puts for the ordered caller"),
            ],
            Self::SystemCalls => {
                vec![
                    less("system calls of all servers per put"),
                    less("sleeps of all servers per put"),
                ]
            }
            Self::CatchUp | Self::FarCatchUp | Self::LogCatchUp | Self::FarLogCatchUp => {
                vec![more("MB per second")]
            }
            Self::Snapshots => vec![less("ms for a put, p99"), puts],
            Self::LargeValues => vec![puts, put_cpu, threads, memory],
            Self::SteadyPuts => vec![
                less("ms for a put, p50"),
                less("ms for a put, p99"),
                less("ms for the slowest put"),
                Unit { counts_failures: true, ..less("failed puts") },
                threads,
                memory,
            ],
            Self::MixedSizes => vec![
                less("ms for a small put, p50"),
                less("ms for a small put, p99"),
                more("large puts per second"),
            ],
            Self::Groups => vec![puts, put_cpu, less("syncs of all servers per put")],
            Self::DiskBytes => vec![less("bytes to a node's disk per byte of the values")],
            Self::LongLink => vec![less("round trips for the median get")],
            Self::SqlInserts => vec![more("inserts per second")],
            Self::OpenLoop => vec![
                less("ms for a put, p50"),
                less("ms for a put, p99"),
                less("ms for a put, p99.9"),
                less("ms for a get, p50"),
                less("ms for a get, p99"),
                less("ms for a get, p99.9"),
            ],
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Scenario::*;
        let Case { scenario, concurrency, payload_bytes } = *self;
        write!(f, "{}, {payload_bytes} bytes", name(scenario))?;
        match scenario {
            Core | Instructions => write!(f, ", batches of {concurrency}"),
            Runtime | Durable | LonePut | SystemCalls | LargeValues | Snapshots | DiskBytes
            | LoneGet | SqlInserts => {
                write!(f, ", {concurrency} client{}", if concurrency == 1 { "" } else { "s" })
            }
            OrderedRuntime | Ordered | FarOrdered => write!(f, ", {concurrency} in flight"),
            LongLink | OpenLoop | SteadyPuts | MixedSizes => {
                write!(f, ", {concurrency} per second")
            }
            Groups => write!(f, ", {concurrency} group{}", if concurrency == 1 { "" } else { "s" }),
            Restart | Election | ElectionClosed | CatchUp | FarCatchUp | LogCatchUp
            | FarLogCatchUp => Ok(()),
        }
    }
}
