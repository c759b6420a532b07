//! A node of OmniPaxos, with that library's in-memory storage.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use omnipaxos::messages::Message;
use omnipaxos::messages::sequence_paxos::PaxosMsg;
use omnipaxos::storage::{Entry, NoSnapshot};
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, OmniPaxos, ServerConfig};
use omnipaxos_storage::memory_storage::MemoryStorage;

use super::Node;
use crate::Counter;
use crate::service::contestant::Settings;
use crate::service::network::{id_of, node_of};

#[derive(Clone, Debug)]
pub(crate) struct Command(Bytes);

impl Entry for Command {
    type Snapshot = NoSnapshot;
}

pub(crate) struct Omnipaxos {
    core: OmniPaxos<Command, MemoryStorage<Command>>,
    /// The log holds only commands, so their count is also the next index to apply.
    counter: Counter,
    log_entries_max: usize,
    outbox: Vec<Message<Command>>,
}

impl Omnipaxos {
    fn apply(&mut self) {
        let Some(decided) = self.core.read_decided_suffix(self.counter.commands as usize) else {
            return;
        };
        for entry in decided {
            if let LogEntry::Decided(Command(command)) = entry {
                self.counter.count(&command);
            }
        }
    }
}

impl Node for Omnipaxos {
    type Message = Message<Command>;
    const TICK_MILLIS: u16 = 10;

    fn new(node: usize, settings: Settings, batch: usize) -> Result<Self> {
        let server = ServerConfig {
            pid: id_of(node),
            election_tick_timeout: (settings.election_millis / Self::TICK_MILLIS).into(),
            leader_priority: (node == 0).into(),
            batch_size: batch,
            buffer_size: 1024,
            ..ServerConfig::default()
        };
        let cluster =
            ClusterConfig { configuration_id: 1, nodes: vec![1, 2, 3], flexible_quorum: None };
        Ok(Omnipaxos {
            core: cluster.build_for_server(server, MemoryStorage::default())?,
            counter: Counter::default(),
            log_entries_max: settings.log_entries_max as usize,
            outbox: Vec::new(),
        })
    }

    fn recipient(message: &Self::Message) -> usize {
        node_of(message.get_receiver())
    }

    fn leads(&self) -> bool {
        self.core.get_current_leader() == Some((self.core.get_pid(), true))
    }

    fn counter(&self) -> Counter {
        self.counter
    }

    fn tick(&mut self) {
        self.core.tick();
    }

    fn receive(&mut self, message: Self::Message) {
        // If the leader orders a compaction, apply the decided entries first. The compaction removes entries
        // even if this follower has not applied them yet.
        if let Message::SequencePaxos(paxos) = &message
            && matches!(paxos.msg, PaxosMsg::Compaction(_))
        {
            self.apply();
        }
        self.core.handle_incoming(message);
    }

    fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()> {
        for command in commands {
            self.core.append(Command(command)).map_err(|error| anyhow!("{error:?}"))?;
        }
        Ok(())
    }

    fn drain(&mut self, send: impl FnMut(Self::Message)) {
        self.core.take_outgoing_messages(&mut self.outbox);
        self.outbox.drain(..).for_each(send);
        self.apply();
        let applied = self.counter.commands as usize;
        if applied >= self.core.get_compacted_idx() + self.log_entries_max && self.leads() {
            // This fails while a follower lags. The next call tries again.
            let _ = self.core.trim(Some(applied - self.log_entries_max / 4));
        }
    }
}
