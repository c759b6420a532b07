//! The kinds of faults ([`Faults`]), and a single fault with its parameters.

use std::fmt;
use std::time::Duration;

use raft_rsm::raft_core::NodeId;

use crate::disk::Operation;
use crate::event::Crash;
use crate::network::Conditions;

/// How much faster or slower than true time a clock is allowed to run, in millionths. A quartz
/// clock drifts far less.
pub const CLOCK_DRIFT_PPM_MAX: u32 = 50_000;

/// The kinds of faults that a plan can contain.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Faults {
    /// Processes are killed at any point of their work and started again, one at a time or all at
    /// once.
    pub kills: bool,
    /// Machines lose power. Each unsynced write then survives, is lost, or survives in part. Some disks also
    /// destroy the sector that they are writing.
    pub power_losses: bool,
    /// Processes are paused for a while. When they resume, their view of time and of the cluster is
    /// outdated.
    pub pauses: bool,
    /// The network splits: into two groups, with one node isolated, in one direction only, or with
    /// one node that reaches both groups. Links can also fail and recover repeatedly.
    pub partitions: bool,
    /// Packets, requests and answers are lost, delayed, repeated and reordered. Links have low
    /// bandwidth.
    pub bad_network: bool,
    /// Connections are closed.
    pub closed_connections: bool,
    /// Disks are slow, or stuck for a while.
    pub slow_disks: bool,
    /// Writes and syncs fail: the node stops, and is started again later. Disks are also full for a
    /// while.
    pub failing_disks: bool,
    /// Clocks run faster or slower than true time, by at most this many millionths.
    pub clock_drift_ppm: u32,
    /// A bit flips on the disk of a stopped node. So this fault occurs only together with a fault that stops
    /// nodes. Only one node is damaged at a time, and that node repairs its data. If the node refuses to
    /// start instead, the simulator restores the bit. With the built-in machine, this fault also damages the engine
    /// under its rows.
    pub bit_rot: bool,
    /// A node restarts from an old copy of its disk, one node at a time. The node runs with
    /// `verify_start` in the cases in which the manual requires it.
    pub old_copies: bool,
    /// Nodes lose their disks, one node at a time. Each such node starts with a new, empty data
    /// directory and is added as a member again.
    pub wiped_disks: bool,
    /// Members are added, removed, replaced, promoted and demoted, or get a new address, one or
    /// several at once. The cluster then has spare nodes, which can become members.
    pub membership: bool,
    /// Leaders are asked to transfer their leadership.
    pub transfers: bool,
    /// Nodes are backed up at random times. After the run, up to three new clusters are restored
    /// from the backups, and run under the other kinds of faults. Damaged copies of the backups
    /// must be refused.
    pub restores: bool,
    /// In some runs, all nodes start automatically. They crash and lose disks while they create the
    /// cluster. A node that has lost its disk must rejoin without an operator.
    pub automatic_starts: bool,
    /// Processes that do not belong to the cluster run beside it: a node of another cluster at a
    /// member's address, a second cluster with the same id, copies of all nodes, and clones of a
    /// single node.
    pub foreign_nodes: bool,
    /// In some runs, nodes are behind links of 250 kbit/s to 8 Mbit/s. At the end of such a run, a follower
    /// must catch up over a slow link. The catch-up must not cause an election, a late heartbeat or the
    /// retransmission of a snapshot chunk.
    pub slow_links: bool,
}

/// The names of most kinds of faults, as users type them on the command line. New kinds are not added here,
/// because users' code might depend on the length of this array. Call [`Faults::names`] on [`Faults::all`]
/// for the complete list.
pub(crate) const KINDS: [&str; 12] = [
    "kills",
    "power-losses",
    "pauses",
    "partitions",
    "bad-network",
    "closed-connections",
    "slow-disks",
    "failing-disks",
    "clock-drift",
    "wiped-disks",
    "membership",
    "transfers",
];

/// Why a choice of faults is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FaultsError {
    /// There is no kind of fault with this name.
    #[error("there is no kind of fault named {name:?}; choose from: {}, all, none", Faults::all().names().join(", "))]
    Unknown {
        /// The unknown name.
        name: String,
    },
    /// The clocks would drift more than [`CLOCK_DRIFT_PPM_MAX`].
    #[error("clocks that drift by {ppm} millionths: the maximum is {CLOCK_DRIFT_PPM_MAX}")]
    ClockDrift {
        /// The requested drift, in millionths.
        ppm: u32,
    },
}

