//! Judges the health of a cluster of single nodes. The live page, the route `/v1/status` and the operator's
//! commands all show the result of [`Evidence::findings`], so that they agree.
//!
//! The judgement reads no clock and does no I/O. A member that is missing from the answers was not asked, or
//! has not answered yet. It does not count as failed.
//!
//! | file | content |
//! |---|---|
//! | `node` | the findings about one node |
//! | `cluster` | majorities, leaders, and nodes that do not belong together |
//! | `links` | tests which members reach each other; the only file with I/O |
//! | `freshest` | chooses the status whose configuration counts |

mod cluster;
mod freshest;
pub mod links;
mod node;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::SystemTime;

use raft_rsm::{ClientError, ClusterId, Identity, Impairment, NodeId, Role, Status, Trouble};
use serde_json::{Value, json};

pub use self::freshest::freshest;
use self::links::Link;
pub(crate) use self::node::of_tls;

/// The status of each node that was asked, or the error if the node gave none.
pub type Answers = BTreeMap<NodeId, Result<Status, ClientError>>;

/// The severity of a finding. The greatest value is the worst.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The cluster needs attention, but tolerates as many failures as ever.
    Warning,
    /// It is not safe to stop a node.
    Unsafe,
    /// No command can succeed.
    Outage,
}

impl Severity {
    /// Returns the name in JSON.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Unsafe => "unsafe",
            Severity::Outage => "outage",
        }
    }
}

macro_rules! kinds {
    ($($kind:ident = $code:literal, $severity:ident;)*) => {
        /// The kind of a finding. `docs/findings.md` explains each code.
        #[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $(#[doc = $code] $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &'static [Kind] = &[$(Kind::$kind,)*];

            /// Returns the name in JSON. Scripts rely on it, so it must never change.
            #[must_use]
            pub fn code(self) -> &'static str {
                match self {
                    $(Kind::$kind => $code,)*
                }
            }

            /// Returns the usual severity. A finding about a node without a vote is only a warning.
            fn severity(self) -> Severity {
                match self {
                    $(Kind::$kind => Severity::$severity,)*
                }
            }
        }
    };
}

// Findings of one severity appear in this order.
kinds! {
    Stopped = "stopped", Unsafe;
    NoMajority = "no-majority", Outage;
    NoLeader = "no-leader", Outage;
    NoRoom = "no-room", Outage;
    Outvoted = "outvoted", Unsafe;
    LastSpareVoter = "last-spare-voter", Unsafe;
    JointConfiguration = "joint-configuration", Unsafe;
    MixedClusters = "mixed-clusters", Unsafe;
    TwoFoundings = "two-foundings", Unsafe;
    SeveralLeaders = "several-leaders", Unsafe;
    SeveralWitnesses = "several-witnesses", Unsafe;
    Unreachable = "unreachable", Unsafe;
    TlsRefusal = "tls-refusal", Unsafe;
    Busy = "busy", Unsafe;
    NoData = "no-data", Unsafe;
    OtherIncarnation = "other-incarnation", Unsafe;
    NotVoterYet = "not-voter-yet", Unsafe;
    Waiting = "waiting", Unsafe;
    CutLink = "cut-link", Unsafe;
    Silent = "silent", Unsafe;
    KnowsNoLeader = "knows-no-leader", Unsafe;
    Repairing = "repairing", Unsafe;
    DiskFull = "disk-full", Unsafe;
    MachineHangs = "machine-hangs", Unsafe;
    Restoring = "restoring", Unsafe;
    RefusesClients = "refuses-clients", Unsafe;
    Lagging = "lagging", Unsafe;
    Stalled = "stalled", Unsafe;
    CatchingUp = "catching-up", Unsafe;
    Behind = "behind", Unsafe;
    CertificateExpired = "certificate-expired", Unsafe;
    TlsFilesRefused = "tls-files-refused", Unsafe;
    ForeignNode = "foreign-node", Warning;
    WrongId = "wrong-id", Warning;
    Removed = "removed", Warning;
    NotAdded = "not-added", Warning;
    Diverged = "diverged", Warning;
    NotCompared = "not-compared", Warning;
    Forgetful = "forgetful", Warning;
    MigrationFails = "migration-fails", Warning;
    TriesMigration = "tries-migration", Unsafe;
    UpgradeWaits = "upgrade-waits", Warning;
    RefusesSnapshots = "refuses-snapshots", Warning;
    SnapshotTooLong = "snapshot-too-long", Warning;
    Overloaded = "overloaded", Warning;
    RefusesWork = "refuses-work", Warning;
    TableNearlyFull = "table-nearly-full", Warning;
    CertificateExpires = "certificate-expires", Warning;
    AcceptsPlain = "accepts-plain", Warning;
}

