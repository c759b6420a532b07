//! Replicates your state machine to several nodes with the Raft protocol of [`raft_core`].
//!
//! You implement [`StateMachine`]. This crate replicates its commands, stores them on disk, and
//! provides a client that finds the leader. It needs no async runtime. With the feature `tokio` it
//! also runs on tokio. The [`guide`] explains the rules. The crate `raft-service` adds a command line
//! and HTTP.
//!
//! This is a complete replicated counter. Its three replicas share a process here. In a real
//! service, each replica runs in its own process, with the same call of [`serve`].
//!
//! ```
//! use std::io::{self, Read};
//!
//! use raft_rsm::{
//!     Begin, Cluster, Context, NodeId, SnapshotView, StateMachine, block_on, connect, serve,
//! };
//!
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn never_blocks(&self) -> bool {
//!         true
//!     }
//!     fn apply(&mut self, _: &Context, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//!     fn query(&self, (): ()) -> u64 {
//!         self.0
//!     }
//!     fn snapshot(&self) -> Box<dyn SnapshotView> {
//!         raft_rsm::snapshot_of(&self.0)
//!     }
//!     fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
//!         raft_rsm::restore_into(&mut self.0, image)
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let data = "/var/lib/counter";
//!     let cluster = "1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103";
//! #   let data = tempfile::tempdir()?;
//! #   let data = data.path().display();
//! #   let bind = || std::net::TcpListener::bind("127.0.0.1:0");
//! #   let free = [bind()?, bind()?, bind()?];
//! #   let [a, b, c] = free.each_ref().map(|free| free.local_addr());
//! #   let cluster = format!("1={},2={},3={}", a?, b?, c?);
//! #   drop(free);
//!     let cluster: Cluster = cluster.parse()?;
//!     for id in 1..=3 {
//!         block_on(serve(&cluster, NodeId(id), format!("{data}/{id}"), Begin::Anew, Counter(0)))?;
//!     }
//!     let client = connect::<Counter>(&cluster);
//!     println!("the counter is {}", block_on(client.propose(&5))?);
//!     assert_eq!(block_on(client.query(&()))?, 5);
//!     Ok(())
//! }
//! ```
//!
//! Each replica has its own data directory. [`Begin::Anew`] creates this directory, so it is only
//! for the first start of a node. Every later start uses [`Begin::Again`]. With
//! [`ServeOptions::auto`], all starts use the same call, also the start after the loss of a disk.
//!
//! # Where to start
//!
//! | Task | Items |
//! |---|---|
//! | Write a state machine | [`StateMachine`], [`snapshot_of`], [`restore_into`], [`guide::state_machine`] |
//! | Keep a large state in a database | the crate `raft-sqlite`, [`Database`], [`guide::databases`] |
//! | Run a replica | [`serve`], or [`ServeOptions`] for other options or tokio |
//! | Use the replica in its own process | [`Raft::propose`], [`Raft::query`], [`Raft::status`], [`Raft::shutdown`] |
//! | Accept commands at any node | [`Raft::forwarding`] |
//! | Run work only on the leader, or prefer a node as the leader | [`Raft::while_leading`], [`Options::priority`] |
//! | Monitor a replica | [`Raft::status_changes`], [`Raft::followers`], [`Raft::metrics`]; the crate `raft-dashboard` serves a live page and metrics |
//! | Change the machine in a later release | [`StateMachine::version`], [`Since`], [`StateMachine::migrate`], [`guide::upgrades`] |
//! | Use the cluster from another process | [`connect`] or [`ConnectOptions`], [`Client`] |
//! | Follow the answers to a query | [`Client::subscribe`], [`Raft::subscribe`] |
//! | Run each command exactly once | [`Client::session`], [`Client::propose_once`] |
//! | Choose between fresh and fast answers | [`Consistency`], [`guide::consistency`] |
//! | Find out whether a failed command may take effect | [`ProposeError::may_take_effect`], [`ClientError::may_take_effect`], [`guide::client_and_errors`] |
//! | Add, replace or remove nodes | [`Begin::Join`], [`MembershipChange`], [`Client::change_membership`] |
//! | Run many groups in one process | [`host`], [`guide::hosts`] |
//! | Back up a node | [`Client::back_up`], [`storage::Inspection::back_up`] |
//! | Continue after the loss of a majority | [`storage::Recovery`] |
//! | Encrypt connections, and give clients roles | the feature `tls`, [`Access`], [`StateMachine::authorization`] |
//! | Tune times and limits | [`Options`], [`ClientOptions`], [`transport::TcpLimits`] |
//! | Carry Raft over the port or the RPC stack of your application | [`transport::Streams`], [`guide::embedding`] |
//! | Use your own storage, transport or runtime | [`ServeOptions::own_storage`], [`ServeOptions::own_transport`], [`ServeOptions::runtime`] |
//! | Test these parts | [`testing`], with a conformance suite for each |
//! | Test a state machine with crashes and partitions | [`testing::TestCluster`], the crate `raft-sim` |
//!
//! # Features
//!
//! | Feature | Default | Effect |
//! |---|---|---|
//! | `tokio` | off | adds the tokio runtime `runtime::TokioRuntime`, the TCP transport `transport::TokioTransport`, the client connector `transport::TokioConnector`, and `ServeOptions::tokio` |
//! | `tls` | off | adds mutual TLS on rustls: `transport::Tls`, `ServeOptions::tls` and `connect_with_tls` |
//! | `redb` | off | adds `storage::RedbStorage`, a [`Storage`] in a redb database |

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

// Each module may use the layers with lower numbers. `tests/it/layers.rs` checks the order.
//
// 1. ids, errors, options, the status and small tools: all modules that are not named below
// 2. `codec`: the binary formats
// 3. `storage` and `transport`, which do not use each other
// 4. `replica` and `client`, which do not use each other
// 5. `start`: starts a replica from these parts
// 6. `host`: runs many replicas in one process
// 7. `testing`, `fuzz` and `guide`

mod access;
mod addresses;
mod client;
mod codec;
mod consistency;
mod database;
mod deduplication;
mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(any(doc, doctest))]
pub mod guide;
pub mod host;
mod identity;
mod membership;
mod options;
mod panics;
mod quoted;
mod replica;
pub mod runtime;
mod start;
mod state_machine;
mod status;
pub mod storage;
mod subscription;
mod sync;
pub mod testing;
pub mod transport;
mod trouble;
mod versions;

