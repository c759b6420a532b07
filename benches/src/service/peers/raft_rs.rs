//! A node of raft-rs.

mod log;

use anyhow::Result;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};

use self::log::Log;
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
    fn apply(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if !entry.data.is_empty() {
                self.counter.count(&entry.data);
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
        self.core.mut_store().compact(first);
    }
}

impl Node for RaftRs {
    type Message = Message;
    const TICK_MILLIS: u16 = 15;

    fn new(node: usize, settings: Settings, _: usize) -> Result<RaftRs> {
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
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let core = RawNode::new(&config, Log::default(), &logger)?;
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

    /// Proposes the whole batch in one message, which is faster than calling `RawNode::propose` for each
    /// command.
    fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()> {
        self.core.step(Message {
            msg_type: MessageType::MsgPropose,
            from: self.core.raft.id,
            entries: commands.map(|data| Entry { data, ..Entry::default() }).collect(),
            ..Message::default()
        })?;
        Ok(())
    }

    fn drain(&mut self, mut send: impl FnMut(Message)) {
        while self.core.has_ready() {
            let mut ready = self.core.ready();
            ready.take_messages().into_iter().for_each(&mut send);
            self.apply(ready.take_committed_entries());
            self.core.mut_store().save(ready.take_entries(), ready.hs());
            ready.take_persisted_messages().into_iter().for_each(&mut send);
            let mut rest = self.core.advance(ready);
            rest.take_messages().into_iter().for_each(&mut send);
            self.apply(rest.take_committed_entries());
            self.core.advance_apply();
        }
        if self.core.store().entries.len() as u64 > self.log_entries_max {
            self.compact();
        }
    }
}
