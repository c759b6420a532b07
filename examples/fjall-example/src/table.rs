//! The state machine: a table of keys and values.

use std::sync::Arc;

use bytes::Bytes;
use raft_rsm::rows::{RowMachine, Rows};
use raft_rsm::{Admission, Context};

/// A key and its new value. The value `None` deletes the key.
pub(crate) type Change = (Bytes, Option<Bytes>);

pub(crate) struct Table;

impl RowMachine for Table {
    /// These changes take effect together.
    type Command = Vec<Change>;
    type Response = ();
    type Query = Bytes;
    type Answer = Option<Bytes>;

    fn apply(&self, rows: &mut Rows, _: &Context, changes: Vec<Change>) {
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(key),
            };
        }
    }

    fn query(&self, rows: &Rows, key: Bytes) -> Option<Bytes> {
        rows.get(key).map(Bytes::from)
    }

    fn service_name() -> Option<&'static str> {
        Some("fjall-example")
    }

    fn admission(&self) -> Admission<Vec<Change>> {
        let is_valid = |(key, _): &Change| (1..=usize::from(u16::MAX)).contains(&key.len());
        Arc::new(move |changes| match changes.iter().all(is_valid) {
            true => Ok(()),
            false => Err("a key must have 1 to 65,535 bytes".to_owned()),
        })
    }
}
