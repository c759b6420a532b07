//! Whole clusters on a network in memory. Here each test runs under the simulated clock.
//!
//! `dev/system-tests` includes this folder too, and runs the same tests on threads and on tokio, because
//! only these runtimes find races. So each name that follows `crate::` must exist in both packages.
//!
//! A test with the mark `#[needs_threads]` blocks a thread, or asks on which thread a machine runs. The
//! simulated runtime has only one thread, so such a test runs only in `dev/system-tests`.

mod batching;
mod client;
mod commands;
mod divergence;
mod faults;
mod forwarding;
mod limits;
mod members;
mod ordered;
mod queries;
mod snapshots;
mod stalls;
mod transfer;
mod traps;
