//! A store of texts with three recipes of `docs/recipes.md`. They need the features `sync` and `macros` of tokio, but no runtime.
//!
//! | recipe | code |
//! |---|---|
//! | watch what the own node applies | `Store::change`, `Node::watch`, `Watcher` |
//! | wake only the waiters of one key | `Store::change`, `Node::wait_for`, `Registration` |
//! | deadlines by the calendar | `advance`, `due`, `Node::get` |

use std::collections::HashMap;
use std::error::Error;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use imbl::{OrdMap, OrdSet};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::TestCluster;
use raft_rsm::{Context, QueryError, Raft, Runtime, SnapshotView, StateMachine, block_on};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;

/// How many changes a watcher may lag behind.
const EVENTS_MAX: usize = 256;

/// The time since 1970. Unlike `SystemTime`, it has the same range and precision on every platform.
type Date = Duration;

fn date_of(time: SystemTime) -> Date {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Item {
    text: String,
    expires: Option<Date>,
}

/// A key and its new item. `None` deletes the key.
type Change = (String, Option<Item>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    items: OrdMap<String, Item>,
    /// The number of the last change. `Context::index` would not do, because one entry can cause several changes.
    last_change: u64,
    deadlines: OrdSet<(Date, String)>,
    /// The log's time and the date of the latest entry. `due` needs them right after a restore too.
    latest: (Duration, Date),
}

/// Connects a machine to the callers in its process. It differs between nodes, so the state must not depend on it.
struct Local {
    /// Each change with its number. A restore sends only the number of its last change.
    events: broadcast::Sender<(u64, Option<Change>)>,
    waiters: Mutex<HashMap<String, watch::Sender<()>>>,
}

impl Local {
    fn new() -> Arc<Local> {
        Arc::new(Local { events: broadcast::Sender::new(EVENTS_MAX), waiters: Mutex::default() })
    }

    fn waiters(&self) -> MutexGuard<'_, HashMap<String, watch::Sender<()>>> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Store {
    state: State,
    local: Arc<Local>,
}

impl Store {
    fn new(local: &Arc<Local>) -> Store {
        Store { state: State::default(), local: Arc::clone(local) }
    }

    fn change(&mut self, (key, item): Change) {
        let state = &mut self.state;
        if let Some(date) = state.items.remove(&key).and_then(|old| old.expires) {
            state.deadlines.remove(&(date, key.clone()));
        }
        if let Some(item) = &item {
            state.items.insert(key.clone(), item.clone());
            state.deadlines.extend(item.expires.map(|date| (date, key.clone())));
        }
        state.last_change += 1;
        if let Some(waiters) = self.local.waiters().get(&key) {
            waiters.send_replace(());
        }
        // A full channel drops its oldest event, and never blocks. An error means that there is no watcher.
        let _ = self.local.events.send((state.last_change, Some((key, item))));
    }
}

impl StateMachine for Store {
    type Command = Change;
    type Response = ();
    type Query = Option<String>;
    /// The number of the last change, and the item of the key.
    type Answer = (u64, Option<Item>);

    fn apply(&mut self, _: &Context, change: Change) {
        self.change(change);
    }

    fn advance(&mut self, context: &Context) {
        let Some(now) = context.date().map(date_of) else { return };
        // The date may go back. Keeping the maximum would let one fast clock expire future items too.
        self.state.latest = (context.time, now);
        while let Some((date, key)) = self.state.deadlines.get_min()
            && *date <= now
        {
            self.change((key.clone(), None));
        }
    }

    /// The log's time stands still during an outage, so this result is then too late. But a new leader soon writes a
    /// tick entry while any deadline is pending, and that entry has the right date.
    fn due(&self) -> Option<Duration> {
        let (time, now) = self.state.latest;
        let (date, _) = self.state.deadlines.get_min()?;
        Some(time.saturating_add(date.saturating_sub(now)))
    }

    fn query(&self, key: Option<String>) -> (u64, Option<Item>) {
        (self.state.last_change, key.and_then(|key| self.state.items.get(&key).cloned()))
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.state)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.state, image)?;
        self.local.waiters().values().for_each(|waiters| waiters.send_replace(()));
        let _ = self.local.events.send((self.state.last_change, None));
        Ok(())
    }
}

