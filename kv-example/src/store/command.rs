//! The commands and queries of the store, and their results.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Identifies one value of a key. It is 0 for a key that does not exist, grows with each write, and never repeats.
///
/// In a store without deletions and recoveries, it counts the writes from 1. Otherwise it skips numbers.
#[derive(
    Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

impl Version {
    /// As an expected version, this value means that the key must not exist.
    pub const ABSENT: Version = Version(0);

    /// If this bit is set, the other bits hold a revision instead of a version. No real version is
    /// so high.
    const REVISION: u64 = 1 << 63;

    /// A flag for a version that serves as the condition of a write. If this bit is set, the key must have
    /// the version in the other bits, and no earlier value of the key may have had that version.
    const UNIQUE: u64 = 1 << 62;

    /// Returns the next number. A write may give its key a greater version, which is in its response.
    #[must_use]
    pub fn next(self) -> Version {
        Version(self.0.saturating_add(1))
    }

    /// Returns a condition that holds if the key was last written at `revision`. This condition needs
    /// version 2 of the state machine.
    #[must_use]
    pub fn written_at(revision: Revision) -> Version {
        Version(revision.0 | Version::REVISION)
    }

    /// Returns a condition that holds if the key has this version, and no earlier value of the key had the
    /// same version. This condition needs version 2 of the state machine.
    pub(crate) fn unique(self) -> Version {
        Version(self.0 | Version::UNIQUE)
    }

    /// Decodes the condition that this number stands for.
    pub(super) fn expected(self) -> Expected {
        match self.0 {
            number if number & Version::REVISION != 0 => {
                Expected::WrittenAt(Revision(number & !Version::REVISION))
            }
            number if number & Version::UNIQUE != 0 => {
                Expected::Unique(Version(number & !Version::UNIQUE))
            }
            _ => Expected::Version(self),
        }
    }
}

/// The decoded form of a [`Version`] in a condition.
pub(super) enum Expected {
    Version(Version),
    Unique(Version),
    WrittenAt(Revision),
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A revision of the whole store: the index of the log entry that changed the store. A higher revision is
/// always a later one.
#[derive(
    Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision(pub u64);

impl Revision {
    /// Returns the next revision.
    #[must_use]
    pub fn next(self) -> Revision {
        Revision(self.0.saturating_add(1))
    }
}

impl std::fmt::Display for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of a lease: the revision at which it was granted.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

impl std::fmt::Display for LeaseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The version of the key, at least 1.
    pub version: Version,
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created.
    pub created: Revision,
    /// The revision at which the key was last written.
    pub modified: Revision,
    /// The lease to which the key is tied. The key is deleted when this lease ends.
    pub lease: Option<LeaseId>,
}

impl Versioned {
    /// Returns a value that was created and written at revision 1.
    #[cfg(test)]
    pub(crate) fn first(version: Version, value: Bytes) -> Versioned {
        let first = Revision(1);
        Versioned { version, value, created: first, modified: first, lease: None }
    }
}

/// A command that changes the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Creates or replaces a value. The key is not tied to a lease afterwards.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
        /// The version that the key must have. [`Version::ABSENT`] means that it must not exist.
        version: Version,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
        /// The version that the key must have. `None` means any version.
        version: Option<Version>,
    },
    /// Makes several writes atomically if all conditions hold.
    Transact(Transaction),
    /// Grants a lease. The lease ends once `ttl` passes without a renewal, measured in log time
    /// ([`Context::time`](raft_rsm::Context::time)).
    Grant {
        /// The time to live of the lease.
        ttl: Duration,
    },
    /// Renews a lease, so that its time to live starts again.
    KeepAlive {
        /// The lease.
        lease: LeaseId,
    },
    /// Ends a lease and deletes its keys.
    Revoke {
        /// The lease.
        lease: LeaseId,
    },
    /// Creates or replaces a value, with or without a condition on its version.
    Set {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
        /// The version that the key must have. [`Version::ABSENT`] means that it must not exist.
        /// `None` means any version.
        version: Option<Version>,
        /// The lease to which the key is tied afterwards, if any.
        lease: Option<LeaseId>,
    },
    /// Like [`Command::Set`] without a version, but answers [`Response::Created`] if the key did not exist.
    Overwrite {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
        /// The lease to which the key is tied afterwards, if any.
        lease: Option<LeaseId>,
    },
}

