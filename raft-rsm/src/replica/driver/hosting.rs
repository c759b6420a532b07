//! The only interface between the driver and a host, which is a process that runs many groups.
//!
//! A single node has no [`Hosting`], so if you only want to understand a single node, you can skip all calls
//! of this trait. A host uses the calls to let idle groups sleep, and to keep all its replicas within common
//! budgets.
//!
//! Invariant: a host may read the driver's [`State`], but changes the driver only through the [`Settings`]
//! that it returns, and through the methods of [`Pass`]. If a host could write to the state or to the duties,
//! a reader of the driver would have to search the code of hosts for each field.

mod pass;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use raft_core::NodeId;

pub(crate) use self::pass::{DutyTimers, Pass};
use super::CheckBudget;
use super::state::State;
use crate::Options;
use crate::replica::intake::{Batch, Intake};
use crate::sync::{Pace, Permits};

/// The host-wide limits on sending snapshots, on checking databases and on checks, which all replicas share.
pub(crate) struct SnapshotLimits {
    pub(crate) pace: Arc<Pace>,
    /// Limits the number of concurrent transfers, like a semaphore. Each transfer holds one permit.
    pub(crate) senders: Arc<Permits>,
    pub(crate) scrub_pace: Arc<Pace>,
    pub(crate) check_budget: Arc<CheckBudget>,
}

/// The decisions of a host that the driver and its duties follow.
#[derive(Copy, Clone)]
pub(crate) struct Settings {
    pub(crate) is_on_host: bool,
    /// This replica's share of its host's budget for log bytes. It caps [`Options::snapshot_log_bytes`].
    pub(crate) log_share_bytes: u64,
    /// The limit for [`PassSummary::waiting_bytes`] that the host's memory budget leaves to this replica.
    pub(crate) waiting_bytes_max: usize,
    /// Whether the node may offer to take over the leadership. A host limits how many replicas do so at once.
    pub(crate) may_offer: bool,
    /// How long a busy host delays a commit notice, in case new entries can carry the commit index instead.
    pub(crate) commit_notice_delay: Duration,
    /// Whether the replica waits for its turn on a host. If so, this pass repeats no unanswered request. The
    /// exception is a starting replica that waits for its peers: it still repeats its status requests.
    pub(crate) is_throttled: bool,
    /// Whether the replica is waiting for a permit from the host. If so, the driver must call
    /// [`Hosting::poll`], because the request makes progress only when it is polled.
    pub(crate) awaits_permit: bool,
    /// Whether the host has so many replicas that they do not all fit into the processor's cache.
    pub(crate) has_many_replicas: bool,
}

impl Settings {
    pub(crate) const SINGLE_NODE: Settings = Settings {
        is_on_host: false,
        log_share_bytes: u64::MAX,
        waiting_bytes_max: usize::MAX,
        may_offer: true,
        commit_notice_delay: Duration::ZERO,
        is_throttled: false,
        awaits_permit: false,
        has_many_replicas: false,
    };
}

/// The facts about a pass that [`Hosting::end_pass`] needs.
#[derive(Copy, Clone)]
#[cfg_attr(not(feature = "hosts"), expect(dead_code, reason = "only a host reads it"))]
pub(crate) struct PassSummary {
    /// Whether the duties have run.
    pub(crate) is_review: bool,
    /// Whether any caller still waits for an answer.
    pub(crate) has_callers: bool,
    /// Whether the driver delays a message that carries only the commit index.
    pub(crate) has_commit_notices: bool,
    /// The memory of the commands that wait outside the log.
    pub(crate) waiting_bytes: usize,
}

/// The methods are in the order of a replica's life: its start, a pass, the time between passes, and its end.
pub(crate) trait Hosting: Send + Sync {
    /// Returns a future that completes when the driver may begin: when the host lets this replica start, or
    /// when `intake` has an input. Also returns the limits on snapshot transfers. The `options` of the host's
    /// first replica set `snapshot_bytes_per_second_max` for all.
    fn prepare(
        &self,
        options: &Options,
        intake: Arc<Intake>,
    ) -> (BoxFuture<'static, ()>, SnapshotLimits);

    /// Is called once, before the first pass. May replace `options` by an equal value that other replicas
    /// share.
    fn attach(&mut self, options: &mut Arc<Options>, priority: u32) -> Settings;

    /// Returns the span that adds the group and the node to the log lines of the driver.
    fn span(&self, node: NodeId) -> tracing::Span;

    /// Takes the inputs from the host. Returns `Ready` if they need a pass.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Is called before the core gets the time. May remove inputs from `batch`, and adds each peer whose host
    /// session has ended to `batch.disconnected`.
    fn begin_pass(&mut self, pass: &mut Pass<'_>, batch: &mut Batch) -> Settings;

    /// Reports a response of `follower` to this leader.
    fn answered(&mut self, follower: NodeId, now: Duration);

    /// Is called after the core has got the packets of the pass.
    fn take_signals(&mut self, pass: &mut Pass<'_>) -> Settings;

    /// Returns when the current host session with `peer` began, or `None` if the hosts have no contact.
    fn in_contact_since(&self, peer: NodeId) -> Option<Duration>;

    /// Returns whether the driver must drop its messages to `peer` for now.
    fn ignores(&self, peer: NodeId) -> bool;

    /// Is called after the effects. Decides whether the replica sleeps.
    fn end_pass(&mut self, pass: &mut Pass<'_>, summary: PassSummary) -> Settings;

    /// Returns the next deadline of the core, the duties and the host. A sleeping replica may have none.
    fn next_deadline(&self, state: &State, duties: DutyTimers<'_>) -> Duration;

    /// Returns whether the driver should free its unused memory now. This is so if the replica has been
    /// active since it last freed memory, and expects no follow-up work, such as applying an entry that is
    /// not committed yet.
    fn may_shrink(&self, state: &State) -> bool;

    /// Frees the log entries that a sleeping replica holds in memory.
    fn shrink(&mut self, pass: &mut Pass<'_>);

    /// Releases the replica's permits and its shares of the host's budgets. It is safe to call this twice.
    fn stop(&mut self);
}
