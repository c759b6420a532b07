//! The code that the clusters of openraft 0.9 and 0.10 share. The modules `openraft09` and `openraft010` both
//! include this file. Each supplies the types and trait implementations for its version of openraft.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::Result;
use bytes::Bytes;

use super::openraft::network::RaftNetworkFactory;
use super::openraft::{Config, EntryPayload, LogState, SnapshotPolicy};
use super::{Entry, LogId, Members, Meta, Raft, Types, Vote};
use crate::Counter;
use crate::service::contestant::{Cluster, Pipelined, SMALL_BYTES, Settings};
use crate::service::load::payload;
use crate::service::network::{Network, id_of, node_of};
use crate::service::peers::lock;

pub(crate) struct Openraft {
    nodes: Vec<(Raft, Store<Machine>)>,
    network: Arc<Network<Raft>>,
}

impl Openraft {
    async fn on(logs: impl IntoIterator<Item = Log>, settings: Settings) -> Result<Openraft> {
        // A follower of openraft first waits for the leader's lease, which lasts `election_timeout_max`, and then for
        // its timeout. For 150 ms, it gets 60 to 120 ms, and so waits 180 to 240 ms. The first of two followers then
        // campaigns after 200 ms on average, as with the 150 to 300 ms of the other contestants.
        let election_timeout_min = u64::from(settings.election_millis) * 2 / 5;
        let config = Config {
            heartbeat_interval: settings.heartbeat_millis.into(),
            election_timeout_min,
            election_timeout_max: 2 * election_timeout_min,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.log_entries_max / 4 * 3),
            max_in_snapshot_log_to_keep: settings.log_entries_max / 4,
            max_payload_entries: 1024,
            purge_batch_size: 1024,
            replication_lag_threshold: 1_000_000,
            ..Config::default()
        };
        let config = Arc::new(config.validate()?);
        let mut nodes = Vec::new();
        let network = Arc::new(Network::new());
        for (node, log) in logs.into_iter().enumerate() {
            let link = Link { network: Arc::clone(&network), from: node, to: node };
            let log = Store(Arc::new(Mutex::new(log)));
            let machine = Store::<Machine>::default();
            let raft = Raft::new(id_of(node), config.clone(), link, log, machine.clone()).await?;
            network.attach(node, raft.clone());
            nodes.push((raft, machine));
        }
        Ok(Openraft { nodes, network })
    }
}

impl Cluster for Openraft {
    async fn start(settings: Settings) -> Result<Openraft> {
        let cluster = Openraft::on(<[Log; 3]>::default(), settings).await?;
        cluster.nodes[0].0.initialize(BTreeSet::from([1, 2, 3])).await?;
        Ok(cluster)
    }

    async fn restart(entries: u64) -> Result<(Duration, Counter)> {
        let entry = |index: u64| Entry {
            log_id: super::log_id(index.min(1), 2, index),
            payload: match index {
                0 => EntryPayload::Membership(super::membership([1, 2, 3].into())),
                _ => EntryPayload::Normal(Command(payload(index, SMALL_BYTES))),
            },
        };
        let log = Log {
            vote: Some(Vote::new_committed(1, 2)),
            committed: Some(entry(entries).log_id),
            purged: None,
            entries: (0..=entries).map(entry).collect(),
        };
        let began = Instant::now();
        // `Raft::new` applies the committed entries before it returns.
        let cluster = Openraft::on([log], Settings::steady(SMALL_BYTES)).await?;
        Ok((began.elapsed(), cluster.counter(0).await?))
    }

    fn leads(&self, node: usize) -> bool {
        super::leads(&self.nodes[node].0)
    }

    async fn write(&self, node: usize, command: Bytes) -> Result<()> {
        self.nodes[node].0.client_write(Command(command)).await?;
        Ok(())
    }

    fn silence(&self, node: usize) {
        self.network.isolate(node);
    }

    async fn counter(&self, node: usize) -> Result<Counter> {
        Ok(lock(&self.nodes[node].1.0).counter)
    }
}

impl Pipelined for Openraft {
    fn write_in_order(
        &self,
        node: usize,
        in_flight_max: usize,
        commands: impl Iterator<Item = Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send {
        super::write_in_order(&self.nodes[node].0, in_flight_max, commands.map(Command))
    }
}

#[derive(Clone, Debug)]
pub(super) struct Command(Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}

pub(super) struct Link {
    network: Arc<Network<Raft>>,
    from: usize,
    to: usize,
}

impl Link {
    pub(super) fn peer(&self) -> io::Result<&Raft> {
        self.network.route(self.from, self.to).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl RaftNetworkFactory<Types> for Link {
    type Network = Link;

    async fn new_client(&mut self, id: u64, (): &()) -> Link {
        Link { network: Arc::clone(&self.network), from: self.from, to: node_of(id) }
    }
}

/// A log or a state machine that the tasks of one node share.
#[derive(Clone, Default)]
pub(super) struct Store<T>(pub(super) Arc<Mutex<T>>);

#[derive(Clone, Default)]
pub(super) struct Log {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    purged: Option<LogId>,
    pub(super) entries: VecDeque<Entry>,
}

impl Log {
    fn entries_before(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.index);
        self.entries.len().min(index.saturating_sub(first) as usize)
    }

    pub(super) fn state(&self) -> LogState<Types> {
        let last_log_id = self.entries.back().map(|entry| entry.log_id).or(self.purged);
        LogState { last_purged_log_id: self.purged, last_log_id }
    }

    pub(super) fn read(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        let start = self.entries_before(match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        });
        let end = self.entries_before(match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        });
        self.entries.range(start.min(end)..end).cloned().collect()
    }

    pub(super) fn truncate(&mut self, first_removed: u64) {
        self.entries.truncate(self.entries_before(first_removed));
    }

    pub(super) fn purge(&mut self, last: LogId) {
        self.entries.drain(..self.entries_before(last.index + 1));
        self.purged = Some(last);
    }
}

#[derive(Clone, Default)]
pub(super) struct Machine {
    counter: Counter,
    applied: Option<LogId>,
    members: Members,
    pub(super) snapshot: Option<(Meta, Vec<u8>)>,
}

impl Machine {
    pub(super) fn state(&self) -> (Option<LogId>, Members) {
        (self.applied, self.members.clone())
    }

    pub(super) fn apply(&mut self, entry: Entry) -> u64 {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Normal(Command(command)) => return self.counter.count(&command),
            EntryPayload::Membership(members) => self.members = Members::new(self.applied, members),
            EntryPayload::Blank => {}
        }
        0
    }

    pub(super) fn take_snapshot(&mut self) -> (Meta, Vec<u8>) {
        let meta = super::meta(self.applied, self.members.clone());
        self.snapshot.insert((meta, self.counter.to_image())).clone()
    }

    pub(super) fn install(&mut self, meta: &Meta, image: Vec<u8>) -> io::Result<()> {
        *self = Machine {
            counter: Counter::from_image(&image[..])?,
            applied: meta.last_log_id,
            members: meta.last_membership.clone(),
            snapshot: Some((meta.clone(), image)),
        };
        Ok(())
    }
}
