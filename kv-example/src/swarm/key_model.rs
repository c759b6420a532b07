//! The model of a single key for the linearizability checker.
//!
//! The checker looks at each key separately, but the first version of a key depends on the deletions of other keys.
//! So the model is told which writes skip versions, and requires every other write to add exactly one.

use std::collections::BTreeMap;

use raft_sim::event::Digest;
use raft_sim::model::register::{self, VersionedStore};

use crate::store::{Change, Event};

type Request = register::Request<String, Digest>;
type Reply = register::Reply<Digest>;

/// The model of a single key. It compares values by their digests.
#[derive(Debug, Default)]
pub struct Model {
    counting: VersionedStore<String, Digest>,
    /// The new versions of the writes that skip, by their key, the version that they replace, and their value.
    skips: BTreeMap<(String, u64, u64), u64>,
}

impl Model {
    /// Returns the model of a store in which no write skips a version.
    #[must_use]
    pub fn new() -> Model {
        Model::default()
    }

    /// Returns the model of a store that has had these changes.
    pub(super) fn of(events: &[Event]) -> Model {
        let mut model = Model::new();
        let mut versions = BTreeMap::new();
        for Event { key, change, .. } in events {
            match change {
                Change::Put(new) => {
                    let replaced = versions.insert(key, new.version.0).unwrap_or(0);
                    model.expect(key, replaced, Digest::of(&new.value), new.version.0);
                }
                Change::Deleted { .. } => _ = versions.remove(key),
            }
        }
        model
    }

    /// Requires that `key` gets `version` when `value` replaces the version `replaced`.
    pub fn expect(&mut self, key: &str, replaced: u64, value: Digest, version: u64) {
        if version != replaced + 1 {
            self.skips.insert((key.to_owned(), replaced, value.0), version);
        }
    }

    pub(super) fn version_after(&self, key: &str, replaced: u64, value: Digest) -> u64 {
        let skipped = self.skips.get(&(key.to_owned(), replaced, value.0));
        skipped.copied().unwrap_or(replaced.saturating_add(1))
    }

    fn skips(&self, request: &Request) -> bool {
        matches!(request, Request::Put { key, value, version } if self.skips.contains_key(&(key.clone(), *version, value.0)))
    }
}

impl raft_sim::model::Model for Model {
    type Input = Request;
    type Output = Reply;
    type State = Option<(u64, Digest)>;
    type Key = String;

    fn key(&self, input: &Request) -> Option<String> {
        self.counting.key(input)
    }

    fn initial(&self) -> Self::State {
        None
    }

    fn step(
        &self,
        state: &Self::State,
        input: &Request,
        output: Option<&Reply>,
    ) -> Option<Self::State> {
        match input {
            Request::Put { key, value, version } if *version == self.mark(state) => {
                let version = self.version_after(key, *version, *value);
                let is_right = output.is_none_or(|output| *output == Reply::Written { version });
                is_right.then_some(Some((version, *value)))
            }
            Request::Put { .. } | Request::Get { .. } | Request::Delete { .. } => {
                self.counting.step(state, input, output)
            }
        }
    }

    fn may_change(&self, input: &Request, output: Option<&Reply>) -> bool {
        self.counting.may_change(input, output)
    }

    fn mark(&self, state: &Self::State) -> u64 {
        self.counting.mark(state)
    }

    fn changes_only_at(&self, input: &Request) -> Option<u64> {
        self.counting.changes_only_at(input)
    }

    /// A put that skips differs from all others by its version, so it represents only itself.
    fn representatives(&self, unknown: &[&Request], told: &[&Reply]) -> Vec<Request> {
        let counting = Vec::from_iter(unknown.iter().copied().filter(|input| !self.skips(input)));
        let mut merged = self.counting.representatives(&counting, told).into_iter();
        let representative = |input: &&Request| {
            if self.skips(input) { Some((*input).clone()) } else { merged.next() }
        };
        unknown.iter().filter_map(representative).collect()
    }
}
