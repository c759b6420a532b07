//! Asks other nodes for their status, to detect four problems: another cluster has the same id as this one,
//! this node runs on an old copy of its data, a peer runs a release that is too old, or a peer has another program.
//!
//! | file | content |
//! |---|---|
//! | `start_check.rs` | what a starting node waits for, and which candidates may get its vote |
//! | `history.rs` | distinguishes the nodes of this cluster from those of another one with the same id |
//! | `sole_voter.rs` | notices that a sole voter has led on an old copy |
//! | `old_peers.rs` | refuses the peers that are too old |
//! | `newcomer.rs` | keeps a node without entries away from another service, and from other migrations |
//! | `suspicion.rs` | remembers across a restart that the node may lack entries |
//! | `call_schedule.rs` | when a node is asked again |

mod call_schedule;
#[cfg(test)]
mod fixtures;
mod history;
mod newcomer;
mod old_peers;
mod sole_voter;
mod start_check;
mod suspicion;

use std::time::Duration;

use raft_core::{EntryId, Envelope, LogIndex, Message, NodeId, Restored};

use self::call_schedule::CallSchedule;
use self::history::{Admission, History, Relation};
use self::newcomer::Newcomer;
use self::old_peers::OldPeers;
pub(super) use self::sole_voter::votes_alone;
use self::sole_voter::{DIALED_WITHIN, SoleVoter};
use self::start_check::StartCheck;
pub(crate) use self::suspicion::Suspicion;
use crate::codec::refusal::TOO_OLD;
use crate::maps::map_of;
use crate::program::has_entries;
use crate::replica::driver::Stored;
use crate::replica::driver::state::{Action, State};
use crate::replica::wait::{Wait, WaitKind};
use crate::status::Status;
use crate::transport::Packet;

/// How long the node waits for a peer's status. If the election timeout is longer, the node waits for one
/// election timeout instead.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// This node's knowledge of the other nodes. Only a node with a connector can ask them.
pub(super) struct IdentityCheck {
    history: History,
    sole_voter: SoleVoter,
    /// Whether the node has led while running on an old copy. If so, it never takes part in Raft again.
    has_forked: bool,
    check: StartCheck,
    /// `None` if the node has no data directory.
    suspicion: Option<Suspicion>,
    old_peers: Option<Box<OldPeers>>,
    /// `None` once the node has entries, or if its program has nothing to compare.
    newcomer: Option<Box<Newcomer>>,
    /// The latest heartbeat that has arrived while `check` was waiting, with the time of its arrival. The node
    /// handles it after the wait, and so finds its leader without waiting for the next one.
    held: Option<Box<(Packet, Duration)>>,
    calls: CallSchedule,
    /// The text of the latest `Wait` that the driver has reported. It keeps the driver from logging a wait
    /// twice.
    waits_for: Option<Box<str>>,
}

/// Returns whether a configuration in `restored` names the incarnation of the node `id`.
pub(crate) fn was_member(id: NodeId, restored: &Restored) -> bool {
    let later = restored.configurations.iter().map(|(_, configuration)| configuration);
    let mut all = later.chain([&restored.start.configuration]);
    all.any(|configuration| history::names(configuration, (id, restored.incarnation)))
}

impl IdentityCheck {
    /// `listed` holds the nodes that the connector was created with.
    pub(super) fn new(listed: Vec<NodeId>, stored: &Stored, state: &mut State) -> IdentityCheck {
        let node = &state.node;
        let timeout = state.election_timeout();
        let suspicion = stored.suspicion.clone();
        let verifies =
            state.options.verify_start || suspicion.as_ref().is_some_and(Suspicion::stands);
        let own = (node.id(), node.incarnation());
        let mut history = History::new(own, stored.was_member);
        if let Some(voter) = stored.known_voter {
            history.belong_to_cluster_of(voter);
        }
        history.has_lost_entries = node.lost().is_some();
        let wait_until = (!verifies).then(|| state.after(ANSWER_WAIT.max(timeout)));
        let log = (node.last(), node.configuration().clone());
        let mut check = StartCheck::new(node.id(), log, listed, wait_until, timeout);
        if verifies && votes_alone(node.configuration(), node.id()) {
            check.hold_until(state.after(DIALED_WITHIN.max(2 * timeout)));
        }
        let (last, index) = check.vote_limit();
        state.node.set_vote_limit(last, index);
        let sole_voter = SoleVoter::new(own);
        let calls = CallSchedule::new(timeout / 2);
        let mut identity = IdentityCheck {
            history,
            sole_voter,
            has_forked: false,
            check,
            suspicion,
            old_peers: None,
            newcomer: stored.program.clone().map(|it| Box::new(Newcomer::new(own.0, it))),
            held: None,
            calls,
            waits_for: None,
        };
        identity.observe(state);
        identity
    }

