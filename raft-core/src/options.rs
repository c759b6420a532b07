//! The options of a node: timeouts, features and limits.

use core::time::Duration;

use crate::{NodeId, RestoreError};

/// The options of a node. All nodes of a cluster should use the same timeouts and intervals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// This node's id.
    pub id: NodeId,
    /// The minimum time that a follower waits without hearing from a leader before it starts an election.
    /// Default: 500 ms.
    ///
    /// Each node draws its timeout at random from one to two times this value (§5.2). With
    /// [`Options::check_quorum`], a leader that has not heard a quorum for this time steps down.
    pub election_timeout: Duration,
    /// The interval at which a leader sends heartbeats. Default: 100 ms. It must be at most half of
    /// `election_timeout`, and should be well below.
    pub heartbeat_interval: Duration,
    /// Whether a node first asks the others if they would vote for it, before it raises its term
    /// and starts an election (diss. §9.6). Default: on. Without these pre-votes, a node that was
    /// cut off deposes the leader when it comes back.
    pub pre_vote: bool,
    /// Enables the two rules of CheckQuorum. A leader that hears no quorum steps down (diss. §6.2). A node
    /// that hears a leader ignores vote requests (diss. §4.2.3). Default: on.
    pub check_quorum: bool,
    /// How long a leader waits for one write to become durable before it steps down. Default: 5 s.
    /// It must not be shorter than `election_timeout`.
    ///
    /// A leader with a blocked disk soon stops applying, but its heartbeats keep the other nodes from
    /// electing a new leader. The value should be well above the time that a healthy disk needs to
    /// write [`Limits::write_bytes_max`] bytes. When a write takes longer than `election_timeout`,
    /// the leader transfers leadership to a peer with a faster disk, if there is one. As long as
    /// [early apply](crate::Node::set_early_apply) keeps the write from delaying any entry, the leader
    /// postpones this transfer, until the write has taken five election timeouts or half of
    /// `write_stall_max`, whichever is shorter. A leader that is the cluster's only voter never steps down.
    pub write_stall_max: Duration,
    /// Lets a leader answer reads without a round of heartbeats, by a lease (diss. §6.4.1).
    /// Default: off, since leases are only as reliable as the clocks.
    ///
    /// The driver's clock must also run while the machine is suspended. Otherwise each tick ends the lease,
    /// and reads need their heartbeats after all: see [`crate::Node::set_clock_counts_suspension`].
    ///
    /// Leases need `check_quorum`. All nodes must use leases, with the same election timeout. Do
    /// not call [`crate::Node::read_by_lease`] on any node before all nodes run with these options.
    pub lease: Option<Lease>,
    /// The time limit for a new voter to catch up as a learner. It also applies to a lagging voter that
    /// `Node::change_membership_checked` needs for a majority. After this time the change of membership
    /// fails. Default: 60 s.
    pub catch_up_max: Duration,
    /// The seed of the node's random numbers. Default: the node's id.
    ///
    /// The node draws its election timeouts from the seed alone. So use a different seed for each
    /// node.
    ///
    /// The first ids of its reads and heartbeat rounds depend on the seed and on the times of all ticks so
    /// far. A restarted node needs different ids, so that it can recognize late responses to messages from
    /// before the restart. If a node can get exactly the same ticks after a restart, for example from a clock
    /// with a low resolution that starts at zero, use a different seed for each start too.
    pub seed: u64,
    /// The limits of all queues and buffers.
    pub limits: Limits,
}

/// The assumptions that a leader's lease relies on.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// How much faster or slower than real time the clock of any node may run, in millionths. With
    /// 1,000, a clock may gain or lose one millisecond per second. The value must be below 500,000.
    pub clock_drift_ppm: u32,
}

impl Lease {
    /// Returns how long a lease lasts on the leader's clock. The other nodes promise to vote for no
    /// other leader until `election_timeout` has passed on their own clocks. The lease must end
    /// before these promises do, even in the worst case: the leader's clock is slow and the other
    /// clocks are fast, each by the full drift.
    pub(crate) fn length(self, election_timeout: Duration) -> Duration {
        const MILLION: u32 = 1_000_000;
        let drift = self.clock_drift_ppm.min(MILLION);
        election_timeout / (MILLION + drift) * (MILLION - drift)
    }
}

