//! The loads that the program offers.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use clap::ValueEnum;

pub(super) const HEADER: &str = "scenario  way           ms load";

/// In [`Scenario::Skew`], one in this many requests costs this many times as much.
const SKEW: u32 = 100;

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// Commands of 2, 20 and 100 ms, at 2 and 10 times the capacity
    Steady,
    /// raft-sqlite, with an INSERT that calls a slow SQL function
    Sqlite,
    /// One group on three hosts
    Host,
    /// A round trip of 100 ms between the nodes, and from each `Client` to them
    LongLink,
    /// One command in 100 costs 100 times as much
    Skew,
    /// Half the capacity, and one command of 10 s. Also prints the time to recover
    Stall,
    /// A client renews a lease each second, beside a greedy client. Also prints the lease time that it needs
    Lease,
    /// Slow queries, at multiples of the capacity of one node, beside the same renewals
    Queries,
    /// 1,000 commands of 50 ms at once, while other clients send 200 cheap commands a second. Also prints the
    /// longest time in which those clients had no success, and the share of the batch in doubt
    Batch,
    /// 20 cheap commands a second, and one command of 20 s. Also prints the share in doubt of those sent meanwhile
    Nightly,
}

#[derive(Copy, Clone, ValueEnum)]
pub(super) enum Way {
    /// `Client::propose`
    Client,
    /// `Session::propose`
    Session,
    /// `Raft::propose` at the leader
    Raft,
    /// `Forwarding::propose` at a follower
    Forwarding,
    /// `POST /v1/commands` at all nodes in turn
    Http,
    /// `Client::query`
    Query,
}

/// The values of the flags that the user has left out.
pub(super) struct Defaults {
    pub(super) ways: &'static [Way],
    pub(super) costs_millis: &'static [u32],
    pub(super) loads: &'static [f64],
    pub(super) seconds: u64,
}

impl Scenario {
    pub(super) fn defaults(self) -> Defaults {
        let usual = Defaults {
            ways: &[Way::Client, Way::Session, Way::Raft, Way::Forwarding, Way::Http],
            costs_millis: &[20],
            loads: &[2.0],
            seconds: 40,
        };
        let ways = &[Way::Client, Way::Raft, Way::Forwarding, Way::Http];
        let mixed = Defaults { ways, loads: &[1.0], ..usual };
        match self {
            Self::Steady => Defaults { costs_millis: &[2, 20, 100], loads: &[2.0, 10.0], ..usual },
            Self::Sqlite | Self::Host | Self::LongLink => usual,
            Self::Skew => Defaults { seconds: 120, ..usual },
            Self::Stall => Defaults { loads: &[0.5], ..usual },
            Self::Lease => Defaults { ways: &[Way::Client], loads: &[10.0], seconds: 120, ..usual },
            Self::Queries => {
                Defaults { ways: &[Way::Query], costs_millis: &[100], loads: &[2.0, 10.0], ..usual }
            }
            Self::Batch => Defaults { costs_millis: &[50], seconds: 60, ..mixed },
            Self::Nightly => Defaults { costs_millis: &[20_000], ..mixed },
        }
    }

    /// Returns the steady rate, if the steady commands cost nothing. The cost of a case is then that of its other
    /// commands, and its load multiplies this rate.
    pub(super) fn cheap_commands_per_second(self) -> Option<f64> {
        match self {
            Self::Batch => Some(200.0),
            Self::Nightly => Some(20.0),
            Self::Steady
            | Self::Sqlite
            | Self::Host
            | Self::LongLink
            | Self::Skew
            | Self::Stall
            | Self::Lease
            | Self::Queries => None,
        }
    }
}

#[derive(Copy, Clone)]
pub(super) struct Case {
    pub(super) scenario: Scenario,
    pub(super) way: Way,
    pub(super) cost_millis: u32,
    /// The rate of requests, as a multiple of the machine's capacity.
    pub(super) load: f64,
    pub(super) length: Duration,
}

impl Case {
    /// Returns the time between two requests.
    pub(super) fn interval(&self) -> Duration {
        if let Some(rate) = self.scenario.cheap_commands_per_second() {
            return Duration::from_secs(1).div_f64(rate * self.load);
        }
        let cost = Duration::from_millis(self.cost_millis.into());
        let is_skewed = self.scenario == Scenario::Skew;
        let mean_cost = if is_skewed { cost * (2 * SKEW - 1) / SKEW } else { cost };
        mean_cost.div_f64(self.load)
    }

    pub(super) fn cost_millis_of(&self, request: usize) -> u32 {
        if self.scenario.cheap_commands_per_second().is_some() {
            return 0;
        }
        // With a fixed distance between them, all costly requests would come from the same client.
        let draw = || BuildHasherDefault::<DefaultHasher>::new().hash_one(request);
        let is_costly = self.scenario == Scenario::Skew && draw().is_multiple_of(SKEW.into());
        self.cost_millis * if is_costly { SKEW } else { 1 }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scenario = self.scenario.to_possible_value().ok_or(fmt::Error)?;
        let way = self.way.to_possible_value().ok_or(fmt::Error)?;
        let Case { cost_millis, load, .. } = self;
        write!(f, "{:9} {:10} {cost_millis:5} {load:4}", scenario.get_name(), way.get_name())
    }
}
