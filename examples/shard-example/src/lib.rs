//! A key/value store whose shards move between Raft groups while it serves. It is linearizable, and
//! applies each write at most once.
//!
//! | file | content |
//! |---|---|
//! | `controller.rs` | the machine of one group, which assigns the shards to the other groups |
//! | `shards.rs` | the machine of those groups, which holds the keys |
//! | `store.rs` | adds and removes groups, and moves their shards |
//! | `store/replacement.rs` | finds the groups that were restored under new ids |
//! | `clerk.rs` | reads and writes keys |

mod clerk;
mod controller;
mod shards;
mod store;

use raft_rsm::ClientError;
use raft_rsm::host::{GroupError, HostOptions};

pub use self::clerk::Clerk;
pub use self::store::Store;

/// Lets a host run the groups of the store.
pub fn add_machines(host: HostOptions) -> HostOptions {
    host.coordinator(|_| controller::Controller::default()).machine(|_| shards::Shards::default())
}

/// Why an operation has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operation has no effect.
    #[error("{0}")]
    Refused(String),
    /// A write may still take effect.
    #[error(
        "no group has answered for the key in time, so a write may or may not take effect: {0}"
    )]
    TimedOut(String),
    /// A group did not answer. Repeat the operation.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A group could not be created or destroyed.
    #[error(transparent)]
    Group(#[from] GroupError),
}
