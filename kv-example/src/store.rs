//! The replicated state machine: a map from keys to versioned values.
//!
//! Each key has a version, which grows with each write and never repeats. A write can name the version that it
//! replaces. If two clients read the same version and both write, the second write fails, so no client
//! overwrites a value that it has not seen. A [`Transaction`] writes several keys atomically. A key that is
//! tied to a lease is deleted when the lease ends. Clients can watch the changes to keys.
//!
//! The state machine has three versions. In the first, a key starts again at 1 after a deletion. Version 2 adds
//! conditions that tell such values apart ([`Version::written_at`]), and its snapshots record which keys have
//! changed recently. From version 3 on, a key skips the versions that it may have had before.

mod command;
mod history;
mod image;
mod leases;
pub mod limits;
mod quota;
mod recent;
mod repeats;
#[cfg(test)]
mod tests;
pub(crate) mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Admission, Context, Restorer, SnapshotView, StateMachine};

pub use self::command::*;
use self::history::{At, Happened, History};
use self::leases::{Lease, Leases, TooMany};
use self::limits::Limits;
pub(crate) use self::quota::Quota;
use self::quota::entry_bytes;
use self::recent::HiddenChanges;
pub(crate) use self::repeats::{RECOVERY_SKIPS, Repeats};
use self::versions::Forgotten;

/// The maximum size of the keys and values on one page of a scan, in bytes. This limit ensures that
/// the page fits into a message. A page has at least one entry, even if that entry exceeds the
/// limit.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;

/// The encoded size of one entry on a page of a scan, without its key and value, in bytes. It
/// covers the version, revisions, lease and lengths.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// The maximum number of keys that a query for a lease returns.
const LEASE_KEYS_LISTED_MAX: usize = 1000;

/// The version of the state machine: see the module documentation.
pub(crate) const VERSION: u32 = 3;

/// The state machine of the store.
///
/// Its maps are persistent data structures. A clone is cheap, because it shares all data that does
/// not change later. This makes snapshots cheap.
#[derive(Clone, Debug, Default)]
pub struct Store {
    state: State,
    /// The recent changes that this node remembers for watches. They are not part of the replicated
    /// state.
    history: History,
    /// The limits of this node. They are not part of the replicated state.
    limits: Limits,
    /// Information about this node. It is not part of the replicated state.
    info: NodeInfo,
    /// A copy of `state.repeats`, which the HTTP server of this node reads.
    repeats: Arc<RwLock<Repeats>>,
    /// The sum of [`entry_bytes`] over `state.map`. A restore computes it again, so no snapshot holds it.
    used_bytes: u64,
    /// The quota of this node. It is not part of the replicated state.
    quota: Arc<Quota>,
}

/// The replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    map: Map,
    leases: Leases,
    /// The revision of the latest change.
    revision: Revision,
    /// The log time of the last applied entry.
    time: Duration,
    /// The record of the key versions that version 2 of the state machine may have used twice.
    repeats: Repeats,
    /// The recent changes that cannot be derived from `map`, such as deletions. `None` until version 2 of the
    /// state machine is active.
    hidden: Option<HiddenChanges>,
    /// The versions that no key may get again. `None` until version 3 of the state machine is active.
    forgotten: Option<Forgotten>,
}

/// The type of a key. `SmolStr` stores up to 23 bytes inline, so a search in the map compares short keys
/// without following a pointer. A longer key is on the heap, where the map and the history share it.
type Key = smol_str::SmolStr;

/// The store's keys with their values. The values are behind an `Arc` for two reasons. The map and the
/// history share each value. And the tree nodes of the map always have unused slots, which waste less memory
/// if a slot is only a pointer.
type Map = OrdMap<Key, Arc<Versioned>>;

impl Store {
    /// Creates an empty store on a node with these limits.
    #[must_use]
    pub fn new(limits: Limits) -> Store {
        Store { limits, ..Store::default() }
    }

    /// Sets the information about the node that [`Query::NodeInfo`] returns.
    #[must_use]
    pub(crate) fn on_node(self, info: NodeInfo) -> Store {
        Store { info, ..self }
    }