pub use access::{Access, Principal};
#[doc(hidden)]
pub use addresses::host_in;
pub use addresses::{Addresses, ParseAddressesError};
pub use client::{Answered, BackupError, Client, ClientError, ClientOptions, Session};
#[doc(hidden)]
pub use codec::budget::{Budget, Exceeded};
#[doc(hidden)]
pub use codec::refusal::{Advice, Symptom};
pub use codec::state::{restore_into, snapshot_of};
pub use codec::wire;
pub use consistency::Consistency;
pub use database::{Database, Reader};
pub use deduplication::{IN_FLIGHT_MAX, ONCE_KEY_BYTES_MAX, SessionId, SessionRequest};
pub use error::{
    ConfirmError, MembershipError, ProposeError, QueryError, SnapshotError, StartError, StopReason,
    TransferError, Uncertain, with_causes,
};
/// Runs a future on the calling thread. It is for programs without an async runtime.
pub use futures::executor::block_on;
pub use identity::{
    Cluster, ClusterId, Identity, Incarnation, ParseClusterError, ParseClusterIdError,
    check_address,
};
pub use membership::MembershipChange;
pub use options::Options;
#[doc(hidden)]
pub use quoted::Quoted;
pub use raft_core;
pub use raft_core::{Configuration, LogIndex, NodeId, Role, Term};
pub use replica::handle::StatusChanges;
pub use replica::leadership::Leadership;
pub use replica::metrics::{Latencies, Metrics};
pub use replica::raft::{Forwarding, Raft};
pub use runtime::Runtime;
#[doc(hidden)]
pub use start::auto::Automatic;
pub use start::begin::{Begin, ServeError};
#[cfg(feature = "tls")]
pub use start::connect::connect_with_tls;
pub use start::connect::{ConnectOptions, connect};
pub use start::join::{JoinError, cluster_to_join};
#[doc(hidden)]
pub use start::own_storage::OwnStart;
pub use start::serve::{ServeOptions, serve};
pub use state_machine::{Admission, Authorization, Context, SnapshotView, StateMachine};
pub use status::{
    CatchUp, Divergence, FollowerStatus, Refused, Remembered, Status, TableStatus, TlsStatus,
};
pub use storage::Storage;
pub use subscription::{Subscription, SubscriptionError, Update};
pub use transport::Transport;
#[doc(hidden)]
pub use transport::TransportFactory as Ports;
pub use versions::{Since, decode_row, encode_row};
#[doc(hidden)]
pub use {database::PlainFiles, replica::read_scope::ReadScope, trouble::Trouble, versions::Rules};