/// One problem of a cluster. The `Display` text is one line with the problem and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of the problem.
    pub kind: Kind,
    /// The severity of the problem.
    pub severity: Severity,
    /// The nodes that have the problem, followed by the node that reports it, if that is another one. The list
    /// is empty if the finding concerns the whole cluster.
    pub nodes: Vec<NodeId>,
    /// The problem, as a text for people.
    pub problem: String,
    /// The steps by which the operator can solve the problem.
    pub remedy: &'static str,
}

impl Finding {
    pub(crate) fn new(
        kind: Kind,
        nodes: Vec<NodeId>,
        problem: &str,
        remedy: &'static str,
    ) -> Finding {
        // The problem may quote a text of another node.
        let problem = problem.replace(char::is_control, " ");
        Finding { kind, severity: kind.severity(), nodes, problem, remedy }
    }

    /// Returns the finding as an item of the JSON field `findings`.
    #[must_use]
    pub fn json(&self) -> Value {
        json!({
            "kind": self.kind.code(),
            "severity": self.severity.code(),
            "nodes": Value::from_iter(self.nodes.iter().map(|id| id.0)),
            "problem": self.problem,
            "remedy": self.remedy,
        })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.remedy)
    }
}

/// All that is known about a cluster at one moment.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct Evidence<'e> {
    /// The answers of the nodes.
    pub answers: &'e Answers,
    /// The present date, against which certificates are checked.
    pub date: SystemTime,
    /// The node that has asked the others, or `None` for an operator's command.
    pub viewer: Option<NodeId>,
    /// An earlier status of one node. By now, each member should have applied its commit index.
    pub earlier: Option<&'e Status>,
    /// The cluster that a client would choose from the operator's list of addresses.
    pub cluster: Option<ClusterId>,
    /// The listed id, the address and the real identity of each node that answers at a listed address.
    pub found: &'e [(NodeId, String, Identity)],
    /// The errors of the listed addresses that do not answer, and belong to no known node.
    pub unknown: &'e [ClientError],
    /// The links that have failed their test.
    pub cut: &'e [Link],
}

impl<'e> Evidence<'e> {
    /// Returns the evidence that consists only of these answers.
    #[must_use]
    pub fn new(answers: &'e Answers, date: SystemTime) -> Evidence<'e> {
        Evidence {
            answers,
            date,
            viewer: None,
            earlier: None,
            cluster: None,
            found: &[],
            unknown: &[],
            cut: &[],
        }
    }

    /// Returns the problems of the cluster, the worst first. A healthy cluster has none, whatever its size.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let judge = Judge { evidence: *self, freshest: freshest(self.answers) };
        let members = judge.freshest.iter().flat_map(|it| it.configuration.members());
        let ids: BTreeSet<_> =
            members.map(|it| it.id).chain(self.answers.keys().copied()).collect();
        let mut findings = cluster::findings(&judge);
        findings.extend(ids.into_iter().flat_map(|id| node::findings(&judge, id)));
        findings.extend(links::findings(&judge));
        findings.sort_by_key(|it| (Reverse(it.severity), it.kind));
        findings
    }
}

