//! The model of the store for the linearizability checker. Most keys are checked one by one. The keys that
//! transactions use are checked as a group.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use raft_sim::Told;
use raft_sim::checkers::linearizability::Verdict;
use raft_sim::event::Digest;
use raft_sim::history::History;
use raft_sim::model::register;

use super::key_model::Model as KeyModel;
use super::oracle::Oracle;
use crate::store::{Condition, Response, Transaction, Version, Write};

/// The prefix of the keys that transactions use. The model treats every write to them as a
/// transaction.
pub(super) const TOGETHER: &str = "together/";

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// A request for a single key, which no transaction uses.
    Key(register::Request<String, Digest>),
    /// A transaction.
    Transact {
        /// The version that each key must have. 0 means that the key must not exist.
        conditions: Vec<(String, u64)>,
        /// The new values, in the order of the writes. `None` deletes the key.
        writes: Vec<(String, Option<Digest>)>,
    },
    /// A read of all keys that transactions use, at one revision.
    ReadTogether,
    /// A request that is checked against the log instead of this model, such as an operation on a
    /// lease or a watch.
    Beside(&'static str),
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The answer to a request for a single key.
    Key(register::Reply<Digest>),
    /// The store has carried out the transaction.
    Committed,
    /// A condition of the transaction does not hold.
    ConditionFailed {
        /// The key of the first condition that does not hold.
        key: String,
        /// The current version of the key.
        current: u64,
    },
    /// The keys that transactions use, with their versions and values. Missing keys are left out.
    Together(Keys),
    /// The operation has ended, with or without success.
    Done,
}

/// The versions and the values of keys.
pub type Keys = BTreeMap<String, (u64, Digest)>;

/// The sequential specification of the store. It compares values by their digests.
#[derive(Debug, Default)]
pub struct Model {
    one: RwLock<KeyModel>,
}

impl Model {
    fn one(&self) -> RwLockReadGuard<'_, KeyModel> {
        self.one.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Request {
    pub(super) fn transact(transaction: &Transaction) -> Request {
        let Transaction { conditions, writes } = transaction;
        let condition = |condition: &Condition| (condition.key.clone(), condition.version.0);
        let write = |write: &Write| match write {
            Write::Put { key, value, .. } => (key.clone(), Some(Digest::of(value))),
            Write::Delete { key } => (key.clone(), None),
        };
        Request::Transact {
            conditions: conditions.iter().map(condition).collect(),
            writes: writes.iter().map(write).collect(),
        }
    }

    /// Returns the request for a write to one of the keys that transactions use. The write is
    /// modelled as a transaction.
    pub(super) fn set(key: &str, value: &Bytes, version: Option<Version>) -> Request {
        let condition = version.map(|Version(version)| (key.to_owned(), version));
        Request::Transact {
            conditions: condition.into_iter().collect(),
            writes: vec![(key.to_owned(), Some(Digest::of(value)))],
        }
    }
}

impl Reply {
    /// Converts the response to a put, a deletion or a transaction. Returns `None` for any other
    /// response.
    pub(super) fn of(response: Response) -> Option<Reply> {
        let reply = match response {
            Response::Written { version: Version(version) }
            | Response::Created { version: Version(version) } => {
                register::Reply::Written { version }
            }
            Response::Deleted { version: Version(version) } => register::Reply::Deleted { version },
            Response::VersionMismatch { current: Version(current) } => {
                register::Reply::VersionMismatch { current }
            }
            Response::NoKey => register::Reply::NoKey,
            Response::Committed { .. } => return Some(Reply::Committed),
            Response::ConditionFailed { key, current: Version(current) } => {
                return Some(Reply::ConditionFailed { key, current });
            }
            Response::Granted { .. }
            | Response::KeptAlive { .. }
            | Response::Revoked
            | Response::NoLease
            | Response::TooMany => return None,
        };
        Some(Reply::Key(reply))
    }

    /// Converts the reply to a [`Request::set`] of `key` into the reply to a transaction.
    pub(super) fn of_set(reply: Reply, key: &str) -> Reply {
        let failed = |current| Reply::ConditionFailed { key: key.to_owned(), current };
        match reply {
            Reply::Key(register::Reply::Written { .. }) => Reply::Committed,
            Reply::Key(register::Reply::VersionMismatch { current }) => failed(current),
            Reply::Key(register::Reply::NoKey) => failed(0),
            other @ (Reply::Key(_)
            | Reply::Committed
            | Reply::ConditionFailed { .. }
            | Reply::Together(_)
            | Reply::Done) => other,
        }
    }
}

impl raft_sim::model::Model for Model {
    type Input = Request;
    type Output = Reply;
    /// The state of a single key, or of all keys that transactions use.
    type State = Keys;
    type Key = String;

    fn key(&self, input: &Request) -> Option<String> {
        match input {
            Request::Key(request) => self.one().key(request),
            Request::Transact { .. } | Request::ReadTogether => Some(TOGETHER.to_owned()),
            Request::Beside(_) => Some(String::from("beside")),
        }
    }

    fn initial(&self) -> Keys {
        Keys::new()
    }

    fn step(&self, state: &Keys, input: &Request, output: Option<&Reply>) -> Option<Keys> {
        match input {
            Request::Key(request) => {
                let reply = match output {
                    None => None,
                    Some(Reply::Key(reply)) => Some(reply),
                    Some(_) => return None,
                };
                let key = key_of(request);
                let after = self.one().step(&state.get(key).cloned(), request, reply)?;
                Some(after.map(|found| (key.clone(), found)).into_iter().collect())
            }
            Request::Transact { conditions, writes } => {
                let (after, reply) = transact(&self.one(), state, conditions, writes);
                output.is_none_or(|output| *output == reply).then_some(after)
            }
            Request::ReadTogether => {
                let is_right =
                    |output: &Reply| matches!(output, Reply::Together(keys) if keys == state);
                output.is_none_or(is_right).then(|| state.clone())
            }
            Request::Beside(_) => Some(state.clone()),
        }
    }