    pub(crate) fn with_quota(self, quota: Arc<Quota>) -> Store {
        Store { quota, ..self }
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns a shared handle to the record of reused versions. The store keeps the record up to
    /// date.
    pub(crate) fn repeats(&self) -> Arc<RwLock<Repeats>> {
        Arc::clone(&self.repeats)
    }

    /// Returns the value of a key, if the key exists.
    #[must_use]
    pub(crate) fn get(&self, key: &str) -> Option<&Versioned> {
        self.state.map.get(key).map(|versioned| &**versioned)
    }

    /// Returns all keys with their values, in byte order of the keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Versioned)> {
        self.state.map.iter().map(|(key, versioned)| (&**key, &**versioned))
    }

    fn version(&self, key: &str) -> Version {
        self.get(key).map_or(Version::ABSENT, |versioned| versioned.version)
    }

    fn fulfils(&self, key: &str, condition: Version) -> bool {
        if self.state.hidden.is_none() {
            return self.version(key) == condition;
        }
        let is_now = |what: &dyn Fn(&Versioned) -> bool| self.get(key).is_some_and(what);
        match condition.expected() {
            Expected::Version(version) => self.version(key) == version,
            Expected::WrittenAt(revision) => is_now(&|now| now.modified == revision),
            Expected::Unique(version) => {
                is_now(&|now| now.version == version && self.state.repeats.is_unique(key, now))
            }
        }
    }

    fn set(
        &mut self,
        at: Revision,
        key: &str,
        value: Bytes,
        version: Option<Version>,
        lease: Option<LeaseId>,
    ) -> Response {
        if version.is_some_and(|version| !self.fulfils(key, version)) {
            return match self.version(key) {
                Version::ABSENT => Response::NoKey,
                current => Response::VersionMismatch { current },
            };
        }
        if let Some(refusal) = lease.and_then(|lease| self.cannot_tie(lease, &[key].into())) {
            return refusal;
        }
        Response::Written { version: self.write(at, key, value, lease) }
    }

    fn overwrite(
        &mut self,
        at: Revision,
        key: &str,
        value: Bytes,
        lease: Option<LeaseId>,
    ) -> Response {
        let is_new = self.get(key).is_none();
        let response = self.set(at, key, value, None, lease);
        if is_new && let Response::Written { version } = response {
            return Response::Created { version };
        }
        response
    }

    /// Returns why these keys cannot be tied to a lease, or `None` if they can. Keys that are already tied to
    /// this lease do not count again towards its maximum number of keys.
    fn cannot_tie(&self, lease: LeaseId, keys: &BTreeSet<&str>) -> Option<Response> {
        let Some(lease) = self.state.leases.get(lease) else { return Some(Response::NoLease) };
        let more = keys.iter().filter(|key| !lease.keys.contains(**key)).count();
        (lease.keys.len() + more > leases::KEYS_MAX).then_some(Response::TooMany)
    }

    fn delete(&mut self, at: Revision, key: &str, version: Option<Version>) -> Response {
        let current = self.version(key);
        if current == Version::ABSENT {
            return Response::NoKey;
        }
        if version.is_some_and(|version| !self.fulfils(key, version)) {
            return Response::VersionMismatch { current };
        }
        self.remove(at, key);
        Response::Deleted { version: current }
    }

    fn transact(&mut self, at: Revision, transaction: Transaction) -> Response {
        let Transaction { conditions, writes } = transaction;
        for Condition { key, version } in conditions {
            if !self.fulfils(&key, version) {
                let current = self.version(&key);
                return Response::ConditionFailed { key, current };
            }
        }
        let mut tied: BTreeMap<LeaseId, BTreeSet<&str>> = BTreeMap::new();
        for write in &writes {
            if let Write::Put { key, lease: Some(lease), .. } = write {
                tied.entry(*lease).or_default().insert(key);
            }
        }
        for (lease, keys) in tied {
            if let Some(refusal) = self.cannot_tie(lease, &keys) {
                return refusal;
            }
        }
        for write in writes {
            match write {
                Write::Put { key, value, lease } => {
                    self.write(at, &key, value, lease);
                }
                Write::Delete { key } => self.remove(at, &key),
            }
        }
        Response::Committed { revision: at }
    }

