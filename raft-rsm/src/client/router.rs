//! The search for the leader: `Router::execute_within` calls one node after another until one
//! carries out the request. This part of the client does not depend on the type of the state
//! machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;

use super::call::{Try, status_of, try_once, unless};
use super::choice::Rounds;
use super::memory::{Memory, RequiredNode, UnderWay};
use super::route::{Route, Search, following, jitter};
use super::{ClientError, ClientOptions};
use crate::sync::lock;
use crate::transport::Connector;
use crate::{ClusterId, Runtime};

/// A node is suspected to hang if it has not answered within [`ClientOptions::call_timeout`]
/// divided by this number. If the caller drops the operation after this time, the next operation
/// starts at another node. The whole timeout would be too long for this: it allows for the slowest
/// write of a healthy cluster, but most answers arrive much earlier.
const SILENT_PART: u32 = 4;

/// An operation ends before its deadline if most nodes deny a secure connection for this long, or
/// if the nodes disagree about their cluster for this long. The time suffices for both sides to read
/// new certificates, and for a node to restart.
pub(super) const REFUSED_FOR_MAX: Duration = Duration::from_secs(3);

/// The reaction of the client to a call that brought no response, but may have taken effect.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum AfterMaybe {
    GiveUp,
    SendAgain,
}

/// Sends a request to one node after another until one of them carries it out.
pub(super) struct Router {
    pub(super) connector: Arc<dyn Connector>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) options: ClientOptions,
    pub(super) memory: Arc<Mutex<Memory>>,
    pub(super) rounds: Rounds,
}

impl Router {
    pub(super) fn new(
        connector: Arc<dyn Connector>,
        runtime: Arc<dyn Runtime>,
        options: ClientOptions,
    ) -> Router {
        Router { connector, runtime, options, memory: Arc::default(), rounds: Rounds::default() }
    }

    /// Returns the body of the answer, and whether an earlier call of this operation may have taken
    /// effect.
    pub(super) async fn execute(
        &self,
        request: Bytes,
        asked: RequiredNode,
        after_maybe: AfterMaybe,
    ) -> Result<(Bytes, bool), ClientError> {
        let ClientOptions { deadline, call_timeout, .. } = self.options;
        self.execute_within(request, asked, after_maybe, deadline, call_timeout).await
    }

    /// Finds a node that carries out `request`, as [`Router::execute`] does, but with the given
    /// time limits instead of those in the options.
    ///
    /// The first call goes to the node that the client remembers from earlier operations. If a node
    /// names another one as the leader, the client calls that one next. If a node cannot help, the
    /// client calls the next node of its list. [`Route`] decides on the order and the pauses.
    pub(super) async fn execute_within(
        &self,
        request: Bytes,
        asked: RequiredNode,
        after_maybe: AfterMaybe,
        deadline: Duration,
        call_timeout: Duration,
    ) -> Result<(Bytes, bool), ClientError> {
        self.execute_in(None, request, asked, after_maybe, deadline, call_timeout).await
    }

