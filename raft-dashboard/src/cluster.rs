//! Samples a cluster for the page `cluster.html`.
//!
//! | file | content |
//! |---|---|
//! | `peers` | asks the other members for their status |
//! | `charts` | turns counters into rates and percentiles |

mod charts;
mod peers;

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::time::SystemTime;

use futures::future::select;
use raft_rsm::{Client, Configuration, NodeId, Raft, StateMachine, Status};
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior};

use self::charts::Reading;
use self::peers::Peers;
use crate::Page;
use crate::findings::{Answers, Evidence, Finding, Kind, Severity};
use crate::labels::{catch_up_of, refused, role};

/// The number of readings that are kept, which covers five seconds. The findings compare the
/// current reading with the oldest one.
const READINGS_MAX: usize = 10;

impl Page {
    /// Creates the page for the cluster that `raft` belongs to, and starts a task that samples `raft` until
    /// that node stops. While the page is open in a browser, `client` asks the other members for their
    /// status.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn of_cluster<M: StateMachine>(raft: &Raft<M>, client: Client<M>) -> Page {
        Page::of_any_cluster(raft.erased(), client.erased(), M::service_name())
    }

    pub(crate) fn of_any_cluster(
        raft: Raft<()>,
        client: Client<()>,
        service: Option<&'static str>,
    ) -> Page {
        let page = Page::new(include_str!("cluster.html"));
        tokio::spawn(sample(raft, Peers::new(client), page.clone(), service));
        page
    }
}

async fn sample(raft: Raft<()>, mut peers: Peers, page: Page, service: Option<&'static str>) {
    let mut ticks = tokio::time::interval(Page::SAMPLE_EACH);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.reset();
    let mut readings = VecDeque::from([Reading::of(&raft)]);
    let mut leader_since = Instant::now();
    let mut agreement = Agreement::default();
    while let Some(previous) = readings.back() {
        // The process ends soon after the node, so the last sample does not wait for a tick.
        select(pin!(ticks.tick()), pin!(raft.stopped())).await;
        let now = Reading::of(&raft);
        let own = &now.status;
        let leadership = |status: &Status| leader(status).map(|leader| (leader, status.term));
        if leadership(own) != leadership(&previous.status) {
            leader_since = now.at;
        }
        // Browsers that connect later get the last sample too.
        let state = if page.is_watched() || !own.running {
            peers.stay_in(raft.cluster_id());
            let answers = peers.ask(own).await;
            let cut = peers.cut_links(&answers);
            let mut evidence = Evidence::new(&answers, SystemTime::now());
            evidence.cut = &cut;
            evidence.earlier = (readings.len() == READINGS_MAX).then(|| &readings[0].status);
            let mut state = state_json(own, evidence, leader_since.elapsed().as_secs());
            state["has_untested_links"] = json!(peers.has_untested_links());
            state["service"] = json!(service);
            state["cluster"] = json!(raft.cluster_id().map(|id| id.to_string()));
            if agreement.has_just_ended(&answers) && own.running { Value::Null } else { state }
        } else {
            peers.forget();
            Value::Null
        };
        page.publish(&state, &now.values_since(previous), !own.running);
        if !own.running {
            return;
        }
        if readings.len() == READINGS_MAX {
            readings.pop_front();
        }
        readings.push_back(now);
    }
}

/// Whether all nodes named the same leader in the latest sample.
#[derive(Default)]
pub(crate) struct Agreement(bool);

impl Agreement {
    /// A transfer of the leadership looks like an outage for a few milliseconds. So the page leaves out the first sample in
    /// which the nodes disagree.
    pub(crate) fn has_just_ended(&mut self, answers: &Answers) -> bool {
        let named = BTreeSet::from_iter(answers.values().flatten().map(|it| (it.term, it.leader)));
        let agrees = matches!(Vec::from_iter(named)[..], [(_, Some(_))]);
        std::mem::replace(&mut self.0, agrees) && !agrees
    }
}

