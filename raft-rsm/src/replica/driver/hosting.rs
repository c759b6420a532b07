//! The only interface between the driver and a host, which is a process that runs many groups.
//!
//! A single node has no [`Hosting`], so if you only want to understand a single node, you can skip all calls
//! of this trait. A host uses the calls to let idle groups sleep, and to keep all its replicas within common
//! budgets.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use raft_core::NodeId;

use super::duties::Duties;
use super::state::State;
use crate::Options;
use crate::replica::intake::{Batch, Intake};
use crate::sync::{Pace, Permits};
use crate::transport::Packet;

/// The host-wide limits on sending snapshots, which all replicas share.
pub(crate) struct SnapshotLimits {
    pub(crate) pace: Arc<Pace>,
    /// Limits the number of concurrent transfers, like a semaphore. Each transfer holds one permit.
    pub(crate) senders: Arc<Permits>,
}

/// The facts about a round that [`Hosting::end_round`] needs.
#[derive(Copy, Clone)]
pub(crate) struct RoundSummary {
    /// Whether the duties have run.
    pub(crate) is_review: bool,
    /// Whether any caller still waits for an answer.
    pub(crate) has_callers: bool,
    /// Whether the driver delays a message that carries only the commit index.
    pub(crate) has_commit_notices: bool,
}

/// The methods are in the order of a replica's life: its start, a round, the time between rounds, and its end.
pub(crate) trait Hosting: Send + Sync {
    /// Completes when the driver may begin: when the host lets this replica start, or when `intake` has an
    /// input.
    fn await_start(&self, intake: Arc<Intake>) -> BoxFuture<'static, ()>;

    /// Returns the limits on snapshot transfers, which all replicas of the host share. The `options` of the
    /// first replica that calls this method set `snapshot_bytes_per_second_max` for all.
    fn snapshot_limits(&self, options: &Options) -> SnapshotLimits;

    /// Is called once, before the first round.
    fn attach(&mut self, state: &mut State);

    /// Returns the span that adds the group and the node to the log lines of the driver.
    fn span(&self, node: NodeId) -> tracing::Span;

    /// Takes the inputs from the host. Returns `Ready` if they need a round.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Is called before the core gets the time. May remove inputs from `batch`, and adds each peer whose host
    /// session has ended to `batch.disconnected`.
    fn begin_round(&mut self, state: &mut State, duties: &mut Duties, batch: &mut Batch);

    /// Gives the host a packet that has arrived while the starting replica still waits for its peers'
    /// statuses (`StartCheck` in `duties/peers.rs`). The driver would drop the packet, but the host may keep
    /// it for later.
    fn hold(&mut self, packet: Packet);

    /// Returns the packet that [`Hosting::hold`] has kept, once the `StartCheck` has stopped waiting.
    fn take_held(&mut self) -> Option<Packet>;

    /// Reports a response of `follower` to this leader.
    fn answered(&mut self, follower: NodeId, now: Duration);

    /// Is called after the core has got the packets of the round.
    fn take_signals(&mut self, state: &mut State, duties: &mut Duties);

    /// Returns whether the host is in contact with `peer`.
    fn has_session_with(&self, peer: NodeId) -> bool;

    /// Returns when the current host session with `peer` began.
    fn in_contact_since(&self, peer: NodeId) -> Option<Duration>;

    /// Returns whether the driver must drop its messages to `peer` for now.
    fn ignores(&self, peer: NodeId) -> bool;

    /// Is called after the effects. Decides whether the replica sleeps.
    fn end_round(&mut self, state: &mut State, duties: &Duties, summary: RoundSummary);

    /// Returns whether the replica is waiting for a permit from the host. If so, the driver must call
    /// [`Hosting::poll`], because the request makes progress only when it is polled.
    fn awaits_permit(&self) -> bool;

    /// Returns whether the host has so many replicas that they do not all fit into the processor's cache.
    fn has_many_replicas(&self) -> bool;

    /// Returns the next deadline of the core, the duties and the host. A sleeping replica may have none.
    fn next_deadline(&self, state: &State, duties: &Duties) -> Duration;

    /// Returns whether the driver should free its unused memory now. This is so if the replica has been
    /// active since it last freed memory, and expects no follow-up work, such as applying an entry that is
    /// not committed yet.
    fn may_shrink(&self, state: &State) -> bool;

    /// Frees the log entries that a sleeping replica holds in memory.
    fn shrink(&mut self, state: &mut State);

    /// Releases the replica's permits and its shares of the host's budgets. It is safe to call this twice.
    fn stop(&mut self);
}
