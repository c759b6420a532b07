//! The connector of a simulated client, which carries its requests to the nodes and the answers
//! back.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft_rsm::raft_core::NodeId;
use raft_rsm::transport::{CallError, Connector, Reply};
use raft_rsm::wire::{
    Known, Outcome, Request, read_answer, read_consistency, read_request, read_round,
    read_round_answer,
};

use super::conditions::Direction;
use super::lies::{LIE_CHANCE, Lie};
use super::{Absence, Cause, Network, State};
use crate::event::{CallId, CallOutcome, Digest, Event, ParcelId, RequestKind, Site};

/// The share of calls to an unreachable node that fail before their deadline.
const NOTICE_CHANCE: f64 = 0.5;

/// How long a transport that shuts down waits for its open calls, as the TCP transport does.
const FINISH_WITHIN: Duration = Duration::from_secs(1);
const FINISH_POLL: Duration = Duration::from_millis(1);

/// The connector of one client.
pub(super) struct ClientConnector {
    network: Network,
    client: u64,
    /// The nodes that the client knows. `None`: all nodes.
    nodes: Mutex<Option<BTreeSet<NodeId>>>,
}

/// A call that has not ended. Dropping it reports to the caller that the connection was closed.
pub(super) struct Call {
    pub(super) client: u64,
    pub(super) to: NodeId,
    kind: RequestKind,
    end: oneshot::Sender<End>,
}