    fn grant(&mut self, at: Revision, ttl: Duration) -> Response {
        let lease = LeaseId(at.0);
        match self.state.leases.grant(lease, ttl, self.state.time) {
            Ok(()) => Response::Granted { lease },
            Err(TooMany) => Response::TooMany,
        }
    }

    fn revoke(&mut self, at: Revision, lease: LeaseId) -> Response {
        match self.state.leases.take(lease) {
            Some(lease) => {
                self.ended(at, &lease);
                Response::Revoked
            }
            None => Response::NoLease,
        }
    }

    /// Deletes the keys of a lease that has ended. The caller has already removed the lease itself.
    fn ended(&mut self, at: Revision, lease: &Lease) {
        for key in &lease.keys {
            self.remove(at, key);
        }
    }

    /// Writes a value, and returns the new version of the key.
    fn write(&mut self, at: Revision, key: &str, value: Bytes, lease: Option<LeaseId>) -> Version {
        let added = entry_bytes(key, &value);
        let mut freed = 0;
        let State { map, leases, repeats, forgotten, .. } = &mut self.state;
        let forgotten = forgotten.unwrap_or_default();
        let new =
            |version, created| Arc::new(Versioned { version, value, created, modified: at, lease });
        let (key, written, versioned) = match map.get_key_value_mut(key) {
            Some((key, stored)) => {
                let version =
                    forgotten.version_after(stored.version, !repeats.is_unique(key, stored));
                let before = std::mem::replace(stored, new(version, stored.created));
                freed = entry_bytes(key, &before.value);
                if let Some(before) = before.lease {
                    leases.untie(key, before);
                }
                (key.clone(), Some(before.modified), Arc::clone(stored))
            }
            None => {
                let key = Key::from(key);
                let versioned = new(forgotten.version_after(Version::ABSENT, true), at);
                map.insert(key.clone(), Arc::clone(&versioned));
                (key, None, versioned)
            }
        };
        if let Some(lease) = lease {
            leases.tie(&key, lease);
        }
        self.set_used_bytes(self.used_bytes + added - freed);
        let version = versioned.version;
        self.happened(at, key, written, Happened::Put(versioned));
        version
    }

    fn remove(&mut self, at: Revision, key: &str) {
        let State { map, leases, forgotten, .. } = &mut self.state;
        let Some((key, removed)) = map.remove_with_key(key) else { return };
        let Versioned { version, modified, lease, .. } = *removed;
        if let Some(forgotten) = forgotten {
            forgotten.add_deleted(version);
        }
        if let Some(lease) = lease {
            leases.untie(&key, lease);
        }
        self.set_used_bytes(self.used_bytes - entry_bytes(&key, &removed.value));
        self.happened(at, key, Some(modified), Happened::Deleted(version));
    }

    /// Takes over the state of a snapshot.
    fn set_state(&mut self, state: State) {
        self.state = state;
        let State { map, revision, hidden, .. } = &self.state;
        self.history = match hidden {
            Some(hidden) => History::after_restore(*revision, recent::recent_keys(map, hidden)),
            None => History::since(*revision),
        };
        self.set_used_bytes(self.iter().map(|(key, it)| entry_bytes(key, &it.value)).sum());
        self.publish_repeats();
    }

    fn set_used_bytes(&mut self, bytes: u64) {
        self.used_bytes = bytes;
        self.quota.publish(bytes);
    }