    fn may_change(&self, input: &Request, output: Option<&Reply>) -> bool {
        match (input, output) {
            (Request::Key(request), Some(Reply::Key(reply))) => {
                self.one().may_change(request, Some(reply))
            }
            (Request::Key(request), _) => self.one().may_change(request, None),
            (Request::Transact { .. }, output) => {
                !matches!(output, Some(Reply::ConditionFailed { .. }))
            }
            (Request::ReadTogether | Request::Beside(_), _) => false,
        }
    }

    /// Returns the version of the key in `state`, which the checker compares with the result of
    /// `changes_only_at`. If `state` holds the keys that transactions use, the result is meaningless. That
    /// does no harm, because `changes_only_at` returns `None` for those keys, and the checker then compares
    /// nothing.
    fn mark(&self, state: &Keys) -> u64 {
        state.values().next().map_or(0, |(version, _)| *version)
    }

    fn changes_only_at(&self, input: &Request) -> Option<u64> {
        match input {
            Request::Key(request) => self.one().changes_only_at(request),
            Request::Transact { .. } | Request::ReadTogether | Request::Beside(_) => None,
        }
    }

    /// Gives no verdict, but learns from the oracle which writes must skip versions.
    fn judge_by_log(
        &self,
        log: &[(u32, Told<Bytes>)],
        _: &History<Request, Reply>,
    ) -> Option<Verdict> {
        let mut oracle = Oracle::default();
        for (version, Told { context, command, .. }) in log {
            oracle.advance(*version, context);
            if let Some(command) =
                command.as_ref().and_then(|(bytes, _)| postcard::from_bytes(bytes).ok())
            {
                oracle.apply(context, command);
            }
        }
        *self.one.write().unwrap_or_else(PoisonError::into_inner) = KeyModel::of(&oracle.events);
        None
    }

    fn representatives(&self, unknown: &[&Request], told: &[&Reply]) -> Vec<Request> {
        let of_keys = unknown.iter().map(|input| match input {
            Request::Key(request) => Some(request),
            Request::Transact { .. } | Request::ReadTogether | Request::Beside(_) => None,
        });
        let Some(of_keys) = of_keys.collect::<Option<Vec<_>>>() else {
            return unknown.iter().map(|input| (*input).clone()).collect();
        };
        let told: Vec<_> = told
            .iter()
            .filter_map(|reply| match reply {
                Reply::Key(reply) => Some(reply),
                Reply::Committed
                | Reply::ConditionFailed { .. }
                | Reply::Together(_)
                | Reply::Done => None,
            })
            .collect();
        self.one().representatives(&of_keys, &told).into_iter().map(Request::Key).collect()
    }
}

fn key_of(request: &register::Request<String, Digest>) -> &String {
    match request {
        register::Request::Get { key }
        | register::Request::Put { key, .. }
        | register::Request::Delete { key, .. } => key,
    }
}

fn transact(
    one: &KeyModel,
    state: &Keys,
    conditions: &[(String, u64)],
    writes: &[(String, Option<Digest>)],
) -> (Keys, Reply) {
    let version = |state: &Keys, key: &str| state.get(key).map_or(0, |(version, _)| *version);
    for (key, expected) in conditions {
        let current = version(state, key);
        if current != *expected {
            return (state.clone(), Reply::ConditionFailed { key: key.clone(), current });
        }
    }
    let mut after = state.clone();
    for (key, value) in writes {
        match value {
            Some(value) => {
                let next = one.version_after(key, version(&after, key), *value);
                after.insert(key.clone(), (next, *value));
            }
            None => {
                after.remove(key);
            }
        }
    }
    (after, Reply::Committed)
}

#[cfg(test)]
mod tests {
    use raft_sim::model::Model as _;

    use super::*;

    fn keys(all: &[(&str, u64, u64)]) -> Keys {
        all.iter()
            .map(|(key, version, value)| ((*key).to_owned(), (*version, Digest(*value))))
            .collect()
    }

    #[test]
    fn model_applies_transaction_atomically() {
        let before = keys(&[("a", 1, 7), ("b", 3, 8)]);
        let model = Model::default();
        let transact = |a: u64, b: u64| Request::Transact {
            conditions: vec![("a".to_owned(), a), ("b".to_owned(), b)],
            writes: vec![("a".to_owned(), Some(Digest(9))), ("b".to_owned(), None)],
        };
        let after = model.step(&before, &transact(1, 3), Some(&Reply::Committed));
        assert_eq!(after, Some(keys(&[("a", 2, 9)])));
        let failed = Reply::ConditionFailed { key: "b".to_owned(), current: 3 };
        assert_eq!(model.step(&before, &transact(1, 2), Some(&failed)), Some(before.clone()));
        assert_eq!(model.step(&before, &transact(1, 2), Some(&Reply::Committed)), None);
        assert_eq!(model.step(&before, &transact(1, 3), Some(&failed)), None);
        assert!(
            model.may_change(&transact(1, 3), None)
                && !model.may_change(&transact(1, 3), Some(&failed))
        );
    }

    #[test]
    fn model_requires_joint_read_of_one_state() {
        let state = keys(&[("a", 1, 7), ("b", 3, 8)]);
        let model = Model::default();
        let read =
            |keys: Keys| model.step(&state, &Request::ReadTogether, Some(&Reply::Together(keys)));
        assert_eq!(read(state.clone()), Some(state.clone()));
        assert_eq!(read(keys(&[("a", 1, 7)])), None);
    }
}
