//! The types and traits of openraft 0.10.

#[path = "openraft_common.rs"]
pub(super) mod common;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::RangeBounds;
use std::task::{Poll, ready};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse, WriteOption,
};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    LogState, Membership, OptionalSend, RaftLogReader, RaftSnapshotBuilder, alias, impls,
};
use openraft010 as openraft;

use self::common::{Command, Link, Log, Machine, Store};
use super::lock;
use crate::service::load::pipeline;

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Command;
    type R = u64;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = impls::Vote<Self::LeaderId>;
    type Membership = Membership<u64, ()>;
    type MembershipEdit = impls::ChangeMembers<u64, ()>;
    type Payload = openraft::EntryPayload<Command, Self::Membership>;
    type Entry = Entry;
    type AsyncRuntime = openraft::TokioRuntime;
    // The default responder sends a second notification, which the clients do not need.
    type Responder<T: OptionalSend + 'static> = impls::OneshotResponder<Types, T>;
    type Batch<T: OptionalSend + 'static> = impls::InlineBatch<T>;
    type ErrorSource = openraft::AnyError;
}

type Raft = openraft::Raft<Types, Store<Machine>>;
type Entry = alias::DefaultEntryOf<Types>;
type LogId = alias::LogIdOf<Types>;
type Vote = alias::VoteOf<Types>;
type Members = alias::StoredMembershipOf<Types>;
type Meta = alias::SnapshotMetaOf<Types>;
type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;
type Result<T, E = std::io::Error> = std::result::Result<T, E>;
type Reply<T> = Result<T, RPCError<Types>>;

fn leads(raft: &Raft) -> bool {
    raft.is_leader()
}

/// Submits the commands in batches. Several batches are in flight, so that the node always has work.
async fn write_in_order(
    raft: &Raft,
    in_flight_max: usize,
    commands: impl Iterator<Item = Command>,
) -> anyhow::Result<()> {
    const BATCHES_MAX: usize = 4;
    let submit = |batch: Vec<Command>| async move {
        let mut results = raft.client_write_many(batch, WriteOption::default()).await?;
        Ok(async move {
            while let Some(result) = results.try_next().await? {
                result?;
            }
            anyhow::Ok(())
        })
    };
    let batches = stream::iter(commands).chunks(in_flight_max.div_ceil(BATCHES_MAX));
    pipeline(BATCHES_MAX.min(in_flight_max), batches.then(submit)).await
}

fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: leader }, index)
}

fn membership(voters: BTreeSet<u64>) -> Membership<u64, ()> {
    Membership::new_with_defaults(vec![voters], [])
}

fn meta(last_log_id: Option<LogId>, last_membership: Members) -> Meta {
    Meta { last_log_id, last_membership }
}

fn snapshot((meta, snapshot): (Meta, Vec<u8>)) -> Snapshot {
    Snapshot { meta, snapshot }
}

fn lost(error: impl ToString) -> Unreachable<Types> {
    Unreachable::from_string(error)
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = Vec<u8>;

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Reply<VoteResponse<Types>> {
        Ok(self.peer().map_err(lost)?.vote(request).await.map_err(lost)?)
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendResult<Types>> {
        Ok(self.peer().map_err(lost)?.append_entries(request).await.map_err(lost)?)
    }

    /// Pipelines the requests. The default implementation would wait for each response before it
    /// sends the next request.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Reply<BoxStream<'s, Reply<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let link = &*self;
        Box::pin(async move {
            let responses = link.peer().map_err(lost)?.stream_append(requests);
            let unless_cut = responses.map(move |response| {
                link.peer().map_err(lost)?;
                Ok(response.map_err(lost)?)
            });
            Ok(unless_cut.boxed())
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.peer().map_err(lost)?.install_full_snapshot(vote, snapshot).await.map_err(lost)?)
    }
}

impl RaftLogReader<Types> for Store<Log> {
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> Result<Vec<Entry>> {
        Ok(lock(&self.0).read(range))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>> {
        Ok(lock(&self.0).vote)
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

    async fn append<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
        flushed: IOFlushed<Types>,
    ) -> Result<()> {
        lock(&self.0).entries.extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<()> {
        lock(&self.0).truncate(last.map_or(0, |last| last.index + 1));
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for Store<Machine> {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot> {
        Ok(snapshot(lock(&self.0).take_snapshot()))
    }
}

impl RaftStateMachine<Types> for Store<Machine> {
    type SnapshotData = Vec<u8>;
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

    async fn install_snapshot(&mut self, meta: &Meta, image: Vec<u8>) -> Result<()> {
        lock(&self.0).install(meta, image)
    }

    /// Takes the lock once for all entries that are ready.
    async fn apply<S>(&mut self, mut entries: S) -> Result<()>
    where
        S: Stream<Item = Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        poll_fn(|context| {
            let mut machine = lock(&self.0);
            while let Some((entry, client)) = ready!(entries.poll_next_unpin(context)?) {
                let response = machine.apply(entry);
                if let Some(client) = client {
                    client.send(response);
                }
            }
            Poll::Ready(Ok(()))
        })
        .await
    }
}
