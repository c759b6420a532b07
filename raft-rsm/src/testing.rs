//! [`TestCluster`] runs a cluster in one process, for the tests of a state machine or a service.
//!
//! The modules are conformance suites for [`Storage`](crate::Storage),
//! [`Streams`](crate::transport::Streams), [`Transport`](crate::transport::Transport) and
//! [`Runtime`](crate::Runtime). Run them on your own implementations. [`to_bytes_in`] and
//! [`from_bytes_in`] help to test a state machine that has several versions. [`check_engine`] tests a key/value
//! engine, and [`check_database`] a state machine that has its own database. [`shape_of`] lets a test notice each edit
//! of a stored type.
//!
//! The time limits of the suites only end a check that hangs. They leave out the time in which the process stands
//! still, as on a busy machine. If your own code fails a call or closes a connection after a timeout, make that
//! timeout long in these tests, because a suite cannot tell it from a fault.

mod changing_members;
mod channel;
mod cluster;
mod counter;
mod database;
mod engine;
#[cfg(test)]
pub(crate) mod fakes;
mod rules;
pub mod runtime;
#[cfg(test)]
pub(crate) mod status;
pub(crate) mod steady;
pub mod storage;
pub mod streams;
pub mod transport;

pub use self::cluster::TestCluster;
pub use self::counter::Counter;
pub use self::database::check_database;
pub use self::engine::check_engine;
pub use crate::codec::host_message::HostMessage;
pub use crate::codec::peer_message::PeerMessage;
pub use crate::deduplication::SessionRequest;
pub use crate::replica::raft::numbered::NumberedCommands;
pub use crate::user_types::encode::{canonical_bytes, state_hash};
pub use crate::user_types::shape::text::shape_of;
pub use crate::versions::{from_bytes_in, to_bytes_in};
