// A store with a feed of its latest changes, and a consumer: see "Follow every change" in `docs/recipes.md`.
// It needs `futures`, `imbl` with `serde`, and your constants `KEPT_MAX: u64` and `BATCH_MAX: usize`, such as
// 100,000 and 100. Both count changes. `tests/it/recipes/feed.rs` includes this file.

use std::io::{self, Read};
use std::time::Duration;

use futures::StreamExt;
use imbl::OrdMap;
use raft_rsm::{Client, Context, LogIndex, SnapshotView, StateMachine, SubscriptionError, Term};
use serde::{Deserialize, Serialize};

/// A key and its new value. `None` deletes the key.
type Change = (String, Option<String>);

/// Identifies a change. The number is not enough, because a restored cluster uses numbers again.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Cursor {
    number: u64,
    entry: (LogIndex, Term, Duration),
}

/// How far a consumer has read. A new consumer begins with the default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Position {
    cursor: Option<Cursor>,
    /// While the consumer loads the whole state: the first key that it has not loaded yet.
    load_from: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Batch {
    /// The feed lacks the consumer's cursor, so the consumer must discard its copy.
    starts_over: bool,
    changes: Vec<Change>,
    next: Position,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    values: OrdMap<String, String>,
    feed: OrdMap<u64, (Cursor, Change)>,
}

impl Store {
    fn newest(&self) -> Option<Cursor> {
        self.feed.get_max().map(|(_, (cursor, _))| *cursor)
    }

    fn continues(&self, cursor: Option<Cursor>) -> bool {
        match cursor {
            Some(cursor) => self.feed.get(&cursor.number).is_some_and(|(own, _)| *own == cursor),
            None => self.feed.is_empty() || self.feed.contains_key(&1),
        }
    }

    fn record(&mut self, context: &Context, change: Change) {
        let number = number_after(self.newest());
        let cursor = Cursor { number, entry: (context.index, context.term, context.time) };
        self.feed.insert(number, (cursor, change));
        self.feed.remove(&number.saturating_sub(KEPT_MAX));
    }
}

fn number_after(cursor: Option<Cursor>) -> u64 {
    cursor.map_or(1, |cursor| cursor.number + 1)
}

impl StateMachine for Store {
    type Command = Change;
    type Response = ();
    type Query = Position;
    type Answer = Batch;

    fn apply(&mut self, context: &Context, (key, value): Change) {
        match &value {
            Some(value) => self.values.insert(key.clone(), value.clone()),
            None => self.values.remove(&key),
        };
        self.record(context, (key, value));
    }

    fn query(&self, mut next: Position) -> Batch {
        let starts_over = !self.continues(next.cursor);
        if starts_over {
            next = Position { cursor: self.newest(), load_from: Some(String::new()) };
        }
        let mut changes = Vec::new();
        for (_, (cursor, change)) in self.feed.range(number_after(next.cursor)..).take(BATCH_MAX) {
            changes.push(change.clone());
            next.cursor = Some(*cursor);
        }
        // Loads values only after the consumer has caught up, so that they match its cursor.
        if next.cursor == self.newest()
            && let Some(first) = next.load_from.take()
        {
            let mut rest = self.values.range(first..);
            let page = rest.by_ref().take(BATCH_MAX);
            changes.extend(page.map(|(key, value)| (key.clone(), Some(value.clone()))));
            next.load_from = rest.next().map(|(key, _)| key.clone());
        }
        Batch { starts_over, changes, next }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}

#[derive(Default)]
struct Consumer {
    copy: OrdMap<String, String>,
    position: Position,
}

impl Consumer {
    /// Waits for the next batch, and applies it.
    async fn step(&mut self, client: &Client<Store>) -> Result<(), SubscriptionError> {
        let mut updates = client.subscribe(&self.position);
        let batch = loop {
            let batch = updates.select_next_some().await?.answer;
            if batch.next != self.position {
                break batch;
            }
        };
        if batch.starts_over {
            self.copy.clear();
        }
        for (key, value) in batch.changes {
            match value {
                Some(value) => self.copy.insert(key, value),
                None => self.copy.remove(&key),
            };
        }
        self.position = batch.next;
        Ok(())
    }
}