enum End {
    Answered(Bytes),
    NotSent(&'static str),
    MaybeSent(&'static str),
}

/// Reports the end of a call when this guard is dropped.
struct CallGuard {
    network: Network,
    id: u64,
    outcome: CallOutcome,
}

/// A request in flight.
#[derive(Clone)]
struct Flight {
    id: u64,
    client: u64,
    to: NodeId,
    /// Identifies the process of the node `to` at the time of sending. If the node restarts before
    /// the request arrives, the request is lost.
    life: u64,
    connection: u64,
    request: Bytes,
    /// Whether this is the second copy of a request, which [`Lie::RepeatsRequests`] adds.
    is_repeated: bool,
}

impl ClientConnector {
    pub(super) fn new(
        network: Network,
        client: u64,
        nodes: Option<BTreeSet<NodeId>>,
    ) -> ClientConnector {
        ClientConnector { network, client, nodes: Mutex::new(nodes) }
    }
}

#[async_trait]
impl Connector for ClientConnector {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let (end, ended) = oneshot::channel();
        let mut round = self.network.report_round(self.client, to, &request);
        let id = self.network.ask(self.client, to, request, end);
        let network = self.network.clone();
        let mut guard = CallGuard { network, id, outcome: CallOutcome::Maybe };
        let end = match select(ended, self.network.shared.executor.sleep(deadline)).await {
            Either::Left((Ok(end), _)) => end,
            Either::Left((Err(oneshot::Canceled), _)) => {
                End::MaybeSent("the connection was closed")
            }
            Either::Right(_) => End::MaybeSent("the deadline has passed"),
        };
        match end {
            End::Answered(answer) => {
                guard.outcome = outcome(read_answer(&answer));
                if !round.is_empty() {
                    let each = read_round_answer(&answer, round.len()).unwrap_or_default();
                    round
                        .iter_mut()
                        .zip(each)
                        .for_each(|(it, own)| it.outcome = outcome(Some(own)));
                }
                Ok(answer)
            }
            End::NotSent(reason) => {
                round
                    .iter_mut()
                    .chain([&mut guard])
                    .for_each(|it| it.outcome = CallOutcome::Refused);
                Err(CallError::NotSent { to, reason: reason.to_owned() })
            }
            End::MaybeSent(reason) => Err(CallError::MaybeSent { to, reason: reason.to_owned() }),
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        match &*self.nodes.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(nodes) => nodes.iter().copied().collect(),
            None => self.network.lock().nodes.keys().copied().collect(),
        }
    }

    /// Always false. The client needs no addresses, because the simulated network finds nodes by
    /// their id.
    fn wants_to_learn(&self) -> bool {
        false
    }

    /// Adds the nodes. Their addresses are ignored, because the simulated network finds nodes by
    /// their id.
    fn learn(&self, learned: &[(NodeId, String)]) {
        if let Some(nodes) = &mut *self.nodes.lock().unwrap_or_else(PoisonError::into_inner) {
            nodes.extend(learned.iter().map(|(id, _)| *id));
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut state = self.network.lock();
        let call = state.calls.remove(&self.id);
        let event = Event::CallEnded { call: CallId(self.id), outcome: self.outcome };
        self.network.emit(&state, self.network.now(), event);
        drop(state);
        drop(call);
    }
}

impl Network {
    pub(crate) fn identify_commands(&self, command_digest: fn(&[u8]) -> Digest) {
        self.lock().command_digest = command_digest;
    }

    /// If `request` is a round, reports each of its commands to the checkers as a call of its own.
    fn report_round(&self, client: u64, to: NodeId, request: &[u8]) -> Vec<CallGuard> {
        let report = |part| {
            let Request::ProposeKnown { known, command } = part else { return None };
            let call = self.local_call();
            let command_digest = self.lock().command_digest;
            let kind = known_kind(known, command_digest(command));
            let event = Event::Asked { call, client, to, kind, bytes: command.len() };
            self.emit(&self.lock(), self.now(), event);
            Some(CallGuard { network: self.clone(), id: call.0, outcome: CallOutcome::Maybe })
        };
        read_round(request).into_iter().flatten().filter_map(report).collect()
    }

    /// Sends a request and returns the id of the call. `end` receives the result, unless the
    /// deadline passes first.
    fn ask(&self, client: u64, to: NodeId, request: Bytes, end: oneshot::Sender<End>) -> u64 {
        let mut state = self.lock();
        let now = self.now();
        let id = state.next_id();
        if state.is_cleared {
            return id;
        }
        let kind = request_kind(&request, state.command_digest);
        // The checkers allow entries of this length, but a round is no entry.
        let bytes = if read_request(&request) == Some(Request::Round) { 0 } else { request.len() };
        self.emit(&state, now, Event::Asked { call: CallId(id), client, to, kind, bytes });
        state.calls.insert(id, Call { client, to, kind, end });

        let way = (Site::Client(client), Site::Node(to));
        let delivery = state.draw(way.0, way.1, Direction::Request);
        let notices_after = state.draw_notice(way.0, way.1);
        if let Some(node) = state.nodes.get_mut(&to) {
            node.counters.requests_asked += 1;
        }
        let reached = state.nodes.get(&to).and_then(|node| node.life.as_ref());
        let reached = reached.filter(|life| life.endpoint.is_some() && !self.is_dead(life));
        let reached = reached.filter(|life| !life.is_leaving).map(|life| life.id);
        let is_silent = state.nodes.get(&to).is_some_and(|node| node.absence == Absence::Silent);
        if is_silent || state.topology.is_cut(way.0, way.1) {
            let cause = if is_silent { Cause::Absent } else { Cause::Cut };
            self.lose_call_parcel(&mut state, id, to, cause);
            if let Some(after) = notices_after {
                let at = now.saturating_add(after);
                self.end_call_at(at, id, End::NotSent("it cannot be reached"));
            }
            return id;
        }
        let Some(life) = reached else {
            self.lose_call_parcel(&mut state, id, to, Cause::Absent);
            let at = now.saturating_add(delivery.after);
            self.end_call_at(at, id, End::NotSent("the connection was refused"));
            return id;
        };
        match state.depart(now, way, request.len(), delivery) {
            Ok(departure) => {
                let connection = departure.connection;
                let flight =
                    Flight { id, client, to, life, connection, request, is_repeated: false };
                self.maybe_repeat(&mut state, departure.at, &flight);
                self.carry_request(departure.at, flight);
            }
            Err(cause @ Cause::Congested) => {
                self.lose_call_parcel(&mut state, id, to, cause);
                self.end_call_at(now, id, End::NotSent(cause.why()));
            }
            // The caller does not learn of the loss, and waits until its deadline.
            Err(cause) => self.lose_call_parcel(&mut state, id, to, cause),
        }
        id
    }

    fn carry_request(&self, at: Duration, flight: Flight) {
        let network = self.clone();
        self.shared.executor.call_at(at, move || network.request_arrives(flight));
    }

    fn request_arrives(&self, flight: Flight) {
        let Flight { id, client, to, life, connection, request, is_repeated } = flight;
        let mut state = self.lock();
        let landed = state.land((Site::Client(client), Site::Node(to)), connection).map(drop);
        let endpoint =
            landed.and_then(|()| self.endpoint(&state, to, Some(life)).ok_or(Cause::Absent));
        let endpoint = match endpoint {
            Ok(endpoint) => endpoint,
            Err(cause) => return self.lose_call_parcel(&mut state, id, to, cause),
        };
        state.node(to).counters.requests += 1;
        self.emit(&state, self.now(), Event::RequestArrived { call: CallId(id), at: to });
        drop(state);
        let network = self.clone();
        let reply = Reply::new(move |answer| {
            // The client sent one request, so the answer to the second copy is dropped.
            if !is_repeated {
                network.answer(id, client, (to, life), answer);
            }
        });
        self.deliver_to(endpoint.process, move || endpoint.service.call_from_node(request, reply));
    }

    /// Sends the answer of a node to the client. `answer` is `None` if the node's service dropped
    /// the reply.
    fn answer(&self, id: u64, client: u64, (node, life): (NodeId, u64), answer: Option<Bytes>) {
        let mut state = self.lock();
        if !self.is_alive(&state, node, life) {
            return;
        }
        let way = (Site::Node(node), Site::Client(client));
        let delivery = state.draw(way.0, way.1, Direction::Response);
        let bytes = answer.as_ref().map_or(0, Bytes::len);
        match state.depart(self.now(), way, bytes, delivery) {
            Ok(departure) => {
                let network = self.clone();
                let connection = departure.connection;
                let arrive = move || network.answer_arrives(id, way, connection, answer);
                self.shared.executor.call_at(departure.at, arrive);
            }
            Err(cause) => self.lose_call_parcel(&mut state, id, node, cause),
        }
    }

    fn answer_arrives(&self, id: u64, way: (Site, Site), connection: u64, answer: Option<Bytes>) {
        let mut state = self.lock();
        let landed = state.land(way, connection).map(drop);
        // If the call has already ended, for example at its deadline, the answer is ignored.
        let Some(to) = state.calls.get(&id).map(|call| call.to) else { return };
        if let Err(cause) = landed {
            return self.lose_call_parcel(&mut state, id, to, cause);
        }
        let Some(call) = state.calls.remove(&id) else { return };
        state.node(to).counters.answers += 1;
        let end = match answer {
            Some(answer) => End::Answered(state.maybe_swap(call.kind, answer)),
            None => End::MaybeSent("it gave no answer"),
        };
        drop(state);
        let _ = call.end.send(end);
    }

    /// Refuses new calls to this life of a node, and waits up to `FINISH_WITHIN` for the open calls to end.
    pub(super) async fn finish_calls(&self, node: NodeId, life: u64) {
        let has_open_calls = || {
            let mut state = self.lock();
            let current = state.nodes.get_mut(&node).and_then(|node| node.life.as_mut());
            let Some(current) = current.filter(|current| current.id == life) else { return false };
            current.is_leaving = true;
            state.calls.values().any(|call| call.to == node)
        };
        let ends_at = self.now() + FINISH_WITHIN;
        while has_open_calls() && self.now() < ends_at {
            self.shared.executor.sleep(FINISH_POLL).await;
        }
    }

    /// Reports to all clients with an open call to this node, after a delay, that the connection
    /// was closed.
    pub(super) fn notify_callers_closed(&self, state: &mut State, node: NodeId) {
        let now = self.now();
        let calls = state.calls.iter().filter(|(_, call)| call.to == node);
        let calls: Vec<(u64, u64)> = calls.map(|(id, call)| (*id, call.client)).collect();
        for (id, client) in calls {
            let way = (Site::Node(node), Site::Client(client));
            let at = state.closing_time(now, way.0, way.1);
            let network = self.clone();
            self.shared.executor.call_at(at, move || {
                let is_cut = network.lock().topology.is_cut(way.0, way.1);
                if !is_cut {
                    network.end_call(id, End::MaybeSent("the connection was closed"));
                }
            });
        }
    }

    fn end_call_at(&self, at: Duration, id: u64, end: End) {
        let network = self.clone();
        self.shared.executor.call_at(at, move || network.end_call(id, end));
    }

    fn end_call(&self, id: u64, end: End) {
        let call = self.lock().calls.remove(&id);
        if let Some(call) = call {
            let _ = call.end.send(end);
        }
    }

    fn lose_call_parcel(&self, state: &mut State, id: u64, node: NodeId, cause: Cause) {
        if let Some(node) = state.nodes.get_mut(&node) {
            node.counters.requests_lost += 1;
        }
        self.emit(state, self.now(), Event::Lost { parcel: ParcelId(id), why: cause.why() });
    }

    /// With [`Lie::RepeatsRequests`], sends some requests a second time.
    fn maybe_repeat(&self, state: &mut State, at: Duration, flight: &Flight) {
        if state.lie == Some(Lie::RepeatsRequests) && state.random.lies.chance(LIE_CHANCE) {
            state.in_flight += 1;
            self.carry_request(at, Flight { is_repeated: true, ..flight.clone() });
        }
    }
}

impl State {
    /// Returns the time after which a client notices that a node is unreachable. `None`: the client does not
    /// notice it and waits for its deadline. This method draws two random numbers in either case, so that
    /// later calls get the same numbers whichever case occurs.
    fn draw_notice(&mut self, from: Site, to: Site) -> Option<Duration> {
        let link = self.links.entry((from, to)).or_default();
        let conditions = link.conditions.as_deref().unwrap_or(&self.conditions);
        let after = self.random.calls.duration(&conditions.unreachable_delay);
        self.random.calls.chance(NOTICE_CHANCE).then_some(after)
    }

    /// Returns the answer that a client receives: usually `answer`. With
    /// [`Lie::AnswersOfAnotherCall`], it can be the previous answer to the same kind of call,
    /// possibly of another client.
    fn maybe_swap(&mut self, kind: RequestKind, answer: Bytes) -> Bytes {
        let place = match kind {
            RequestKind::Propose(_) | RequestKind::ProposeKnown { .. } => 0,
            RequestKind::Query(_) => 1,
            RequestKind::Session | RequestKind::Status => return answer,
        };
        let is_lying = self.lie == Some(Lie::AnswersOfAnotherCall);
        if !is_lying || !matches!(read_answer(&answer), Some(Outcome::Answered(_))) {
            return answer;
        }
        let before = self.last_answers[place].replace(answer.clone());
        before.filter(|_| self.random.lies.chance(LIE_CHANCE)).unwrap_or(answer)
    }
}

fn request_kind(request: &[u8], command_digest: fn(&[u8]) -> Digest) -> RequestKind {
    match read_request(request) {
        Some(Request::Propose(command)) => RequestKind::Propose(command_digest(command)),
        Some(Request::ProposeKnown { known, command }) => {
            known_kind(known, command_digest(command))
        }
        Some(Request::Session) => RequestKind::Session,
        Some(Request::Query(_)) => {
            RequestKind::Query(read_consistency(request).unwrap_or_default())
        }
        // All other requests count as status requests, because they bring the checkers no new command or query.
        // This includes forwarded commands and rounds, which were reported already.
        Some(Request::Status | _) | None => RequestKind::Status,
    }
}

fn known_kind(known: Known<'_>, command: Digest) -> RequestKind {
    let known = match known {
        Known::InSession(session, sequence) => {
            Digest::of(&[session.0.to_le_bytes(), sequence.to_le_bytes()].concat())
        }
        Known::ByName(name) => Digest::of(name),
    };
    RequestKind::ProposeKnown { known, command }
}

fn outcome(answer: Option<Outcome<'_>>) -> CallOutcome {
    match answer {
        Some(Outcome::Answered(_)) => CallOutcome::Answered,
        Some(Outcome::Refused) => CallOutcome::Refused,
        // If the client cannot decode the answer, it does not know the outcome.
        Some(Outcome::Maybe | _) | None => CallOutcome::Maybe,
    }
}
