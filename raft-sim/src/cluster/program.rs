//! The [`Program`] of the nodes creates everything whose type depends on the state machine.

use std::any::TypeId;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{Inspection, StorageError};
use raft_rsm::{ClientOptions, NodeId, ServeOptions, StateMachine};

use super::attempt::Attempt;
use super::start::DATA;
use super::{AnyClient, AnyCluster, Cluster, Ready};
use crate::disk::Disk;
use crate::event::Digest;
use crate::model::machine::{AnyMachine, create};
use crate::registers::Registers;
use crate::workload::Factory;

/// A [`Factory`] without the type of its state machine.
pub(crate) trait Program: Send + Sync {
    /// Returns the newest version of the state machine.
    fn version(&self) -> u32;

    /// Returns whether the state machine is the simulator's own, and not a user's.
    fn is_built_in(&self) -> bool;

    /// Returns whether `bytes` can be decoded as a query.
    fn is_query(&self, bytes: &[u8]) -> bool;

    /// Returns the function that gives a serialized command the digest of its value.
    fn command_digest(&self) -> fn(&[u8]) -> Digest;

    /// Creates a state machine in its initial state, outside of any node.
    fn machine(&self) -> Box<dyn AnyMachine>;

    fn client(
        &self,
        cluster: &AnyCluster,
        number: u64,
        options: ClientOptions,
    ) -> Box<dyn AnyClient>;

    /// See [`Attempt::serve`].
    fn serve(
        &self,
        attempt: Arc<Attempt>,
        options: ServeOptions,
    ) -> BoxFuture<'_, Result<Ready, String>>;

    /// Backs up the data directory of `node` from `source` to `target`, and verifies its database.
    fn back_up(
        &self,
        cluster: &AnyCluster,
        node: NodeId,
        source: Arc<dyn FileSystem>,
        target: &Disk,
    ) -> Result<Inspection, StorageError>;
}

impl<M: StateMachine> Program for Factory<M> {
    fn version(&self) -> u32 {
        M::version()
    }

    fn command_digest(&self) -> fn(&[u8]) -> Digest {
        Digest::of_command::<M>
    }

    fn is_built_in(&self) -> bool {
        TypeId::of::<M>() == TypeId::of::<Registers>()
    }

    fn is_query(&self, bytes: &[u8]) -> bool {
        postcard::from_bytes::<M::Query>(bytes).is_ok()
    }

    fn machine(&self) -> Box<dyn AnyMachine> {
        Box::new(create(&**self))
    }

    fn client(
        &self,
        cluster: &AnyCluster,
        number: u64,
        options: ClientOptions,
    ) -> Box<dyn AnyClient> {
        Box::new(Cluster::<M>::of(cluster.clone()).client(number, options))
    }

    fn serve(
        &self,
        attempt: Arc<Attempt>,
        options: ServeOptions,
    ) -> BoxFuture<'_, Result<Ready, String>> {
        Box::pin(attempt.serve(options, self))
    }

    fn back_up(
        &self,
        cluster: &AnyCluster,
        node: NodeId,
        source: Arc<dyn FileSystem>,
        target: &Disk,
    ) -> Result<Inspection, StorageError> {
        let dir = Path::new(DATA);
        let machine = &mut cluster.machine_for_folder(self, node, target);
        Inspection::back_up_between_with(machine, source, dir, target.mount(), dir)
    }
}