    /// Handles the result of a status call to `peer`, and updates the core. `None` means the call failed.
    pub(super) fn take_status(&mut self, peer: NodeId, status: Option<Status>, state: &mut State) {
        self.calls.ended(peer, state.now);
        let status = status.filter(|status| status.id == peer);
        match (&mut self.newcomer, &status) {
            (Some(newcomer), Some(status)) => newcomer.answered(status),
            (Some(newcomer), None) => newcomer.failed(peer),
            (None, _) => {}
        }
        let Some(status) = status else { return self.check.failed(peer) };
        if let Some(old_peers) = &mut self.old_peers {
            old_peers.accept(peer);
        }
        let node = &mut state.node;
        if self.sole_voter.is_refuted_by(&status) && !self.has_forked {
            // The node never takes part in Raft again. If it leads, `skip_term` makes it step down.
            self.has_forked = true;
            self.check.hold_until(Duration::MAX);
            node.skip_term(node.term().next());
        }
        let relation = self.history.judge(&status);
        if relation == Relation::NewStranger {
            tracing::error!(
                node = %node.id(), %peer, incarnation = %status.incarnation,
                "a peer belongs to another cluster with the same id, and this node does not follow it; \
                 probably nodes have lost their data and were started as a new cluster; keep the data of \
                 both sides until you have decided which cluster continues"
            );
        }
        if let Some(term) = self.check.answered(status, relation.is_respondent(), state.now) {
            node.skip_term(term);
        }
    }

    /// Treats `peer` like a node that is down, until it sends a current status.
    pub(super) fn refuse_old_peer(&mut self, peer: NodeId, state: &mut State) {
        self.take_status(peer, None, state);
        self.disconnected(peer);
        if self.old_peers.get_or_insert_default().refuse(peer) {
            tracing::error!(node = %state.node.id(), "node {peer} {TOO_OLD}");
        }
    }

    pub(super) fn look_for_old_peers(&mut self, state: &State) {
        self.old_peers.get_or_insert_default().check_again(state.other_members());
    }

    /// Records whether another host has a replica of this group. If that host has answered, the driver calls
    /// this before [`IdentityCheck::take_status`].
    pub(super) fn host_answered(&mut self, host: NodeId, has_replica: bool) {
        self.check.host_answered(host, has_replica);
    }

    /// Returns whether the node may handle `packet`.
    pub(super) fn admits(&mut self, packet: &Packet, state: &mut State) -> bool {
        if let Some(old_peers) = &self.old_peers
            && old_peers.needs_status_of(packet.from())
        {
            self.calls.want(packet.from());
            if old_peers.refuses(packet.from()) {
                return false;
            }
        }
        if self.check.is_waiting() {
            self.check.heard(packet.from(), state.now);
            if let Packet::Raft(envelope) = packet
                && matches!(envelope.message, Message::Heartbeat { round: Some(_), .. })
            {
                self.held = Some(Box::new((packet.clone(), state.now)));
            }
            return false;
        }
        self.newcomer.take_if(|_| has_entries(state.node.last().index));
        if self.newcomer.as_mut().is_some_and(|it| !it.admits(packet, &mut self.calls)) {
            return false;
        }
        // If the leader does not know a new member's incarnation yet, it takes the incarnation from that
        // member's first response. An `AppendResponse` is not safe for this: it may be a late response, meant
        // for the leader of another cluster that has the same id, terms and indexes. So this node drops an
        // `AppendResponse` from such a member. The leader learns the incarnation from a `HeartbeatResponse`,
        // which echoes a random number of this leader.
        if let Packet::Raft(Envelope { from, message: Message::AppendResponse(_), .. }) = packet
            && state.node.awaits_incarnation_of(*from)
        {
            return false;
        }
        self.observe(state);
        let mut admission = self.history.admit(packet, state.node.leader());
        if admission == Admission::Admitted && self.sole_voter.refuses(packet) {
            admission = Admission::Unknown;
        }
        if admission != Admission::Admitted {
            self.calls.want(packet.from());
        }
        if admission == Admission::Stranger {
            state.refused.packets_senseless += 1;
        }
        admission == Admission::Admitted
    }