/// The limits of all queues and buffers of a node. Bytes are counted by
/// [`crate::Entry::cost_bytes`], except for `command_bytes_max`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The length of the longest command that [`crate::Node::propose`] accepts, in bytes. Default:
    /// 4 MiB.
    pub command_bytes_max: usize,
    /// The most bytes of entries in one AppendEntries. A longer entry is sent alone. Default: 1
    /// MiB. On a slow link, the leader sends shorter messages.
    pub message_bytes_max: usize,
    /// The most entries in one AppendEntries. Default: 4096.
    pub message_entries_max: usize,
    /// The most AppendEntries messages to one peer that are not acknowledged yet. Default: 64.
    pub inflight_messages_max: usize,
    /// A leader sends no further entries to a peer while this many bytes are not acknowledged yet.
    /// Default: 8 MiB.
    ///
    /// Below this limit, the leader adapts to the link: it keeps about as many bytes in flight as the link
    /// delivers in one round trip plus half an election timeout. Replication to one peer can be no faster
    /// than `inflight_bytes_max` divided by the round-trip time.
    pub inflight_bytes_max: usize,
    /// The most bytes of a leader's entries that are not committed yet. Beyond this limit, the
    /// leader refuses proposals. Default: 16 MiB.
    pub uncommitted_bytes_max: usize,
    /// The most uncommitted entries that a leader may have. Beyond this limit, the leader refuses proposals.
    /// Default: 65,536.
    pub uncommitted_entries_max: usize,
    /// The most bytes of the log that are kept in memory. Default: 32 MiB.
    ///
    /// Entries that are not durable always stay in memory. When they reach this limit, a follower
    /// drops appends and a leader refuses proposals.
    pub tail_bytes_max: usize,
    /// The most bytes of entries that the state machine has been given and has not applied yet. A
    /// longer entry is handed out alone. Default: 8 MiB.
    pub applying_bytes_max: usize,
    /// The most entries that the state machine has been given and has not applied yet. Default:
    /// 16,384.
    pub applying_entries_max: usize,
    /// The maximum number of trailing entries: entries that stay in the log although a snapshot
    /// covers them. A follower that lags by fewer entries needs no snapshot. Default: 1024.
    #[doc(alias("trailing_entries", "trailing_logs"))]
    pub kept_entries_max: usize,
    /// The maximum size in bytes of the trailing entries, which stay in the log although a snapshot
    /// covers them. So many bytes also stay in memory when all nodes have them. Default: 4 MiB.
    #[doc(alias = "trailing_bytes")]
    pub kept_bytes_max: usize,
    /// The most bytes of entries in one write. A longer entry is written alone. Default: 8 MiB.
    pub write_bytes_max: usize,
    /// The most reads that wait to be confirmed at this node. A leader counts the reads of its
    /// followers too. Beyond this limit, reads are refused. Default: 4096.
    pub reads_pending_max: usize,
}

impl Options {
    /// Returns the default options, which suit a node on a local network. Each field's
    /// documentation gives its default.
    #[must_use]
    pub fn new(id: NodeId) -> Options {
        Options {
            id,
            election_timeout: Duration::from_millis(500),
            heartbeat_interval: Duration::from_millis(100),
            pre_vote: true,
            check_quorum: true,
            write_stall_max: Duration::from_secs(5),
            lease: None,
            catch_up_max: Duration::from_mins(1),
            seed: id.0,
            limits: Limits::default(),
        }
    }

    /// Checks that the options do not contradict each other.
    pub(crate) fn check(&self) -> Result<(), RestoreError> {
        if self.heartbeat_interval.is_zero() {
            return Err(RestoreError::Options("the heartbeat interval is zero"));
        }
        if self.election_timeout < self.heartbeat_interval.saturating_mul(2) {
            let problem = "the election timeout is shorter than two heartbeat intervals";
            return Err(RestoreError::Options(problem));
        }
        if self.write_stall_max < self.election_timeout {
            let problem = "write_stall_max is shorter than the election timeout";
            return Err(RestoreError::Options(problem));
        }
        if let Some(lease) = self.lease {
            if !self.check_quorum {
                return Err(RestoreError::Options("a lease needs check_quorum"));
            }
            if lease.clock_drift_ppm >= 500_000 {
                return Err(RestoreError::Options(
                    "clock_drift_ppm of the lease is 500,000 or more",
                ));
            }
        }
        let limits = &self.limits;
        if limits.inflight_messages_max == 0 || limits.inflight_bytes_max == 0 {
            return Err(RestoreError::Options(
                "inflight_messages_max or inflight_bytes_max is zero: no entry could be sent",
            ));
        }
        Ok(())
    }
}

impl Default for Limits {
    fn default() -> Limits {
        const KIB: usize = 1024;
        const MIB: usize = 1024 * KIB;
        Limits {
            command_bytes_max: 4 * MIB,
            message_bytes_max: MIB,
            message_entries_max: 4096,
            inflight_messages_max: 64,
            inflight_bytes_max: 8 * MIB,
            uncommitted_bytes_max: 16 * MIB,
            uncommitted_entries_max: 64 * KIB,
            tail_bytes_max: 32 * MIB,
            applying_bytes_max: 8 * MIB,
            applying_entries_max: 16 * KIB,
            kept_entries_max: 1024,
            kept_bytes_max: 4 * MIB,
            write_bytes_max: 8 * MIB,
            reads_pending_max: 4096,
        }
    }
}
