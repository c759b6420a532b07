//! Forwarded writes. A client hands such a write to any node, as it would through a service's HTTP port, and
//! the node forwards the write to its leader.

use std::time::Duration;

use raft_rsm::ProposeError;
use raft_rsm::raft_core::{NodeId, Role};
use raft_rsm::testing::{NumberedCommands, SessionRequest};

use super::{CHECKED_EARLY, OUTDATED, ReadsAndWrites, Registers, Write, Written, outcome, request};
use crate::cluster::{Cluster, Deduplication};
use crate::history::Ended;
use crate::random::Random;
use crate::workload::Session;

/// The share of the writes that are forwarded.
const FORWARDED_CHANCE: f64 = 0.3;

/// The chance that a client closes its session at a node after a write. Otherwise the client keeps the session,
/// which may then expire, or outlive its node.
const CLOSE_CHANCE: f64 = 0.4;

/// The share of the writes with a name or a session that the admission may refuse. The client repeats such a write even
/// after a response, as if that response had been lost.
const CHECKED_CHANCE: f64 = 0.5;

/// Clients use idempotency keys only if the nodes remember them for at least this time, which is
/// longer than any operation.
const NAMES_REMEMBERED_MIN: Duration = Duration::from_secs(30);

/// A client retries a write for at most this long, so that its operation stays within the time limit.
const RETRIES_WITHIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Decides at random whether to forward `write`. If so, sends the write and returns `true`.
pub(super) async fn try_write(session: &mut Session<ReadsAndWrites>, write: &Write) -> bool {
    let mut random = session.random().fork("forwarding");
    // Over a slow link, a node may time out even though all faults have ended. So a write that must be
    // answered is not forwarded if there are slow links.
    let may_fail = !session.must_be_answered();
    if !random.chance(FORWARDED_CHANCE) || (!may_fail && session.has_slow_links()) {
        return false;
    }
    let cluster = session.cluster().clone();
    let nodes = if may_fail { cluster.running() } else { current_members(&cluster) };
    if nodes.is_empty() {
        return false;
    }
    // The nodes' tables of command names and of sessions can be full even after all faults have ended, and a
    // write that needs room there then fails. So a write gets a name or a session only if `may_fail` is set.
    let remembers_names = cluster.all_allow(|options| options.name_age_max >= NAMES_REMEMBERED_MIN);
    let known = match random.index(4) {
        0 if may_fail && remembers_names => {
            Deduplication::Name(format!("{} {}", session.number(), session.begun()))
        }
        1 if may_fail => return write_in_session(session, *random.choose(&nodes), write).await,
        2 if may_fail => open_session(&cluster, *random.choose(&nodes)).await,
        _ => Deduplication::None,
    };
    let is_checked = !matches!(known, Deduplication::None) && random.chance(CHECKED_CHANCE);
    let prefix = if is_checked { CHECKED_EARLY } else { &[] };
    let write = &Write { value: [prefix, &write.value].concat(), ..*write };
    let mut attempts = Attempts { cluster, nodes, random, known, may_fail, outcomes: Vec::new() };
    let call = async {
        let ends_at = attempts.cluster.now() + RETRIES_WITHIN;
        let mut result = attempts.run(write, ends_at).await;
        let has_time = attempts.cluster.now() < ends_at;
        if is_checked && has_time && matches!(result, Ok(Written::Done(_))) {
            result = attempts.repeat(write).await.unwrap_or(result);
        }
        match result {
            Ok(written) => outcome(Ok((written, false))),
            Err(error) if error.may_take_effect() => Ended::Maybe,
            Err(_) => Ended::Failed,
        }
    };
    session.record(request(write), call).await;
    attempts.outcomes.iter().for_each(|outcome| session.count(outcome));
    if let Deduplication::Session(SessionRequest { session, .. }) = attempts.known
        && let Some(replica) = attempts.cluster.replica(*attempts.random.choose(&attempts.nodes))
    {
        // An error is ignored, because a session that is not closed expires by itself.
        let _ = replica.forwarding().close_session(session).await;
    }
    true
}

/// Returns the full members that have the leader's configuration.
fn current_members(cluster: &Cluster<Registers>) -> Vec<NodeId> {
    let configuration = |id| Some(cluster.status(id)?.configuration);
    let Some(current) = cluster.leader().and_then(configuration) else { return Vec::new() };
    let members = cluster.any.full_nodes(current.members()).into_iter();
    members.filter(|id| configuration(*id).as_ref() == Some(&current)).collect()
}