    /// Records a change to `key` at `revision`. `written` is the revision of the key's previous write, or
    /// `None` if the key did not exist.
    fn happened(
        &mut self,
        revision: Revision,
        key: Key,
        written: Option<Revision>,
        happened: Happened,
    ) {
        let before = std::mem::replace(&mut self.state.revision, revision);
        if let Some(hidden) = &mut self.state.hidden {
            let is_deletion = matches!(happened, Happened::Deleted(_));
            for _ in 0..usize::from(is_deletion) + usize::from(written == Some(revision)) {
                hidden.push(revision, key.clone());
            }
            let repeats = &mut self.state.repeats;
            if repeats.ended.is_none()
                && repeats.changed(before, revision)
                    | (is_deletion && repeats.deleted(&key, revision))
            {
                self.publish_repeats();
            }
        }
        let at = At { revision, time: self.state.time };
        self.history.push(at, key, happened, self.limits.history_bytes_max);
    }

    /// Starts to record the additional state of each version of the state machine, once that version
    /// is active.
    fn begin_version(&mut self, context: &Context) {
        if self.state.hidden.is_none() && context.version() >= 2 {
            self.state.hidden = Some(HiddenChanges::from(self.revision().next()));
        }
        if let State { forgotten: forgotten @ None, hidden: Some(hidden), repeats, .. } =
            &mut self.state
            && context.version() >= 3
        {
            *forgotten = Some(Forgotten::before(context, repeats, hidden.oldest));
            repeats.ended = Some(Revision(context.index.0));
            self.publish_repeats();
        }
    }

    /// Returns the revision of the latest change. If the cluster was recovered after that change,
    /// returns the revision of the recovery.
    fn revision(&self) -> Revision {
        self.state.revision.max(self.history.begins_after())
    }

    /// Handles a recovery at revision `at`: discards the history up to that revision, so that every watch
    /// from before the recovery fails.
    fn forget_changes_until(&mut self, at: Revision) {
        self.history = History::since(at);
        if let Some(hidden) = &mut self.state.hidden {
            *hidden = HiddenChanges::from(at.next());
        }
    }

    fn publish_repeats(&self) {
        let mut published = self.repeats.write().unwrap_or_else(PoisonError::into_inner);
        published.clone_from(&self.state.repeats);
    }

    fn scan(&self, prefix: &str, after: Option<&str>, limit: u32) -> Page {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        // If `after` comes before the prefix, the scan starts at the prefix.
        let first = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        let mut page = Page { revision: self.revision(), ..Page::default() };
        let mut bytes = 0;
        for (key, versioned) in self.state.map.range::<_, str>((first, Bound::Unbounded)) {
            if !key.starts_with(prefix) {
                break;
            }
            let cost = key.len() + versioned.value.len() + ENTRY_OVERHEAD_BYTES;
            let too_large = bytes + cost > SCAN_BYTES_MAX && !page.entries.is_empty();
            if page.entries.len() >= limit || too_large {
                page.more = true;
                break;
            }
            bytes += cost;
            page.entries.push((String::from(&**key), (**versioned).clone()));
        }
        page
    }

    fn node_info(&self, time: Duration) -> NodeInfo {
        let State { map, leases, .. } = &self.state;
        let begins_at = self.history.begins_at();
        let (history_from, history_to) = self.history.span();
        let usage = Usage {
            keys: map.len() as u64,
            leases: leases.len() as u64,
            history_bytes: self.history.bytes() as u64,
            history_from,
            history_to,
            history_age: begins_at.map(|begins_at| time.saturating_sub(begins_at)),
        };
        NodeInfo { usage, ..self.info.clone() }
    }

    fn lease(&self, lease: LeaseId, time: Duration) -> Option<LeaseInfo> {
        let Lease { ttl, ends_at, keys } = self.state.leases.get(lease)?;
        let keys = keys.iter().take(LEASE_KEYS_LISTED_MAX).map(|key| (**key).to_owned()).collect();
        let left = ends_at.saturating_sub(time);
        Some(LeaseInfo { ttl: *ttl, left, keys })
    }
}

