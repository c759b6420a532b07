//! The search for a node that carries out a request. It is plain data: the router makes the calls, and reports
//! their outcomes.
//!
//! **Invariant: once a call may have taken effect, no later failure is reported as definite.** Suppose that
//! the leader applies a command, the answer is lost, and the next node refuses the repetition. If the client
//! returned this refusal, the caller would believe that the command had no effect, and might send it again.
//! So [`Search::next`] remembers the lost call, and every result passes through [`Search::end`].

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;

use super::call::{Obstacle, Outcome, cluster_is_busy};
use super::leader_cache::{LeaderCache, RequiredNode};
use super::route::{Route, following};
use super::router::{AfterMaybe, Plan};
use super::{Answered, ClientError, ClientOptions};
use crate::error::{Cause, Reason};
use crate::maps::SmallMap;

/// An operation fails without waiting for its deadline if most nodes deny a secure connection for this long,
/// or if the nodes disagree about their cluster for this long. The time suffices for both sides to read new
/// certificates, and for a node to restart.
pub(super) const REFUSED_FOR_MAX: Duration = Duration::from_secs(3);

/// The router's next action. "The node" is [`Search::node`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Call the node, and report to [`Search::next`].
    Call,
    /// Ask the node for the members, because it has named this unknown leader. Report to [`Search::learned`].
    LearnAddress(NodeId),
    /// Wait until the connector has room for a call to the node, and report to [`Search::waited`].
    AwaitRoom,
    /// Report the nodes of the next attempt to [`Search::use_nodes`], pause, and call the node.
    Pause {
        length: Duration,
        /// The node to ask for the members first.
        to_ask: Option<NodeId>,
        /// Whether the attempt includes all known nodes, and not only the members.
        calls_all: bool,
        /// Whether a node has answered `Busy` in the attempt that has ended.
        was_busy: bool,
    },
    Done(Bytes),
}

pub(super) struct Search {
    plan: Plan,
    route: Route,
    node: NodeId,
    /// The nodes of this attempt, sorted.
    nodes: Vec<NodeId>,
    /// Set as soon as a call may have taken effect. It holds the reason why the outcome is unknown.
    maybe: Option<Reason>,
    /// The nodes that cannot read the request, each with its error.
    incompatible: SmallMap<NodeId, ClientError>,
    /// The nodes that were unreachable in this attempt.
    unreachable: BTreeSet<NodeId>,
    /// Why the latest call has failed. This text becomes the error at the deadline.
    last: Reason,
    /// The latest reason why a running node has refused the connection.
    refusal: Option<Reason>,
    /// The text of the latest `Busy`.
    busy: Option<Reason>,
    /// Whether a node has answered `Busy` in this attempt.
    was_busy: bool,
    /// The time at which nodes began to deny secure connections, and the nodes that have done so since.
    denied: Option<(Duration, BTreeSet<NodeId>)>,
}

impl Search {
    /// Begins a search whose first call goes to `node`.
    pub(super) fn new(
        plan: Plan,
        options: &ClientOptions,
        node: NodeId,
        nodes: Vec<NodeId>,
    ) -> Search {
        Search {
            plan,
            route: Route::new(options),
            node,
            nodes,
            maybe: None,
            incompatible: SmallMap::new(),
            unreachable: BTreeSet::new(),
            last: Cause::Other.because("the deadline is too short"),
            refusal: None,
            busy: None,
            was_busy: false,
            denied: None,
        }
    }