impl Faults {
    /// Returns a choice without any faults.
    #[must_use]
    pub fn none() -> Faults {
        Faults {
            kills: false,
            power_losses: false,
            pauses: false,
            partitions: false,
            bad_network: false,
            closed_connections: false,
            slow_disks: false,
            failing_disks: false,
            clock_drift_ppm: 0,
            bit_rot: false,
            old_copies: false,
            wiped_disks: false,
            membership: false,
            transfers: false,
            restores: false,
            automatic_starts: false,
            foreign_nodes: false,
            slow_links: false,
        }
    }

    /// Returns all faults that the project claims to tolerate.
    #[must_use]
    pub fn all() -> Faults {
        Faults {
            kills: true,
            power_losses: true,
            pauses: true,
            partitions: true,
            bad_network: true,
            closed_connections: true,
            slow_disks: true,
            failing_disks: true,
            clock_drift_ppm: 1000,
            bit_rot: true,
            old_copies: true,
            wiped_disks: true,
            membership: true,
            transfers: true,
            restores: true,
            automatic_starts: true,
            foreign_nodes: true,
            slow_links: true,
        }
    }

    /// Parses a comma-separated list of kinds. It may contain the [names](Faults::names) of
    /// [`Faults::all`], `all` and `none`.
    ///
    /// # Errors
    /// The list contains an unknown name.
    pub fn parse(list: &str) -> Result<Faults, FaultsError> {
        let mut faults = Faults::none();
        for name in list.split(',').map(str::trim) {
            match name {
                "all" => faults = Faults::all(),
                "none" => faults = Faults::none(),
                "kills" => faults.kills = true,
                "power-losses" => faults.power_losses = true,
                "pauses" => faults.pauses = true,
                "partitions" => faults.partitions = true,
                "bad-network" => faults.bad_network = true,
                "closed-connections" => faults.closed_connections = true,
                "slow-disks" => faults.slow_disks = true,
                "failing-disks" => faults.failing_disks = true,
                "wiped-disks" => faults.wiped_disks = true,
                "membership" => faults.membership = true,
                "transfers" => faults.transfers = true,
                "bit-rot" => faults.bit_rot = true,
                "old-copies" => faults.old_copies = true,
                "restores" => faults.restores = true,
                "automatic-starts" => faults.automatic_starts = true,
                "foreign-nodes" => faults.foreign_nodes = true,
                "slow-links" => faults.slow_links = true,
                "clock-drift" => faults.clock_drift_ppm = Faults::all().clock_drift_ppm,
                unknown => return Err(FaultsError::Unknown { name: unknown.to_owned() }),
            }
        }
        Ok(faults)
    }

    /// Returns the names of the chosen kinds, in the form that [`Faults::parse`] accepts.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        let on = [
            self.kills,
            self.power_losses,
            self.pauses,
            self.partitions,
            self.bad_network,
            self.closed_connections,
            self.slow_disks,
            self.failing_disks,
            self.clock_drift_ppm > 0,
            self.wiped_disks,
            self.membership,
            self.transfers,
        ];
        let names: Vec<&str> = KINDS
            .into_iter()
            .zip(on)
            .chain([
                ("bit-rot", self.bit_rot),
                ("old-copies", self.old_copies),
                ("restores", self.restores),
                ("automatic-starts", self.automatic_starts),
                ("foreign-nodes", self.foreign_nodes),
                ("slow-links", self.slow_links),
            ])
            .filter(|(_, on)| *on)
            .map(|(name, _)| name)
            .collect();
        if names.is_empty() { vec!["none"] } else { names }
    }

    /// Checks that the project claims to tolerate these faults. It does not tolerate
    /// clocks that drift by more than [`CLOCK_DRIFT_PPM_MAX`].
    ///
    /// # Errors
    /// The project does not claim to tolerate one of the faults.
    pub fn check(&self) -> Result<(), FaultsError> {
        if self.clock_drift_ppm > CLOCK_DRIFT_PPM_MAX {
            return Err(FaultsError::ClockDrift { ppm: self.clock_drift_ppm });
        }
        Ok(())
    }
}

/// The node that a fault hits.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// This node.
    Node(NodeId),
    /// The node that leads when the fault begins, or this node if there is no leader.
    LeaderOr(NodeId),
}

/// The point at which a node crashes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    /// When the fault begins.
    Now,
    /// The node crashes after this many further steps. A step is one poll of a task of the node, or
    /// one piece of its blocking work.
    AfterSteps(u32),
    /// The node crashes in the middle of a change to its disk, after this many further changes.
    WithinWrites(u32),
}

