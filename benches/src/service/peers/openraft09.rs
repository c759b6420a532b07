//! The types and traits of openraft 0.9.

#[path = "openraft_common.rs"]
pub(super) mod common;

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Cursor;
use std::ops::RangeBounds;

use futures::{StreamExt, stream};
use openraft::error::{Infallible, InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{LogState, Membership, RaftLogReader, RaftSnapshotBuilder, StorageIOError};
use openraft09 as openraft;

use self::common::{Command, Link, Log, Machine, Store};
use super::lock;
use crate::service::load::pipeline;

openraft::declare_raft_types!(Types: D = Command, R = u64, NodeId = u64, Node = ());

type Raft = openraft::Raft<Types>;
type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Members = openraft::StoredMembership<u64, ()>;
type Meta = openraft::SnapshotMeta<u64, ()>;
type Snapshot = openraft::Snapshot<Types>;
type Result<T, E = openraft::StorageError<u64>> = std::result::Result<T, E>;
type CallError<E = Infallible> = RPCError<u64, (), RaftError<u64, E>>;

fn leads(raft: &Raft) -> bool {
    raft.metrics().borrow().state.is_leader()
}

/// This version has no call for several commands.
async fn write_in_order(
    raft: &Raft,
    in_flight_max: usize,
    commands: impl Iterator<Item = Command>,
) -> anyhow::Result<()> {
    let submit = |command| async move {
        let response = raft.client_write_ff(command).await?;
        Ok(async move { anyhow::Ok(response.await??) })
    };
    pipeline(in_flight_max, stream::iter(commands).then(submit)).await
}

fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(openraft::CommittedLeaderId::new(term, leader), index)
}

fn membership(voters: BTreeSet<u64>) -> Membership<u64, ()> {
    Membership::new(vec![voters], ())
}

fn meta(last_log_id: Option<LogId>, last_membership: Members) -> Meta {
    Meta { last_log_id, last_membership, snapshot_id: format!("{last_log_id:?}") }
}

fn snapshot((meta, image): (Meta, Vec<u8>)) -> Snapshot {
    Snapshot { meta, snapshot: Box::new(Cursor::new(image)) }
}

fn lost(error: impl Error + 'static) -> Unreachable {
    Unreachable::new(&error)
}

impl RaftNetwork<Types> for Link {
    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, CallError> {
        Ok(self.peer().map_err(lost)?.vote(request).await.map_err(lost)?)
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, CallError> {
        Ok(self.peer().map_err(lost)?.append_entries(request).await.map_err(lost)?)
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, CallError<InstallSnapshotError>> {
        Ok(self.peer().map_err(lost)?.install_snapshot(request).await.map_err(lost)?)
    }
}

impl RaftLogReader<Types> for Store<Log> {
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> Result<Vec<Entry>> {
        Ok(lock(&self.0).read(range))
    }
}

impl RaftLogStorage<Types> for Store<Log> {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        Ok(lock(&self.0).state())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<()> {
        lock(&self.0).vote = Some(*vote);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>> {
        Ok(lock(&self.0).committed)
    }

    async fn save_committed(&mut self, last: Option<LogId>) -> Result<()> {
        lock(&self.0).committed = last;
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> Result<()> {
        lock(&self.0).purge(last);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>> {
        Ok(lock(&self.0).vote)
    }

    async fn append<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
        flushed: LogFlushed<Types>,
    ) -> Result<()> {
        lock(&self.0).entries.extend(entries);
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Result<()> {
        lock(&self.0).truncate(first.index);
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for Store<Machine> {
    async fn build_snapshot(&mut self) -> Result<Snapshot> {
        Ok(snapshot(lock(&self.0).take_snapshot()))
    }
}

impl RaftStateMachine<Types> for Store<Machine> {
    type SnapshotBuilder = Self;

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Members)> {
        Ok(lock(&self.0).state())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>> {
        Ok(lock(&self.0).snapshot.clone().map(snapshot))
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, image: Box<Cursor<Vec<u8>>>) -> Result<()> {
        let installed = lock(&self.0).install(meta, image.into_inner());
        installed.map_err(|error| StorageIOError::read_snapshot(None, &error).into())
    }

    async fn apply<I: IntoIterator<Item = Entry>>(&mut self, entries: I) -> Result<Vec<u64>> {
        let mut machine = lock(&self.0);
        Ok(entries.into_iter().map(|entry| machine.apply(entry)).collect())
    }
}
