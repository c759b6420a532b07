//! The events that can happen, and their effects on the state. `Cluster::act` carries out an event.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Envelope, Incarnation, Input, Message, NodeId, Role, Term};
use stateright::{Model, Property};

use crate::bounds::Bounds;
use crate::fault::Fault;
use crate::old_copy::{COPIED, LEADER};
use crate::properties::{self, Claim};
use crate::server::{Done, Server};
use crate::state::{Left, State};

/// The model that is checked: real nodes within bounds, with an optional fault.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The limits of the check.
    pub bounds: Bounds,
    /// The injected fault, if any.
    pub fault: Option<Fault>,
}

/// An event in the cluster.
#[derive(Clone, PartialEq, Eq)]
pub enum Action {
    /// A message arrives. The same message can arrive again later.
    Deliver(Arc<Envelope>),
    /// The first node learns that the second node is in a later term.
    Learn(NodeId, NodeId),
    /// A node that is not the leader times out while it waits for a leader or for votes.
    TimeOut(NodeId),
    /// A node has not heard from its leader for the shortest election timeout, so it no longer
    /// refuses to vote for another candidate.
    Silence(NodeId),
    /// A leader sends a round of heartbeats: either a periodic round, or a round for waiting reads that
    /// starts while the previous round is still unanswered.
    Heartbeat(NodeId),
    /// A leader has heard from no other node for an election timeout, and steps down.
    Isolate(NodeId),
    /// The pending write becomes durable.
    Persist(NodeId),
    /// A server loses everything that is not on its disk, and restarts.
    Crash(NodeId),
    /// A client proposes a command to a leader.
    Propose(NodeId),
    /// An operator asks a leader to change the members.
    Change(NodeId),
    /// A server restarts from the old copy of its disk, and gets a heartbeat of its leader.
    Restore(NodeId),
    /// A server gets a snapshot of the entries that the leader of term 1 has committed.
    Snapshot(NodeId),
    /// A server takes a snapshot of its state machine, and compacts its log.
    Compact(NodeId),
    /// A client begins a linearizable read at a leader.
    Read(NodeId),
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Deliver(envelope) => {
                let Envelope { from, to, term, message, .. } = &**envelope;
                write!(f, "{from}→{to}, term {term}: {message:?}")
            }
            Action::Learn(id, from) => write!(f, "{id} learns the term of {from}"),
            Action::TimeOut(id) => write!(f, "{id} times out"),
            Action::Silence(id) => write!(f, "{id} has not heard from its leader for a while"),
            Action::Heartbeat(id) => write!(f, "{id} sends heartbeats"),
            Action::Isolate(id) => write!(f, "leader {id} has not heard from any node for a while"),
            Action::Persist(id) => write!(f, "{id}'s write is durable"),
            Action::Crash(id) => write!(f, "{id} crashes and starts again"),
            Action::Propose(id) => write!(f, "{id} receives a command to propose"),
            Action::Change(id) => write!(f, "{id} receives a request to change the members"),
            Action::Restore(id) => write!(f, "{id} starts from an old copy, and hears {LEADER}"),
            Action::Snapshot(id) => write!(f, "{id} receives a snapshot from {LEADER}"),
            Action::Compact(id) => write!(f, "{id} takes a snapshot"),
            Action::Read(id) => write!(f, "{id} begins a read"),
        }
    }
}

impl Cluster {
    fn server_actions(&self, state: &State, server: &Server, actions: &mut Vec<Action>) {
        let id = server.node.id();
        let node = &server.node;
        let left = state.left;
        let may_campaign = node.term() < Term(self.bounds.term_max);
        if node.role() == Role::Leader {
            let starts_rounds = self.bounds.round_starters.contains(&id.0);
            if left.heartbeats > 0 && starts_rounds {
                actions.push(Action::Heartbeat(id));
            }
            if self.bounds.check_quorum {
                actions.push(Action::Isolate(id));
            }
            if left.proposals > 0 {
                actions.push(Action::Propose(id));
            }
            if left.changes > 0 {
                actions.push(Action::Change(id));
            }
            if left.reads > 0 && starts_rounds {
                actions.push(Action::Read(id));
            }
        } else {
            let may_begin = self.bounds.goes_first(id) || !state.is_first();
            let may_campaign = may_campaign && self.bounds.candidates.contains(&id.0);
            if may_campaign && may_begin && node.next_tick() < Duration::MAX {
                actions.push(Action::TimeOut(id));
            }
            if node.hears_until().is_some() {
                actions.push(Action::Silence(id));
            }
        }
        if !self.bounds.refusals {
            let later = state.servers.iter().filter(|other| other.node.term() > node.term());
            actions.extend(later.map(|other| Action::Learn(id, other.node.id())));
        }
        if server.write.is_some() {
            actions.push(Action::Persist(id));
        }
        let may_crash = self.bounds.crashing.contains(&id.0);
        if may_crash && left.crashes > 0 {
            actions.push(Action::Crash(id));
        }
        if may_crash && left.compactions > 0 && node.handed_out() > server.disk.taken_index() {
            actions.push(Action::Compact(id));
        }
        if id == COPIED && state.may_restore_copy() {
            actions.push(Action::Restore(id));
        }
        if id == COPIED && state.past.forgotten.is_some() && left.snapshots > 0 {
            actions.push(Action::Snapshot(id));
        }
    }

