//! The part of a host's status from which the commands and the live page derive their findings.

use std::collections::BTreeMap;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::host::GroupId;

/// The order of the fields is part of the protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Details {
    /// Whether a drain has marked the host, so that other drains pass it over.
    pub is_drained: bool,
    /// The hosts that answer and refuse this one, each with the error.
    pub refusals: BTreeMap<NodeId, String>,
    /// The hosts that have not answered since this one started. They may count on replicas that it has lost.
    pub unheard: Vec<NodeId>,
    /// The addresses of all hosts that this one knows.
    pub(crate) addresses: BTreeMap<NodeId, String>,
    /// For each concern: the number of replicas that have it, and the first of their groups.
    pub concerns: BTreeMap<Concern, (usize, GroupId)>,
}

/// The main reason why a replica needs attention. The order of the variants is part of the protocol.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Concern {
    /// The replica has stopped, or cannot start.
    Stopped,
    /// The replica starts, or waits before it takes part.
    Waiting,
    /// The replica has damaged data that no other voter can replace.
    Damaged,
    /// The replica has lost entries, which a leader sends again.
    Repairing,
    /// The disk has no room for the replica's entries.
    DiskFull,
    /// The state machine hangs in a command.
    MachineHangs,
    /// The replica knows no leader.
    NoLeader,
    /// The state differs from that of another replica.
    Diverged,
    /// The replica cannot read its snapshots back.
    RefusesSnapshots,
    /// A migration has failed its trial at the replica.
    MigrationFails,
    /// The replica joins its group, or leaves it.
    NoVoter,
    /// The replica has been without a vote for longer than a move usually takes.
    LeftOver,
    /// The replica or one of its followers catches up.
    Behind,
    /// A follower makes no progress.
    Stalled,
    /// Another host leads the same group with other voters.
    OtherLeader,
    /// Another host knows another group with this id, which may be destroyed.
    SameId,
    /// The replica refuses requests, because its state machine cannot keep up.
    Overloaded,
    /// A concern of a later release. It is never sent, so a new variant goes before it.
    #[serde(other)]
    Other,
}
