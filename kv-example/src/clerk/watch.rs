//! A watch: a stream of the changes to keys.

use std::collections::VecDeque;
use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Client, ClientError};

use super::wrong_kind;
use crate::store::{Answer, Changes, Cursor, Event, Query, RECOVERY_SKIPS, Revision, Store};

/// How long a node waits for an event before it answers that there is none. The first wait after an
/// event is `WAIT_MIN`. Each answer without an event doubles the next wait, up to `WAIT_MAX`. After
/// each answer, the client sends a new request, so it notices when the node is unreachable or has
/// fallen behind. If an answer with an event is lost, the event is delayed by up to this time.
///
/// When events are frequent, answers come before the wait ends, so a short wait causes no extra
/// requests. When events are rare, a lost answer seldom contains one, so a long wait does little
/// harm.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// If one node has forgotten the events, the watch asks every node for them. If no node has them,
/// but some nodes are unreachable or lag behind, the watch asks all nodes again later, because
/// those nodes may still have the events. They may also be gone for good, so the watch reports
/// [`WatchError::Compacted`] after it has asked again this many times.
const UNHEARD_MAX: u32 = 5;

/// The pause before the watch asks all nodes again.
const PAUSE: Duration = Duration::from_secs(1);

/// A stream of events for the keys that start with a prefix. It returns every event exactly once
/// and in order, whichever node answers.
#[derive(Debug)]
pub struct Watch {
    client: Client<Store>,
    prefix: String,
    /// The received events that the caller has not taken yet.
    told: VecDeque<Event>,
    /// The position after the received events, where the next request continues.
    next: Cursor,
    /// How long a node waits for an event before it answers the next request.
    wait: Duration,
    /// How many times in a row the watch has asked all nodes without finding the events, while an
    /// unreachable or lagging node might still have them. The limit is `UNHEARD_MAX`.
    unheard: u32,
    /// The nodes that had forgotten the events when the watch last asked all nodes.
    forgot: Vec<NodeId>,
}

/// Why a watch returned no event.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// No node that answered remembers the next events of the watch. Nodes that were unreachable
    /// for several seconds may remember them. To continue, read the keys, and start a new watch at
    /// the revision after that of the read.
    ///
    /// A position from before a restore or a recovery always gives this error, because changes that
    /// the watch has returned may be undone.
    #[error("the history before revision {oldest} is forgotten")]
    Compacted {
        /// At least one node remembers all events from this revision on.
        oldest: Revision,
    },
    /// No node answered in time. No event is lost, and the watch can be used again.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Watch {
    pub(super) fn new(client: Client<Store>, prefix: &str, from: Cursor) -> Watch {
        let prefix = prefix.to_owned();
        Watch {
            client,
            prefix,
            told: VecDeque::new(),
            next: from,
            wait: WAIT_MIN,
            unheard: 0,
            forgot: Vec::new(),
        }
    }

    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns a [`WatchError`]. After [`WatchError::Client`], the next call continues where this
    /// one stopped.
    pub async fn next(&mut self) -> Result<Event, WatchError> {
        loop {
            if let Some(event) = self.told.pop_front() {
                return Ok(event);
            }
            self.ask().await?;
        }
    }

    /// Waits for the next events, and returns all that have arrived. Returns an empty list if there
    /// are none for some seconds.
    ///
    /// # Errors
    /// Returns the same errors as [`Watch::next`].
    pub async fn next_batch(&mut self) -> Result<Vec<Event>, WatchError> {
        if self.told.is_empty() {
            self.ask().await?;
        }
        Ok(self.told.drain(..).collect())
    }

    /// Returns the position after all received events, at which another watch can continue. The
    /// received events include events that the caller has not taken yet. The other watch does not
    /// return them.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.next
    }

    /// Returns the nodes that had forgotten the events when the watch last asked all nodes.
    #[cfg(feature = "swarm")]
    pub(crate) fn forgot(&self) -> &[NodeId] {
        &self.forgot
    }

    async fn ask(&mut self) -> Result<(), WatchError> {
        let query = Query::Changes { prefix: self.prefix.clone(), from: self.next };
        let (events, next) = loop {
            let answer = self.client.query_when_ready(&query, self.wait).await?;
            let oldest = match changes(answer)? {
                Changes::Events { events, next } => break (events, next),
                Changes::Compacted { oldest } => oldest,
            };
            // No node has events from before a recovery, so the watch does not wait for lost nodes.
            if oldest.0.saturating_sub(self.next.revision.0) >= RECOVERY_SKIPS {
                return Err(WatchError::Compacted { oldest });
            }
            match self.ask_the_others(&query, oldest).await? {
                Some(told) => break told,
                None => self.pause().await?,
            }
        };
        self.unheard = 0;
        self.wait = match events.is_empty() {
            true => self.wait.saturating_mul(2).min(WAIT_MAX),
            false => WAIT_MIN,
        };
        self.told.extend(events);
        self.next = next;
        Ok(())
    }

    /// Asks every node for the events, since a node that has restored a snapshot has forgotten
    /// events that others may remember. Returns `None` if an unreachable or lagging node may still
    /// have them.
    async fn ask_the_others(
        &mut self,
        query: &Query,
        mut oldest: Revision,
    ) -> Result<Option<(Vec<Event>, Cursor)>, WatchError> {
        self.forgot.clear();
        let mut all_heard = true;
        for node in self.client.nodes() {
            let answer = self.client.query_at(node, query).await;
            match answer.and_then(changes) {
                Ok(Changes::Events { events, next }) if next > self.next => {
                    return Ok(Some((events, next)));
                }
                // The node did not answer, or has not applied the log beyond `self.next` yet. It
                // may remember the events, or receive them later.
                Ok(Changes::Events { .. }) | Err(_) => all_heard = false,
                Ok(Changes::Compacted { oldest: other }) => {
                    self.forgot.push(node);
                    oldest = oldest.min(other);
                }
            }
        }
        if all_heard || self.unheard >= UNHEARD_MAX {
            return Err(WatchError::Compacted { oldest });
        }
        self.unheard += 1;
        Ok(None)
    }

    /// Pauses by asking a node to wait for an event that never comes, because a client has no timer
    /// of its own.
    async fn pause(&self) -> Result<(), ClientError> {
        let never = Cursor::from(Revision(u64::MAX));
        let query = Query::Changes { prefix: self.prefix.clone(), from: never };
        self.client.query_when_ready(&query, PAUSE).await.map(drop)
    }
}

fn changes(answer: Answer) -> Result<Changes, ClientError> {
    match answer {
        Answer::Changes(changes) => Ok(changes),
        Answer::Value(_) | Answer::Page(_) | Answer::Lease(_) | Answer::About(_) => {
            Err(wrong_kind())
        }
    }
}

#[cfg(test)]
mod tests;