/// Returns the leader in `status`, or `None` if the node has stopped, since its information is then stale.
fn leader(status: &Status) -> Option<NodeId> {
    status.leader.filter(|_| status.running)
}

/// Returns the data of the page of the node `own`. Node ids are written as strings, because JavaScript's
/// numbers cannot hold 64 bits.
#[must_use]
pub fn state_json(own: &Status, mut evidence: Evidence<'_>, leader_seconds: u64) -> Value {
    evidence.viewer = Some(own.id);
    let answers = evidence.answers;
    let configuration = &own.configuration;
    let commit = answers.values().flatten().map(|status| status.commit.0).max().unwrap_or(0);
    let ids: BTreeSet<_> = configuration.members().iter().map(|it| it.id).chain([own.id]).collect();
    let witnesses = own.witnesses();
    let members = ids.into_iter().map(|id| {
        let answer = answers.get(&id);
        let status = answer.and_then(|answer| answer.as_ref().ok());
        let catch_up = catch_up_of(id, answers.values().flatten());
        let is_other_disk = status.is_some_and(|it| !configuration.is_voter_as(id, it.incarnation));
        json!({
            "id": id.to_string(),
            "address": configuration.member(id).map(|member| &*member.address),
            "membership": membership(configuration, id),
            "is_witness": witnesses.contains(&id) || status.is_some_and(Status::is_witness),
            "unreachable": answer.is_some_and(Result::is_err),
            "has_lost_vote": configuration.is_voter(id) && is_other_disk,
            "catch_up": catch_up.map(|it| json!({
                "entries_behind": it.entries_behind,
                "received_bytes": it.snapshot_received_bytes,
                "bytes": it.snapshot_bytes,
                "stalled": it.stalled.is_some(),
            })),
            "status": status.map(|status| status_json(status, commit)),
        })
    });
    let findings = evidence.findings();
    let lacks_majority = findings.iter().any(|it| it.kind == Kind::NoMajority);
    let (outage, warnings) = match findings.split_first() {
        Some((worst, rest)) if worst.severity == Severity::Outage => (Some(worst), rest),
        Some(_) | None => (None, &findings[..]),
    };
    json!({
        "id": own.id.to_string(),
        "term": own.term.0,
        "leader": leader(own).map(|leader| leader.to_string()),
        "leader_seconds": leader_seconds,
        "commit": commit,
        "members": Value::from_iter(members),
        "is_joint": configuration.is_joint(),
        "has_majority": !lacks_majority && !configuration.voters().is_empty(),
        "outage": outage.map(sentence),
        "warnings": Value::from_iter(warnings.iter().map(sentence)),
        "findings": Value::from_iter(findings.iter().map(finding_json)),
    })
}

fn sentence(finding: &Finding) -> String {
    let mut text = format!("{finding}.");
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

fn finding_json(finding: &Finding) -> Value {
    let mut object = finding.json();
    object["nodes"] = finding.nodes.iter().map(NodeId::to_string).collect();
    object
}

fn membership(configuration: &Configuration, id: NodeId) -> &'static str {
    match (configuration.is_voter(id), configuration.contains(id)) {
        (true, _) => "voter",
        (false, true) => "learner",
        (false, false) => "not a member",
    }
}

fn status_json(status: &Status, commit: u64) -> Value {
    let of_tls = status
        .tls
        .iter()
        .flat_map(|tls| &tls.refused)
        .map(|(reason, count)| (format!("TLS: {reason}"), *count));
    let refused = refused(status).into_iter().map(|(reason, count)| (reason.to_owned(), count));
    json!({
        "role": role(status),
        "term": status.term.0,
        "behind": commit.saturating_sub(status.applied.0),
        "unsynced": status.last.index.0.saturating_sub(status.durable.0),
        "log_bytes": status.log_bytes,
        "disk_full": status.disk_full,
        "snapshot": status.snapshot.map(|last| last.index.0),
        "snapshot_bytes": status.snapshot_bytes,
        "version": status.version,
        "version_known": status.version_known,
        "refused": Value::from_iter(refused.chain(of_tls).filter(|(_, count)| *count > 0)),
    })
}
