//! The members of a cluster, and how a node starts in it or joins it.
//!
//! | file | contents |
//! |---|---|
//! | `serve.rs` | `serve`, `ServeOptions` and `connect` |
//! | `begin.rs` | `Begin` opens or creates the data directory, as the caller says |
//! | `auto.rs` | an automatic start finds out by itself whether to restart, to found or to join |
//! | `sockets.rs` | opens the port and the connections of a node |
//! | `join.rs` | how a new node learns the id of its cluster from the other nodes |
//! | `repair.rs` | whether other nodes can replace the damaged data of a node |
//! | `copy.rs` | refuses a copy of a node that runs |

pub(crate) mod auto;
pub(crate) mod begin;
pub(crate) mod copy;
pub(crate) mod join;
mod repair;
pub(crate) mod serve;
mod sockets;