/// A fault, with its parameters.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// A node crashes, and is started again when the fault ends.
    Crash {
        /// The node that crashes.
        node: Target,
        /// Whether the process is killed or the machine loses power.
        crash: Crash,
        /// The point at which the node crashes.
        moment: Moment,
    },
    /// All nodes crash, and are started again when the fault ends.
    CrashAll {
        /// Whether the processes are killed or the machines lose power.
        crash: Crash,
        /// The point at which each node crashes.
        moment: Moment,
    },
    /// All nodes are shut down and started again, one after the other.
    RollingRestart,
    /// A node is paused.
    Pause {
        /// The node that is paused.
        node: Target,
    },
    /// The nodes are split into two groups that cannot reach each other.
    Split {
        /// The nodes of one group.
        group: Vec<NodeId>,
        /// The clients that cannot reach this group.
        clients: Vec<u64>,
    },
    /// One node and all other nodes cannot reach each other.
    Isolate {
        /// The isolated node.
        node: Target,
    },
    /// Packets from one node to another are lost. Packets in the other direction arrive.
    OneWay {
        /// The node whose packets are lost.
        from: Target,
        /// The node to which these packets are sent.
        to: NodeId,
    },
    /// Two groups of nodes can only reach each other through one node.
    Bridge {
        /// The node that reaches both groups.
        node: NodeId,
        /// The nodes of one group. `node` belongs to neither group.
        group: Vec<NodeId>,
    },
    /// The link between two nodes fails and recovers repeatedly.
    Flap {
        /// One end of the link.
        one: Target,
        /// The other end of the link.
        other: NodeId,
        /// How long the link stays cut each time. It then works for equally long before it is cut
        /// again.
        each: Duration,
    },
    /// The connection between two nodes is closed.
    Close {
        /// One end of the connection.
        one: Target,
        /// The other end of the connection.
        other: NodeId,
    },
    /// The network loses, delays or reorders packets.
    Network {
        /// The conditions of all links.
        conditions: Box<Conditions>,
    },
    /// A disk is slow.
    SlowDisk {
        /// The node with the disk.
        node: Target,
        /// How many times slower than normal the disk is.
        factor: u32,
    },
    /// The operations on a disk do not complete until the fault ends.
    StuckDisk {
        /// The node with the disk.
        node: Target,
    },
    /// The next disk operation of one kind fails.
    FailingDisk {
        /// The node with the disk.
        node: Target,
        /// The kind of operation that fails.
        operation: Operation,
    },
    /// A disk is full.
    FullDisk {
        /// The node with the disk.
        node: Target,
    },
    /// A node loses its disk and starts with a new, empty data directory. The operator then gives
    /// the node its earlier role again.
    WipedDisk {
        /// The node that loses its disk.
        node: Target,
    },
    /// The leader is asked to change the members.
    Membership {
        /// The kind of change.
        change: Change,
        /// Random bits that select the nodes to add, remove or change.
        pick: u64,
        /// An additional event at the same time as the change.
        beside: Beside,
    },
    /// The leader is asked to transfer its leadership.
    Transfer {
        /// The new leader. `None`: the leader chooses the voter with the most complete log.
        to: Option<NodeId>,
    },
}

/// A kind of membership change.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds a node as a learner.
    AddLearner,
    /// Adds a node as a voter. It is a learner first.
    AddVoter,
    /// Removes a voter.
    RemoveVoter,
    /// Removes a learner.
    RemoveLearner,
    /// Turns a voter into a learner.
    Demote,
    /// Turns a learner into a voter.
    Promote,
    /// Replaces a voter with another node, in one change.
    Replace,
    /// Changes the address of a member.
    Move,
    /// Changes any number of members at once.
    Any,
}

/// An additional event at the same time as a membership change.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Beside {
    /// Nothing else happens.
    Nothing,
    /// A second change is requested at the same moment.
    AnotherOne,
    /// The leader is killed this long after the change was requested.
    Kill(Duration),
}

/// A fault of a plan, with its times.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Planned {
    /// The fault's number among all faults that the seed draws. The option `--keep` selects faults
    /// by these numbers.
    pub(crate) number: usize,
    /// The time from the start of the run to the start of the fault.
    pub(crate) at: Duration,
    /// How long the fault lasts.
    pub(crate) lasts: Duration,
    /// The fault.
    pub(crate) fault: Fault,
}

