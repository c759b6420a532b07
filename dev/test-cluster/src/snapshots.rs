//! The snapshots of state machines whose tests have another subject.

/// Implements `snapshot` and `restore` inside an `impl StateMachine`. The argument is the replicated state: a field
/// such as `self.sum`, or `()` for a machine without state.
#[macro_export]
macro_rules! snapshots_of {
    (self.$field:tt) => {
        fn snapshot(&self) -> Box<dyn raft_rsm::SnapshotView> {
            raft_rsm::checked_snapshot_of(&self.$field)
        }

        fn restore(&mut self, image: &mut dyn std::io::Read) -> std::io::Result<()> {
            raft_rsm::restore_into(&mut self.$field, image)
        }
    };
    (()) => {
        fn snapshot(&self) -> Box<dyn raft_rsm::SnapshotView> {
            raft_rsm::checked_snapshot_of(&())
        }

        fn restore(&mut self, image: &mut dyn std::io::Read) -> std::io::Result<()> {
            raft_rsm::restore_into(&mut (), image)
        }
    };
}
