//! Fault scenarios in virtual time, with all checkers active. The parameters come from the test
//! suites of MIT 6.5840 (2025).
//!
//! | file | content |
//! |---|---|
//! | `harness.rs` | runs a scenario on many seeds, and controls its cluster |
//! | `ledger.rs` | a state machine that keeps all commands, for the Raft scenarios |
//! | `election.rs`, `log.rs`, `persistence.rs`, `figure8.rs`, `snapshots.rs` | Raft |
//! | `catch_up.rs` | the status of followers that are behind, and the warnings about them |
//! | `counter.rs`, `rsm.rs` | a replicated counter and its clients |
//! | `databases.rs` | the saves and snapshots of a machine with a database |
//! | `early_apply.rs` | a leader whose disk is slower than those of its followers |
//! | `hanging_disks.rs` | the readiness of a node whose disk hangs |
//! | `sectors.rs` | a power failure that destroys the last sector of a log |
//! | `slow_links.rs` | a catch-up by snapshot and by log, at the speed of the link |
//! | `long_links.rs` | the time of reads and writes under load, in round trips |
//! | `failover.rs`, `idle.rs` | the time without a leader, and the traffic of an idle cluster |
//! | `leaders.rs` | work of the leader, and preferred leaders |
//! | `faq.rs` | answers of the manual |
//! | `log_time.rs` | timeouts in log time, which expire at the same entry on all nodes |
//! | `switches.rs`, `pauses.rs` | nodes with different settings, paused nodes, and clocks that differ |
//!
//! A failing scenario prints its seed. `SCENARIO_SEEDS=7 cargo test -p raft-rsm --test it
//! re_election -- --nocapture` runs only this seed and prints its events. `SCENARIO_SEEDS=0..1000`
//! runs each scenario with all seeds of the range.

mod catch_up;
mod counter;
mod databases;
mod early_apply;
mod election;
mod failover;
mod faq;
mod figure8;
mod hanging_disks;
mod harness;
mod idle;
mod leaders;
mod ledger;
mod log;
mod log_time;
mod long_links;
mod pauses;
mod persistence;
mod rsm;
mod sectors;
mod slow_links;
mod snapshots;
mod switches;