/// Several writes that are made together if all conditions hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The conditions. They are checked before the first write.
    pub conditions: Vec<Condition>,
    /// The writes, in the order in which they are made.
    pub writes: Vec<Write>,
}

/// A condition on the version of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The key.
    pub key: String,
    /// The version that the key must have. [`Version::ABSENT`] means that the key must not exist.
    /// [`Version::written_at`] requires a revision instead of a version.
    pub version: Version,
}

/// A write in a transaction. It does not depend on the version of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Write {
    /// Creates or replaces a value.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
        /// The lease to which the key is tied afterwards, if any.
        lease: Option<LeaseId>,
    },
    /// Deletes a key if it exists.
    Delete {
        /// The key.
        key: String,
    },
}

impl Command {
    /// Returns the versions that the keys of this command must have.
    pub(super) fn conditions(&self) -> impl Iterator<Item = Version> {
        let (one, all): (_, &[Condition]) = match self {
            Command::Put { version, .. } => (Some(*version), &[]),
            Command::Set { version, .. } | Command::Delete { version, .. } => (*version, &[]),
            Command::Transact(transaction) => (None, &transaction.conditions),
            Command::Overwrite { .. }
            | Command::Grant { .. }
            | Command::KeepAlive { .. }
            | Command::Revoke { .. } => (None, &[]),
        };
        one.into_iter().chain(all.iter().map(|condition| condition.version))
    }

    /// Returns the same write without the requirement that the version of the key is [unique].
    /// Returns `None` if the write has no such requirement.
    ///
    /// [unique]: Version::unique
    pub(crate) fn with_plain_version(&self) -> Option<Command> {
        let (Command::Set { version, .. } | Command::Delete { version, .. }) = self else {
            return None;
        };
        let Expected::Unique(plain) = version.as_ref()?.expected() else { return None };
        let mut command = self.clone();
        if let Command::Set { version, .. } | Command::Delete { version, .. } = &mut command {
            *version = Some(plain);
        }
        Some(command)
    }
}

impl Write {
    /// Returns the key that this write changes.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Write::Put { key, .. } | Write::Delete { key } => key,
        }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The value was written.
    Written {
        /// The new version of the key.
        version: Version,
    },
    /// The key was deleted.
    Deleted {
        /// The last version of the key.
        version: Version,
    },
    /// Nothing was changed: the key has another version.
    VersionMismatch {
        /// The current version of the key.
        current: Version,
    },
    /// Nothing was changed: the key does not exist.
    NoKey,
    /// All writes of the transaction were made.
    Committed {
        /// The revision of the writes.
        revision: Revision,
    },
    /// Nothing was changed: a condition of the transaction does not hold.
    ConditionFailed {
        /// The key of the first condition that does not hold.
        key: String,
        /// The current version of the key. [`Version::ABSENT`] means that the key does not exist.
        current: Version,
    },
    /// The lease was granted.
    Granted {
        /// The id of the lease.
        lease: LeaseId,
    },
    /// The lease was renewed.
    KeptAlive {
        /// The time to live of the lease, which starts again at this command.
        ttl: Duration,
    },
    /// The lease has ended, and its keys are deleted.
    Revoked,
    /// Nothing was changed: the lease does not exist or has ended.
    NoLease,
    /// Nothing was changed: there are too many leases, or too many keys are tied to this lease.
    TooMany,
    /// [`Command::Overwrite`] has created the key.
    Created {
        /// The first version of the key.
        version: Version,
    },
}

/// A query that reads the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Query {
    /// Reads the value of a key.
    Get {
        /// The key.
        key: String,
    },
    /// Reads one page of the keys that start with a prefix, in byte order.
    Scan {
        /// The prefix. An empty prefix matches all keys.
        prefix: String,
        /// Only keys after this one are returned. Set it to the last key of the previous page.
        after: Option<String>,
        /// The maximum number of keys. The page may have fewer: see [`super::SCAN_BYTES_MAX`].
        limit: u32,
    },
    /// Reads the changes to the keys that start with a prefix. If the query is sent with `query_when_ready`,
    /// the node waits for a change, and answers as soon as there is one.
    Changes {
        /// The prefix. An empty prefix matches all keys.
        prefix: String,
        /// The position at which to start.
        from: Cursor,
    },
    /// Reads the state of a lease.
    Lease {
        /// The lease.
        lease: LeaseId,
    },
    /// Reads information about the node that answers, which is not part of the replicated state.
    /// The client must send this query to a specific node.
    #[serde(rename = "About")]
    NodeInfo,
}