/// A running node, with the `Local` of its machine.
struct Node {
    raft: Raft<Store>,
    local: Arc<Local>,
    clock: Arc<dyn Runtime>,
}

impl Node {
    /// Hides an item that has expired, because the tick entry that deletes it may not be applied yet.
    async fn get(&self, key: &str) -> Result<Option<Item>, QueryError> {
        let (_, item) = self.raft.query(Some(key.to_owned())).await?;
        let now = date_of(self.clock.wall_time());
        Ok(item.filter(|item| item.expires.is_none_or(|date| now < date)))
    }

    /// Waits until `key` has an item, or returns `None` after `wait`. A node that is cut off wakes no waiter, so
    /// only the next call reports that.
    async fn wait_for(&self, key: &str, wait: Duration) -> Result<Option<Item>, QueryError> {
        let mut timeout = self.clock.sleep(wait);
        let _registration = Registration { local: &self.local, key };
        // Subscribe before the query, or a change right after its answer would be missed.
        let mut wakes = self.local.waiters().entry(key.to_owned()).or_default().subscribe();
        loop {
            if let Some(item) = self.get(key).await? {
                return Ok(Some(item));
            }
            tokio::select! {
                biased;
                () = &mut timeout => return Ok(None),
                _ = wakes.changed() => {}
                _ = self.raft.stopped() => return Err(QueryError::Stopped),
            }
        }
    }

    /// Returns a watcher of all changes from now on. If you keep a copy of the state, load it with the same query.
    async fn watch(&self) -> Result<Watcher, QueryError> {
        // Subscribe before the query, or a change right after its answer would be missed.
        let events = self.local.events.subscribe();
        let (last_change, _) = self.raft.query(None).await?;
        Ok(Watcher { raft: self.raft.clone(), events, last_change })
    }
}

/// Removes a key from the map with its last waiter, even if that waiter's future is dropped. Declare it before the
/// receiver, so that the receiver is dropped first.
struct Registration<'a> {
    local: &'a Local,
    key: &'a str,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut waiters = self.local.waiters();
        if waiters.get(self.key).is_some_and(watch::Sender::is_closed) {
            waiters.remove(self.key);
        }
    }
}

struct Watcher {
    raft: Raft<Store>,
    events: broadcast::Receiver<(u64, Option<Change>)>,
    last_change: u64,
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("the watcher has missed changes, or its node has stopped; call `watch` again")]
struct Gap;

impl Watcher {
    async fn next(&mut self) -> Result<Change, Gap> {
        loop {
            let event = tokio::select! {
                biased;
                event = self.events.recv() => event,
                _ = self.raft.stopped() => return Err(Gap),
            };
            match event {
                // The node replays its log, or catches up.
                Ok((number, _)) if number <= self.last_change => {}
                Ok((number, Some(change))) if number == self.last_change + 1 => {
                    self.last_change = number;
                    return Ok(change);
                }
                // The next number shows whether the dropped events were new.
                Err(RecvError::Lagged(_)) => {}
                Ok(_) | Err(RecvError::Closed) => return Err(Gap),
            }
        }
    }
}

/// Stores a token for one second, and prints its arrival and its expiry.
fn main() -> Result<(), Box<dyn Error>> {
    let local = Local::new();
    let of_machine = Arc::clone(&local);
    let cluster = TestCluster::start(1, move || Store::new(&of_machine));
    let raft = cluster.node(cluster.wait_for_leader());
    let node = Node { raft, local, clock: Arc::new(ThreadRuntime::new()) };
    block_on(async {
        let mut watcher = node.watch().await?;
        let life = Duration::from_secs(1);
        let item = Item { text: "abc".into(), expires: Some(date_of(SystemTime::now() + life)) };
        let set = node.raft.propose(("token".into(), Some(item)));
        let (found, stored) = futures::join!(node.wait_for("token", life), set);
        stored?;
        println!("the waiter has found {:?}", found?);
        for _ in 0..2 {
            println!("the watcher has seen {:?}", watcher.next().await?);
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests;
