//! Starts a node: opens its storage and its port, finds its cluster, and launches the replica.
//!
//! | file | contents |
//! |---|---|
//! | `serve.rs` | `ServeOptions` |
//! | `launch.rs` | the steps by which `ServeOptions` starts a node |
//! | `connect.rs` | `ConnectOptions`, which creates clients |
//! | `begin.rs` | `Begin` opens or creates the data directory, as the caller says |
//! | `auto.rs` | automatic starts, at which the node finds out whether to restart, to found a cluster or to join one |
//! | `own_storage.rs` | both kinds of start with a user-defined storage |
//! | `sockets.rs` | checks the network settings of a node or a host, and opens its port |
//! | `join.rs` | how a new node learns the id of its cluster from the other nodes |
//! | `restart.rs` | the steps of every restart: checks the data and the database, and begins a repair |
//! | `source.rs` | finds a voter that can replace damaged data |
//! | `copy.rs` | refuses to start from a copy of a running node's directory |
//! | `unused.rs` | refuses the directory of another service, unless that service has never used it |
//! | `backup.rs` | checks that a node could start on the database in a backup |
//! | `imported.rs` | writes a backup of a state that comes from outside the library |

mod auto;
mod backup;
pub(crate) mod begin;
pub(crate) mod connect;
pub(crate) mod copy;
mod imported;
pub(crate) mod join;
mod launch;
mod own_storage;
mod restart;
pub(crate) mod serve;
pub(crate) mod sockets;
pub(crate) mod source;
mod unused;
