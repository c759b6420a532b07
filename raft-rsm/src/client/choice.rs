//! The choice of the cluster that a client uses.
//!
//! **Invariant: the client sends no command or query before it has chosen one cluster, and never changes that
//! choice.** Addresses get reused, so a node of another cluster may listen at an address of the client's list. If
//! the client simply used the first node that answers, it could write its commands into that other cluster. A
//! restored cluster counts as another one, because it may lack writes that the client has seen.
//!
//! So the client first asks all addresses for their cluster, and then restricts its connector to one cluster.
//! [`Tally`] holds the rules of this choice. A *plain* address is one without a node id. If the client has
//! plain addresses, it also requests the list of members from the nodes that have answered.

mod tally;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{self, BoxFuture, Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;

use self::tally::Tally;
use super::ClientError;
use super::call::ask_once;
use super::route::{Route, jitter};
use super::router::{Router, store_members};
use super::search::REFUSED_FOR_MAX;
use crate::codec::protocol;
use crate::error::Reason;
use crate::runtime::{within, yield_if_ended};
use crate::sync::lock;
use crate::transport::request::{identify, status_of};
use crate::{ClusterId, Status};

/// The longest wait for further answers after the first one.
const OTHERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// The client waits before it asks the first responding node for the members. The delay is the time limit for
/// the other addresses to report their cluster, divided by this number. In a healthy cluster, a majority of
/// the addresses usually reports during this delay, so the client need not ask at all.
const ASK_MEMBERS_PART: u32 = 10;

/// Once the answers allow a choice, the other addresses get their time limit divided by this number. It is short,
/// because each new client waits this long while a machine is down.
const LATE_ANSWERS_PART: u32 = 4;

/// The state of a client's choice of its cluster. In one *poll*, the client asks all its addresses
/// which cluster they belong to. Concurrent operations share a poll.
#[derive(Default)]
pub(super) struct Polls {
    /// Whether a node has answered a call.
    has_answer: AtomicBool,
    /// The answers of the latest poll, if it chose no cluster. Locked while a poll is under way.
    undecided: futures::lock::Mutex<Option<Tally>>,
    /// The number of polls that have ended.
    ended: AtomicU64,
    /// Whether the client has asked for the members since it last chose a cluster.
    has_asked_members: AtomicBool,
}

/// The result of a poll. The error holds the answers that allow no choice.
type Choice = Result<(), Tally>;

impl Router {
    /// Asks the nodes until the client [is settled](Router::is_settled).
    ///
    /// # Errors
    /// The answers have allowed no choice by `ends_at`. No request was sent.
    pub(super) async fn settle(&self, ends_at: Duration) -> Result<(), ClientError> {
        if self.is_settled() {
            return Ok(());
        }
        // The future is boxed, because a choice is rare, and its state would otherwise enlarge the future of
        // every operation.
        Box::pin(self.choose(ends_at)).await
    }

    async fn choose(&self, ends_at: Duration) -> Result<(), ClientError> {
        let mut route = Route::new(&self.options);
        let mut seen = self.polls.ended.load(Ordering::Relaxed);
        let mut refused_since = None;
        let mut error = None;
        loop {
            let Err(tally) = self.shared_poll(&mut seen, ends_at).await else { return Ok(()) };
            self.check_runtime().await?;
            let now = self.runtime.now();
            // If the deadline has cut this poll short, its answers are incomplete. So the client keeps the
            // error text of the previous poll, if there was one.
            if now < ends_at || error.is_none() {
                let problem = tally.problem(None);
                lock(&self.cache).note_if_tls_refusal(None, &problem);
                lock(&self.cache).last_failure = Some(problem.clone());
                // Callers wait out `Unavailable`, and a subscription would do so for ever.
                error = Some(match tally.is_replaced() {
                    true => problem.refused(),
                    false => problem.unavailable(),
                });
            }
            refused_since = tally.needs_operator().then(|| refused_since.unwrap_or(now));
            if refused_since.is_some_and(|since| now.saturating_sub(since) >= REFUSED_FOR_MAX) {
                break;
            }
            let pause = jitter(route.pause().unwrap_or_default(), self.runtime.random());
            self.runtime.sleep(pause.min(ends_at.saturating_sub(now))).await;
            if self.runtime.now() >= ends_at {
                break;
            }
        }
        Err(error.unwrap_or(Reason::default().unavailable()))
    }

