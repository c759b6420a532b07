//! Reads and writes keys, wherever their shards are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_rsm::Runtime;
use raft_rsm::host::GroupId;

use crate::controller::Controller;
use crate::shards::{Command, Query, ROW_BYTES_MAX, Reply, Write, shard_of};
use crate::{Error, Store};

const DEADLINE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(20);

/// A client of the store, with one operation at a time. Reuse a clerk instead of creating new ones, because a
/// shard keeps a row for each clerk that has written to the shard.
pub struct Clerk {
    store: Store,
    runtime: Arc<dyn Runtime>,
    id: u64,
    sequence: u64,
    /// The group that has last answered for each shard.
    owners: BTreeMap<usize, GroupId>,
}

enum Request {
    Command(Command),
    Query(Query),
}

impl Clerk {
    /// Returns a clerk with a random id.
    #[must_use]
    pub fn new(store: Store, runtime: Arc<dyn Runtime>) -> Clerk {
        Clerk { store, id: runtime.random(), runtime, sequence: 0, owners: BTreeMap::new() }
    }

    /// Returns the value of a key.
    pub async fn get(&mut self, key: &str) -> Result<Option<String>, Error> {
        let reply = self.send(key, &Request::Query(Query::Get(key.to_owned()))).await?;
        Ok(if let Reply::Value(value) = reply { value } else { None })
    }

    /// Sets the value of a key.
    pub async fn put(&mut self, key: &str, text: &str) -> Result<(), Error> {
        self.write(key, text, false).await.map(drop)
    }

    /// Appends to the value of a key, and returns its new length in bytes.
    pub async fn append(&mut self, key: &str, text: &str) -> Result<usize, Error> {
        self.write(key, text, true).await
    }

    async fn write(&mut self, key: &str, text: &str, appends: bool) -> Result<usize, Error> {
        self.sequence += 1;
        let clerk = self.id;
        let sequence = self.sequence;
        let write = Write { clerk, sequence, key: key.to_owned(), text: text.to_owned(), appends };
        if key.len() + text.len() <= ROW_BYTES_MAX
            && let Reply::Written(Some(bytes)) =
                self.send(key, &Request::Command(Command::Write(write))).await?
        {
            return Ok(bytes);
        }
        Err(Error::Refused(format!("a key with its value can have at most {ROW_BYTES_MAX} bytes")))
    }

    /// Sends a request, and retries it until the shard's group answers or the deadline passes. A retried
    /// write keeps its sequence number, so it takes effect once even if the shard moves.
    async fn send(&mut self, key: &str, request: &Request) -> Result<Reply, Error> {
        let shard = shard_of(key);
        let ends_at = self.runtime.now() + DEADLINE;
        let mut was_sent = false;
        loop {
            let problem = match self.attempt(shard, request, was_sent).await {
                Ok(Reply::WrongGroup) => "its shard is moving".to_owned(),
                Err(refused @ Error::Refused(_)) if !was_sent => return Err(refused),
                Err(Error::Client(error))
                    if error.is_tls_refusal() && !was_sent && self.owners.is_empty() =>
                {
                    return Err(Error::Refused(error.to_string()));
                }
                Err(error) => error.to_string(),
                Ok(reply) => return Ok(reply),
            };
            was_sent |= self.owners.remove(&shard).is_some();
            if self.runtime.now() >= ends_at {
                return Err(Error::TimedOut(problem));
            }
            self.runtime.sleep(PAUSE).await;
        }
    }

    async fn attempt(
        &mut self,
        shard: usize,
        request: &Request,
        was_sent: bool,
    ) -> Result<Reply, Error> {
        let owner = match self.owners.get(&shard) {
            Some(owner) => *owner,
            None => self.find_owner(shard, was_sent).await?,
        };
        self.owners.insert(shard, owner);
        let group = self.store.group(owner);
        Ok(match request {
            Request::Command(command) => group.propose_until_answered(command).await?.response,
            Request::Query(query) => group.query(query).await?,
        })
    }

    /// Returns the group that owns the shard. If the shard is moving and the last attempt has failed, the
    /// clerk completes the move itself. So the keys become available again even if the process that began the
    /// move has crashed.
    async fn find_owner(&self, shard: usize, has_failed: bool) -> Result<GroupId, Error> {
        let Controller { current, next, .. } = self.store.state().await?;
        let owner = current.owners.get(shard).copied();
        if let Some(next) = next.filter(|_| has_failed || owner.is_none())
            && let Some(target) = next.owners.get(shard).copied()
        {
            return self.store.move_shard(shard, next.number, owner, target).await.map(|()| target);
        }
        owner.ok_or_else(|| {
            Error::Refused("the store has no group for keys; add one with `join`".to_owned())
        })
    }
}