    /// Carries out `action` on the server that it concerns. Returns `None` if the action has no
    /// effect.
    pub(crate) fn act(&self, state: &mut State, action: &Action) -> Option<()> {
        let id = action.server();
        let before = Arc::clone(state.server(id)?);
        let mut done = Done::default();
        self.begin(state, action, &mut done)?;
        let server = state.server_mut(id)?;
        done.see(&server.node);
        server.carry_out(&self.bounds, &mut done);
        server.canonicalize(&self.bounds);
        let lies = self.fault.map_or(Vec::new(), |fault| fault.lies(&server.node));
        for envelope in done.sent.iter().cloned().chain(lies) {
            state.network.send(envelope);
        }
        properties::judge(state, id, &before, &done);
        let may_forget = state.may_restore_copy().then_some(COPIED);
        state.network.canonicalize(&state.servers, &self.bounds, may_forget);
        state.forget();
        Some(())
    }

    fn begin(&self, state: &mut State, action: &Action, done: &mut Done) -> Option<()> {
        let bounds = &self.bounds;
        state.left.spend(action);
        match action {
            Action::Learn(id, from) => {
                let refusal = refusal(state, *id, *from)?;
                state.server_mut(*id)?.node.step(Input::Receive(refusal));
            }
            Action::Restore(id) => {
                let copy = Arc::unwrap_or_clone(state.copy.take()?);
                state.past.forgotten = Some(state.server(*id)?.disk.terms());
                *state.server_mut(*id)? = Server::start(bounds, *id, copy, false)?;
                done.restarted = true;
            }
            Action::Snapshot(id) => {
                let leader = Arc::clone(state.server(LEADER)?);
                state.server_mut(*id)?.receive_snapshot(&leader)?;
            }
            Action::Read(id) => {
                let read = state.server_mut(*id)?.node.read_index().ok()?;
                state.past.reads.push((*id, read, state.past.committed.len() as u64));
                state.past.reads.sort_unstable();
            }
            Action::Deliver(_)
            | Action::TimeOut(_)
            | Action::Silence(_)
            | Action::Heartbeat(_)
            | Action::Isolate(_)
            | Action::Persist(_)
            | Action::Crash(_)
            | Action::Propose(_)
            | Action::Compact(_)
            | Action::Change(_) => self.begin_alone(state, action, done)?,
        }
        Some(())
    }

    /// Begins an action that needs nothing but the server that it concerns.
    fn begin_alone(&self, state: &mut State, action: &Action, done: &mut Done) -> Option<()> {
        let bounds = &self.bounds;
        let server = state.server_mut(action.server())?;
        let node = &mut server.node;
        match action {
            Action::Deliver(envelope) => node.step(Input::Receive(Envelope::clone(envelope))),
            Action::TimeOut(_) | Action::Heartbeat(_) => node.step(Input::Tick(node.next_tick())),
            Action::Silence(_) => node.step(Input::Tick(node.hears_until()?)),
            Action::Isolate(_) => {
                let later = node.time() + Server::election_timeout(bounds);
                node.step(Input::Tick(later));
                if node.role() == Role::Leader {
                    return None;
                }
            }
            Action::Persist(_) => server.persist(done),
            Action::Crash(id) => {
                let mut disk = server.disk.clone();
                if let Some(fault) = self.fault {
                    fault.crash(&mut disk);
                }
                let forgets = self.fault == Some(Fault::ForgetsConfiguration);
                done.restarted = true;
                match Server::start(bounds, *id, disk, forgets) {
                    Some(started) => *server = started,
                    None => state.broken.expect(Claim::NoPanic, false),
                }
            }
            Action::Compact(_) => {
                server.take_snapshot(self.fault == Some(Fault::SnapshotsEarly))?
            }
            Action::Propose(_) => drop(node.propose(Bytes::new()).ok()?),
            Action::Change(_) => node.change_membership(&bounds.target()?).ok()?,
            Action::Learn(..) | Action::Restore(_) | Action::Snapshot(_) | Action::Read(_) => {}
        }
        Some(())
    }
}

