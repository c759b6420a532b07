//! Asks other nodes for their status, so that this node takes part in no other history than its own.
//!
//! | file | content |
//! |---|---|
//! | `start_check.rs` | what a starting node waits for, and which candidates may get its vote |
//! | `history.rs` | tells the nodes of this cluster from those of another one with the same id |
//! | `alone.rs` | notices that a sole voter has led on an old copy |
//! | `questions.rs` | when a node is asked again |
//! | `held.rs` | proposals that wait until a new cluster can be told from another one |

mod alone;
mod held;
mod history;
mod questions;
mod start_check;
#[cfg(test)]
mod statuses;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use raft_core::{Incarnation, Node, NodeId, Restored, Role};

use self::alone::{Alone, DIALED_WITHIN, votes_alone};
use self::held::Held;
use self::history::{Admission, History, Relation};
use self::questions::Questions;
use self::start_check::StartCheck;
use super::Driver;
use super::batching::Proposal;
use crate::Transport;
use crate::error::ProposeError;
use crate::options::Options;
use crate::status::Status;
use crate::sync::Watch;
use crate::transport::request::status_of;
use crate::transport::{Connector, Packet};

/// The longest wait for a status, unless the election timeout is longer.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// The beginnings of the driver's texts for [`Status::waits_for`].
const FORKED: &str = "an operator: this node has led on an old copy of its data";
const VERIFIES: &str = "other nodes to verify its start";

/// The node that was asked, and its status if it has answered.
type Answer = (NodeId, Option<Status>);

/// The knowledge of a node with a connector about the other nodes.
pub(super) struct Peers {
    connector: Arc<dyn Connector>,
    answer_wait: Duration,
    history: History,
    alone: Alone,
    /// Whether the node has led beside its cluster, and takes no part in Raft any more.
    has_forked: bool,
    check: StartCheck,
    questions: Questions,
    held: Held<Proposal>,
    calls: FuturesUnordered<BoxFuture<'static, Answer>>,
    /// The results of `calls` that the next round takes.
    answers: Vec<Answer>,
    /// The reason to wait that the status shows.
    waits_for: Option<String>,
}

/// Returns whether a configuration in `restored` names the incarnation of the node `id`.
pub(crate) fn was_member(id: NodeId, restored: &Restored) -> bool {
    let later = restored.configurations.iter().map(|(_, configuration)| configuration);
    let mut all = later.chain([&restored.start.configuration]);
    all.any(|configuration| history::names(configuration, (id, restored.incarnation)))
}

impl Peers {
    fn new(
        connector: Arc<dyn Connector>,
        node: &mut Node,
        was_member: bool,
        options: &Options,
        now: Duration,
    ) -> Peers {
        let timeout = options.core.election_timeout;
        let answer_wait = ANSWER_WAIT.max(timeout);
        let mut history = History::new((node.id(), node.incarnation()), was_member);
        history.has_lost_entries = node.lost().is_some();
        history.observe(node.configuration(), node.committed_configuration());
        let wait_until = (!options.verify_start).then(|| now.saturating_add(answer_wait));
        let log = (node.last(), node.configuration().clone());
        let mut check = StartCheck::new(node.id(), log, connector.nodes(), wait_until, timeout);
        if options.verify_start && votes_alone(node.configuration(), node.id()) {
            check.hold_until(now.saturating_add(DIALED_WITHIN.max(2 * timeout)));
        }
        let (last, index) = check.vote_limit();
        node.set_vote_limit(last, index);
        Peers {
            connector,
            answer_wait,
            history,
            alone: Alone::new((node.id(), node.incarnation())),
            has_forked: false,
            check,
            questions: Questions::new(timeout / 2),
            held: Held::new(options.requests_pending_bytes_max),
            calls: FuturesUnordered::new(),
            answers: Vec::new(),
            waits_for: None,
        }
    }

