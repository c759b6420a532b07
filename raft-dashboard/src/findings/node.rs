//! The findings about one node, from its own answer and from what the other nodes say about it.

use std::time::{SystemTime, UNIX_EPOCH};

use raft_rsm::{
    Cause, ClientError, Divergence, Impairment, NodeId, Overload, Status, TlsStatus, Trouble,
};

use super::{Finding, Judge, Kind, Severity, reason};
use crate::labels::{catch_up_of, refused};

const IF_DIVERGED: &str = "if you are upgrading, start the previous program on each node that has the new one; if \
    the responses depend on a clock, start all nodes with --divergence-check-entries 0; \
    otherwise see docs/troubleshooting.md";

const IF_OUTVOTED: &str = "if you are upgrading, start the previous program on each node that has the new one; if \
    the responses depend on a clock, start all nodes with --divergence-check-entries 0; \
    only if neither helps, move its data directory away and keep it, and let it join with an empty disk; see \
    docs/upgrade-checks.md";

/// A certificate gets a warning if it expires within this many hours.
const EXPIRY_WARNING_HOURS: u64 = 14 * 24;

/// The kind of a finding, its problem and its remedy. The problem lacks its subject, which is the node.
type Description = (Kind, String, &'static str);

pub(super) fn findings(judge: &Judge<'_>, id: NodeId) -> Vec<Finding> {
    let mut node = Node { judge, id, findings: Vec::new() };
    match judge.evidence.answers.get(&id) {
        Some(Err(error)) => node.describe(of_error(error)),
        Some(Ok(status)) if !status.running => node.stopped(),
        Some(Ok(status)) => {
            if node.takes_part(status) {
                node.contact(Some(status));
            }
            node.ability();
            node.state(status);
            node.since_earlier(status);
        }
        None => {
            node.contact(None);
            node.ability();
        }
    }
    node.reports_of_others();
    node.findings
}

struct Node<'n, 'e> {
    judge: &'n Judge<'e>,
    id: NodeId,
    findings: Vec<Finding>,
}

impl Node<'_, '_> {
    fn add(&mut self, kind: Kind, reporter: NodeId, problem: &str, remedy: &'static str) {
        let mut nodes = vec![self.id, reporter];
        nodes.dedup();
        let mut finding = Finding::new(kind, nodes, problem, remedy);
        if self.judge.freshest.is_some_and(|it| !it.configuration.is_voter(self.id)) {
            finding.severity = Severity::Warning;
        }
        self.findings.push(finding);
    }

    /// Adds a finding whose problem begins with the name of this node.
    fn say(&mut self, kind: Kind, text: &str, remedy: &'static str) {
        self.add(kind, self.id, &format!("node {} {text}", self.id), remedy);
    }

    fn describe(&mut self, (kind, text, remedy): Description) {
        self.say(kind, &text, remedy);
    }

    fn stopped(&mut self) {
        let remedy = "its log says why";
        if self.judge.evidence.viewer != Some(self.id) {
            return self.say(Kind::Stopped, "is stopping", remedy);
        }
        let finding = Finding::new(Kind::Stopped, vec![self.id], "this node has stopped", remedy);
        self.findings.push(Finding { severity: Severity::Outage, ..finding });
    }

    /// Returns whether the node tries to follow a leader as a member. If it is no member, adds the reason.
    fn takes_part(&mut self, status: &Status) -> bool {
        let Some(freshest) = self.judge.freshest.filter(|_| !self.judge.is_mixed()) else {
            return false;
        };
        let members = &freshest.configuration;
        let Some(member) = members.member(self.id) else {
            if status.is_removed() {
                self.say(Kind::Removed, "was removed from the members", "stop it, or add it again");
            } else if status.waits_for.is_none() && status.configuration.voters().is_empty() {
                self.say(
                    Kind::NotAdded,
                    "is waiting to be added to a cluster",
                    "add it, or stop it",
                );
            }
            return false;
        };
        let own = status.incarnation;
        if let Some(named) = member.incarnation.filter(|named| *named != own) {
            let text = format!(
                "has incarnation {own}, but the member is incarnation {named}: the node has another data directory"
            );
            self.say(Kind::OtherIncarnation, &text, "it does not count until it is added again");
            return false;
        }
        if members.is_voter(self.id) && !members.is_voter_as(self.id, own) {
            let text = "has a new data directory, and is not a voter again yet";
            let remedy = "stop no other voter; if the node does not catch up, its log says why";
            self.say(Kind::NotVoterYet, text, remedy);
        }
        status.waits_for.is_none()
    }

    /// A node can answer the operator, and still be cut off from its leader. Suppose that a link drops large
    /// packets: a request for the status passes, but the connection that carries entries hangs.
    fn contact(&mut self, status: Option<&Status>) {
        let id = self.id;
        let remedy =
            "check its process and its network, also for a wrong MTU that drops large packets";
        if let Some(leader) = self.judge.leader().filter(|it| it.silent.contains(&id)) {
            let problem = format!(
                "node {id} is silent: the leader, node {}, does not hear from it",
                leader.id
            );
            self.add(Kind::Silent, leader.id, &problem, remedy);
        }
        if status.is_some_and(|it| it.leader.is_none()) && self.judge.has_leader() {
            self.say(Kind::KnowsNoLeader, "knows no leader, although other nodes do", remedy);
        }
    }

    /// Adds the reasons why the node cannot serve clients.
    fn ability(&mut self) {
        let id = self.id;
        for impairment in self.judge.impairments(id) {
            let (kind, remedy) = match impairment {
                Impairment::DiskFull => {
                    let problem = format!("the disk of node {id} is full");
                    self.add(Kind::DiskFull, id, &problem, self.judge.remedy_for_disks(&[id]));
                    continue;
                }
                Impairment::MachineHangs => (
                    Kind::MachineHangs,
                    "wait if you expect such a long command, or else see its log, and restart the process",
                ),
                // An outvoted node reports this impairment too, but waiting does not help it.
                Impairment::Restoring if self.judge.outvoted_reporter(id).is_some() => continue,
                Impairment::Restoring if self.judge.status(id).is_some_and(tries_migration) => {
                    continue;
                }
                Impairment::Restoring => (Kind::Restoring, "wait until it has finished"),
                Impairment::RefusesClients => {
                    (Kind::RefusesClients, "set its clock, or renew the certificate")
                }
                Impairment::Lagging | _ => (Kind::Lagging, "if this lasts, check its load"),
            };
            self.say(kind, &impairment.to_string(), remedy);
        }
        if catch_up_of(id, self.judge.statuses()).is_some_and(|it| it.stalled.is_none()) {
            self.say(Kind::CatchingUp, "is catching up", "wait until it has the whole log");
        }
    }

    /// Adds the finding for a trouble that needs no comparison with the other nodes.
    fn trouble(&mut self, trouble: Trouble, status: &Status) {
        let text = trouble.to_string();
        match trouble {
            Trouble::Waits if let Some(reason) = &status.waits_for => {
                self.say(Kind::Waiting, &format!("waits for {reason}"), "see docs/starting.md");
            }
            Trouble::Repairing => self.say(Kind::Repairing, &text, "keep the other voters running"),
            Trouble::Diverged if let Some(divergence) = status.diverged => {
                self.diverged(divergence, status);
            }
            Trouble::RefusesSnapshots if let Some(refusal) = &status.snapshot_refusal => {
                let remedy = "mend the type before the disk is full";
                self.say(Kind::RefusesSnapshots, &format!("{text}: {refusal}"), remedy);
            }
            Trouble::MigrationFails if let Some(failure) = trial_failure(status) => {
                let remedy = "roll out a corrected program, or mend the data and restart that node";
                self.say(Kind::MigrationFails, &format!("{text}: {failure}"), remedy);
            }
            Trouble::Overloaded if let Some(overload) = &status.overload => {
                self.describe(of_overload(overload));
            }
            Trouble::SnapshotTooLong => {
                self.say(Kind::SnapshotTooLong, &text, "raise its option snapshot_bytes_max");
            }
            // The other methods judge these together with the reports of the other nodes.
            Trouble::Stopped
            | Trouble::Removed
            | Trouble::NoLeader
            | Trouble::Outvoted
            | Trouble::CannotStore
            | Trouble::DiskFull
            | Trouble::MachineHangs
            | Trouble::Restoring
            | Trouble::RefusesClients
            | Trouble::Lagging
            | _ => {}
        }
    }

    fn diverged(&mut self, Divergence { peer, index, .. }: Divergence, status: &Status) {
        let problem = format!(
            "node {} and node {peer} have different responses or states at index {index}",
            self.id
        );
        self.add(Kind::Diverged, peer, &problem, IF_DIVERGED);
        // Beside a witness, no majority can tell which node is wrong. So this finding must halt a rollout.
        if let Some(finding) = self.findings.last_mut().filter(|_| !status.witnesses().is_empty()) {
            finding.severity = Severity::Unsafe;
        }
    }

    fn state(&mut self, status: &Status) {
        for trouble in status.troubles() {
            self.trouble(trouble, status);
        }
        if let Some(trial) = status.migration_trial.as_ref().filter(|it| it.failure.is_none()) {
            let text =
                format!("tries the migration to version {}, so requests wait", trial.version);
            self.say(Kind::TriesMigration, &text, "wait, or start that node with its old program");
        }
        for description in of_tls(status.tls.as_ref(), self.judge.evidence.date) {
            self.describe(description);
        }
    }

    fn since_earlier(&mut self, status: &Status) {
        let Some(earlier) = self.judge.evidence.earlier else { return };
        let is_member = self.judge.freshest.is_some_and(|it| it.configuration.contains(self.id));
        if is_member && status.applied < earlier.commit {
            let text = "is behind: it has not applied entries that were committed seconds ago";
            self.say(Kind::Behind, text, "if it does not catch up, check its disk and its load");
        }
        if earlier.id != self.id {
            return;
        }
        for ((counter, now), (_, before)) in refused(status).into_iter().zip(refused(earlier)) {
            if now > before {
                let text = format!("is refusing work: its counter \"{counter}\" grows");
                self.say(Kind::RefusesWork, &text, "see docs/metrics.md");
            }
        }
    }

    /// Adds the reports that matter even if this node gives no status.
    fn reports_of_others(&mut self) {
        let id = self.id;
        if let Some(reporter) = self.judge.outvoted_reporter(id) {
            let problem = format!(
                "node {id} is outvoted, and answers nothing: its responses or its state differ from those of the majority"
            );
            self.add(Kind::Outvoted, reporter, &problem, IF_OUTVOTED);
        }
        for status in self.judge.statuses() {
            let reporter = status.id;
            let catch_ups = status.catching_up.iter().filter(|it| it.id == id);
            for cause in catch_ups.filter_map(|it| it.stalled.as_ref()) {
                let problem = format!("node {id} does not catch up: {cause}");
                self.add(Kind::Stalled, reporter, &problem, "see docs/operations.md");
            }
            if status.forgetful.contains(&id) {
                let problem = format!(
                    "node {reporter} has noticed that node {id} forgot acknowledged entries"
                );
                let remedy = "do not start nodes from old copies of their disks";
                self.add(Kind::Forgetful, reporter, &problem, remedy);
            }
            let has_own_finding = self.judge.status(id).and_then(trial_failure).is_some();
            if status.version_waits_for.contains(&id) && !has_own_finding {
                let version = match status.version < status.version_known {
                    true => status.version_known.to_string(),
                    false => format!("{} of the library", status.library_version_known),
                };
                let problem = format!(
                    "node {reporter} cannot put version {version} in force without node {id}"
                );
                let remedy = "run the same new program on both, without a version_max";
                self.add(Kind::UpgradeWaits, reporter, &problem, remedy);
            }
        }
    }
}

fn trial_failure(status: &Status) -> Option<&str> {
    status.migration_trial.as_ref()?.failure.as_deref()
}

fn tries_migration(status: &Status) -> bool {
    status.migration_trial.as_ref().is_some_and(|trial| trial.failure.is_none())
}

fn of_overload(overload: &Overload) -> Description {
    let times = [("commands", overload.command_time), ("queries", overload.query_time)];
    let rates = times.into_iter().filter_map(|(calls, time)| {
        let time = time?;
        Some(format!("{:.1} {calls} a second ({time:.1?} each)", time.as_secs_f64().recip()))
    });
    let rates = Vec::from_iter(rates).join(" or ");
    let text = format!(
        "is overloaded: its state machine completes {rates}, and the node refuses the rest"
    );
    (
        Kind::Overloaded,
        text,
        "send fewer requests, or make them cheaper; see docs/troubleshooting.md",
    )
}

/// Describes a node that gave no status.
pub(super) fn of_error(error: &ClientError) -> Description {
    let reason = reason(error);
    let (kind, text, remedy) = if error.is_tls_refusal() {
        (Kind::TlsRefusal, "has no TLS connection", "check its process and the certificates")
    } else if error.is_busy() {
        (Kind::Busy, "has no free connection for clients", "reduce its load, or raise its limits")
    } else if matches!(error.cause(), Cause::NoData | Cause::OtherProgram) {
        (Kind::NoData, "runs without data", "see docs/starting.md")
    } else {
        (Kind::Unreachable, "does not answer", "check its process, its log and the network")
    };
    (kind, format!("{text} ({reason})"), remedy)
}

/// Describes the problems of the TLS of a node or a host.
pub(crate) fn of_tls(tls: Option<&TlsStatus>, date: SystemTime) -> Vec<Description> {
    let mut all = Vec::new();
    let Some(tls) = tls else { return all };
    if tls.accepts_plain {
        let text =
            format!("accepts connections without TLS, and has {} now", tls.plain_connections);
        all.push((Kind::AcceptsPlain, text, "require TLS once all clients have certificates"));
    }
    if let Some(error) = &tls.reload_error {
        let text = format!("cannot use its changed TLS files: {error}");
        all.push((Kind::TlsFilesRefused, text, "correct them before it restarts"));
    }
    // A transport of the user may leave the time at 0.
    if tls.expires_at_seconds == 0 {
        return all;
    }
    let now = date.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let hours = tls.expires_at_seconds.saturating_sub(now) / 3600;
    if tls.expires_at_seconds < now {
        all.push((Kind::CertificateExpired, "has an expired certificate".to_owned(), "renew it"));
    } else if hours < EXPIRY_WARNING_HOURS {
        let text = format!("has a certificate that expires in {hours} h");
        all.push((Kind::CertificateExpires, text, "renew it"));
    }
    all
}