    /// Asks the listed nodes once for their ids and for the members.
    pub(super) fn discover(&self) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let timeout = self.single_call_timeout();
            // The client waits for the answer of each plain address, because `before_call` alone could miss a
            // node. The poll in `before_call` ends once a majority has answered, and the list of members does
            // not include a node that is still waiting to be added to the cluster.
            let plain = self.connector.plain_addresses();
            let wait = (timeout / 2).min(OTHERS_WAIT_MAX);
            let all = future::join_all(plain.iter().map(|it| identify(&*self.connector, it, wait)));
            let (prepared, _) = future::join(self.before_call(None, timeout), all).await;
            prepared?;
            self.ask_for_members(timeout).await
        })
    }

    /// Asks all known nodes for the members. Stops at the first answer from a node that knows a leader.
    ///
    /// # Errors
    /// No node has answered.
    async fn ask_for_members(&self, timeout: Duration) -> Result<(), ClientError> {
        let request = protocol::encode_status_request();
        let ask = |node| ask_once::<Status>(&*self.connector, node, request.clone(), timeout);
        let mut answers: FuturesUnordered<_> =
            self.connector.nodes().into_iter().map(ask).collect();
        let mut has_answer = false;
        let mut reasons = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(status) => {
                    has_answer = true;
                    store_members(&*self.connector, &self.cache, &status, self.runtime.now());
                    if status.leader.is_some() {
                        break;
                    }
                }
                Err(ClientError::Unavailable { reason, cause }) => {
                    reasons.push(cause.because(reason))
                }
                Err(error) => reasons.push(error.cause().because(error)),
            }
        }
        if has_answer { Ok(()) } else { Err(Reason::join(reasons).unavailable()) }
    }

    /// Prepares a single call. If the client has no cluster yet, it chooses one in at most one poll. Returns
    /// the part of `timeout` that is left for the call.
    ///
    /// `node` is the receiver of the call, if that is known. It is used only to choose which node's failure the
    /// error message describes.
    pub(super) async fn before_call(
        &self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<Duration, ClientError> {
        yield_if_ended(&*self.runtime).await;
        if self.is_settled() {
            return Ok(timeout);
        }
        let ends_at = self.runtime.now().saturating_add(timeout);
        let mut seen = self.polls.ended.load(Ordering::Relaxed);
        match Box::pin(self.shared_poll(&mut seen, ends_at)).await {
            Ok(()) => Ok(ends_at.saturating_sub(self.runtime.now())),
            Err(tally) => Err(tally.problem(node).unavailable()),
        }
    }

    /// Returns whether the client may send requests without asking the nodes for their cluster first.
    pub(super) fn is_settled(&self) -> bool {
        let is_sure = self.connector.cluster_id().is_some() && !lock(&self.cache).must_identify;
        if self.has_plain_addresses {
            return is_sure && self.polls.has_asked_members.load(Ordering::Acquire);
        }
        is_sure || self.connector.addresses_to_compare().is_empty()
    }

    fn tally(&self) -> Tally {
        Tally::new(self.connector.addresses_to_compare(), self.connector.cluster_id())
            .with_plain(self.connector.plain_addresses())
    }

    /// Returns the result of a poll that is newer than poll number `seen`. Runs a new poll if no such
    /// result is available.
    async fn shared_poll(&self, seen: &mut u64, ends_at: Duration) -> Choice {
        let left = self.time_until(ends_at);
        let Some(mut undecided) = within(&*self.runtime, left, self.polls.undecided.lock()).await
        else {
            return Err(self.tally());
        };
        if self.is_settled() {
            return Ok(());
        }
        let ended = self.polls.ended.load(Ordering::Relaxed);
        let choice = match undecided.take().filter(|_| ended > *seen) {
            Some(tally) => Err(tally),
            None => {
                let choice = self.poll_addresses(ends_at).await;
                self.polls.ended.fetch_add(1, Ordering::Relaxed);
                choice
            }
        };
        *seen = self.polls.ended.load(Ordering::Relaxed);
        *undecided = choice.as_ref().err().cloned();
        choice
    }

    /// Asks all addresses once, and restricts the connector if their answers allow a choice.
    async fn poll_addresses(&self, ends_at: Duration) -> Choice {
        let mut tally = self.tally();
        let Some(chosen) = self.ask(&mut tally, ends_at).await else { return Err(tally) };
        let disagreement = tally.disagreement();
        if let Some(disagreement) = &disagreement {
            tracing::warn!(%chosen, "{}", disagreement.text);
        }
        self.polls.has_asked_members.store(false, Ordering::Release);
        self.stay_in(chosen, disagreement);
        if self.has_plain_addresses {
            let left = self.time_until(ends_at);
            // An error is ignored. If a node later names a leader that the client does not know, the operation
            // asks for the members again.
            let _ = self.ask_for_members(left.min(self.call_timeout())).await;
            self.polls.has_asked_members.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn stay_in(&self, chosen: ClusterId, disagreement: Option<Reason>) {
        let mut cache = lock(&self.cache);
        cache.must_identify = false;
        cache.last_failure = None;
        cache.disagreement = disagreement;
        drop(cache);
        self.connector.stay_in(chosen);
    }

    /// Records that `node` has answered. Without a chosen cluster, the first answer restricts the connector.
    pub(super) fn stay_with(&self, node: NodeId) {
        let has_answer = &self.polls.has_answer;
        let is_first =
            !has_answer.load(Ordering::Relaxed) && !has_answer.swap(true, Ordering::Relaxed);
        if is_first && self.connector.cluster_id().is_none() {
            self.connector.stay_with(Some(node));
        }
    }

    /// Collects answers until they allow the choice of a cluster, or until no further answer is expected.
    async fn ask(&self, tally: &mut Tally, ends_at: Duration) -> Option<ClusterId> {
        let timeout = self.call_timeout().min(self.options.deadline);
        let wait = (timeout / 2).min(OTHERS_WAIT_MAX);
        let began_at = self.runtime.now();
        let left = ends_at.saturating_sub(began_at);
        let ask = |(place, address): (usize, String)| async move {
            let answer = identify(&*self.connector, &address, timeout.min(left)).await;
            let now = self.runtime.now();
            self.extension.record(None, now, now.saturating_sub(began_at), answer.is_ok());
            (place, answer)
        };
        let mut answers: FuturesUnordered<_> = tally.addresses().enumerate().map(ask).collect();
        // Both futures stay pending until the first answer starts them. `waited` ends the wait for the other
        // addresses, and `members` requests the list of members from the node that answered first.
        let mut waited = pin!(future::pending().left_future());
        let mut first = None;
        let mut is_decided = false;
        let mut members = pin!(future::pending().left_future());
        loop {
            match select(answers.next(), select(waited.as_mut(), members.as_mut())).await {
                Either::Left((Some((place, answer)), _)) => {
                    if let (Ok(identity), None) = (&answer, first) {
                        first = Some(*identity);
                        let wait = wait.min(self.time_until(ends_at));
                        waited.set(self.runtime.sleep(wait).right_future());
                        members.set(self.members_of(identity.node, wait).right_future());
                    }
                    tally.record(place, answer);
                }
                Either::Right((Either::Right((status, _)), _)) => {
                    members.set(future::pending().left_future());
                    if let (Some(status), Some(identity)) = (status, first) {
                        tally.record_members(identity, &status);
                    }
                }
                // All addresses have answered or failed. A node that has refused the connection as busy might
                // belong to another cluster, so it prevents a choice. The client therefore waits for the
                // members that the first node reports: if they include the busy node, the choice is possible.
                Either::Left((None, _)) if first.is_some() && tally.has_busy_node() => {
                    if let (Either::Right((Some(status), _)), Some(identity)) =
                        (select(waited, members).await, first)
                    {
                        tally.record_members(identity, &status);
                    }
                    break;
                }
                Either::Left((None, _)) | Either::Right((Either::Left(_), _)) => break,
            }
            match tally.decided() {
                Some(cluster) if tally.is_final() => return Some(cluster),
                Some(_) if !std::mem::replace(&mut is_decided, true) => {
                    let wait = wait.min(self.time_until(ends_at)) / LATE_ANSWERS_PART;
                    waited.set(self.runtime.sleep(wait).right_future());
                }
                Some(_) | None => {}
            }
        }
        // If the deadline has shortened the wait, the silent nodes have not had enough time to answer. In
        // that case, the client must not assume that they are down, so it ignores the result of `concluded`.
        let is_cut_short = left < wait && self.runtime.now() >= ends_at;
        tally.decided().or(tally.concluded().filter(|_| !is_cut_short))
    }

    async fn members_of(&self, node: NodeId, wait: Duration) -> Option<Status> {
        self.runtime.sleep(wait / ASK_MEMBERS_PART).await;
        status_of(&*self.connector, node, wait).await
    }
}

#[cfg(feature = "hosts")]
impl super::Client<()> {
    /// Like [`Connector::call`](crate::transport::Connector::call), but first chooses a cluster. If no address has
    /// answered that poll, the call is still made, because its own error is more precise.
    pub(crate) fn call_in_one_cluster(
        &self,
        to: NodeId,
        request: bytes::Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<bytes::Bytes, crate::transport::CallError>> {
        Box::pin(async move {
            let router = &*self.router;
            let ends_at = router.runtime.now().saturating_add(timeout);
            let mut seen = router.polls.ended.load(Ordering::Relaxed);
            if !router.is_settled()
                && let Err(tally) = router.shared_poll(&mut seen, ends_at).await
                && (tally.disagreement().is_some() || router.time_until(ends_at).is_zero())
            {
                let reason = tally.problem(Some(to)).text;
                return Err(crate::transport::CallError::NotSent { to, reason });
            }
            let answer = router.connector.call(to, request, router.time_until(ends_at)).await;
            answer.inspect(|_| router.stay_with(to))
        })
    }
}

#[cfg(test)]
mod tests;
