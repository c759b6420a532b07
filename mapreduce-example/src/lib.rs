//! MapReduce on [`raft_rsm`]. The table of tasks is a replicated state machine, so a job survives
//! the failure of workers, of coordinator nodes and of whole machines.
//!
//! | module | contents |
//! |---|---|
//! | [`coordinator`] | the replicated table of tasks: which worker runs which attempt, and which tasks are done |
//! | [`worker`] | a worker: asks the coordinator for attempts, runs them and reports the results |
//! | [`task`] | the types that coordinator and workers share: jobs, tasks, attempts and their results |
//! | [`job`] | the [`Job`](job::Job) trait (map, combine, reduce, partition) and the registry of jobs |
//! | [`jobs`] | the jobs that come with the crate |
//! | [`data`] | inputs, sorted runs between map and reduce, and results, in a local folder or an object store |
//! | [`execute`] | runs one attempt at a task |
//! | [`sequential`] | runs a whole job in memory, as the reference for the distributed results |
//! | [`generate`] | generates test text from a seed |
//! | [`run`] | runs a job on this machine, with coordinator nodes and workers as child processes |
//! | `process` | the long-running processes: a coordinator node and a worker |
//! | [`cli`] | the command line |
//! | `progress` | shows the progress of a job on the terminal |
//! | `dashboard` | shows the jobs on a live web page |
//! | `client` | creates the client of a worker |
//! | `blocking` | runs blocking work outside the tokio runtime |
//! | `swarm` | simulated clusters and workers with injected faults, with the feature `swarm` |
//!
//! The start of a node, the HTTP server and the operator's commands come from [`raft_service`].
//! `main.rs` only calls [`cli::run`].

mod blocking;
pub mod cli;
mod client;
pub mod coordinator;
mod dashboard;
pub mod data;
pub mod execute;
pub mod generate;
pub mod job;
pub mod jobs;
mod process;
mod progress;
pub mod run;
pub mod sequential;
#[cfg(feature = "swarm")]
pub mod swarm;
pub mod task;
pub mod worker;

use raft_service::stdio;
