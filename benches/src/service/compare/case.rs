//! The list of scenarios, with their parameters and contestants.

use std::fmt;

use clap::{Args, ValueEnum};

use crate::service::contestant::SMALL_BYTES;
use crate::service::load::PAYLOAD_BYTES;

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// Three cores in one thread commit batches of 1, 64 and 1024 entries
    Core,
    /// The same under callgrind, in a single round
    Instructions,
    /// Three nodes and 1 to 4096 clients share two tokio workers, with logs in memory
    Runtime,
    /// One node applies a log of 1,000,000 entries in memory
    Restart,
    /// The leader falls silent, with election timeouts of 150 to 300 ms
    Election,
    /// The same, but the leader's connections close. Only this library takes part
    ElectionClosed,
    /// Three processes sync to disk, and serve 1 to 1000 clients on 32 connections
    Durable,
}

#[derive(Copy, Clone, PartialEq, Eq, ValueEnum)]
pub(super) enum Contestant {
    /// This library, in all scenarios
    This,
    /// This library with the option `apply_inline_max`, in `runtime`
    ThisInline,
    /// Version 0.7 with a minimal driver, from `core` to `election`
    RaftRs,
    /// Version 0.2 with the same driver, from `core` to `election`
    Omnipaxos,
    /// From `runtime` to `election`
    #[value(name = "openraft-0.9")]
    Openraft09,
    /// An alpha version, from `runtime` to `election`
    #[value(name = "openraft-0.10")]
    Openraft010,
    /// In `durable`
    Etcd,
}

impl Contestant {
    pub(super) fn is_ours(self) -> bool {
        matches!(self, Contestant::This | Contestant::ThisInline)
    }
}

#[derive(Copy, Clone, Args)]
pub(super) struct Case {
    pub(super) scenario: Scenario,
    /// The number of clients, or of entries in a batch.
    pub(super) concurrency: usize,
    pub(super) payload_bytes: usize,
}

/// Returns the name of `value` on the command line.
pub(super) fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Scenario {
    pub(super) fn contestants(self) -> &'static [Contestant] {
        use Contestant::{Etcd, Omnipaxos, Openraft09, Openraft010, RaftRs, This, ThisInline};
        match self {
            Self::Core | Self::Instructions => &[This, RaftRs, Omnipaxos],
            Self::Runtime => &[This, Openraft09, ThisInline, RaftRs, Omnipaxos, Openraft010],
            Self::Restart | Self::Election => &[This, Openraft09, RaftRs, Omnipaxos, Openraft010],
            Self::ElectionClosed => &[This],
            Self::Durable => &[This, Etcd],
        }
    }

    pub(super) fn cases(self, clients: &[u16]) -> Vec<Case> {
        let clients_or = |default| if clients.is_empty() { default } else { clients };
        let cases = |counts: &[u16], payload_bytes| -> Vec<Case> {
            let case =
                |&count| Case { scenario: self, concurrency: usize::from(count), payload_bytes };
            counts.iter().map(case).collect()
        };
        match self {
            Self::Core | Self::Instructions => cases(&[1, 64, 1024], PAYLOAD_BYTES),
            Self::Runtime => [
                cases(clients_or(&[1, 64, 256, 1024, 4096]), PAYLOAD_BYTES),
                cases(clients_or(&[64, 1024]), 4096),
            ]
            .concat(),
            Self::Restart | Self::Election | Self::ElectionClosed => cases(&[1], SMALL_BYTES),
            Self::Durable => cases(clients_or(&[1, 64, 256, 1000]), PAYLOAD_BYTES),
        }
    }

    /// A measurement returns one figure for each unit.
    pub(super) fn units(self) -> &'static [&'static str] {
        match self {
            Self::Core => &["entries per CPU second"],
            Self::Instructions => &["instructions per entry"],
            Self::Runtime => &["writes per second"],
            Self::Restart => &["ms until all entries are applied"],
            Self::Election | Self::ElectionClosed => &["ms until the next write"],
            Self::Durable => &["puts per second", "linearizable gets per second"],
        }
    }

    pub(super) fn more_is_better(self) -> bool {
        matches!(self, Self::Core | Self::Runtime | Self::Durable)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { scenario, concurrency, payload_bytes } = *self;
        write!(f, "{}, {payload_bytes} bytes", name(scenario))?;
        match scenario {
            Scenario::Core | Scenario::Instructions => write!(f, ", batches of {concurrency}"),
            Scenario::Runtime | Scenario::Durable if concurrency == 1 => write!(f, ", 1 client"),
            Scenario::Runtime | Scenario::Durable => write!(f, ", {concurrency} clients"),
            Scenario::Restart | Scenario::Election | Scenario::ElectionClosed => Ok(()),
        }
    }
}
