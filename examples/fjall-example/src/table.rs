//! The state machine: a table of keys and values.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raft_rsm::{Admission, Context, Database, SnapshotView, StateMachine};

use crate::store::Store;

/// A key and its new value. The value `None` deletes the key.
pub(crate) type Change = (Bytes, Option<Bytes>);

#[derive(Default)]
pub(crate) struct Table(Store);

impl StateMachine for Table {
    /// These changes take effect together.
    type Command = Vec<Change>;
    type Response = ();
    type Query = Bytes;
    type Answer = Option<Bytes>;

    fn service_name() -> Option<&'static str> {
        Some("fjall-example")
    }

    fn admission(&self) -> Admission<Vec<Change>> {
        Arc::new(|changes| match changes.iter().all(|(key, _)| is_valid(key)) {
            true => Ok(()),
            false => Err("a key must have 1 to 65,535 bytes".to_owned()),
        })
    }

    fn apply(&mut self, _: &Context, changes: Vec<Change>) {
        for (key, value) in changes {
            self.0.pending.insert(key.into(), value.map(Vec::from));
        }
    }

    fn query(&self, key: Bytes) -> Option<Bytes> {
        is_valid(&key).then(|| or_stop(self.0.get(&key)))?.map(Bytes::from)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        or_stop(self.0.snapshot())
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        self.0.restore(image)
    }

    fn database(&mut self) -> Option<&mut dyn Database<Bytes, Option<Bytes>>> {
        Some(&mut self.0)
    }
}

/// fjall panics on any other key.
fn is_valid(key: &[u8]) -> bool {
    (1..=usize::from(u16::MAX)).contains(&key.len())
}

/// A failure of this node's disk must not become an answer. The panic stops only this node.
fn or_stop<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("the database has failed: {error}"))
}