impl Left {
    fn spend(&mut self, action: &Action) {
        match action {
            Action::Propose(_) => self.proposals -= 1,
            Action::Change(_) => self.changes -= 1,
            Action::Heartbeat(_) => self.heartbeats -= 1,
            Action::Crash(_) => self.crashes -= 1,
            Action::Snapshot(_) => self.snapshots -= 1,
            Action::Compact(_) => self.compactions -= 1,
            Action::Read(_) => self.reads -= 1,
            Action::Deliver(_)
            | Action::Learn(..)
            | Action::TimeOut(_)
            | Action::Silence(_)
            | Action::Isolate(_)
            | Action::Persist(_)
            | Action::Restore(_) => {}
        }
    }
}

/// Returns the message with which `from` refuses a message of an old term from `to`.
pub(crate) fn refusal(state: &State, to: NodeId, from: NodeId) -> Option<Envelope> {
    let term = state.server(from)?.node.term();
    let message = Message::VoteResponse { candidate: Incarnation(0), granted: false };
    Some(Envelope { from, incarnation: Incarnation(0), is_meant: true, to, term, message })
}

impl Action {
    /// Returns the server that the event concerns.
    fn server(&self) -> NodeId {
        match self {
            Action::Deliver(envelope) => envelope.to,
            Action::Learn(id, _)
            | Action::TimeOut(id)
            | Action::Silence(id)
            | Action::Heartbeat(id)
            | Action::Isolate(id)
            | Action::Persist(id)
            | Action::Crash(id)
            | Action::Propose(id)
            | Action::Change(id)
            | Action::Restore(id)
            | Action::Snapshot(id)
            | Action::Compact(id)
            | Action::Read(id) => *id,
        }
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let prepared = |mut state| {
            if self.bounds.old_copy {
                self.prepare_old_copy(&mut state)?;
            } else if self.bounds.reads > 0 {
                self.settle_after(&mut state, &Action::TimeOut(LEADER))?;
            }
            Some(state)
        };
        State::first(&self.bounds).and_then(prepared).into_iter().collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.network.iter().map(|envelope| Action::Deliver(Arc::clone(envelope))));
        for server in &state.servers {
            self.server_actions(state, server, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let act = || match action == Action::Restore(COPIED) {
            true => self.restore_copy(&mut next),
            false => self.act(&mut next, &action),
        };
        match catch_unwind(AssertUnwindSafe(act)) {
            Ok(acted) => acted?,
            Err(_) => {
                next = state.clone();
                next.broken.expect(Claim::NoPanic, false);
            }
        }
        let idle = next.left != state.left && {
            let spent = next.left;
            next.left = state.left;
            let same = next == *state;
            next.left = spent;
            same
        };
        (!idle && next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Cluster>> {
        fn always(claim: Claim, condition: fn(&Cluster, &State) -> bool) -> Property<Cluster> {
            Property::always(claim.name(), condition)
        }
        vec![
            always(Claim::ElectionSafety, |_, s| s.broken.holds(Claim::ElectionSafety)),
            always(Claim::LeaderAppendOnly, |_, s| s.broken.holds(Claim::LeaderAppendOnly)),
            always(Claim::LogMatching, |_, s| s.broken.holds(Claim::LogMatching)),
            always(Claim::LeaderCompleteness, |_, s| s.broken.holds(Claim::LeaderCompleteness)),
            always(Claim::StateMachineSafety, |_, s| s.broken.holds(Claim::StateMachineSafety)),
            always(Claim::Quorum, |_, s| s.broken.holds(Claim::Quorum)),
            always(Claim::Promise, |_, s| s.broken.holds(Claim::Promise)),
            always(Claim::Disk, |_, s| s.broken.holds(Claim::Disk)),
            always(Claim::NoPanic, |_, s| s.broken.holds(Claim::NoPanic)),
            always(Claim::Read, |_, s| s.broken.holds(Claim::Read)),
            always(Claim::Readmission, |_, s| s.broken.holds(Claim::Readmission)),
        ]
    }

    /// States in which a node has a later term than `term_max` are not explored.
    fn within_boundary(&self, state: &State) -> bool {
        let last = Term(self.bounds.term_max);
        state.servers.iter().all(|server| server.node.term() <= last)
    }
}