    /// Is ready if a call has ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.calls.is_empty()
            && let Poll::Ready(Some(answer)) = self.calls.poll_next_unpin(cx)
        {
            self.answers.push(answer);
        }
        if self.answers.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Returns the time of the next deadline, or `Duration::MAX` without one.
    pub(super) fn next_deadline(&self, node: &Node) -> Duration {
        if !self.held.is_empty() && !self.is_founding(node) {
            return Duration::ZERO;
        }
        self.check
            .next_deadline()
            .min(self.questions.next_deadline())
            .min(self.held.next_deadline())
    }

    pub(super) fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Answers the callers that wait, and ends all calls.
    pub(super) fn stop(&mut self) {
        self.calls.clear();
        for proposal in self.held.take_until(Duration::MAX) {
            proposal.respond.fail(ProposeError::Stopped);
        }
    }

    fn is_founding(&self, node: &Node) -> bool {
        !self.history.is_founded() && node.role() == Role::Leader
    }

    fn take_answer(&mut self, (peer, status): Answer, node: &mut Node, now: Duration) {
        self.questions.ended(peer, now);
        let Some(status) = status.filter(|status| status.id == peer) else {
            return self.check.failed(peer);
        };
        if self.alone.is_refuted_by(&status) && !std::mem::replace(&mut self.has_forked, true) {
            self.check.hold_until(Duration::MAX);
            node.skip_term(node.term().next());
        }
        let relation = self.history.judge(&status);
        if relation == Relation::NewStranger {
            report_stranger(node.id(), peer, status.incarnation);
        }
        if let Some(term) = self.check.answered(status, relation.is_witness(), now) {
            node.skip_term(term);
        }
    }

    /// Asks the nodes whose turn it is.
    fn ask(&mut self, node: &Node, transport: &dyn Transport, now: Duration) {
        let due = self.questions.begin(self.check.unanswered(), now);
        if due.is_empty() {
            return;
        }
        let members = self.check.members().chain(node.configuration().members());
        let mut addresses: BTreeMap<NodeId, String> =
            members.map(|member| (member.id, member.address.clone())).collect();
        let suspects = self.history.suspects();
        let unknown: Vec<_> =
            due.iter().copied().filter(|id| !addresses.contains_key(id)).collect();
        let dialers = suspects
            .chain(unknown.into_iter().filter(|_| votes_alone(node.configuration(), node.id())));
        addresses.extend(dialers.filter_map(|id| Some((id, transport.address_of(id)?))));
        self.connector.learn(&addresses.into_iter().collect::<Vec<_>>());
        for peer in due {
            let (connector, wait) = (Arc::clone(&self.connector), self.answer_wait);
            let call = async move { (peer, status_of(&*connector, peer, wait).await) };
            self.calls.push(Box::pin(call));
        }
    }

    /// Logs and publishes why the node takes no part in Raft, if an operator must know this.
    fn report_wait(&mut self, node: NodeId, status: &Watch<Status>) {
        let nodes: Vec<u64> = self.check.overdue().iter().map(|id| id.0).collect();
        let text = if self.has_forked {
            Some(format!(
                "{FORKED}, from the time when it was the only voter; its writes since its start are \
                 not in the cluster; empty its directory, and start it with a list of all members"
            ))
        } else if !nodes.is_empty() {
            Some(format!(
                "{VERIFIES}: {nodes:?}; start them, or start this node without verification if its \
                 data is no old copy"
            ))
        } else if self.check.is_waiting() {
            return;
        } else {
            None
        };
        if text == self.waits_for {
            return;
        }
        match &text {
            Some(text) => tracing::warn!(%node, "waits for {text}"),
            None => tracing::info!(%node, "all members have answered; the start is verified"),
        }
        self.waits_for.clone_from(&text);
        status.change(|status| {
            status.waits_for = text;
            true
        });
    }
}

/// Whether the driver has given this reason to wait. Only the driver may replace it.
pub(crate) fn is_wait_of_driver(text: &str) -> bool {
    text.starts_with(FORKED) || text.starts_with(VERIFIES)
}

