//! The result of a trial restore, by which a user compares two programs.

use raft_core::LogIndex;

/// The state that a [trial restore](crate::storage::Inspection::trial) has reached.
///
/// Run the old and the new program on one backup. If `index` is equal and `checksum` differs, the programs have built
/// different states, or have written one state differently.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrialReport {
    /// The last log entry that the state contains.
    pub index: LogIndex,
    /// The 64-bit FNV-1a hash of the bytes that [`StateMachine::snapshot`](crate::StateMachine::snapshot) writes for
    /// this state, in the form of the version in force. It covers neither the sessions nor the responses.
    pub checksum: u64,
    /// The number of entries that the trial has applied after the stored snapshot, including the library's own.
    pub entries: u64,
    /// The number of calls of [`StateMachine::apply`](crate::StateMachine::apply). If it is 0, equal checksums say
    /// nothing about that method.
    pub commands: u64,
    /// Whether the machine has written the same bytes again after it has restored them. If not, even two runs of one
    /// program may have different checksums. The usual cause is a `HashMap` or a `HashSet` in the state. A small one
    /// can keep its order by chance.
    pub is_repeatable: bool,
}
