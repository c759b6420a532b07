//! The options of a replica.

use std::time::Duration;

use raft_core::{Configuration, Member, NodeId};

use crate::deduplication::{TableLimits, nanos};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const GIB: u64 = 1024 * 1024 * 1024;

/// The options of a replica. All replicas of a cluster should have the same options, except for the
/// id and the priority.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// The options of the protocol: the id of the node, its timeouts, and the limits of its queues and
    /// buffers. Callers do not have to set the random seed, because [`crate::Raft::start`] mixes a random
    /// number into the seed.
    pub core: raft_core::Options,
    /// The number of bytes by which the log on disk may grow before the node takes the next
    /// snapshot. Default: 16 MiB. While a compaction waits for lagging followers, the log can grow by half
    /// as much again, or on a leader by 16 entries if that is more.
    ///
    /// With a large state, the log may grow further: see [`Options::snapshot_log_ratio`]. A state machine
    /// with a database saves its state after this many bytes of log instead.
    ///
    /// Unless one of the two options is above its default, the node also takes a snapshot after ten seconds of
    /// `apply`, so that a restart is short. These snapshots take at most a tenth of its time, and do not shorten the
    /// log. They stop until the next start once a snapshot has held up commands.
    pub snapshot_log_bytes: u64,
    /// Between two snapshots, the log may grow by this many times the size of the last snapshot, if that is
    /// more than `snapshot_log_bytes`. Default: 2. Must be at least 1.
    ///
    /// With a higher value, the node writes a large state less often. With a lower value, a restart,
    /// a backup and a new follower have less log to read.
    ///
    /// The node uses the ratio 1 if the log and the snapshot take more than a third of the disk space that is
    /// available to them, if the free space is not known, or if the state machine has a database. Set 1 if
    /// several nodes share a small disk, or if the disk has a limit that the node cannot see, such as some
    /// quotas.
    pub snapshot_log_ratio: u32,
    /// The greatest size of the chunks in which a leader sends a snapshot, in bytes. Default: 256
    /// KiB. The transport must be able to carry such a chunk in one packet.
    ///
    /// The leader adapts the size and number of the chunks to the link. Up to 64 chunks to one
    /// follower are in flight at once. Together they have at most 16 MiB, or 8 MiB on a host, but a
    /// single chunk may be larger. These chunks wait in the memory of the leader's transport. A follower
    /// needs up to twice as much memory for them.
    pub snapshot_chunk_bytes: usize,
    /// The most bytes per second of snapshots that this node sends, for all followers together.
    /// Default: `None`, which means no limit. A limit delays a lagging follower, and the cluster
    /// has less redundancy until the follower has caught up.
    ///
    /// Set a limit if snapshots slow down the commands on a shared network or disk. With the limit,
    /// a snapshot must still arrive well before the log has grown by the size of another snapshot.
    /// Otherwise the leader may have compacted the entries that the follower needs next, and must
    /// send another snapshot. The limit must be at least `snapshot_chunk_bytes`.
    pub snapshot_bytes_per_second_max: Option<u64>,
    /// The most followers to which this node sends snapshots at once. Default: 4. Other followers
    /// wait.
    pub snapshots_sending_max: usize,
    /// The longest snapshot image that this node accepts from a leader, in bytes. Default: 256 GiB.
    /// If the state is larger, a follower that needs a snapshot cannot catch up.
    pub snapshot_bytes_max: u64,
    /// The longest time that a proposal or a query waits at this node for its response. Default: 10
    /// s. A proposal that has timed out may still take effect.
    ///
    /// A busy leader may first hold a proposal outside its log, also for at most this time.
    pub request_timeout: Duration,
    /// How long the state machine of a leader may take for one entry before the leader transfers
    /// its leadership to another voter. Default: 5 s. A value below the election timeout has the
    /// effect of the election timeout.
    ///
    /// Without the transfer, a leader whose state machine hangs would remain the leader, but answer no
    /// commands. If the state machine completes the entry after all, the node doubles the time that it allows
    /// from then on. This doubling keeps the leadership from moving again and again when commands are slow on
    /// all nodes. Raise the value if your state machine has such commands.
    pub apply_stall_max: Duration,
    /// The node applies commands and answers queries in its own task if it expects them to take less than
    /// this time. This saves two switches of threads. Default: 0. For a machine that
    /// [never blocks](crate::StateMachine::never_blocks), 0 means 1 ms. For any other machine, 0 means that
    /// the machine never runs in that task.
    ///
    /// A value above 0 applies whether or not the machine declares that it never blocks. So set such a value
    /// only if your machine does not wait for a disk, a channel or a future. The option has no effect on a
    /// machine with a `Database`, which always runs on another thread.
    ///
    /// While a machine runs in the node's task, the node sends no heartbeats and times out no requests. The
    /// node reads the clock after every eight commands or queries, and moves the remaining work to another
    /// thread once twice `apply_inline_max` has passed. Snapshots always use another thread.
    pub apply_inline_max: Duration,
    /// How long a busy node may delay work to do it in larger batches. Default: 2 ms. An idle node
    /// delays nothing, and 0 turns the delays off. Most runtimes round the time up to a millisecond.
    ///
    /// A leader delays commands while it writes earlier ones or while many batches are uncommitted. It also
    /// delays messages that carry only the commit index. A follower delays applying entries, unless a new
    /// query needs them.
    ///
    /// The busy leaders of a [host](crate::guide::hosts#budgets) share this interval: with `n` busy leaders,
    /// each one delays its heartbeats and its commit index by up to `n` times this value. On average, the
    /// host then sends one heartbeat round per interval.
    pub batch_delay_max: Duration,
    /// The size in bytes from which a command counts as large. Short commands may overtake large ones.
    /// Default: `None`, which means that the commands of one caller enter the log in the order of their arrival.
    ///
    /// While short commands arrive, the leader appends large commands to the log in portions of about
    /// 512 KiB. Short commands then wait less, and large ones wait up to 200 ms more.
    pub large_command_bytes: Option<usize>,
    /// The time limit for a call of [`crate::Raft::snapshot`], which waits until the snapshot is durable.
    /// Default: 10 minutes.
    pub snapshot_timeout: Duration,
    /// The most proposals and administrative requests that wait at this node for their responses.
    /// Default: 65,536. Beyond this limit, the node answers `Busy`.
    pub requests_pending_max: usize,
    /// The most bytes of proposals that wait at this node to enter the log. Default: 64 MiB. Beyond this limit,
    /// the node answers `Busy`. If no other proposal waits, the node accepts a proposal of any size. Entries in
    /// the log have their own limits in [`raft_core::Limits`].
    pub requests_pending_bytes_max: usize,
    /// The most queries that wait at this node for their responses. Default: 65,536. Beyond this
    /// limit, the node answers `Busy`.
    pub queries_pending_max: usize,
    /// The most bytes of queries that wait at this node for their responses. Default: 64 MiB. Beyond this
    /// limit, the node answers `Busy`. If no other query waits, the node accepts a query of any size. A
    /// client's query is measured by its serialized length, and a query from this process by the size of its
    /// type.
    pub queries_pending_bytes_max: usize,
    /// The most packets from other nodes that wait for the node's event loop. Default: 16,384.
    /// Beyond this limit, packets are dropped and counted in [`crate::Refused::packets`].
    pub packets_pending_max: usize,
    /// The most bytes of packets that wait for the node's event loop. Default: 64 MiB. Beyond this
    /// limit, packets are dropped and counted in [`crate::Refused::packets`]. If no other packet
    /// waits, the node accepts a packet of any size.
    pub packets_pending_bytes_max: usize,
    /// The most concurrent log fetches: reads of old entries from storage. Default: 16. The node reads
    /// these entries for lagging followers and for its state machine. Further reads wait.
    #[doc(alias = "concurrent log fetches")]
    pub reads_at_once_max: usize,
    /// The most entries between two *checks*, at which the replicas compare their responses and states. Default: 1024.
    /// While commands arrive, a check also comes once a second. A replica that differs from the majority is
    /// [outvoted](crate::Status::outvoted), and a program that changes recorded results is refused.
    ///
    /// With 0, the node compares nothing, not even with an earlier run of its own. Choose 0 on all nodes if a response
    /// or the state contains the node's own time.
    ///
    /// The checks stay on during an upgrade. Values are compared as encoded in the version in force
    /// ([`crate::StateMachine::version`]), which is the same in old and new programs.
    pub divergence_check_entries: u64,
    /// Accepts one deliberate change of the program, such as a reworded error in a response. Default: `None`,
    /// which takes the value from the environment variable `RAFT_ACCEPT_CHANGE`, if that is set.
    ///
    /// A node refuses a program that would misread the stored data, or that gives other results when it applies
    /// the log again. The refusal prints the value for this option, and that value serves all nodes. It works for one
    /// rollout, within a day, so a forgotten value does not accept the next change.
    ///
    /// A start with a new value checks nothing, even if the node was outvoted. The cluster then compares nothing until
    /// all voters run with the value, or until the value has expired.
    pub accept_change: Option<u64>,
    /// The greatest version of the state machine that this node offers to the cluster
    /// ([`crate::StateMachine::version`]). Default: `u32::MAX`, which means the version of the
    /// program.
    ///
    /// The cluster puts a version in force as soon as all members offer it. After that, no member can return
    /// to an earlier program, and any node that offers a lower version will stop. To be able to roll an
    /// upgrade back, set this option to the old version on at least one node that runs the new program.
    /// A value of 0 counts as 1. Each value but the default also holds back any
    /// [version of the library](crate::Status::library_version) that the previous release lacks.
    pub version_max: u32,
    /// How long a session stays open after its last command, in log time
    /// ([`crate::Context::time`]). Default: 1 hour. A session that has never had a command expires
    /// after one minute, or earlier if this value is less.
    ///
    /// Log time advances only while the cluster has a leader. The value should be many times the
    /// deadline of a client. If a client retries a command after its session has expired, it cannot
    /// learn whether the command took effect.
    pub session_idle_max: Duration,
    /// The most sessions that the replicas remember. Default: 100,000. Beyond this limit, the
    /// leader refuses new sessions. No open session is removed to make room.
    pub sessions_max: u64,
    /// The most bytes of responses that the replicas keep for all sessions together. Default: 64
    /// MiB. Each response counts as its length plus 64 bytes.
    ///
    /// At the limit, the sessions that have been idle longest give up their responses, but only after 2 s without a
    /// command. If a response still does not fit, the replicas only remember that its command took effect. They keep a
    /// record of 64 bytes for this, and refuse new commands of sessions once the records of active sessions alone reach
    /// the limit. So the responses and the records together can take up to twice the limit.
    pub session_bytes_max: u64,
    /// How long the replicas remember the name (idempotency key) of a command, in log time
    /// ([`crate::Context::time`]). Default: 10 minutes. See [`crate::Client::propose_once`].
    ///
    /// The value should be many times the deadline of a client. A command that is sent again after
    /// this time takes effect again. Each command has its own name, so this value and `names_max`
    /// limit the rate of named commands: the defaults allow about 400 per second.
    pub name_age_max: Duration,
    /// The most names of commands (idempotency keys) that the replicas remember. Default: 250,000.
    /// Beyond this limit, commands with new names are refused. No name is removed early to make room.
    #[doc(alias = "idempotency keys")]
    pub names_max: u64,
    /// The most bytes of names and their responses that the replicas keep. Default: 64 MiB. Each
    /// name counts as its length, plus the length of its response, plus 200 bytes.
    ///
    /// If a response does not fit, the replicas only remember that its command took effect. They refuse
    /// commands with new names if the names alone, with 200 bytes each, reach the limit. So the names and the
    /// responses together can take up to twice the limit.
    pub name_bytes_max: u64,
    /// How long a node that shuts down waits for unfinished work: a write, a command that is being
    /// applied, and connections that are being closed. The only voter of a cluster first waits up to this long
    /// to answer the commands in its log. Default: 5 s.
    pub shutdown_timeout: Duration,
    /// Whether a node that restarts waits for answers from all other members before it takes part in Raft.
    /// Default: `false`, which limits the wait to a second, or to the election timeout if that is longer. If
    /// the option is set and there are several voters, the node does not wait for a learner that has never
    /// answered a leader. If the option is set on a sole voter, the node waits for at least three seconds, so
    /// that members which are missing from its data have time to connect to it.
    ///
    /// A node on copied files verifies that start by itself. Set this option if the whole disk may be an old image.
    /// An old copy then cannot cause the loss of an
    /// acknowledged command. In return, the node does not begin to work while another member is down. Also,
    /// until the node has caught up, it votes only for candidates that have all the entries which the other
    /// voters have reported in their answers. The option needs [`crate::Raft::start_with_connector`], which
    /// [`crate::ServeOptions`] uses.
    pub verify_start: bool,
    /// How much this node is preferred as the leader. Default: 0, the lowest. A leader transfers its
    /// leadership to the healthy voter with the highest priority, if that is higher than its own. Elections
    /// ignore priorities, so an election is not delayed if the preferred node is down.
    ///
    /// A voter is healthy if its disk has room, it has lost no entries, and it stores and applies
    /// entries within half an election timeout. The times below are those with the default election
    /// timeout, and grow with it.
    ///
    /// - The voter must have been healthy for 4 s without a break.
    /// - Each time that the voter has led, or that a hand-over to it has failed, this wait about doubles, up
    ///   to 97 s. So a node that crashes in a loop soon stops getting the leadership. The wait returns to 4 s
    ///   when 10 minutes have passed since the last of these attempts began.
    /// - No hand-over begins during a change of the members.
    /// - The target of [`crate::Raft::transfer_leadership`] keeps the leadership for a minute. To move
    ///   it for longer, change the priorities.
    ///
    /// A follower with a priority sends its leader 8 small packets a second.
    #[doc(alias = "preferred leader")]
    pub priority: u32,
    /// Whether this node is a *witness*: a voter that stores the log, but has no state. Default: `false`. With a
    /// witness on a small machine, two full nodes survive the loss of any one of the three, even of its disk.
    ///
    /// The witness drops its state machine unused, and answers all commands and queries with `NotLeader`. Its log
    /// grows while a full voter is down. A cluster can have only one witness.
    ///
    /// A data directory keeps the role of its first start, and a start in the other role fails. A witness must
    /// start through [`crate::ServeOptions`], and can have no priority. Hosts refuse the option.
    #[doc(alias = "arbiter", alias = "tiebreaker")]
    pub witness: bool,
}