impl StateMachine for Store {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn service_name() -> Option<&'static str> {
        Some("kv-example")
    }

    fn version() -> u32 {
        VERSION
    }

    fn since(command: &Command) -> u32 {
        let is_plain = |version: Version| matches!(version.expected(), Expected::Version(_));
        if matches!(command, Command::Overwrite { .. }) {
            return 3;
        }
        if command.conditions().all(is_plain) { 1 } else { 2 }
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, context: &Context, command: Command) -> Response {
        let at = Revision(context.index.0);
        match command {
            Command::Put { key, value, version } => self.set(at, &key, value, Some(version), None),
            Command::Set { key, value, version, lease } => {
                self.set(at, &key, value, version, lease)
            }
            Command::Overwrite { key, value, lease } => self.overwrite(at, &key, value, lease),
            Command::Delete { key, version } => self.delete(at, &key, version),
            Command::Transact(transaction) => self.transact(at, transaction),
            Command::Grant { ttl } => self.grant(at, ttl),
            Command::KeepAlive { lease } => {
                match self.state.leases.keep_alive(lease, self.state.time) {
                    Some(ttl) => Response::KeptAlive { ttl },
                    None => Response::NoLease,
                }
            }
            Command::Revoke { lease } => self.revoke(at, lease),
        }
    }

    fn advance(&mut self, context: &Context) {
        let at = Revision(context.index.0);
        // Detect a recovery by a jump of at least `RECOVERY_SKIPS` revisions. Stored data needs this rule:
        // a snapshot of format 2, which version 1 of the state machine writes, records no recovery.
        if at.0.saturating_sub(self.history.span().1.0) >= RECOVERY_SKIPS {
            self.forget_changes_until(Revision(at.0 - 1));
        }
        self.begin_version(context);
        self.state.time = context.time;
        self.history.passed(at);
        while let Some(lease) = self.state.leases.take_ended(context.time) {
            self.ended(at, &lease);
        }
    }

    fn recovered(&mut self, context: &Context) {
        let at = Revision(context.index.0);
        self.forget_changes_until(at);
        if let Some(forgotten) = &mut self.state.forgotten {
            forgotten.add_recovery(at);
        }
    }

    fn due(&self) -> Option<Duration> {
        self.state.leases.next_end()
    }

    fn admission(&self) -> Admission<Command> {
        let limits = self.limits;
        let quota = Arc::clone(&self.quota);
        Arc::new(move |command| {
            limits.check(command).map_err(|error| error.explain(command))?;
            quota.check(command)
        })
    }

    fn query(&self, query: Query) -> Answer {
        self.query_with_time(query, self.state.time)
    }

    fn query_with_time(&self, query: Query, time: Duration) -> Answer {
        match query {
            Query::Get { key } => Answer::Value(self.get(&key).cloned()),
            Query::Scan { prefix, after, limit } => {
                Answer::Page(self.scan(&prefix, after.as_deref(), limit))
            }
            Query::Changes { prefix, from } => Answer::Changes(self.history.changes(&prefix, from)),
            Query::Lease { lease } => Answer::Lease(self.lease(lease, time)),
            Query::NodeInfo => Answer::NodeInfo(self.node_info(time)),
        }
    }

    fn is_ready(&self, query: &Query, since: LogIndex) -> bool {
        match query {
            Query::Changes { prefix, from } => {
                let bytes_max = self.limits.history_bytes_max;
                self.history.is_ready(prefix, *from, Revision(since.0), bytes_max)
            }
            Query::Get { .. } | Query::Scan { .. } | Query::Lease { .. } | Query::NodeInfo => true,
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(View(self.state.clone()))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        // The old state is dropped first, so that memory never holds the old and the new state
        // together.
        self.state = State::default();
        self.used_bytes = 0;
        self.set_state(image::read(image)?);
        Ok(())
    }

    fn restorer(&self) -> Option<Restorer<Store>> {
        // A restorer needs memory for both states. With a larger old state, the node waits for `restore`.
        const OLD_BYTES_MAX: u64 = 64 << 20;
        let quota = Arc::clone(&self.quota);
        Some(Restorer::new(move |image| {
            if quota.used_bytes() > OLD_BYTES_MAX {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            let state = image::read(image)?;
            Ok(|store: &mut Store| {
                store.set_state(state);
                Ok(())
            })
        }))
    }
}

/// The state of the store at the time of a snapshot.
struct View(State);

impl SnapshotView for View {
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        image::write(&self.0, image)
    }
}
