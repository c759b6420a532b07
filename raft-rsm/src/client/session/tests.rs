use std::assert_matches;
use std::collections::VecDeque;

use async_trait::async_trait;
use futures::FutureExt;
use raft_core::{LogIndex, NodeId};

use super::*;
use crate::ClientOptions;
use crate::codec::protocol::{self, Failure};
use crate::deduplication::TableLimits;
use crate::error::ProposeError;
use crate::replica::sessions::{AnswerKey, Sessions, Turn};
use crate::testing::Counter;
use crate::testing::steady::SteadyRuntime;
use crate::transport::{CallError, Connector};

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fate {
    Answered,
    /// The command is applied, but its answer is lost.
    AnswerLost,
    RequestLost,
    /// All sessions expire before the request arrives, so the command is not applied.
    AllExpired,
    /// The command is applied. Then all sessions expire, and the answer is lost.
    AnswerLostAllExpired,
}

/// One node, with the same table of sessions as a real replica. It runs no state machine, and answers
/// each command with the number of commands applied so far.
#[derive(Default)]
struct Node(Mutex<Replica>);

#[derive(Default)]
struct Replica {
    sessions: Sessions,
    index: u64,
    fates: VecDeque<Fate>,
    carried_out: Vec<u64>,
    opened: u64,
}

const LIMITS: TableLimits = TableLimits { age_max_nanos: 1000, count_max: 10, bytes_max: 1 << 20 };

impl Replica {
    fn carry_out(&mut self, request: &[u8]) -> Bytes {
        self.index += 1;
        let (kind, body) = protocol::decode_request(request).expect("a request");
        if kind == Kind::OpenSession {
            self.opened += 1;
            let opened = self.sessions.open(LogIndex(self.index), Duration::ZERO, LIMITS);
            return protocol::encode_response(Ok(&opened.expect("there is room")));
        }
        if kind == Kind::CloseSession {
            let id: SessionId = protocol::read(1, body).expect("an id");
            self.sessions.close(id);
            return protocol::encode_response(Ok(&id));
        }
        assert_eq!(kind, Kind::ProposeInSession);
        let (request, command) = protocol::read_first::<SessionRequest>(body).expect("a request");
        match self.sessions.request(request, false, Duration::ZERO) {
            Turn::First => {
                self.carried_out.push(protocol::read(1, command).expect("a command"));
                let answer = self.carried_out.len() as u64;
                let encoded = postcard::to_allocvec(&answer).expect("a number");
                let place = AnswerKey::Session(request.session, request.sequence);
                self.sessions.answered(place, Some(&encoded));
                protocol::encode_response(Ok(&answer))
            }
            Turn::Again(answer) => {
                let answer: u64 = protocol::read(1, &answer.bytes).expect("a number");
                protocol::encode_response(Ok(&answer))
            }
            Turn::Refused(why) => {
                protocol::encode_response::<()>(Err(Failure::from(ProposeError::from(why))))
            }
        }
    }
}

#[async_trait]
impl Connector for Node {
    async fn call(&self, to: NodeId, request: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let (kind, _) = protocol::decode_request(&request).expect("a request");
        if kind == Kind::Status {
            // Besides sending commands, the client sometimes asks for the members. These tests
            // ignore such requests.
            return Err(CallError::NotSent { to, reason: "no status in this test".to_owned() });
        }
        let mut replica = lock(&self.0);
        let fate = replica.fates.pop_front().unwrap_or(Fate::Answered);
        if fate == Fate::AllExpired {
            replica.sessions.expire(Duration::from_secs(1));
        }
        let answer = match fate {
            Fate::RequestLost => None,
            Fate::Answered | Fate::AllExpired | Fate::AnswerLost | Fate::AnswerLostAllExpired => {
                Some(replica.carry_out(&request))
            }
        };
        if fate == Fate::AnswerLostAllExpired {
            replica.sessions.expire(Duration::from_secs(1));
        }
        let is_heard = matches!(fate, Fate::Answered | Fate::AllExpired);
        let lost = || CallError::MaybeSent { to, reason: "lost".to_owned() };
        answer.filter(|_| is_heard).ok_or_else(lost)
    }

    fn nodes(&self) -> Vec<NodeId> {
        vec![NodeId(1)]
    }
}

fn session() -> (Session<Counter>, Arc<Node>) {
    let node = Arc::new(Node::default());
    let options = ClientOptions {
        deadline: Duration::from_mins(1),
        backoff_min: Duration::from_micros(1),
        backoff_max: Duration::from_micros(1),
        ..ClientOptions::default()
    };
    let client = Client::new(Arc::clone(&node) as _, Arc::new(SteadyRuntime::default()), options);
    (client.session(), node)
}

fn fates(node: &Node, fates: &[Fate]) {
    lock(&node.0).fates = fates.iter().copied().collect();
}

fn propose(session: &Session<Counter>, command: u64) -> Result<u64, ClientError> {
    crate::block_on(session.propose(&command))
}

#[test]
fn session_applies_command_once_despite_lost_messages() {
    let (session, node) = session();
    assert_eq!(propose(&session, 10), Ok(1));
    fates(&node, &[Fate::RequestLost, Fate::AnswerLost, Fate::AnswerLost, Fate::RequestLost]);
    assert_eq!(propose(&session, 20), Ok(2));
    assert_eq!(propose(&session, 30), Ok(3));
    let replica = lock(&node.0);
    assert_eq!((replica.carried_out.as_slice(), replica.opened), ([10, 20, 30].as_slice(), 1));
}