    /// Does the same as [`Router::execute_within`]. `session_of` is the cluster of the request's
    /// session. In another cluster, the same session id may belong to another client.
    pub(super) async fn execute_in(
        &self,
        session_of: Option<ClusterId>,
        request: Bytes,
        asked: RequiredNode,
        after_maybe: AfterMaybe,
        deadline: Duration,
        call_timeout: Duration,
    ) -> Result<(Bytes, bool), ClientError> {
        let mut nodes = self.members();
        let Some(first) = nodes.first().copied() else {
            return Err(ClientError::Unavailable {
                reason: "the client knows no nodes".to_owned(),
            });
        };
        let ends_at = self.runtime.now().saturating_add(deadline);
        let remembered = lock(&self.memory).first(asked, &self.connector.nodes());
        let mut node = remembered.unwrap_or(first);
        let mut route = Route::new(&self.options);
        let mut maybe: Option<String> = None;
        // The nodes that cannot read the request, and those that were unreachable in this round.
        let mut unfit = BTreeMap::<NodeId, ClientError>::new();
        let mut unreachable = BTreeSet::new();
        let mut last = "the deadline is too short".to_owned();
        // The latest reason why a running node has refused the connection.
        let mut refusal: Option<String> = None;
        let mut denied_since = None;
        let mut cluster = session_of;
        loop {
            if self.runtime.now() < ends_at {
                let chosen = self.cluster(ends_at).await;
                let chosen = chosen.map_err(|error| unless(maybe.clone(), error))?;
                // A command that may have taken effect in one cluster is not sent to another one.
                let is_bound =
                    session_of.is_some() || (maybe.is_some() && asked == RequiredNode::Leader);
                if std::mem::replace(&mut cluster, chosen) != chosen && is_bound {
                    return Err(unless(maybe, ClientError::SessionExpired));
                }
            }
            let left = ends_at.saturating_sub(self.runtime.now());
            if left.is_zero() {
                if let Some(refusal) = refusal.filter(|refusal| *refusal != last) {
                    last = format!("{last}; earlier, {refusal}");
                }
                if !route.was_taken_up
                    && let Some(disagreement) = self.start_over()
                {
                    last = format!("{last}; {disagreement}");
                }
                return Err(unless(maybe, ClientError::Unavailable { reason: last }));
            }
            let timeout = left.min(call_timeout);
            let under_way = UnderWay::begin(
                &*self.runtime,
                &self.memory,
                (node, &nodes),
                // If the timeout of this call is longer than usual, the client waits longer before
                // it suspects that the node hangs. It adds the difference between the two timeouts.
                self.options.call_timeout / SILENT_PART
                    + call_timeout.saturating_sub(self.options.call_timeout),
            );
            let tried = try_once(&*self.connector, node, request.clone(), timeout).await;
            under_way.ended();
            if !matches!(tried, Try::Answered(_)) {
                lock(&self.memory).avoid(node);
            }
            if !matches!(tried, Try::Denied(_) | Try::Unreachable(_)) {
                denied_since = None;
            }
            let pause = match tried {
                Try::Answered(answer) => {
                    self.answered(asked, node);
                    return Ok((answer, maybe.is_some()));
                }
                Try::Elsewhere(hint) => {
                    if let Some(error) = unfit.remove(&hint) {
                        return Err(unless(maybe, error));
                    }
                    last = format!("node {node} names node {hint} as the leader");
                    route.hear(node);
                    if !nodes.contains(&hint) {
                        self.learn_from(node, left).await;
                        nodes = self.members();
                        if self.connector.nodes().contains(&hint) && !nodes.contains(&hint) {
                            nodes.push(hint);
                            nodes.sort_unstable();
                        }
                    }
                    route.follow(&mut node, hint, &nodes)
                }
                Try::Unreachable(reason) => {
                    last = reason;
                    lock(&self.memory).forget(node, &nodes);
                    unreachable.insert(node);
                    route.next(&mut node, &nodes)
                }
                Try::Denied(reason) => {
                    let now = self.runtime.now();
                    let (since, by) = denied_since.get_or_insert((now, BTreeSet::new()));
                    if !by.insert(node)
                        && now.saturating_sub(*since) >= REFUSED_FOR_MAX
                        && by.len() * 2 > nodes.len()
                    {
                        return Err(unless(maybe, ClientError::Unavailable { reason }));
                    }
                    last = refusal.insert(reason).clone();
                    lock(&self.memory).forget(node, &nodes);
                    route.next(&mut node, &nodes)
                }
                Try::Crowded(reason) => {
                    last = refusal.insert(reason).clone();
                    route.was_taken_up = true;
                    route.next(&mut node, &nodes)
                }
                Try::Next(reason) => {
                    last = reason;
                    route.hear(node);
                    route.next(&mut node, &nodes)
                }
                Try::Later(reason) => {
                    last = reason;
                    route.is_taken_up(node);
                    route.pause()
                }
                Try::NoRoom(reason) => {
                    last = reason;
                    route.is_taken_up(node);
                    route.pause_for_room()
                }
                Try::Maybe { reason, is_answer } => {
                    lock(&self.memory).forget(node, &nodes);
                    if is_answer {
                        route.is_taken_up(node);
                    }
                    if after_maybe == AfterMaybe::GiveUp {
                        return Err(ClientError::Maybe { reason });
                    }
                    maybe = Some(reason);
                    route.silent = Some(node);
                    route.next(&mut node, &nodes)
                }
                Try::Unfit(error) => {
                    last = error.to_string();
                    unfit.insert(node, error);
                    route.hear(node);
                    route.next(&mut node, &nodes)
                }
                // An earlier call may have taken effect, although this one failed.
                Try::Fatal(error) => return Err(unless(maybe, error)),
            };
            let cannot = |node| unfit.contains_key(node) || unreachable.contains(node);
            if nodes.iter().all(cannot)
                && let Some((_, error)) = unfit.pop_last()
            {
                return Err(unless(maybe, error));
            }
            if let Some(pause) = pause {
                unreachable.clear();
                let left = ends_at.saturating_sub(self.runtime.now());
                let search = route.search();
                if let Search::MembersBy(spoke) | Search::AllBy(spoke) = search {
                    self.learn_from(spoke, left).await;
                }
                // Another operation may have learned of new nodes, so the list is read again.
                nodes = match search {
                    Search::Members | Search::MembersBy(_) => self.members(),
                    Search::All | Search::AllBy(_) => self.connector.nodes(),
                };
                if !nodes.contains(&node) {
                    node = following(node, &nodes).unwrap_or(node);
                }
                self.runtime.sleep(jitter(pause, self.runtime.random()).min(left)).await;
            }
        }
    }

