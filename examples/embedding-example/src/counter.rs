//! The state machine.

use std::io::{self, Read};

use raft_rsm::{Context, SnapshotView, StateMachine};

/// The sum of all commands.
#[derive(Debug, Default)]
pub struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("counter")
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.0 = self.0.saturating_add(add);
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}