#[test]
fn expired_session_reopens_for_command_sent_once() {
    let (session, node) = session();
    assert_eq!(propose(&session, 10), Ok(1));
    fates(&node, &[Fate::AllExpired]);
    assert_eq!(propose(&session, 20), Ok(2));
    assert_eq!(lock(&node.0).opened, 2);
}

/// The first transmission may have been applied, so the command must not be applied again.
#[test]
fn retry_after_session_expired_returns_maybe() {
    let (session, node) = session();
    assert_eq!(propose(&session, 10), Ok(1));
    for lost in [Fate::AnswerLostAllExpired, Fate::RequestLost] {
        fates(&node, &[lost, Fate::AllExpired]);
        let error = propose(&session, 20).unwrap_err();
        assert_matches!(error, ClientError::Maybe { .. });
        // The expired session does not block the next command, which opens a new one.
        propose(&session, 30).unwrap();
    }
    assert_eq!(lock(&node.0).carried_out, [10, 20, 30, 30]);
}

#[test]
fn closed_session_is_forgotten_and_reopens() {
    let (session, node) = session();
    assert_eq!(propose(&session, 10), Ok(1));
    crate::block_on(session.close()).unwrap();
    assert_eq!(lock(&node.0).sessions.usage().sessions, 0);
    crate::block_on(session.close()).unwrap();
    assert_eq!(propose(&session, 20), Ok(2));
    assert_eq!(lock(&node.0).sessions.usage().sessions, 1);
}

#[test]
fn session_closes_itself_after_its_last_future() {
    let (session, node) = session();
    assert_eq!(propose(&session, 10), Ok(1));
    let last = session.clone().propose(&20);
    drop(session);
    assert_eq!(crate::block_on(last), Ok(2));
    test_support::wait_until("the end of the client", || Arc::strong_count(&node) == 1);
    let replica = lock(&node.0);
    assert_eq!((replica.opened, replica.sessions.usage().sessions), (1, 0));
}

#[test]
fn parallel_commands_open_one_session() {
    let (session, node) = session();
    let proposals = (0..500).map(|command| session.propose(&command));
    for answer in crate::block_on(futures::future::join_all(proposals)) {
        answer.unwrap();
    }
    let replica = lock(&node.0);
    assert_eq!((replica.carried_out.len(), replica.opened), (500, 1));
}

#[test]
fn session_limits_commands_in_flight() {
    let (session, _node) = session();
    assert_eq!(propose(&session, 0), Ok(1));
    let (id, mut pending) = full(&session);
    let mut waiting = begin(&session, id);
    assert!((&mut waiting).now_or_never().is_none());
    // The limit applies to the distance between the oldest sequence number in flight and the next
    // one, not to the number of commands in flight. So the end of the latest command makes no room
    // for another command.
    pending.pop();
    assert!(begin(&session, id).now_or_never().is_none());
    drop(pending.remove(0));
    let (_in_flight, request) = crate::block_on(waiting).unwrap().unwrap();
    assert_eq!((request.sequence, request.answered_below), (IN_FLIGHT_MAX + 1, 2));
}

/// Fills an open session with commands in flight. Returns its id and these commands.
fn full(session: &Session<Counter>) -> (SessionId, Vec<InFlight<'_>>) {
    let id = lock(&session.commands.state).id.expect("it is open");
    let pending = (0..IN_FLIGHT_MAX).map(|_| {
        let begun = begin(session, id).now_or_never().expect("there is room");
        begun.expect("in time").expect("it is open").0
    });
    (id, pending.collect())
}

type Began<'s> = Result<Option<(InFlight<'s>, SessionRequest)>, ClientError>;

fn begin(session: &Session<Counter>, id: SessionId) -> BoxFuture<'_, Began<'_>> {
    let ends_at = session.commands.router.runtime.now() + Duration::from_mins(1);
    session.commands.begin(id, ends_at).boxed()
}

/// The end of a command of the old session must not make room for a command of the new session.
#[test]
fn waiting_command_moves_on_when_session_ends() {
    for is_closed in [true, false] {
        let (session, _node) = session();
        assert_eq!(propose(&session, 0), Ok(1));
        let (id, pending) = full(&session);
        let mut waiting = [begin(&session, id), begin(&session, id)];
        assert!(waiting.iter_mut().all(|waits| waits.now_or_never().is_none()));
        if is_closed {
            crate::block_on(session.close()).unwrap();
        } else {
            session.commands.ended(id);
        }
        for waits in waiting {
            let began = waits.now_or_never().expect("the wait is over");
            assert!(began.unwrap().is_none(), "there is another session");
        }
        assert_eq!(propose(&session, 10), Ok(2));
        let (next, _under_way) = full(&session);
        drop(pending);
        assert!(begin(&session, next).now_or_never().is_none(), "the new session is still full");
    }
}

#[test]
fn dropped_waiter_passes_its_turn_on() {
    let (session, _node) = session();
    assert_eq!(propose(&session, 0), Ok(1));
    let (id, mut pending) = full(&session);
    let mut first = begin(&session, id);
    let mut second = begin(&session, id);
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    drop(pending.remove(0));
    drop(first);
    let (_in_flight, request) = second.now_or_never().expect("its turn").unwrap().unwrap();
    assert_eq!(request.sequence, IN_FLIGHT_MAX + 1);
}

#[test]
fn open_past_deadline_reports_session_not_open() {
    let (session, _node) = session();
    let _opening = session.commands.opening.try_lock().expect("the lock is free");
    let error =
        crate::block_on(session.commands.open(session.commands.router.runtime.now())).unwrap_err();
    let reason = "the session is not open yet".to_owned();
    assert_eq!(error, ClientError::Unavailable { reason, cause: Cause::Other });
}