impl Options {
    /// Returns the default options for the replica `id`. Each field's documentation gives its
    /// default. The field `core` has the defaults of [`raft_core::Options::new`].
    #[must_use]
    pub fn new(id: NodeId) -> Options {
        Options {
            core: raft_core::Options::new(id),
            snapshot_log_bytes: 16 * MIB as u64,
            snapshot_log_ratio: 2,
            snapshot_chunk_bytes: 256 * KIB,
            snapshot_bytes_per_second_max: None,
            snapshots_sending_max: 4,
            snapshot_bytes_max: 256 * GIB,
            request_timeout: Duration::from_secs(10),
            apply_stall_max: Duration::from_secs(5),
            apply_inline_max: Duration::ZERO,
            batch_delay_max: Duration::from_millis(2),
            large_command_bytes: None,
            snapshot_timeout: Duration::from_mins(10),
            requests_pending_max: 64 * KIB,
            requests_pending_bytes_max: 64 * MIB,
            queries_pending_max: 64 * KIB,
            queries_pending_bytes_max: 64 * MIB,
            packets_pending_max: 16 * KIB,
            packets_pending_bytes_max: 64 * MIB,
            reads_at_once_max: 16,
            divergence_check_entries: 1024,
            accept_change: None,
            version_max: u32::MAX,
            session_idle_max: Duration::from_hours(1),
            sessions_max: 100_000,
            session_bytes_max: 64 * MIB as u64,
            name_age_max: Duration::from_mins(10),
            names_max: 250_000,
            name_bytes_max: 64 * MIB as u64,
            shutdown_timeout: Duration::from_secs(5),
            verify_start: false,
            priority: 0,
            witness: false,
        }
    }

