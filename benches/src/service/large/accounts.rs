//! A state machine as the manual teaches it, with a choice of the map.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use raft_rsm::{Context, SnapshotView, StateMachine};

pub(super) enum Accounts {
    Persistent(OrdMap<String, String>),
    Copied(Arc<BTreeMap<String, String>>),
}

impl StateMachine for Accounts {
    /// The numbers of the keys to write, and a time to sleep. The machine makes up the keys and the values, so
    /// that the log stays too short for a snapshot while the state is being filled.
    type Command = (Range<u64>, Duration);
    type Response = ();
    type Query = ();
    /// The number of keys.
    type Answer = u64;

    fn apply(&mut self, _: &Context, (numbers, sleep): Self::Command) {
        std::thread::sleep(sleep);
        for number in numbers {
            // Like a decoded key, the copy has no spare capacity.
            let key = format!("account-{number:012}").as_str().to_owned();
            let value = "x".repeat(100);
            match self {
                Accounts::Persistent(map) => map.insert(key, value),
                Accounts::Copied(map) => Arc::make_mut(map).insert(key, value),
            };
        }
    }

    fn query(&self, (): ()) -> u64 {
        match self {
            Accounts::Persistent(map) => map.len() as u64,
            Accounts::Copied(map) => map.len() as u64,
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        match self {
            Accounts::Persistent(map) => raft_rsm::checked_snapshot_of(map),
            Accounts::Copied(map) => raft_rsm::checked_snapshot_of(map),
        }
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        match self {
            Accounts::Persistent(map) => raft_rsm::restore_into(map, image),
            Accounts::Copied(map) => raft_rsm::restore_into(map, image),
        }
    }
}
