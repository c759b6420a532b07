//! Compares the store with the oracle of the simulator. A replica that restores snapshots, and a
//! watch of all events, must agree with the oracle too.

use std::collections::BTreeMap;

use quickcheck::{Arbitrary, Gen};

use super::*;
use crate::swarm::oracle::Oracle;

/// A random command, which follows the previous one after `waits` seconds. There are few keys,
/// versions and leases, so that commands affect each other.
#[derive(Clone, Debug)]
struct Step {
    waits: u64,
    kind: u8,
    key: u8,
    version: Option<u64>,
    value: Vec<u8>,
    lease: u8,
    others: Vec<(u8, bool)>,
}

impl Arbitrary for Step {
    fn arbitrary(g: &mut Gen) -> Step {
        Step {
            waits: u64::arbitrary(g) % 3,
            kind: u8::arbitrary(g) % 10,
            key: u8::arbitrary(g) % 5,
            version: bool::arbitrary(g).then(|| u64::arbitrary(g) % 4),
            value: Vec::arbitrary(g),
            lease: u8::arbitrary(g) % 4,
            others: Vec::arbitrary(g),
        }
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Step>> {
        quickcheck::empty_shrinker()
    }
}

fn key(number: u8) -> String {
    format!("key/{}", number % 5)
}

impl Step {
    /// Returns the command of this step. The command may use one of `leases`, which were granted in
    /// earlier steps.
    fn command(&self, leases: &[LeaseId]) -> Command {
        let key_of = key;
        let key = key(self.key);
        let value = Bytes::from(self.value.clone());
        let lease = leases.iter().rev().nth(self.lease.into()).copied().unwrap_or(LeaseId(999));
        match self.kind {
            0..=1 => Command::Put { key, value, version: Version(self.version.unwrap_or(0)) },
            2 => {
                let lease = self.key.is_multiple_of(2).then_some(lease);
                if self.version == Some(3) {
                    return Command::Overwrite { key, value, lease };
                }
                Command::Set { key, value, version: self.version.map(Version), lease }
            }
            3 => Command::Delete { key, version: self.version.map(Version) },
            4..=6 => {
                let lease = (self.kind != 4).then_some(lease);
                let version = self.version.map(Version);
                let condition = version.map(|version| Condition { key: key.clone(), version });
                let first = Write::Put { key, value: value.clone(), lease };
                let others = self.others.iter().map(|(key, is_put)| match is_put {
                    true => Write::Put { key: key_of(*key), value: value.clone(), lease: None },
                    false => Write::Delete { key: key_of(*key) },
                });
                let writes = std::iter::once(first).chain(others).collect();
                Command::Transact(Transaction {
                    conditions: condition.into_iter().collect(),
                    writes,
                })
            }
            7 => Command::Grant { ttl: Duration::from_secs(u64::from(self.key) + 1) },
            8 => Command::KeepAlive { lease },
            _ => Command::Revoke { lease },
        }
    }
}

/// A client that reconstructs the keys from the events of a watch.
#[derive(Default)]
struct Follower {
    next: Cursor,
    /// The greatest version of a deleted key.
    deleted: Version,
    keys: BTreeMap<Arc<str>, Versioned>,
}

impl Follower {
    fn follow(&mut self, store: &Store) {
        let Changes::Events { events, next } = store.history.changes("", self.next) else {
            panic!("nothing is forgotten");
        };
        for Event { key, change, .. } in events {
            match change {
                Change::Put(versioned) => {
                    let before = self.keys.insert(key, versioned.clone());
                    let above = before.map_or(self.deleted, |before| before.version);
                    assert_eq!(above.next(), versioned.version);
                }
                Change::Deleted { version } => {
                    self.deleted = self.deleted.max(version);
                    assert_eq!(self.keys.remove(&key).map(|before| before.version), Some(version));
                }
            }
        }
        self.next = next;
    }
}

#[test]
fn store_replica_and_watch_agree_with_model() {
    fn agrees(steps: Vec<Step>, snapshot_each: u8, look_each: u8, limit: u8) -> bool {
        let mut stores = [Store::default(), Store::default()];
        let mut oracle = Oracle::default();
        let mut follower = Follower::default();
        let mut leases = Vec::new();
        let mut time = 0;
        for (number, step) in (1_u64..).zip(&steps) {
            time += step.waits;
            let context = context(number, time);
            let command = step.command(&leases);
            if number % (u64::from(snapshot_each) + 1) == 0 {
                stores[1] = restored(&image_of(&stores[1])).unwrap();
            }
            oracle.advance(VERSION, &context);
            let expected = oracle.apply(&context, command.clone());
            for store in &mut stores {
                assert_eq!(apply(store, &context, command.clone()), expected, "step {number}");
            }
            if let Response::Granted { lease } = expected {
                leases.push(lease);
            }
            if number % (u64::from(look_each) % 4 + 1) == 0 {
                follower.follow(&stores[0]);
            }
        }
        follower.follow(&stores[0]);
        assert_eq!(follower.keys, oracle.keys);
        assert_eq!(stores[0].state, stores[1].state);
        all(&stores[0], limit) == oracle.keys
    }
    test_support::quickcheck().quickcheck(agrees as fn(Vec<Step>, u8, u8, u8) -> bool);
}

/// Reads all keys, with a few keys per page.
fn all(store: &Store, limit: u8) -> BTreeMap<Arc<str>, Versioned> {
    let mut seen = BTreeMap::new();
    let mut after = None;
    loop {
        let page = scan(store, "", after.as_deref(), u32::from(limit % 3) + 1);
        after = page.entries.last().map(|(key, _)| key.clone());
        for (key, versioned) in page.entries {
            assert!(seen.insert(key.into(), versioned).is_none());
        }
        if !page.more {
            return seen;
        }
    }
}
