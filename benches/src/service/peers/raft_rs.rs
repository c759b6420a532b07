//! A node of raft-rs.

use std::collections::VecDeque;

use anyhow::Result;
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Message, MessageType, Snapshot};
use raft::{Config, GetEntriesContext, RaftState, RawNode, StateRole, Storage, StorageError};

use super::Node;
use crate::Counter;
use crate::service::contestant::Settings;
use crate::service::network::{id_of, node_of};

pub(crate) struct RaftRs {
    core: RawNode<Log>,
    counter: Counter,
    log_entries_max: u64,
}

impl RaftRs {
    fn apply(&mut self, entries: Vec<Entry>, respond: &mut impl FnMut(u64, u64)) {
        for entry in entries {
            if !entry.data.is_empty() {
                respond(entry.index, self.counter.count(&entry.data));
            }
        }
    }

    /// Compacts the log. A leader keeps all entries that a follower lacks, so it never has to send
    /// a snapshot.
    fn compact(&mut self) {
        let mut first = self.core.raft.raft_log.applied.saturating_sub(self.log_entries_max / 4);
        if self.leads() {
            first = self.core.raft.prs().iter().map(|(_, peer)| peer.matched).fold(first, u64::min);
        }
        let log = self.core.mut_store();
        let count = first.saturating_sub(log.offset);
        log.entries.drain(..count as usize);
        log.offset += count;
    }
}

impl Node for RaftRs {
    type Message = Message;
    type Log = Log;
    const TICK_MILLIS: u16 = 15;

    fn committed_log(commands: impl Iterator<Item = Bytes>) -> Result<Log> {
        let mut log = Log::default();
        let entry = |(data, index)| Entry { term: 1, index, data, ..Entry::default() };
        log.entries.extend(commands.zip(1..).map(entry));
        (log.hard_state.term, log.hard_state.commit) = (1, log.last_index()?);
        Ok(log)
    }

    fn new(node: usize, settings: Settings, _: usize, log: Log) -> Result<RaftRs> {
        let config = Config {
            heartbeat_tick: (settings.heartbeat_millis / Self::TICK_MILLIS).into(),
            election_tick: (settings.election_millis / Self::TICK_MILLIS).into(),
            pre_vote: true,
            check_quorum: true,
            batch_append: true,
            max_inflight_msgs: 256,
            max_size_per_msg: 1 << 20,
            max_committed_size_per_ready: 16 << 20,
            ..Config::new(id_of(node))
        };
        let core = RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!()))?;
        Ok(RaftRs { core, counter: Counter::default(), log_entries_max: settings.log_entries_max })
    }

    fn recipient(message: &Message) -> usize {
        node_of(message.to)
    }

    fn leads(&self) -> bool {
        self.core.raft.state == StateRole::Leader
    }

    fn counter(&self) -> Counter {
        self.counter
    }

    fn tick(&mut self) {
        self.core.tick();
    }

    fn receive(&mut self, message: Message) {
        // Ignore errors: a refused message has the same effect as a lost one.
        let _ = self.core.step(message);
    }

    /// One message for the whole batch is faster than `RawNode::propose` for each command.
    fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<u64> {
        let first = self.core.raft.raft_log.last_index() + 1;
        self.core.step(Message {
            msg_type: MessageType::MsgPropose,
            from: self.core.raft.id,
            entries: commands.map(|data| Entry { data, ..Entry::default() }).collect(),
            ..Message::default()
        })?;
        Ok(first)
    }

    fn drain(&mut self, mut send: impl FnMut(Message), mut respond: impl FnMut(u64, u64)) {
        while self.core.has_ready() {
            let mut ready = self.core.ready();
            ready.take_messages().into_iter().for_each(&mut send);
            self.apply(ready.take_committed_entries(), &mut respond);
            self.core.mut_store().save(ready.take_entries(), ready.hs());
            ready.take_persisted_messages().into_iter().for_each(&mut send);
            let mut rest = self.core.advance(ready);
            rest.take_messages().into_iter().for_each(&mut send);
            self.apply(rest.take_committed_entries(), &mut respond);
            self.core.advance_apply();
        }
        if self.core.store().entries.len() as u64 > self.log_entries_max {
            self.compact();
        }
    }
}

/// Replaces the `MemStorage` of raft-rs, whose locks and copies would slow that library down.
pub(crate) struct Log {
    hard_state: HardState,
    /// The log index of `entries[0]`.
    offset: u64,
    /// The entries. The first one counts as compacted, and is kept only for its term.
    entries: VecDeque<Entry>,
}

impl Default for Log {
    fn default() -> Log {
        Log { hard_state: HardState::default(), offset: 0, entries: [Entry::default()].into() }
    }
}

impl Log {
    fn save(&mut self, entries: Vec<Entry>, hard_state: Option<&HardState>) {
        if let Some(first) = entries.first() {
            self.entries.truncate((first.index - self.offset) as usize);
            self.entries.extend(entries);
        }
        if let Some(hard_state) = hard_state {
            self.hard_state.clone_from(hard_state);
        }
    }

    fn position(&self, index: u64) -> raft::Result<usize> {
        match index.checked_sub(self.offset) {
            Some(position) => Ok(position as usize),
            None => Err(StorageError::Compacted.into()),
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), ([1, 2, 3], []).into()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let range = self.entries.range(self.position(low)?..self.position(high)?);
        let (bytes_max, mut bytes) = (bytes_max.into().unwrap_or(u64::MAX), 0);
        let fitting = range.clone().take_while(|entry| {
            bytes += u64::from(entry.compute_size());
            bytes <= bytes_max
        });
        Ok(range.take(fitting.count().max(1)).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let entry = self.entries.get(self.position(index)?);
        entry.map(|entry| entry.term).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.offset + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.offset + self.entries.len() as u64 - 1)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
