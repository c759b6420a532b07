//! A state machine for tests that need a running replica, such as those of a storage or a transport.

use std::io;

use crate::{Context, SnapshotView, StateMachine, checked_snapshot_of, restore_into};

/// Adds each command to a sum, and answers with the sum.
#[derive(Debug, Default)]
pub struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.0 = self.0.wrapping_add(add);
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        restore_into(&mut self.0, image)
    }
}
