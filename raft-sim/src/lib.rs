//! A deterministic simulator of whole [`raft_rsm`] clusters. It tests this project, and it can test
//! your own state machine.
//!
//! The nodes are the real ones: driver, write-ahead log, snapshots, wire codec, client. Time,
//! network, disks, clocks and randomness are simulated, on one thread, from one seed. The seed also
//! draws the faults: processes are killed at any await point or in the middle of a write, machines
//! lose power and their unsynced writes, the network splits, disks stall, fail and fill up, clocks
//! drift. Checkers watch the whole run. The same seed always gives the same run, event by event, so
//! a failing seed can be replayed.
//!
//! This example simulates a replicated counter with all faults. [`cli::run`] turns the same machine
//! and workload into a command line that runs ranges of seeds, prints traces and shrinks failing
//! runs. It needs the feature `cli`, which is on by default. A crate that only runs simulations in
//! its tests can set `default-features = false`, and then builds neither `clap` nor `indicatif`.
//!
//! ```
//! use std::io::{self, Read};
//!
//! use raft_rsm::{Context, SnapshotView, StateMachine};
//! use raft_sim::{Faults, Operation, Requests, Simulation};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn apply(&mut self, _: &Context, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//!     fn query(&self, (): ()) -> u64 {
//!         self.0
//!     }
//!     fn snapshot(&self) -> Box<dyn SnapshotView> {
//!         raft_rsm::checked_snapshot_of(&self.0)
//!     }
//!     fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
//!         raft_rsm::restore_into(&mut self.0, image)
//!     }
//! }
//!
//! let report = Simulation::new(42)
//!     .nodes(5)
//!     .machine(Counter::default)
//!     .faults(Faults::all())
//!     .workload(Requests::new(|random| match random.chance(0.7) {
//!         true => Operation::Command(random.within(1..1_000_000)),
//!         false => Operation::Query(()),
//!     }))
//!     .run()?;
//! assert!(report.counts.calls_answered > 0 && report.counts.elections_won > 0);
//! # Ok::<(), raft_sim::Failure>(())
//! ```
//!
//! | topic | module |
//! |---|---|
//! | scheduling of tasks, virtual time | [`executor`]; the clock of a process: [`runtime`] |
//! | what a seed draws: settings and faults | [`plan`], [`faults`] |
//! | injection of the planned faults | `nemesis.rs` |
//! | a run, from its start to the verdict | `simulation.rs` |
//! | starting, crashing and pausing nodes | [`cluster`] |
//! | what a crash leaves on a disk | [`disk`] |
//! | loss, delay and order of packets | [`network`] |
//! | operations of clients, and the record of them | [`workload`], [`history`] |
//! | slow state machines under too much load | `overload.rs` |
//! | checkers, one in each file | [`checkers`] |
//! | specifications of correct answers | [`model`] |
//! | ranges of seeds, shrinking, the command line | `swarm.rs`, `shrink.rs`, [`cli`] |
//! | a run as a diagram in a web page | [`Timeline`] |
//!
//! The simulator runs the unchanged code of the nodes. It gives the nodes a clock, a disk and a
//! network, and observes them from outside: their status, their writes, their messages and the
//! commands that their state machines apply.

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod checkers;
#[cfg(feature = "cli")]
pub mod cli;
pub mod cluster;
pub mod disk;
mod edited;
pub mod event;
pub mod executor;
mod expected_errors;
pub mod faults;
mod hash_table;
pub mod history;
#[doc(hidden)]
pub mod hosts;
pub mod model;
mod names;
mod nemesis;
pub mod network;
pub mod observed;
mod overload;
pub mod plan;
pub mod random;
mod recorder;
pub mod registers;
mod report;
pub mod runtime;
mod shrink;
mod simulation;
mod swarm;
mod sync;
mod timeline;
mod trace;
pub mod workload;

pub use cluster::{Cluster, NodeSetup};
pub use faults::Faults;
pub use observed::Told;
pub use random::Random;
pub use recorder::{TraceTo, Violation};
pub use report::{Counts, MembershipCounts, Report, TransferCounts};
pub use shrink::{Shrunk, shrink};
pub use simulation::{Failure, Simulation, Violated};
pub use swarm::{SeedViolation, Subject, Summary};
pub use timeline::Timeline;
pub use workload::{Operation, Requests, Session, Workload};