    pub(super) fn plan(&self) -> Plan {
        self.plan
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn was_attempted(&self) -> bool {
        self.route.was_attempted
    }

    /// Turns the result of the last step into the result of the operation.
    pub(super) fn end(
        self,
        result: Result<Bytes, ClientError>,
    ) -> Result<Answered<Bytes>, ClientError> {
        match (result, self.maybe) {
            (Ok(response), maybe) => Ok(Answered { response, resent: maybe.is_some() }),
            (Err(_), Some(reason)) => {
                let reason = match self.busy {
                    Some(busy) => Reason::join([busy, reason.after("another call: ")]),
                    None => reason,
                };
                Err(match self.plan.after_maybe {
                    AfterMaybe::AskAgain => reason.unavailable(),
                    AfterMaybe::GiveUp | AfterMaybe::SendAgain => {
                        ClientError::Maybe { reason: reason.text }
                    }
                })
            }
            (Err(error), None) => Err(error),
        }
    }

    pub(super) fn use_nodes(&mut self, nodes: Vec<NodeId>) {
        if !nodes.contains(&self.node) {
            self.node = following(self.node, &nodes).unwrap_or(self.node);
        }
        self.nodes = nodes;
    }

    /// Takes the outcome of a call. An error ends the search.
    pub(super) fn next(
        &mut self,
        outcome: Outcome,
        now: Duration,
        cache: &mut LeaderCache,
    ) -> Result<Step, ClientError> {
        let node = self.node;
        if let Outcome::Retry(_, reason) = &outcome {
            cache.note_if_tls_refusal(Some(node), reason);
        }
        if matches!(outcome, Outcome::Elsewhere(_) | Outcome::Retry(Obstacle::NoLeader, _)) {
            // The node has answered, so its earlier refusal by TLS no longer explains a failure.
            cache.tls_refusal.take_if(|(by, _)| by.is_none_or(|by| by == node));
        }
        if !matches!(
            outcome,
            Outcome::Retry(Obstacle::Denied | Obstacle::Unreachable | Obstacle::OtherCluster, _)
        ) {
            self.denied = None;
        }
        match outcome {
            Outcome::Answered(response) => Ok(Step::Done(response)),
            Outcome::Elsewhere(leader) => {
                // The leader cannot read the request, so calls to other nodes are of no use.
                if let Some(error) = self.incompatible.remove(&leader) {
                    return Err(error);
                }
                self.last = Cause::NoLeader
                    .because(format!("node {node} names node {leader} as the leader"));
                self.route.hear(node);
                match self.nodes.contains(&leader) {
                    true => self.follow(leader),
                    false => Ok(Step::LearnAddress(leader)),
                }
            }
            Outcome::Retry(obstacle, reason) => {
                self.last = reason;
                self.retry(obstacle, now, cache)
            }
            Outcome::Maybe { reason, is_answer } => {
                self.maybe = Some(reason.clone());
                cache.forget(node, &self.nodes);
                if is_answer {
                    self.route.attempted_by(node);
                }
                self.route.silent = Some(node);
                match self.plan.after_maybe {
                    AfterMaybe::GiveUp => Err(ClientError::Maybe { reason: reason.text }),
                    AfterMaybe::SendAgain | AfterMaybe::AskAgain => self.move_on(),
                }
            }
            Outcome::Incompatible(error) => {
                self.last = error.cause().because(&error);
                self.incompatible.insert(node, error);
                self.route.hear(node);
                self.move_on()
            }
            Outcome::Fatal(error) => Err(error),
        }
    }

    pub(super) fn learned(
        &mut self,
        leader: NodeId,
        has_address: bool,
        members: Vec<NodeId>,
    ) -> Result<Step, ClientError> {
        self.nodes = members;
        if has_address && !self.nodes.contains(&leader) {
            self.nodes.push(leader);
            self.nodes.sort_unstable();
        }
        self.follow(leader)
    }

    pub(super) fn waited(&mut self, has_room: bool) -> Result<Step, ClientError> {
        if has_room { self.call_after(None) } else { self.move_on() }
    }

    /// Returns the error at the deadline. `disagreement` describes the clusters, if the nodes belong to several.
    pub(super) fn time_out(&self, disagreement: Option<Reason>) -> ClientError {
        let earlier = self.refusal.clone().filter(|refusal| *refusal != self.last);
        let earlier = earlier.map(|refusal| refusal.after("earlier, "));
        Reason::join([Some(self.last.clone()), earlier, disagreement].into_iter().flatten())
            .unavailable()
    }

    /// Returns the error of an operation that the throttle has not let through. `latest` is the client's latest
    /// failure, which matters if the cluster has failed in another way during the wait.
    pub(super) fn throttled(&mut self, latest: Option<Reason>) -> ClientError {
        let busy = self.busy.get_or_insert_with(cluster_is_busy);
        let latest = latest.filter(|latest| *latest != *busy);
        let latest = latest.map(|latest| latest.after("the client's latest call: "));
        Cause::Busy
            .because(Reason::join([busy.clone()].into_iter().chain(latest)).text)
            .unavailable()
    }

    /// Continues at `node`, because other operations have found it while this one waited.
    pub(super) fn resume_at(&mut self, node: NodeId) {
        self.node = node;
    }

    fn retry(
        &mut self,
        obstacle: Obstacle,
        now: Duration,
        cache: &mut LeaderCache,
    ) -> Result<Step, ClientError> {
        let node = self.node;
        match obstacle {
            Obstacle::Unreachable => {
                cache.forget(node, &self.nodes);
                self.unreachable.insert(node);
                self.move_on()
            }
            Obstacle::OtherCluster => {
                self.refusal = Some(self.last.clone());
                self.retry(Obstacle::Unreachable, now, cache)
            }
            Obstacle::Denied => {
                let (since, by) = self.denied.get_or_insert((now, BTreeSet::new()));
                let has_denied_before = !by.insert(node);
                let has_lasted = now.saturating_sub(*since) >= REFUSED_FOR_MAX;
                let most_nodes_deny = by.len() * 2 > self.nodes.len();
                if has_denied_before && has_lasted && most_nodes_deny {
                    return Err(self.last.clone().unavailable());
                }
                self.refusal = Some(self.last.clone());
                cache.forget(node, &self.nodes);
                self.move_on()
            }
            Obstacle::TooManyConnections => {
                self.refusal = Some(self.last.clone());
                self.route.was_attempted = true;
                self.move_on()
            }
            Obstacle::TooManyCalls => {
                self.route.was_attempted = true;
                Ok(Step::AwaitRoom)
            }
            Obstacle::NoLeader => {
                self.route.hear(node);
                self.move_on()
            }
            Obstacle::Busy => {
                self.route.attempted_by(node);
                self.busy = Some(self.last.clone());
                self.refusal = Some(self.last.clone());
                self.was_busy = true;
                if self.plan.required != RequiredNode::Leader {
                    return self.move_on();
                }
                let pause = self.route.pause();
                self.call_after(pause)
            }
            Obstacle::NoRoom => {
                self.route.attempted_by(node);
                let pause = self.route.pause_for_room();
                self.call_after(pause)
            }
        }
    }

    fn follow(&mut self, leader: NodeId) -> Result<Step, ClientError> {
        let pause = self.route.follow(&mut self.node, leader, &self.nodes);
        self.call_after(pause)
    }

    fn move_on(&mut self) -> Result<Step, ClientError> {
        let pause = self.route.next(&mut self.node, &self.nodes);
        self.call_after(pause)
    }

    fn call_after(&mut self, pause: Option<Duration>) -> Result<Step, ClientError> {
        // If no reachable node can read the request, the client does not wait for the deadline.
        let cannot_serve =
            |node| self.incompatible.contains_key(node) || self.unreachable.contains(node);
        if self.nodes.iter().all(cannot_serve)
            && let Some((_, error)) = self.incompatible.pop_last()
        {
            return Err(error);
        }
        let Some(length) = pause else { return Ok(Step::Call) };
        self.unreachable.clear();
        let (to_ask, calls_all) = self.route.next_attempt();
        let was_busy = std::mem::take(&mut self.was_busy);
        Ok(Step::Pause { length, to_ask, calls_all, was_busy })
    }
}

#[cfg(test)]
mod tests;
