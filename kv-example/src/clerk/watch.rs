//! A watch: a stream of the changes to keys.

use std::collections::VecDeque;
use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Client, ClientError};

use super::wrong_kind;
use crate::store::{Answer, Changes, Cursor, Event, Query, RECOVERY_SKIPS, Revision, Store};

/// How long a node waits for an event before it answers that there is none. The first wait after an
/// event is `WAIT_MIN`. Each answer without an event doubles the next wait, up to `WAIT_MAX`.
///
/// The client sends a new request after each answer. A short wait therefore lets it notice soon
/// that the node is unreachable or lags behind, or that an answer was lost. A long wait saves
/// requests.
///
/// When events are frequent, answers come before the wait ends, so a short wait causes no extra
/// requests. When events are rare, a lost answer seldom contains one, so a long wait does little
/// harm.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The maximum number of times that a watch repeats a search. A watch searches when one node has discarded
/// the events that the watch needs.
///
/// The watch searches by asking every node. If the search fails while some nodes are unreachable or
/// lag behind, these nodes may still have the events, so the watch repeats the search later. But
/// the nodes may never return. At this limit, the watch reports [`WatchError::Compacted`].
const SEARCHES_MAX: u32 = 5;

/// The pause before the watch asks all nodes again.
const PAUSE: Duration = Duration::from_secs(1);

/// A stream of events for the keys that start with a prefix. It returns every event exactly once
/// and in order, whichever node answers.
#[derive(Debug)]
pub struct Watch {
    client: Client<Store>,
    prefix: String,
    /// The received events that the caller has not taken yet.
    received: VecDeque<Event>,
    /// The position after the received events, where the next request continues.
    next: Cursor,
    /// How long the next request lets the node wait for an event.
    wait: Duration,
    /// The number of consecutive searches that failed while a node was unreachable or lagged behind. The
    /// limit is `SEARCHES_MAX`.
    failed_searches: u32,
    /// The nodes that answered [`Changes::Compacted`] in the latest search: they have discarded the
    /// events that the watch needs.
    forgot: Vec<NodeId>,
}

/// Why a watch returned no event.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The nodes that answered have discarded the next events of the watch. A node that was unreachable for
    /// several seconds may still have them. To continue, read the keys, and start a new watch one revision
    /// after the revision that the read returned.
    ///
    /// A position from before a restore or a recovery of the cluster always gets this error, because
    /// the changes before it may have been undone.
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
            received: VecDeque::new(),
            next: from,
            wait: WAIT_MIN,
            failed_searches: 0,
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
            if let Some(event) = self.received.pop_front() {
                return Ok(event);
            }
            self.ask().await?;
        }
    }

    /// Waits for the next events, and returns all that have arrived. Returns an empty list if no event
    /// arrives within a few seconds.
    ///
    /// # Errors
    /// Returns the same errors as [`Watch::next`].
    pub async fn next_batch(&mut self) -> Result<Vec<Event>, WatchError> {
        if self.received.is_empty() {
            self.ask().await?;
        }
        Ok(self.received.drain(..).collect())
    }

    /// Returns the position at which another watch can continue. The position is after all events that this
    /// watch has received from the nodes, including buffered events that the caller has not taken yet. A
    /// watch that continues there does not return these buffered events.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.next
    }

    /// Returns the nodes that answered [`Changes::Compacted`] in the latest search.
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
            // A jump of `RECOVERY_SKIPS` revisions means that the cluster was recovered. No node has the
            // events from before a recovery, so fail at once instead of asking all nodes.
            if oldest.0.saturating_sub(self.next.revision.0) >= RECOVERY_SKIPS {
                return Err(WatchError::Compacted { oldest });
            }
            match self.search_all_nodes(&query, oldest).await? {
                Some(received) => break received,
                None => self.pause().await?,
            }
        };
        self.failed_searches = 0;
        self.wait = match events.is_empty() {
            true => self.wait.saturating_mul(2).min(WAIT_MAX),
            false => WAIT_MIN,
        };
        self.received.extend(events);
        self.next = next;
        Ok(())
    }

    /// Asks every node for the events. A node loses its events when it restores a snapshot, but other nodes
    /// may still have them. Returns `None` if no node has returned the events, but an unreachable or lagging
    /// node might have them. The caller should then repeat the search later.
    async fn search_all_nodes(
        &mut self,
        query: &Query,
        mut oldest: Revision,
    ) -> Result<Option<(Vec<Event>, Cursor)>, WatchError> {
        self.forgot.clear();
        let mut all_answered = true;
        for node in self.client.nodes() {
            let answer = self.client.query_at(node, query).await;
            match answer.and_then(changes) {
                Ok(Changes::Events { events, next }) if next > self.next => {
                    return Ok(Some((events, next)));
                }
                // The node did not answer, or has not applied the log beyond `self.next` yet. It
                // may remember the events, or receive them later.
                Ok(Changes::Events { .. }) | Err(_) => all_answered = false,
                Ok(Changes::Compacted { oldest: other }) => {
                    self.forgot.push(node);
                    oldest = oldest.min(other);
                }
            }
        }
        if all_answered || self.failed_searches >= SEARCHES_MAX {
            return Err(WatchError::Compacted { oldest });
        }
        self.failed_searches += 1;
        Ok(None)
    }

    /// Waits for [`PAUSE`]. A client has no timer of its own, so this function asks a node to wait for an
    /// event that never comes.
    async fn pause(&self) -> Result<(), ClientError> {
        let never = Cursor::from(Revision(u64::MAX));
        let query = Query::Changes { prefix: self.prefix.clone(), from: never };
        self.client.query_when_ready(&query, PAUSE).await.map(drop)
    }
}

fn changes(answer: Answer) -> Result<Changes, ClientError> {
    match answer {
        Answer::Changes(changes) => Ok(changes),
        Answer::Value(_) | Answer::Page(_) | Answer::Lease(_) | Answer::NodeInfo(_) => {
            Err(wrong_kind())
        }
    }
}

#[cfg(test)]
mod tests;
