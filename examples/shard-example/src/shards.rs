//! Holds the shards of one group.
//!
//! A move has three steps: the old group freezes the shard, the new group installs its rows, and the old
//! group deletes them. The process that sends these steps is the *mover*. The controller numbers its
//! assignments of shards to groups. Each step carries the number of its assignment, and a shard ignores the
//! steps of older assignments. So steps can be repeated, and any process can complete a move. Without the
//! number, a late step of a slow mover could overwrite newer values with old rows.
//!
//! A client session of the library belongs to one group, so it cannot recognize a write that is repeated at
//! another group after a move. Each shard therefore has a row with the last write of each clerk, and these
//! rows move with the keys.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use raft_rsm::{Context, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

pub(crate) const SHARDS: usize = 64;

/// The limit for a key together with its value. A chunk of a move has at most twice this size.
pub(crate) const ROW_BYTES_MAX: usize = 64 * 1024;

pub(crate) fn shard_of(key: &str) -> usize {
    crc32fast::hash(key.as_bytes()) as usize % SHARDS
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Shards(BTreeMap<usize, Shard>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shard {
    /// The number of the latest assignment that has moved this shard to or from this group.
    number: u64,
    phase: Phase,
    /// Shared with snapshots, and copied only when the shard changes.
    rows: Arc<BTreeMap<RowKey, Row>>,
}

#[derive(Copy, Clone, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Absent,
    Installing,
    Serving,
    Frozen,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum RowKey {
    Key(String),
    Clerk(u64),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Row {
    Value(String),
    LastWrite { sequence: u64, written: Written },
}

/// The new length of the value, or `None` if the row would be too long.
pub(crate) type Written = Option<usize>;

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Write(Write),
    Move { shard: usize, number: u64, step: Step },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) clerk: u64,
    pub(crate) sequence: u64,
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) appends: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Step {
    Freeze,
    Install(Chunk),
    Delete,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) rows: Vec<(RowKey, Row)>,
    /// The first row of the next chunk.
    pub(crate) next: Option<RowKey>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    Get(String),
    Export { shard: usize, number: u64, from: Option<RowKey> },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    WrongGroup,
    Value(Option<String>),
    Written(Written),
    Chunk(Chunk),
    Done,
}

impl Shard {
    fn value(&self, key: &str) -> Option<&str> {
        let Row::Value(value) = self.rows.get(&RowKey::Key(key.to_owned()))? else { return None };
        Some(value)
    }

    fn write(&mut self, Write { clerk, sequence, key, text, appends }: Write) -> Written {
        if let Some(Row::LastWrite { sequence: last, written }) =
            self.rows.get(&RowKey::Clerk(clerk))
            && sequence <= *last
        {
            return *written;
        }
        let value = self.value(&key).filter(|_| appends).unwrap_or_default().to_owned() + &text;
        let written = (key.len() + value.len() <= ROW_BYTES_MAX).then_some(value.len());
        if written.is_some() {
            Arc::make_mut(&mut self.rows).insert(RowKey::Key(key), Row::Value(value));
        }
        Arc::make_mut(&mut self.rows)
            .insert(RowKey::Clerk(clerk), Row::LastWrite { sequence, written });
        written
    }

    fn take_step(&mut self, number: u64, step: Step) {
        let is_new = number > self.number;
        let phase = (number == self.number).then_some(self.phase);
        self.phase = match step {
            Step::Freeze if is_new => Phase::Frozen,
            // Each mover sends all chunks in order, so the shard is complete once any mover's last chunk
            // arrives.
            Step::Install(Chunk { rows, next }) if is_new || phase == Some(Phase::Installing) => {
                Arc::make_mut(&mut self.rows).extend(rows);
                if next.is_some() { Phase::Installing } else { Phase::Serving }
            }
            Step::Delete if phase == Some(Phase::Frozen) => {
                self.rows = Arc::default();
                Phase::Absent
            }
            Step::Freeze | Step::Install(_) | Step::Delete => return,
        };
        self.number = number;
    }

    fn export(&self, from: Option<RowKey>) -> Chunk {
        const OVERHEAD_BYTES: usize = 32;
        let mut rows = Vec::new();
        let mut bytes = 0;
        for (key, row) in
            self.rows.range((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded))
        {
            if bytes >= ROW_BYTES_MAX {
                return Chunk { rows, next: Some(key.clone()) };
            }
            bytes += OVERHEAD_BYTES;
            if let (RowKey::Key(key), Row::Value(value)) = (key, row) {
                bytes += key.len() + value.len();
            }
            rows.push((key.clone(), row.clone()));
        }
        Chunk { rows, next: None }
    }
}

impl StateMachine for Shards {
    type Command = Command;
    type Response = Reply;
    type Query = Query;
    type Answer = Reply;

    fn service_name() -> Option<&'static str> {
        Some("shards")
    }

    fn apply(&mut self, _: &Context, command: Command) -> Reply {
        match command {
            Command::Write(write) => match self.0.get_mut(&shard_of(&write.key)) {
                Some(shard) if shard.phase == Phase::Serving => Reply::Written(shard.write(write)),
                Some(_) | None => Reply::WrongGroup,
            },
            Command::Move { shard, number, step } => {
                self.0.entry(shard).or_default().take_step(number, step);
                Reply::Done
            }
        }
    }

    fn query(&self, query: Query) -> Reply {
        let in_phase = |shard, phase| self.0.get(&shard).filter(|it: &&Shard| it.phase == phase);
        let reply = match query {
            Query::Get(key) => in_phase(shard_of(&key), Phase::Serving)
                .map(|it| Reply::Value(it.value(&key).map(str::to_owned))),
            Query::Export { shard, number, from } => in_phase(shard, Phase::Frozen)
                .filter(|it| it.number == number)
                .map(|it| Reply::Chunk(it.export(from))),
        };
        reply.unwrap_or(Reply::WrongGroup)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}