    pub(super) fn holds_heartbeat(&self) -> bool {
        self.held.is_some()
    }

    /// Returns the held heartbeat and the time of its arrival, once the node has stopped waiting.
    pub(super) fn take_heartbeat(&mut self) -> Option<Box<(Packet, Duration)>> {
        self.held.take_if(|_| !self.check.is_waiting())
    }

    pub(super) fn disconnected(&mut self, peer: NodeId) {
        self.held.take_if(|held| held.0.from() == peer);
    }

    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        self.limit_votes(state);
        self.observe(state);
        self.suspicion.iter_mut().for_each(|it| it.run(self.check.is_verifying(), state));
        self.ask(state);
        self.check.next_deadline().min(self.calls.next_deadline())
    }

    pub(super) fn has_work(&self, state: &State) -> bool {
        !self.check.is_done() || self.suspicion.as_ref().is_some_and(|it| it.has_work(state))
    }

    /// Whether this node may lack committed entries. That is the case while it waits for the other nodes'
    /// statuses, and then while its leader has yet to send the entries that those nodes have reported as
    /// committed.
    #[cfg(feature = "hosts")]
    pub(super) fn may_be_behind(&self, state: &State) -> bool {
        let (_, reported_commit) = self.check.vote_limit();
        self.check.is_waiting()
            || (state.node.leader().is_some() && state.node.durable() < reported_commit)
    }

    /// Returns the next deadline for a sleeping replica. Unlike the result of [`IdentityCheck::run`], it ignores the
    /// times at which status calls are retried.
    pub(super) fn next_deadline_asleep(&self) -> Duration {
        self.check.next_deadline()
    }

    /// Advances the [`StartCheck`], and passes its vote limit to the core. In each pass, the driver also calls
    /// this after it has taken the statuses of other nodes, and before it takes the packets. So the vote limit
    /// reflects the latest statuses when the core gets a vote request.
    pub(super) fn limit_votes(&mut self, state: &mut State) {
        let node = &mut state.node;
        let was_newcomer = self.newcomer.is_some();
        self.newcomer.take_if(|_| has_entries(node.last().index));
        if self.check.advance(node.last(), node.leader().is_some(), state.now) {
            let (last, index) = self.check.vote_limit();
            node.set_vote_limit(last, index);
            if self.check.is_verified() {
                node.trust_vote_limit();
            }
            self.report_wait(state);
        } else if self.old_peers.is_some()
            || was_newcomer
            || (self.waits_for.is_some() && node.leader().is_some())
        {
            self.report_wait(state);
        }
    }

    pub(super) fn vote_limit(&self) -> (EntryId, LogIndex) {
        self.check.vote_limit()
    }

    fn observe(&mut self, state: &mut State) {
        let node = &state.node;
        self.history.observe(node.configuration(), node.committed_configuration());
        self.sole_voter.observe(node.configuration(), node.last().index, state.leads());
        state.is_founded = self.history.is_founded();
    }

    /// Begins the calls that are due. Each call asks one node for its status.
    fn ask(&mut self, state: &mut State) {
        let may_repeat = !state.settings.is_throttled || self.check.is_waiting();
        let unanswered = if may_repeat { self.check.unanswered() } else { &[] };
        let watched = self.newcomer.as_ref().map_or_default(|it| it.watched());
        let due = self.calls.begin(&[unanswered, &watched].concat(), state.now);
        if due.is_empty() {
            return;
        }
        let configuration = state.node.configuration();
        let members = self.check.members().chain(configuration.members());
        let addresses = map_of(members.map(|member| (member.id, member.address.clone())));
        let mut dialers: Vec<NodeId> = self.history.suspects().collect();
        if votes_alone(configuration, state.node.id()) {
            dialers.extend(due.iter().filter(|id| !addresses.contains_key(id)));
        }
        let timeout = ANSWER_WAIT.max(state.election_timeout());
        state.actions.push(Action::LearnAddresses { addresses, dialers });
        state.actions.extend(due.into_iter().map(|peer| Action::AskStatus { peer, timeout }));
    }

    /// If the node stays out of Raft or withholds its vote for a reason that needs an operator's attention,
    /// logs and publishes that reason.
    fn report_wait(&mut self, state: &mut State) {
        let nodes: Vec<u64> = self.check.overdue().iter().map(|id| id.0).collect();
        let holders = self.check.failed_holders(state.node.last(), state.now);
        let old_peer =
            self.old_peers.as_ref().and_then(|it| it.refused().find(|id| state.is_member(*id)));
        let way_out = || match self.suspicion.as_ref().filter(|it| it.stands()) {
            Some(it) => format!("delete {}, and start this node", it.file.path().display()),
            None => "start this node".to_owned(),
        };
        let wait = if self.has_forked {
            let text = "an operator: this node has led on an old copy of its data, from the time when it \
                        was the only voter; its writes since its start are not in the cluster; empty its \
                        directory, and start it with a list of all members";
            Some(Wait { kind: WaitKind::Forked, text: text.to_owned() })
        } else if let Some(text) = self.newcomer.as_ref().and_then(|it| it.wait()) {
            Some(Wait { kind: WaitKind::Program, text })
        } else if let Some(peer) = old_peer.filter(|_| state.node.leader().is_none()) {
            let text = format!("an operator: node {peer} {TOO_OLD}");
            Some(Wait { kind: WaitKind::Verification, text })
        } else if !nodes.is_empty() {
            let text = format!(
                "other nodes to verify its start: {nodes:?}; start them, or {} without \
                 verification if its data is no old copy, or theirs is lost for ever",
                way_out()
            );
            Some(Wait { kind: WaitKind::Verification, text })
        } else if !holders.is_empty() && state.node.leader().is_none() {
            let holders: Vec<u64> = holders.iter().map(|id| id.0).collect();
            let text = format!(
                "entries that only failed nodes have: {holders:?}; start these nodes; if their data is lost \
                 for ever, {} without verification, which may lose these entries",
                way_out()
            );
            Some(Wait { kind: WaitKind::Verification, text })
        } else if self.check.is_waiting() {
            return;
        } else {
            None
        };
        let text = wait.as_ref().map(|wait| &wait.text);
        if text.map(String::as_str) == self.waits_for.as_deref() {
            return;
        }
        let node = state.node.id();
        match text {
            Some(text) => tracing::warn!(%node, "waits for {text}"),
            None => tracing::info!(%node, "no longer waits for other nodes"),
        }
        self.waits_for = text.map(|text| text.as_str().into());
        state.actions.push(Action::SetWaitsFor(wait));
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use raft_core::{AppendOutcome, Incarnation, Member};
    use test_cluster::envelope;

    use super::*;
    use crate::replica::driver::fixtures::{follower, leader};

    fn packet_of_node_2() -> Packet {
        Packet::Raft(envelope(NodeId(2), NodeId(1), 1, Message::TimeoutNow))
    }

    /// Returns a node that has asked its two peers, and whose calls have failed.
    fn unanswered(verify_start: bool) -> (IdentityCheck, State) {
        let mut state = follower();
        state.options_mut().verify_start = verify_start;
        state.is_founded = false;
        let mut identity = IdentityCheck::new(Vec::new(), &Stored::default(), &mut state);
        assert!(state.is_founded, "the first configuration names the incarnations");
        identity.run(&mut state);
        let asks = state.actions.drain(..).filter(|it| matches!(it, Action::AskStatus { .. }));
        assert_eq!(asks.count(), 2);
        assert!(!identity.admits(&packet_of_node_2(), &mut state));
        [2, 3].into_iter().for_each(|peer| identity.take_status(NodeId(peer), None, &mut state));
        identity.limit_votes(&mut state);
        (identity, state)
    }

    #[test]
    fn node_takes_part_once_its_calls_have_failed() {
        let (mut identity, mut state) = unanswered(false);
        assert!(identity.admits(&packet_of_node_2(), &mut state) && state.actions.is_empty());
    }

    #[test]
    fn leader_names_no_member_because_of_an_acknowledgement() {
        let mut state = leader();
        let mut identity = IdentityCheck::new(
            Vec::new(),
            &Stored { was_member: true, ..Stored::default() },
            &mut state,
        );
        [2, 3].into_iter().for_each(|peer| identity.take_status(NodeId(peer), None, &mut state));
        identity.limit_votes(&mut state);
        let target = state.node.configuration().with_learner(Member::new(NodeId(4), "new:1"));
        state.node.change_membership(&target).unwrap();
        state.node.drain(&mut raft_core::Effects::default());
        let mut admits = |from, message| {
            let to = NodeId(1);
            let incarnation = Incarnation(0);
            let term = state.node.term();
            let envelope = Envelope { from, incarnation, is_meant: true, to, term, message };
            identity.admits(&Packet::Raft(envelope), &mut state)
        };
        let accepted = Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(2) });
        assert!(admits(NodeId(2), accepted.clone()));
        assert!(!admits(NodeId(4), accepted));
        assert!(admits(NodeId(4), Message::HeartbeatResponse { round: 1, received: LogIndex(0) }));
    }

    #[test]
    fn verifying_node_stays_out_and_says_why() {
        let (mut identity, mut state) = unanswered(true);
        assert!(!identity.admits(&packet_of_node_2(), &mut state));
        let [Action::SetWaitsFor(Some(wait))] = &state.actions[..] else { panic!("no reason") };
        assert!(wait.kind.is_of_driver() && wait.text.contains("[2, 3]"), "{wait:?}");
    }

    /// Node 3 has reported an entry that no other node has, and then fails. Nodes 1 and 2 are a majority, but
    /// node 1 cannot vote for node 2.
    #[test]
    fn verifying_node_names_the_holder_of_a_missing_entry() {
        let mut state = follower();
        state.options_mut().verify_start = true;
        let mut identity = IdentityCheck::new(
            Vec::new(),
            &Stored { was_member: true, ..Stored::default() },
            &mut state,
        );
        let configuration = state.node.configuration().clone();
        let own_last = state.node.last();
        let answer =
            |identity: &mut IdentityCheck, state: &mut State, peer: NodeId, more_entries: u64| {
                let voter = configuration.voters().iter().find(|it| it.id == peer).unwrap();
                let incarnation = voter.incarnation.unwrap();
                let last = EntryId::new(own_last.term, LogIndex(own_last.index.0 + more_entries));
                let status = fixtures::status(peer.0 * 10, &configuration);
                let status = Status { incarnation, last, term: last.term, ..status };
                identity.take_status(peer, Some(status), state);
                identity.limit_votes(state);
            };
        answer(&mut identity, &mut state, NodeId(2), 1);
        answer(&mut identity, &mut state, NodeId(3), 2);
        state.now = state.after(10 * state.election_timeout());
        identity.take_status(NodeId(2), None, &mut state);
        identity.limit_votes(&mut state);
        assert!(state.actions.is_empty(), "node 3 still answers, and has all entries");

        answer(&mut identity, &mut state, NodeId(2), 1);
        identity.take_status(NodeId(3), None, &mut state);
        identity.limit_votes(&mut state);
        let [Action::SetWaitsFor(Some(wait))] = &state.actions[..] else { panic!("no reason") };
        assert!(wait.kind.is_of_driver() && wait.text.contains("[3]"), "{wait:?}");

        answer(&mut identity, &mut state, NodeId(3), 2);
        assert_matches!(state.actions[..], [_, Action::SetWaitsFor(None)]);
    }
}