impl Fault {
    /// Returns the name of the fault's kind, as used in the counts.
    #[must_use]
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Fault::Crash { crash: Crash::Killed, .. } => "kill",
            Fault::Crash { crash: Crash::PowerLost, .. } => "power loss",
            Fault::CrashAll { crash: Crash::Killed, .. } => "kill of all",
            Fault::CrashAll { crash: Crash::PowerLost, .. } => "power loss of all",
            Fault::RollingRestart => "rolling restart",
            Fault::Pause { .. } => "pause",
            Fault::Split { .. } => "split",
            Fault::Isolate { .. } => "isolated node",
            Fault::OneWay { .. } => "one-way link",
            Fault::Bridge { .. } => "bridge",
            Fault::Flap { .. } => "flapping link",
            Fault::Close { .. } => "closed connection",
            Fault::Network { .. } => "bad network",
            Fault::SlowDisk { .. } => "slow disk",
            Fault::StuckDisk { .. } => "stuck disk",
            Fault::FailingDisk { .. } => "failing disk",
            Fault::FullDisk { .. } => "full disk",
            Fault::WipedDisk { .. } => "wiped disk",
            Fault::Membership { .. } => "membership change",
            Fault::Transfer { .. } => "transfer",
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Node(id) => write!(f, "node {id}"),
            Target::LeaderOr(id) => write!(f, "the leader, or else node {id}"),
        }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Moment::Now => Ok(()),
            Moment::AfterSteps(steps) => write!(f, ", after {steps} steps"),
            Moment::WithinWrites(changes) => write!(f, ", after {changes} changes to the disk"),
        }
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Planned { number, at, lasts, fault } = self;
        let at = at.as_secs_f64();
        let lasts = lasts.as_secs_f64();
        write!(f, "fault {number} at {at:.3} s for {lasts:.3} s: {}: ", fault.kind())?;
        fault.fmt(f)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Crash { node, moment, .. } => write!(f, "{node}{moment}"),
            Fault::CrashAll { moment, .. } => write!(f, "all{moment}"),
            Fault::RollingRestart => f.write_str("one after the other"),
            Fault::Pause { node } | Fault::Isolate { node } => write!(f, "{node}"),
            Fault::Split { group, clients } => {
                write!(f, "{} from the others", list(group))?;
                if clients.is_empty() { Ok(()) } else { write!(f, " and clients {clients:?}") }
            }
            Fault::OneWay { from, to } => write!(f, "nothing from {from} to node {to}"),
            Fault::Bridge { node, group } => {
                write!(f, "{} from the others, but for node {node}", list(group))
            }
            Fault::Flap { one, other, each } => {
                write!(f, "between {one} and node {other}, each {each:?}")
            }
            Fault::Close { one, other } => write!(f, "between {one} and node {other}"),
            Fault::Network { conditions } => write!(f, "{conditions:?}"),
            Fault::SlowDisk { node, factor } => write!(f, "{node}, {factor} times slower"),
            Fault::StuckDisk { node } | Fault::FullDisk { node } | Fault::WipedDisk { node } => {
                write!(f, "{node}")
            }
            Fault::Membership { change, pick, beside } => {
                let what = match change {
                    Change::AddLearner => "a learner joins",
                    Change::AddVoter => "a voter joins",
                    Change::RemoveVoter => "a voter leaves",
                    Change::RemoveLearner => "a learner leaves",
                    Change::Demote => "a voter becomes a learner",
                    Change::Promote => "a learner becomes a voter",
                    Change::Replace => "a voter is replaced",
                    Change::Move => "a member moves",
                    Change::Any => "any members",
                };
                write!(f, "{what} ({:x})", pick & 0xffff)?;
                match beside {
                    Beside::Nothing => Ok(()),
                    Beside::AnotherOne => f.write_str(", asked for twice at once"),
                    Beside::Kill(after) => write!(f, ", and the leader is killed after {after:?}"),
                }
            }
            Fault::Transfer { to: Some(to) } => write!(f, "to node {to}"),
            Fault::Transfer { to: None } => f.write_str("to whoever is best prepared"),
            Fault::FailingDisk { node, operation } => write!(f, "{node}, {operation:?} fails"),
        }
    }
}

fn list(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    format!("nodes {}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_parse_rejects_unknown_kind_by_name() {
        let faults = Faults::parse("kills, partitions").unwrap();
        assert!(faults.kills && faults.partitions && !faults.pauses);
        assert_eq!(Faults::parse("all"), Ok(Faults::all()));
        assert_eq!(Faults::parse(&Faults::all().names().join(",")), Ok(Faults::all()));
        for kind in KINDS {
            assert_ne!(Faults::parse(kind), Ok(Faults::none()));
        }
        let error = Faults::parse("kills,meteor").unwrap_err();
        assert!(error.to_string().contains("\"meteor\"") && error.to_string().contains("pauses"));
    }

    #[test]
    fn faults_check_rejects_intolerable_faults() {
        assert_eq!(Faults::all().check(), Ok(()));
        let drift = Faults { clock_drift_ppm: 500_000, ..Faults::none() };
        assert_eq!(drift.check(), Err(FaultsError::ClockDrift { ppm: 500_000 }));
    }
}
