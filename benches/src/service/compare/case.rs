//! The list of scenarios, with their parameters and contestants.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};

use crate::service::contestant::SMALL_BYTES;
use crate::service::load::PAYLOAD_BYTES;

/// The time that `slow-disk` adds to each sync of the leader.
pub(super) const DISK_DELAY: Duration = Duration::from_millis(20);
/// The round trip between two nodes in `long-link` and `far-catch-up`.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(30);
const LARGE_BYTES: usize = 4096;

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// Three cores in one thread commit batches of 1, 64 and 1024 entries
    Core,
    /// The same under callgrind, in a single round
    Instructions,
    /// Three nodes and 1, 64 or 1024 clients share two tokio workers, with logs in memory
    Runtime,
    /// One node applies a log of 1,000,000 entries in memory
    Restart,
    /// The leader falls silent, with election timeouts of 150 to 300 ms
    Election,
    /// The same, but the leader's connections close. Only this library takes part
    ElectionClosed,
    /// Three processes sync to disk, and 256 clients put and get 200,000 keys. The scenarios below
    /// use such processes too
    Durable,
    /// One client waits for each put
    LonePut,
    /// The system calls and the sleeps of such a put. Needs Linux, and the right to run `perf`
    SystemCalls,
    /// 64 clients put values of 4 KiB, and then of 64 KiB
    LargeValues,
    /// The slowest puts, with and without snapshots: 256 clients with values of 256 bytes, and 64
    /// clients with 4 KiB
    Snapshots,
    /// The same with a map that uses `checked_snapshot_of`
    CheckedSnapshots,
    /// A follower restarts, and gets 98 MB by snapshot
    CatchUp,
    /// The same with a round trip of 30 ms between the nodes
    FarCatchUp,
    /// 64 clients put new keys with 4 KiB: 256 MiB times --seconds, at most 1 GiB. Counts all
    /// writes to the device of TMPDIR, on Linux, in at most 3 rounds
    DiskBytes,
    /// 500 puts per second, while each sync of the leader takes 20 ms longer
    SlowDisk,
    /// 500 gets per second, with a round trip of 30 ms between the nodes, and none to the clients
    LongLink,
    /// 2000 puts and then gets per second, whether or not the earlier ones have ended
    OpenLoop,
    /// 1, 64 or 256 clients insert single rows into SQLite
    SqlInserts,
    /// 8 clients insert rows, first alone and then beside a query that takes ten times --seconds
    SqlReport,
    /// 1024 clients spread their writes evenly over the groups of three hosts, on one connection to each
    Groups,
    /// The same with one group, and on single nodes
    OneGroup,
}

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Contestant {
    /// This library. From `durable` on, the program kv-example with its native client
    This,
    /// This library with a state machine that declares that it never blocks, in `runtime`
    ThisInline,
    /// kv-example over HTTP/1.1, in `durable`
    ThisHttp,
    /// The same over TLS, with client certificates
    ThisHttps,
    /// kv-example with its native client over TLS, in `durable`
    ThisTls,
    /// A map as the manual teaches it, with TLS, an HTTP port and native clients, in `durable` and
    /// `lone-put`
    ThisManual,
    /// The same with clients that send JSON over HTTPS
    ThisManualHttps,
    /// A map on raft-service that reads its snapshots back, in `checked-snapshots`
    ThisMap,
    /// The same map with a log that is never compacted
    MapWithoutSnapshots,
    /// kv-example with a log that is never compacted, in `snapshots`
    NoSnapshots,
    /// The store of kv-example on raft-service, with the default options and allocator, in
    /// `durable`
    ThisService,
    /// The same store with raft-rsm's `serve` on plain threads, in `durable` and `slow-disk`
    ThisThreads,
    /// raft-sqlite on raft-service, in `sql-inserts` and `sql-report`
    ThisSqlite,
    /// Hosts with machines that declare that they never block, in `groups` and `one-group`
    ThisHost,
    /// Hosts with machines that may block, in `groups`
    ThisHostBlocking,
    /// The machine of `this-host` with raft-rsm's `serve`, in `one-group`
    SingleNode,
    /// raft-rs 0.7 with raft-engine 0.4 and a minimal driver, in `groups`
    RaftEngine,
    /// Version 0.7 with a minimal driver, from `core` to `election`
    RaftRs,
    /// Version 0.2 with the same driver, from `core` to `election`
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
        use Contestant::{This, ThisHttp, ThisInline, ThisService, ThisSqlite, ThisThreads};
        matches!(self, This | ThisInline | ThisHttp | ThisService | ThisSqlite | ThisThreads)
            || matches!(self, Contestant::ThisHost | Contestant::ThisHostBlocking)
            || matches!(self, Contestant::ThisTls | Contestant::ThisHttps | Contestant::ThisMap)
            || self.follows_manual()
    }

    pub(super) fn follows_manual(self) -> bool {
        matches!(self, Contestant::ThisManual | Contestant::ThisManualHttps)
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

#[derive(Copy, Clone, Args)]
pub(super) struct Case {
    pub(super) scenario: Scenario,
    /// The number of clients, of entries in a batch, of groups, or of operations per second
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
}

/// Returns the name of `value` on the command line.
pub(super) fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Scenario {
    pub(super) fn has_servers(self) -> bool {
        matches!(self, Self::Durable | Self::LonePut | Self::LargeValues | Self::DiskBytes)
            || matches!(self, Self::SqlInserts | Self::SqlReport | Self::Groups | Self::OneGroup)
            || matches!(self, Self::SystemCalls | Self::Snapshots | Self::CheckedSnapshots)
            || self.is_catch_up()
            || self.has_fixed_rate()
    }

    pub(super) fn is_catch_up(self) -> bool {
        matches!(self, Self::CatchUp | Self::FarCatchUp)
    }

    pub(super) fn has_fixed_rate(self) -> bool {
        matches!(self, Self::SlowDisk | Self::LongLink | Self::OpenLoop)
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
            Self::Runtime => &[This, Openraft09, ThisInline, RaftRs, Omnipaxos, Openraft010],
            Self::Restart | Self::Election => &[This, Openraft09, RaftRs, Omnipaxos, Openraft010],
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
                ThisThreads,
            ],
            Self::LonePut => &[This, ThisManual, ThisManualHttps, BareLog, Etcd],
            Self::SystemCalls | Self::LargeValues => &[This, BareLog, Etcd],
            Self::Snapshots => &[This, NoSnapshots],
            Self::CheckedSnapshots => &[ThisMap, MapWithoutSnapshots],
            Self::CatchUp | Self::FarCatchUp => &[This, Etcd],
            Self::SlowDisk => &[ThisThreads],
            Self::DiskBytes | Self::LongLink | Self::OpenLoop => &[This, Etcd],
            Self::SqlInserts => &[ThisSqlite, Hiqlite],
            Self::SqlReport => &[ThisSqlite],
            Self::Groups => &[ThisHost, RaftEngine, ThisHostBlocking],
            Self::OneGroup => &[ThisHost, SingleNode],
        }
    }

    /// Returns the cases. `clients` and `rates` replace the defaults unless they are empty.
    pub(super) fn cases(self, clients: &[u16], rates: &[u16], groups: &[u32]) -> Vec<Case> {
        let given = if self.has_fixed_rate() { rates } else { clients };
        let given_or = |default| if given.is_empty() { default } else { given };
        let cases = |counts: &[u16], payload_bytes| -> Vec<Case> {
            let case =
                |&count| Case { scenario: self, concurrency: usize::from(count), payload_bytes };
            counts.iter().map(case).collect()
        };
        match self {
            Self::Core | Self::Instructions => cases(&[1, 64, 1024], PAYLOAD_BYTES),
            Self::Runtime => [
                cases(given_or(&[1, 64, 1024]), PAYLOAD_BYTES),
                cases(given_or(&[64, 1024]), LARGE_BYTES),
            ]
            .concat(),
            Self::Restart | Self::Election | Self::ElectionClosed => cases(&[1], SMALL_BYTES),
            Self::Durable => cases(given_or(&[256]), PAYLOAD_BYTES),
            Self::LonePut | Self::SystemCalls | Self::OneGroup => cases(&[1], PAYLOAD_BYTES),
            Self::Groups => Vec::from_iter(groups.iter().map(|&count| Case {
                scenario: self,
                concurrency: count as usize,
                payload_bytes: PAYLOAD_BYTES,
            })),
            Self::LargeValues => {
                [LARGE_BYTES, 16 * LARGE_BYTES].map(|bytes| cases(given_or(&[64]), bytes)).concat()
            }
            // A value of 4 KiB would not fit into one page of etcd's database.
            Self::CatchUp | Self::FarCatchUp => cases(&[1], 4000),
            Self::Snapshots | Self::CheckedSnapshots => {
                [cases(given_or(&[256]), PAYLOAD_BYTES), cases(given_or(&[64]), LARGE_BYTES)]
                    .concat()
            }
            Self::DiskBytes => cases(given_or(&[64]), LARGE_BYTES),
            Self::SlowDisk | Self::LongLink => cases(given_or(&[500]), PAYLOAD_BYTES),
            Self::OpenLoop => cases(given_or(&[2000]), PAYLOAD_BYTES),
            Self::SqlInserts => cases(given_or(&[1, 64, 256]), PAYLOAD_BYTES),
            Self::SqlReport => cases(given_or(&[8]), PAYLOAD_BYTES),
        }
    }

    /// A measurement returns one figure for each unit.
    pub(super) fn units(self) -> Vec<Unit> {
        let more = |name| Unit { name, more_is_better: true };
        let less = |name| Unit { name, more_is_better: false };
        let puts = more("puts per second");
        let put_cpu = less("µs of the servers' CPU per put");
        match self {
            Self::Core => vec![more("entries per CPU second")],
            Self::Instructions => vec![less("instructions per entry")],
            Self::Runtime => vec![more("writes per second")],
            Self::Restart => vec![less("ms until all entries are applied")],
            Self::Election | Self::ElectionClosed => vec![less("ms until the next write")],
            Self::Durable => vec![
                puts,
                more("linearizable gets per second"),
                put_cpu,
                less("µs of the servers' CPU per get"),
            ],
            Self::LonePut => vec![less("µs for the median put"), put_cpu],
            Self::SystemCalls => {
                vec![
                    less("system calls of all servers per put"),
                    less("sleeps of all servers per put"),
                ]
            }
            Self::CatchUp | Self::FarCatchUp => vec![more("MB per second")],
            Self::Snapshots | Self::CheckedSnapshots => vec![less("ms for a put, p99"), puts],
            Self::LargeValues | Self::OneGroup => vec![puts, put_cpu],
            Self::Groups => vec![puts, put_cpu, less("syncs of all servers per put")],
            Self::DiskBytes => vec![less("bytes to a node's disk per byte of the values")],
            Self::SlowDisk => vec![less("times the disk's delay for the median put")],
            Self::LongLink => vec![less("round trips for the median get")],
            Self::SqlInserts => vec![more("inserts per second")],
            Self::SqlReport => vec![
                less("ms for an insert, p99"),
                less("ms for the slowest insert"),
                less("ms for an insert beside the report, p99"),
                less("ms for the slowest insert beside the report"),
            ],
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
            | CheckedSnapshots | SqlInserts | SqlReport => {
                write!(f, ", {concurrency} client{}", if concurrency == 1 { "" } else { "s" })
            }
            SlowDisk | LongLink | OpenLoop => write!(f, ", {concurrency} per second"),
            Groups => write!(f, ", {concurrency} group{}", if concurrency == 1 { "" } else { "s" }),
            Restart | Election | ElectionClosed | OneGroup | CatchUp | FarCatchUp => Ok(()),
        }
    }
}
