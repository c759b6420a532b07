//! One running replica. A request passes through these files in order:
//!
//! | file | job |
//! |---|---|
//! | `raft.rs`, `server.rs` | create a `Request` (`request.rs`), for a local caller or for a remote client |
//! | `intake.rs` | keeps requests and packets within their limits, and puts them into the worker's `mailbox.rs` |
//! | `worker.rs` | the task that runs the drivers of one or many replicas, and keeps their deadlines |
//! | `driver.rs` | runs the protocol core, starts its effects, and keeps the callers |
//! | `applier.rs` | runs the state machine (`machine.rs`), and applies a repeated command only once (`sessions.rs`) |
//! | `responder.rs` | sends the result to the caller |
//!
//! The other files:
//!
//! | file | job |
//! |---|---|
//! | `forwarder.rs` | takes a proposal to the leader, on this node or another one |
//! | `lookup.rs` | finds the first response to a repeated command that the admission refuses |
//! | `loopback.rs` | connects a client in the node's own process to `server.rs` and `forwarder.rs` |
//! | `snapshot_transfer.rs` | the tasks that send and receive a snapshot |
//! | `leadership.rs` | runs work of the user while the node leads |
//! | `backups.rs` | sends the files of the data directory to a client |
//! | `reach.rs` | tells an operator whether this node reaches a member at an address |
//! | `bookmark.rs` | the format in which a database keeps the sessions and its last applied entry |
//! | `checksum.rs` | the running checksum by which replicas compare their states |
//! | `program_check.rs` | refuses a changed program that would change the stored data |
//! | `program_match.rs` | compares the program of a new node with those of its peers |
//! | `handle.rs` | the status, the metrics (`metrics.rs`) and the intake, which all of the above share |
//! | `wait.rs` | the reasons why the node takes no part in its cluster yet |
//! | `read_scope.rs` | tells a database that a query has no caller any more |
//! | `tasks.rs` | counts the tasks of the replica, so that a shutdown can wait for them |

pub(crate) mod applier;
pub(crate) mod backups;
pub(crate) mod bookmark;
mod checksum;
pub(crate) mod driver;
pub(crate) mod forwarder;
pub(crate) mod handle;
pub(crate) mod intake;
pub(crate) mod leadership;
mod lookup;
pub(crate) mod loopback;
pub(crate) mod machine;
mod mailbox;
pub(crate) mod metrics;
pub(crate) mod program_check;
pub(crate) mod program_match;
pub(crate) mod raft;
mod reach;
pub(crate) mod read_scope;
pub(crate) mod request;
mod responder;
mod server;
pub(crate) mod sessions;
mod snapshot_transfer;
mod tasks;
pub(crate) mod wait;
pub(crate) mod worker;
