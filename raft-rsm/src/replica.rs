//! The parts of one replica, in the order in which a request and then its answer pass through them.
//!
//! - `raft.rs` is the handle that users hold, and `server.rs` receives the requests of clients.
//! - `intake.rs` has the queues in which all inputs wait for the driver.
//! - `driver.rs` is the event loop. It runs the protocol, and starts the writes and messages that
//!   the protocol requests.
//! - `work_queue.rs` is the queue from the driver to the applier.
//! - `applier.rs` runs the state machine. With `sessions.rs`, the applier applies a repeated
//!   command only once.
//! - `waiters.rs` and `queries.rs` keep the callers until their proposals and queries are answered,
//!   and `responder.rs` sends them the answers.
//!
//! The driver begins snapshots in `driver/snapshots/taking.rs`. Sessions expire in
//! `sessions/expiry.rs`.

pub(crate) mod applier;
pub(crate) mod checksum;
pub(crate) mod driver;
pub(crate) mod intake;
pub(crate) mod machine;
pub(crate) mod metrics;
pub(crate) mod port;
pub(crate) mod queries;
pub(crate) mod raft;
pub(crate) mod responder;
pub(crate) mod server;
pub(crate) mod sessions;
pub(crate) mod tasks;
pub(crate) mod waiters;
pub(crate) mod work_queue;