    pub(crate) fn holds_library_back(&self) -> bool {
        self.version_max != u32::MAX
    }

    pub(crate) fn session_limits(&self) -> TableLimits {
        TableLimits {
            age_max_nanos: nanos(self.session_idle_max),
            count_max: self.sessions_max,
            bytes_max: self.session_bytes_max,
        }
    }

    pub(crate) fn name_limits(&self) -> TableLimits {
        TableLimits {
            age_max_nanos: nanos(self.name_age_max),
            count_max: self.names_max,
            bytes_max: self.name_bytes_max,
        }
    }

    /// Raises the timeouts that must not be shorter than the election timeout.
    pub(crate) fn fit_to_election_timeout(&mut self) {
        self.core.write_stall_max = self.core.write_stall_max.max(self.core.election_timeout);
    }

    /// Warns of values that are probably mistakes. They are not refused, because some programs work with them.
    /// For example, the only voter of a cluster needs no election timeout.
    /// `is_new` lets a host leave out the problems that another of its replicas has had.
    pub(crate) fn warn_of_extremes(&self, is_new: impl Fn(&'static str) -> bool) {
        const YEAR: Duration = Duration::from_hours(366 * 24);
        let core = &self.core;
        let warn = |problem: &'static str| {
            if is_new(problem) {
                tracing::warn!(node = %core.id, "{problem}");
            }
        };
        if core.heartbeat_interval < Duration::from_micros(100) {
            warn("heartbeat_interval is shorter than 0.1 ms, so heartbeats may keep a leader busy");
        }
        if self.request_timeout < Duration::from_millis(1) {
            warn("request_timeout is shorter than 1 ms, so most requests may time out");
        }
        if core.election_timeout > YEAR {
            warn("election_timeout is longer than a year, so this node replaces no failed leader");
        }
        if self.batch_delay_max > YEAR {
            warn("batch_delay_max is longer than a year, so a follower may not apply its entries");
        }
    }

