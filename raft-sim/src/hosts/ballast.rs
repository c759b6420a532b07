//! A state machine for groups whose only purpose is to use a host's disk space and time. The checkers of
//! Raft's safety watch these groups too.

use std::io;

use raft_rsm::{Context, SnapshotView, StateMachine};

/// Adds up the lengths of its commands.
#[derive(Default)]
pub(super) struct Ballast(usize);

impl StateMachine for Ballast {
    type Command = String;
    type Response = usize;
    type Query = ();
    type Answer = usize;

    fn service_name() -> Option<&'static str> {
        Some("ballast")
    }

    fn apply(&mut self, _: &Context, text: String) -> usize {
        self.0 += text.len();
        self.0
    }

    fn query(&self, (): ()) -> usize {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}