/// A position between two events. A watch that continues at the position from its last answer
/// misses no event and gets none twice, whichever node answers.
#[derive(
    Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Cursor {
    /// The revision in which the position lies. All events of earlier revisions come before the
    /// position.
    pub revision: Revision,
    /// The number of events of this revision that come before the position. Events of all keys
    /// count, whether they are watched or not.
    pub skip: u32,
}

impl Cursor {
    /// If this bit is set in `skip`, the other bits count only events of watched keys. No real
    /// count is so high.
    const OF_WATCHED_KEYS: u32 = 1 << 31;

    /// Returns the position after the first `skip` events of watched keys in `revision`.
    pub(crate) fn after_watched(revision: Revision, skip: u32) -> Cursor {
        Cursor { revision, skip: if skip > 0 { skip | Cursor::OF_WATCHED_KEYS } else { 0 } }
    }

    /// Returns the number of events to skip, and whether only events of watched keys count.
    pub(super) fn skips(self) -> (usize, bool) {
        let skip = usize::try_from(self.skip & !Cursor::OF_WATCHED_KEYS).unwrap_or(usize::MAX);
        (skip, self.skip & Cursor::OF_WATCHED_KEYS != 0)
    }
}

impl From<Revision> for Cursor {
    /// Returns the position before the first event of `revision`.
    fn from(revision: Revision) -> Cursor {
        Cursor { revision, skip: 0 }
    }
}

/// A change to a key, with its revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// The key that changed.
    pub key: Arc<str>,
    /// The change.
    pub change: Change,
}

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The key was written, and has this value.
    Put(Versioned),
    /// The key was deleted by a command or by the end of its lease.
    Deleted {
        /// The last version of the key.
        version: Version,
    },
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The answer to [`Query::Get`]: the value, or `None` if the key does not exist.
    Value(Option<Versioned>),
    /// The answer to [`Query::Scan`].
    Page(Page),
    /// The answer to [`Query::Changes`].
    Changes(Changes),
    /// The answer to [`Query::Lease`]: the lease, or `None` if it does not exist or has ended.
    Lease(Option<LeaseInfo>),
    /// The answer to [`Query::NodeInfo`].
    #[serde(rename = "About")]
    NodeInfo(NodeInfo),
}

/// Information about one node, which is not part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "About")]
pub struct NodeInfo {
    /// The address at which the node serves HTTP, as `HOST:PORT`, or `None` if it does not serve
    /// HTTP.
    pub http: Option<String>,
    /// The amount of data on the node.
    #[serde(rename = "holds")]
    pub usage: Usage,
}

/// The amount of data on a node.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Holds")]
pub struct Usage {
    /// The number of keys.
    pub keys: u64,
    /// The number of leases that have not ended.
    pub leases: u64,
    /// The size of the recent changes that the node remembers, in bytes.
    pub history_bytes: u64,
    /// The first revision whose changes the node remembers.
    pub history_from: Revision,
    /// The last revision whose changes the node remembers.
    pub history_to: Revision,
    /// The age of the oldest change that the node remembers, in log time. `None` means that it
    /// remembers none.
    pub history_age: Option<Duration>,
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The keys with their values, in byte order of the keys.
    pub entries: Vec<(String, Versioned)>,
    /// Whether more keys follow. If so, the next page starts after the last key of this one.
    pub more: bool,
    /// The revision of the store that the page shows.
    pub revision: Revision,
}

/// The answer to a query for changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changes {
    /// The changes up to the position `next`, in order.
    Events {
        /// The events of the keys with the prefix. There may be none.
        events: Vec<Event>,
        /// The position after these events, at which the next query continues.
        next: Cursor,
    },
    /// The node no longer remembers the changes since the given position.
    Compacted {
        /// The node remembers all changes from this revision on.
        oldest: Revision,
    },
}

/// The state of a lease that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    /// The time to live of the lease, which starts again each time the lease is renewed.
    pub ttl: Duration,
    /// The time to live that remained when the node answered. It is measured in log time, which
    /// stands still while there is no leader.
    pub left: Duration,
    /// The keys that are deleted when the lease ends, at most 1,000 of them.
    pub keys: Vec<String>,
}