    /// Handles an operation that no node has tried to carry out. Another cluster may have replaced
    /// this one, so the next operation chooses again. Returns the disagreement of the nodes at the
    /// latest choice.
    fn start_over(&self) -> Option<String> {
        let mut memory = lock(&self.memory);
        let disagreement = memory.disagreement.take();
        memory.start_over();
        drop(memory);
        if self.connector.cluster_id().is_none() {
            self.connector.stay_with(None);
        }
        disagreement
    }

    /// Returns the nodes to call: the known members, or all nodes if no member is known.
    fn members(&self) -> Vec<NodeId> {
        lock(&self.memory).members_of(self.connector.nodes())
    }

    /// Asks `node` for the members and their addresses, unless another operation asked a moment
    /// ago.
    async fn learn_from(&self, node: NodeId, left: Duration) {
        let ClientOptions { backoff_min, backoff_max, call_timeout, .. } = self.options;
        if lock(&self.memory).may_learn(self.runtime.now(), backoff_min) {
            self.learning(node, left.min(call_timeout).min(backoff_max)).run().await;
        }
    }

    /// Records that `node` has carried out a request, so that the next operation starts there.
    fn answered(&self, asked: RequiredNode, node: NodeId) {
        let mut memory = lock(&self.memory);
        memory.remember(asked, node);
        let begins_to_stay = asked != RequiredNode::AnyNode && !memory.stays;
        memory.stays |= begins_to_stay;
        let stays = memory.stays;
        drop(memory);
        if begins_to_stay && self.connector.cluster_id().is_none() {
            self.connector.stay_with(Some(node));
        }
        // Before the client is restricted to one cluster, `node` may belong to a cluster that the
        // client will not use. The members of that cluster are of no use.
        if stays {
            self.learn_beside(node);
        }
    }

    /// Asks `node`, which has just answered, for the members if the client's list of members is old
    /// or lacks `node`. The client needs a current list when `node` fails, because the nodes in an
    /// old list may no longer exist. The operation does not wait for the result.
    fn learn_beside(&self, node: NodeId) {
        if self.connector.wants_to_learn()
            && lock(&self.memory).should_learn(node, self.runtime.now())
        {
            let learning = self.learning(node, self.options.call_timeout);
            self.runtime.spawn("client-learn", Box::pin(learning.run()));
        }
    }

    fn learning(&self, node: NodeId, timeout: Duration) -> Learning {
        let (connector, runtime) = (Arc::clone(&self.connector), Arc::clone(&self.runtime));
        Learning { connector, runtime, memory: Arc::clone(&self.memory), node, timeout }
    }
}

/// A request to one node for the members and their addresses.
struct Learning {
    connector: Arc<dyn Connector>,
    runtime: Arc<dyn Runtime>,
    memory: Arc<Mutex<Memory>>,
    node: NodeId,
    timeout: Duration,
}

impl Learning {
    async fn run(self) {
        let Learning { connector, runtime, memory, node, timeout } = self;
        let Ok(status) = status_of(&*connector, node, timeout).await else { return };
        // A client that was given only the addresses of followers keeps its queries there.
        let leader = status.leader.filter(|leader| connector.nodes().contains(leader));
        lock(&memory).prefer(leader);
        if lock(&memory).learn(&status, runtime.now()) {
            let members = status.configuration.members().into_iter();
            let members = members.map(|member| (member.id, member.address.clone()));
            connector.learn(&members.collect::<Vec<_>>());
        }
    }
}
