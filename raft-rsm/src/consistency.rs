//! The consistency of a query.

use serde::{Deserialize, Serialize};

/// Determines how recent the answer to a query is.
#[derive(
    Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[non_exhaustive]
pub enum Consistency {
    /// The answer reflects every command whose response a client received before the query began.
    /// The leader confirms its leadership by a round of heartbeats, which concurrent queries share.
    /// A follower asks the leader to confirm its leadership and to return its commit index. The follower
    /// answers after it has applied the log up to that index (Raft dissertation, §6.4).
    #[default]
    Linearizable,
    /// As [`Consistency::Linearizable`], but without a round of heartbeats while the leader holds a
    /// lease. The answer may be stale if the clocks drift more than [`raft_core::Options::lease`]
    /// allows (§6.4.1). Without a lease, the leader answers as for [`Consistency::Linearizable`]. A
    /// follower does not answer, but refers the client to the leader.
    Lease,
    /// The called node answers from its own state, which may be outdated. No other node takes part.
    Stale,
}