    /// Checks the options for a transport that carries packets of up to `packet_bytes_max` bytes.
    pub(crate) fn check(&self, packet_bytes_max: Option<usize>) -> Result<(), &'static str> {
        /// The most bytes that a packet needs in addition to its chunk or command. Most of these bytes are
        /// for a snapshot's list of members, in which each member appears twice if the configuration is
        /// joint.
        const OTHER_BYTES: usize =
            16 * KIB + 2 * Configuration::MEMBERS_MAX * (Member::ADDRESS_BYTES_MAX + 32);
        // The library's own entries count as commands, and no command can precede the one with the first versions.
        if self.core.limits.command_bytes_max < 64 {
            return Err("command_bytes_max is less than 64");
        }
        let chunk_bytes = self.snapshot_chunk_bytes;
        if chunk_bytes == 0 {
            return Err("snapshot_chunk_bytes is 0");
        }
        // With a limit below one chunk per second, the sender would pause for more than a second after each
        // chunk.
        if self.snapshot_bytes_per_second_max.is_some_and(|bytes| bytes < chunk_bytes as u64) {
            return Err("snapshot_bytes_per_second_max is less than snapshot_chunk_bytes");
        }
        if self.snapshot_log_ratio == 0 {
            return Err("snapshot_log_ratio is 0");
        }
        if self.snapshots_sending_max == 0 {
            return Err("snapshots_sending_max is 0");
        }
        if self.reads_at_once_max == 0 {
            return Err("reads_at_once_max is 0");
        }
        if self.witness && self.priority > 0 {
            return Err("a witness cannot have a priority, because it leads only to hand over");
        }
        let carries = |bytes: usize| {
            packet_bytes_max.is_none_or(|max| bytes.saturating_add(OTHER_BYTES) <= max)
        };
        let limits = &self.core.limits;
        if !carries(chunk_bytes) {
            return Err("the transport cannot carry a packet with snapshot_chunk_bytes");
        }
        if !carries(limits.command_bytes_max.max(limits.message_bytes_max)) {
            return Err("the transport cannot carry command_bytes_max or message_bytes_max");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::TcpLimits;

    fn options(change: impl FnOnce(&mut Options)) -> Options {
        let mut options = Options::new(NodeId(1));
        change(&mut options);
        options
    }

    #[test]
    fn default_options_fit_default_transport() {
        let packet_bytes_max = TcpLimits::default().frame_bytes_max;
        assert_eq!(options(|_| ()).check(Some(packet_bytes_max)), Ok(()));
    }

    #[test]
    fn options_without_snapshot_transfer_are_refused() {
        for senseless in [
            options(|options| options.snapshot_chunk_bytes = 0),
            options(|options| options.core.limits.command_bytes_max = 63),
            options(|options| options.snapshot_log_ratio = 0),
            options(|options| options.snapshots_sending_max = 0),
            options(|options| options.reads_at_once_max = 0),
            options(|options| options.snapshot_bytes_per_second_max = Some(0)),
            options(|options| options.snapshot_bytes_per_second_max = Some(256 * KIB as u64 - 1)),
        ] {
            assert!(senseless.check(None).is_err(), "{senseless:?}");
        }
        let least = options(|o| o.snapshot_bytes_per_second_max = Some(256 * KIB as u64));
        assert_eq!(least.check(None), Ok(()));
    }

    #[test]
    fn options_too_large_for_transport_are_refused() {
        for long in [
            options(|options| options.snapshot_chunk_bytes = 8 * MIB),
            options(|options| options.core.limits.command_bytes_max = 8 * MIB),
            options(|options| options.core.limits.message_bytes_max = 8 * MIB),
        ] {
            assert!(long.check(Some(8 * MIB)).is_err(), "{long:?}");
            assert_eq!(long.check(Some(9 * MIB)), Ok(()));
        }
    }
}