async fn open_session(cluster: &Cluster<Registers>, node: NodeId) -> Deduplication {
    let Some(replica) = cluster.replica(node) else { return Deduplication::None };
    replica.forwarding().open_session().await.map_or(Deduplication::None, |session| {
        Deduplication::Session(SessionRequest { session, sequence: 0, answered_below: 0 })
    })
}

/// Sends `write` in the client's session at a node. If the client has no such session, creates one at `node`.
async fn write_in_session(
    client: &mut Session<ReadsAndWrites>,
    node: NodeId,
    write: &Write,
) -> bool {
    let cluster = client.cluster().clone();
    let create = || Some((node, cluster.replica(node)?.forwarding().for_client(None).session()));
    let Some((node, session)) = client.at_node.take().or_else(create) else { return false };
    let forwards = cluster.status(node).is_some_and(|it| it.role != Role::Leader);
    let mut is_answered = false;
    let call = async {
        let result = cluster.forward_in_session(node, &session, write).await;
        is_answered = result.is_ok();
        outcome(result.map(|written| (written, false)))
    };
    client.record(request(write), call).await;
    if is_answered && forwards {
        client.count("forwarded commands answered in a session");
    }
    if !is_answered || client.random().fork("closing").chance(CLOSE_CHANCE) {
        // An error is ignored, because a session that is not closed expires by itself.
        let _ = session.close().await;
    } else {
        client.at_node = Some((node, session));
    }
    true
}

fn is_outdated(error: &ProposeError) -> bool {
    matches!(error, ProposeError::NotAdmitted { problem } if problem == OUTDATED)
}

/// The attempts of one write, each at a random node.
struct Attempts {
    cluster: Cluster<Registers>,
    nodes: Vec<NodeId>,
    random: Random,
    known: Deduplication,
    may_fail: bool,
    /// The names of the summary's counters for the outcomes of the attempts.
    outcomes: Vec<&'static str>,
}

impl Attempts {
    /// Sends the write, and retries it until `ends_at` in three cases:
    ///
    /// - The node is busy.
    /// - The node has stopped or was removed, and `may_fail` is false.
    /// - The outcome is unknown, and the write has a name or a session, which makes a retry safe.
    async fn run(&mut self, write: &Write, ends_at: Duration) -> Result<Written, ProposeError> {
        let mut uncertain = None;
        loop {
            let node = *self.random.choose(&self.nodes);
            let error = match self.attempt(node, write).await {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            // A copy that is applied later would find a later version too, so this refusal is final.
            if is_outdated(&error) {
                return Err(error);
            }
            let is_known = !matches!(self.known, Deduplication::None);
            let is_removed = self.cluster.status(node).is_some_and(|it| it.is_removed());
            let departs = error == ProposeError::Stopped || is_removed;
            let repeats = match error.may_take_effect() {
                true => is_known,
                false => error == ProposeError::Busy || (departs && !self.may_fail),
            };
            if error.may_take_effect() {
                uncertain = Some(error.clone());
            }
            if !repeats || self.cluster.now() >= ends_at {
                return Err(uncertain.unwrap_or(error));
            }
            self.cluster.sleep(RETRY_PAUSE).await;
            // During a membership change, `self.nodes` may hold only the node that has stopped or was
            // removed. A write that must not fail is therefore retried at the current members.
            let members = current_members(&self.cluster);
            if departs && !self.may_fail && !members.is_empty() {
                self.nodes = members;
            }
        }
    }

    /// Sends a successful write again. Returns the new result if it is final, so that the checkers judge that one.
    async fn repeat(&mut self, write: &Write) -> Option<Result<Written, ProposeError>> {
        let node = *self.random.choose(&self.nodes);
        let result = self.attempt(node, write).await;
        self.outcomes
            .extend(result.is_ok().then_some("repetitions that the admission would refuse"));
        Some(result).filter(|it| it.as_ref().err().is_none_or(is_outdated))
    }

    async fn attempt(&mut self, node: NodeId, write: &Write) -> Result<Written, ProposeError> {
        let forwards = self.cluster.status(node).is_some_and(|it| it.role != Role::Leader);
        let result = self.cluster.forward(node, &self.known, write.clone()).await;
        let outcome = match (&result, &self.known) {
            (Ok(_), Deduplication::None) => "forwarded commands answered",
            (Ok(_), Deduplication::Name(_)) => "forwarded commands answered by name",
            (Ok(_), Deduplication::Session(_)) => "forwarded commands answered with own numbers",
            (Err(error), _) if error.may_take_effect() => "forwarded commands with unknown outcome",
            (Err(_), _) => "forwarded commands refused",
        };
        self.outcomes.extend(forwards.then_some(outcome));
        result
    }
}
