//! Distributed locks on the replicated store of [`kv_example`], as a library and as a program for
//! shell scripts.
//!
//! | file | content |
//! |---|---|
//! | [`versioned`] | a lock built only on versioned put and get; handles requests of unknown outcome |
//! | [`fenced`] | a lock that survives the death of its holder: leases, a queue, fencing tokens |
//! | [`fence`] | a resource that refuses old fencing tokens |
//! | [`cli`] | the command line |
//! | `run` | `lock-example run`: runs a command while it holds a lock |
//! | `hold` | a lock holder that is controlled through stdin, for the demonstration and the tests |
//! | `demo` | `lock-example demo`: a queue, a killed holder, and a paused holder that writes too late |
//! | `swarm` | the simulator's workload for the locks, and its model; needs the feature `swarm` |
//!
//! `main.rs` only calls [`cli::run`]. `bin/lock-swarm.rs` only calls `raft_sim::cli::run` with
//! the store and `swarm`. This crate contains no part of Raft or of the store. For the nodes, a
//! lock is a set of ordinary keys.

pub mod cli;
mod demo;
pub mod fence;
pub mod fenced;
mod hold;
mod run;
#[cfg(feature = "swarm")]
pub mod swarm;
mod time;
pub mod versioned;