fn report_stranger(node: NodeId, peer: NodeId, incarnation: Incarnation) {
    tracing::error!(
        %node, %peer, %incarnation,
        "a peer belongs to another cluster with the same id, and this node does not follow it; \
         probably nodes have lost their data and were started as a new cluster; keep the data of \
         both sides until you have decided which cluster continues"
    );
}

impl Driver {
    /// Lets the node ask the other nodes. Call this before [`Driver::run`].
    pub(crate) fn check_with_peers(&mut self, connector: Arc<dyn Connector>, was_member: bool) {
        let now = self.parts.runtime.now();
        self.peers = Some(Peers::new(connector, &mut self.node, was_member, &self.options, now));
    }

    /// Takes the answers of other nodes, and passes their consequences to the core.
    pub(super) fn step_answers(&mut self) {
        let Some(peers) = &mut self.peers else { return };
        for answer in std::mem::take(&mut peers.answers) {
            peers.take_answer(answer, &mut self.node, self.now);
        }
        self.advance_start_check();
    }

    fn advance_start_check(&mut self) {
        let (Some(peers), node) = (&mut self.peers, &mut self.node) else { return };
        if peers.check.advance(node.last(), node.leader().is_some(), self.now) {
            let (last, index) = peers.check.vote_limit();
            node.set_vote_limit(last, index);
            if peers.check.is_verified() {
                node.trust_vote_limit();
            }
            peers.report_wait(node.id(), &self.parts.status);
        }
    }

    /// Returns whether the node may handle `packet`.
    pub(super) fn admits(&mut self, packet: &Packet) -> bool {
        let (Some(peers), node) = (&mut self.peers, &self.node) else { return true };
        if peers.check.is_waiting() {
            peers.check.heard(packet.from(), self.now);
            return false;
        }
        peers.history.observe(node.configuration(), node.committed_configuration());
        let mut admission = peers.history.admit(packet, node.leader());
        if admission == Admission::Admitted && peers.alone.refuses(packet) {
            admission = Admission::Unknown;
        }
        if admission != Admission::Admitted {
            peers.questions.want(packet.from());
        }
        self.refused.packets_senseless += u64::from(admission == Admission::Stranger);
        admission == Admission::Admitted
    }

    /// Starts the calls that are due. Call this at the end of each round.
    pub(super) fn ask_peers(&mut self) {
        self.advance_start_check();
        let (Some(peers), node) = (&mut self.peers, &self.node) else { return };
        peers.history.observe(node.configuration(), node.committed_configuration());
        peers.alone.observe(node.configuration(), node.last().index, node.role() == Role::Leader);
        peers.ask(node, &*self.parts.transport, self.now);
    }

    /// Whether this node leads a new cluster that must not have commands yet. A node with a command
    /// must be able to tell its cluster from another one, so the incarnations are committed first.
    pub(super) fn is_founding(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.is_founding(&self.node))
    }

    /// Keeps a proposal until the founding is complete. Returns it if it need not wait.
    pub(super) fn hold_while_founding(&mut self, proposal: Proposal) -> Option<Proposal> {
        let Some(peers) = self.peers.as_mut().filter(|peers| peers.is_founding(&self.node)) else {
            return Some(proposal);
        };
        let bytes = proposal.draft.encoded().len();
        let deadline = self.now.saturating_add(self.options.request_timeout);
        if let Err(proposal) = peers.held.push(proposal, bytes, deadline) {
            self.refused.requests += 1;
            proposal.respond.fail(ProposeError::Busy);
        }
        None
    }

    /// Proposes the held commands once the founding is complete, and refuses those that are late.
    pub(super) fn release_held(&mut self) {
        let Some(peers) = self.peers.as_mut().filter(|peers| !peers.held.is_empty()) else {
            return;
        };
        if peers.is_founding(&self.node) {
            for proposal in peers.held.take_until(self.now) {
                self.refused.requests += 1;
                proposal.respond.fail(ProposeError::Busy);
            }
            return;
        }
        for proposal in peers.held.take_until(Duration::MAX) {
            self.propose(proposal);
        }
    }
}