/// Returns why a node gave no status. The full text of `Unavailable` says that no node could carry out the
/// operation, which is misleading in a line about one node. So only the inner reason is returned.
#[must_use]
pub fn reason(error: &ClientError) -> String {
    if let ClientError::Unavailable { reason, .. } = error {
        return reason.clone();
    }
    error.to_string()
}

/// The evidence, and the conclusions that several findings share.
struct Judge<'e> {
    evidence: Evidence<'e>,
    freshest: Option<&'e Status>,
}

impl<'e> Judge<'e> {
    fn statuses(&self) -> impl Iterator<Item = &'e Status> + use<'e> {
        self.evidence.answers.values().flatten()
    }

    fn status(&self, id: NodeId) -> Option<&'e Status> {
        self.evidence.answers.get(&id)?.as_ref().ok()
    }

    /// Returns the status of the leader of the newest term, if that leader has answered.
    fn leader(&self) -> Option<&'e Status> {
        self.freshest.filter(|it| it.role == Role::Leader)
    }

    fn witnesses(&self) -> Vec<NodeId> {
        self.freshest.map_or_default(Status::witnesses)
    }

    /// Returns the remedy for the full disk of one of these nodes.
    fn remedy_for_disks(&self, nodes: &[NodeId]) -> &'static str {
        match self.witnesses().iter().any(|id| nodes.contains(id)) {
            true => {
                "start each full node that is down, because the witness keeps its log until then; otherwise \
                     free some space, or enlarge the disk"
            }
            false => "free some space",
        }
    }

    /// A leader that gives no status may still serve. So the word of its followers counts too.
    fn has_leader(&self) -> bool {
        let is_newest = |it: &&Status| self.freshest.is_some_and(|newest| newest.term == it.term);
        let mut named = self.statuses().filter(is_newest).filter_map(|it| it.leader);
        self.leader().is_some() || named.any(|leader| self.status(leader).is_none())
    }

    /// Whether the nodes belong to several clusters, of which none was chosen. Their statuses cannot be
    /// compared then.
    fn is_mixed(&self) -> bool {
        let Evidence { cluster, found, .. } = self.evidence;
        let clusters: BTreeSet<_> = found.iter().map(|(.., it)| it.cluster).collect();
        cluster.is_none() && clusters.len() > 1
    }

    /// Returns a node which reports that `id` is outvoted. A removed node does not count, because it never learns
    /// of a return.
    fn outvoted_reporter(&self, id: NodeId) -> Option<NodeId> {
        let is_member = |id| self.freshest.is_none_or(|it| it.configuration.contains(id));
        let members = self.statuses().filter(|it| is_member(it.id));
        let mut reporters = self.status(id).into_iter().chain(members);
        reporters.find(|it| it.outvoted.contains(&id)).map(|it| it.id)
    }

    /// Returns each impairment of the node once, whether the node itself or its leader reports it.
    fn impairments(&self, id: NodeId) -> Vec<Impairment> {
        let own = self.status(id).into_iter().flat_map(Status::troubles).filter_map(impairment_of);
        let listed = self.leader().into_iter().flat_map(|it| &it.impaired);
        let listed = listed.filter(|(member, _)| *member == id).map(|(_, impairment)| *impairment);
        let mut all = Vec::new();
        for impairment in own.chain(listed) {
            if !all.contains(&impairment) {
                all.push(impairment);
            }
        }
        all
    }
}

/// Returns the name under which a leader reports this trouble of a follower.
fn impairment_of(trouble: Trouble) -> Option<Impairment> {
    let names = [
        (Trouble::CannotStore, Impairment::DiskFull),
        (Trouble::DiskFull, Impairment::DiskFull),
        (Trouble::MachineHangs, Impairment::MachineHangs),
        (Trouble::Restoring, Impairment::Restoring),
        (Trouble::RefusesClients, Impairment::RefusesClients),
        (Trouble::Lagging, Impairment::Lagging),
    ];
    names.into_iter().find_map(|(it, impairment)| (it == trouble).then_some(impairment))
}

#[cfg(test)]
mod tests;
