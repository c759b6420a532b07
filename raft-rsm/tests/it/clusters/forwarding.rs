//! Commands that a follower passes to its leader. `tls/forwarding.rs` tests the roles.

use std::assert_matches;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join_all, pending};
use futures::{FutureExt, StreamExt};
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::storage::MemoryStorage;
use raft_rsm::testing::{NumberedCommands, SessionRequest};
use raft_rsm::transport::memory::MemoryConnector;
use raft_rsm::transport::{CallError, Connector};
use raft_rsm::wire::{Request, read_request};
use raft_rsm::{
    ClientError, Forwarding, IN_FLIGHT_MAX, MembershipChange, Options, ProposeError, Raft, Runtime,
    Session, SessionId, Uncertain,
};
use test_cluster::{Command, Counter, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    each_node_accepts_all_kinds_of_proposals
    command_waits_for_the_next_leader
    command_without_a_leader_ends_without_effect
    #[needs_threads]
    named_command_leaves_a_leader_that_was_replaced
    commands_during_transfers_are_all_applied_once
    plain_command_is_repeated_only_if_it_had_no_effect
    known_command_is_repeated_after_a_lost_answer
    name_that_expires_within_the_call_is_not_repeated
    command_with_an_unreadable_answer_is_not_repeated
    refused_certificate_ends_the_call_at_once
    leader_without_forwarding_gives_not_leader
    refusal_after_a_lost_answer_may_take_effect
    leader_of_another_incarnation_refuses_the_command
    waiting_commands_have_limits_and_end_at_shutdown
    session_applies_each_command_once_across_leaders
    session_repeats_a_command_after_a_lost_answer
    session_repeats_a_call_that_is_never_answered
    expired_session_reopens_only_for_a_new_command
    session_without_a_leader_ends_without_effect
    session_ends_at_once_when_its_node_stops
    client_of_a_session_reads_and_forwards
}

const NO_ANSWER: ProposeError = ProposeError::Maybe(Uncertain::NoAnswer);

fn each_node_accepts_all_kinds_of_proposals(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let nodes = [1, 2, 3].map(|id| cluster.raft(NodeId(id)).forwarding());
    let session = cluster.block_on(nodes[0].open_session()).unwrap();
    let request = SessionRequest { session, sequence: 0, answered_below: 0 };
    assert_eq!(cluster.block_on(nodes[1].propose_once(b"a", Command::Inc)), Ok(1));
    assert_eq!(cluster.block_on(nodes[2].propose_in_session(request, Command::Inc)), Ok(2));
    for (node, count) in nodes.iter().zip(3..) {
        cluster.block_on(async {
            assert_eq!(node.propose(Command::Inc).await, Ok(count));
            assert_eq!(node.propose_once(b"a", Command::Inc).await, Ok(1));
            assert_eq!(node.propose_once(b"a", Command::Dec).await, Err(ProposeError::NameTaken));
            assert_eq!(node.propose_in_session(request, Command::Inc).await, Ok(2));
            let unreadable = node.propose(Command::Unreadable { left_out: None }).await;
            assert_matches!(unreadable, Err(ProposeError::Serialize { .. }));
        });
    }
    let follower = cluster.raft(cluster.others(cluster.leader())[0]);
    cluster.block_on(follower.forwarding().close_session(session)).unwrap();
    let late = cluster.block_on(follower.forwarding().propose_in_session(request, Command::Inc));
    assert_eq!(late, Err(ProposeError::SessionExpired));
    let refused = cluster.block_on(follower.propose(Command::Inc));
    assert_matches!(refused, Err(ProposeError::NotLeader { .. }));
    cluster.all_show(5);
}

fn command_waits_for_the_next_leader(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let old = cluster.leader();
    cluster.network.isolate(old);
    let follower = cluster.raft(cluster.others(old)[0]).forwarding();
    let response = cluster.in_background(async move { follower.propose(Command::Inc).await });
    cluster.leader_of(&cluster.others(old));
    assert_eq!(cluster.block_on(response).unwrap(), Ok(1));
}

fn command_without_a_leader_ends_without_effect(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let follower = cluster.others(cluster.leader())[0];
    cluster.network.isolate(follower);
    let refused = cluster.as_time_flies(cluster.raft(follower).forwarding().propose(Command::Inc));
    assert_matches!(refused, Err(ProposeError::NotLeader { .. }));
    cluster.network.heal();
    assert_eq!(cluster.block_on(cluster.client().query(&())), Ok(0));
}

fn named_command_leaves_a_leader_that_was_replaced(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.request_timeout = Duration::from_mins(5);
    });
    let old = cluster.leader();
    let others = cluster.others(old);
    // The old leader gets the command, but never answers.
    cluster.replicas[&old].probe.hold();
    let follower = cluster.raft(others[0]).forwarding();
    let response =
        cluster.in_background(async move { follower.propose_once(b"a", Command::Inc).await });
    cluster.eventually("the command", || cluster.seen(others[0]).value == 1);
    cluster.network.isolate(old);
    assert_eq!(cluster.as_time_flies(response).unwrap(), Ok(1));
}

fn commands_during_transfers_are_all_applied_once(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.election_timeout = Duration::from_secs(5);
    });
    let nodes = [1, 2, 3].map(|id| cluster.raft(NodeId(id)).forwarding());
    let mut count = 0;
    for _ in 0..3 {
        let leader = cluster.raft(cluster.leader());
        let commands = (0..30).map(|at| nodes[at % 3].propose(Command::Inc));
        let both = async { futures::join!(leader.transfer_leadership(None), join_all(commands)) };
        let (transferred, responses) = cluster.block_on(both);
        transferred.unwrap();
        let mut responses: Vec<u64> = responses.into_iter().map(Result::unwrap).collect();
        responses.sort_unstable();
        assert_eq!(responses, Vec::from_iter(count + 1..=count + 30));
        count += 30;
    }
}

/// The fault that a [`Faulty`] connector applies to a forwarded command.
#[derive(Copy, Clone)]
enum Fault {
    NotSent,
    RefusesCertificate,
    LosesAnswer,
    EmptiesAnswer,
    Hangs,
    /// The leader applies the command, and the call ends only at its deadline.
    TimesOut,
    /// The leader applies the command and closes the session, and the answer is lost.
    ClosesSession,
    /// Replaces this byte of the request.
    Changes(usize, u8),
}

struct Faulty {
    inner: Arc<MemoryConnector>,
    leader: Raft<Counter>,
    runtime: Arc<dyn Runtime>,
    faults: Mutex<VecDeque<Fault>>,
}

#[async_trait]
impl Connector for Faulty {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        let is_forwarded = read_request(&request) == Some(Request::Forwarded);
        let fault = is_forwarded.then(|| self.faults.lock().unwrap().pop_front()).flatten();
        let reason = String::new();
        match fault {
            None => self.inner.call(to, request, wait).await,
            Some(Fault::NotSent) => Err(CallError::NotSent { to, reason }),
            Some(Fault::LosesAnswer) => {
                self.inner.call(to, request, wait).await?;
                Err(CallError::MaybeSent { to, reason })
            }
            Some(Fault::RefusesCertificate) => {
                Err(CallError::NotSent { to, reason: "no secure connection: expired".to_owned() })
            }
            Some(Fault::EmptiesAnswer) => {
                self.inner.call(to, request, wait).await.map(|_| Bytes::new())
            }
            Some(Fault::Hangs) => pending().await,
            Some(Fault::TimesOut) => {
                self.inner.call(to, request, wait).await?;
                self.runtime.sleep(wait).await;
                Err(CallError::MaybeSent { to, reason })
            }
            Some(Fault::ClosesSession) => {
                self.inner.call(to, request, wait).await?;
                close_all_sessions(&self.leader).await;
                Err(CallError::MaybeSent { to, reason })
            }
            Some(Fault::Changes(at, byte)) => {
                let mut request = request.to_vec();
                request[at] = byte;
                self.inner.call(to, request.into(), wait).await
            }
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.inner.nodes()
    }
}

/// The id of a session is the index of the entry that has opened it.
async fn close_all_sessions(leader: &Raft<Counter>) {
    for index in 1..=leader.status().last.index.0 {
        leader.close_session(SessionId(index)).await.unwrap();
    }
}

/// A sole voter, and a learner that calls it through a [`Faulty`] connector.
struct Pair {
    cluster: MemoryCluster,
    learner: Raft<Counter>,
    connector: Arc<Faulty>,
}

impl Pair {
    fn new(runtime: On, change: fn(&mut Options)) -> Pair {
        let cluster = MemoryCluster::new(1, runtime);
        let id = NodeId(2);
        let faults = Mutex::default();
        let connector = Arc::new(Faulty {
            inner: cluster.network.connector(),
            leader: cluster.raft(NodeId(1)).clone(),
            runtime: Arc::clone(&cluster.runtime),
            faults,
        });
        let mut options = Options::new(id);
        options.core.election_timeout = Duration::from_mins(1);
        options.core.write_stall_max = Duration::from_mins(1);
        options.core.heartbeat_interval = Duration::from_millis(1);
        change(&mut options);
        let learner = cluster.block_on(Raft::start_with_connector(
            options,
            Counter::default(),
            Arc::new(MemoryStorage::new(Configuration::default())),
            cluster.network.transport(id),
            Arc::clone(&cluster.runtime),
            Arc::clone(&connector) as _,
        ));
        let learner = learner.unwrap();
        let add = MembershipChange::AddLearner(Member::new(id, ""));
        cluster.block_on(cluster.raft(NodeId(1)).change_membership(add)).unwrap();
        cluster.eventually("the members", || learner.status().configuration.contains(id));
        Pair { cluster, learner, connector }
    }

    fn inject(&self, faults: &[Fault]) {
        *self.connector.faults.lock().unwrap() = faults.iter().copied().collect();
    }

    fn with(&self, faults: &[Fault]) -> Forwarding<Counter> {
        self.inject(faults);
        self.learner.forwarding()
    }

    fn count(&self) -> u64 {
        self.cluster.block_on(self.cluster.raft(NodeId(1)).query(())).unwrap()
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.cluster.block_on(self.learner.shutdown());
    }
}

fn plain_command_is_repeated_only_if_it_had_no_effect(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    pair.cluster.block_on(async {
        assert_eq!(pair.with(&[Fault::NotSent; 3]).propose(Command::Inc).await, Ok(1));
        assert_eq!(pair.with(&[Fault::LosesAnswer]).propose(Command::Inc).await, Err(NO_ANSWER));
    });
    assert_eq!(pair.count(), 2);
}

fn known_command_is_repeated_after_a_lost_answer(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    let lossy = || pair.with(&[Fault::LosesAnswer, Fault::NotSent, Fault::LosesAnswer]);
    pair.cluster.block_on(async {
        assert_eq!(lossy().propose_once(b"a", Command::Inc).await, Ok(1));
        let session = lossy().open_session().await.unwrap();
        let request = SessionRequest { session, sequence: 0, answered_below: 0 };
        assert_eq!(lossy().propose_in_session(request, Command::Inc).await, Ok(2));
    });
    assert_eq!(pair.count(), 2);
}

fn name_that_expires_within_the_call_is_not_repeated(runtime: On) {
    let pair = Pair::new(runtime, |options| options.name_age_max = options.request_timeout * 3 / 2);
    let node = pair.with(&[Fault::LosesAnswer]);
    assert_eq!(pair.cluster.block_on(node.propose_once(b"a", Command::Inc)), Err(NO_ANSWER));
}

fn command_with_an_unreadable_answer_is_not_repeated(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    let node = pair.with(&[Fault::EmptiesAnswer]);
    assert_eq!(pair.cluster.block_on(node.propose_once(b"a", Command::Inc)), Err(NO_ANSWER));
    assert_eq!(pair.count(), 1);
}

fn refused_certificate_ends_the_call_at_once(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    let node = pair.with(&[Fault::RefusesCertificate]);
    let refused = pair.cluster.block_on(node.propose(Command::Inc));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(NodeId(1)) }));
    assert_eq!(pair.count(), 0);
}

/// A transport without forwarding refuses the request like one of an unknown kind, which is its second byte.
const UNREADABLE: Fault = Fault::Changes(1, 31);

fn leader_without_forwarding_gives_not_leader(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    let refused = pair.cluster.block_on(pair.with(&[UNREADABLE]).propose(Command::Inc));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(NodeId(1)) }));
    assert_eq!(pair.count(), 0);
}

fn refusal_after_a_lost_answer_may_take_effect(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    let node = pair.with(&[Fault::LosesAnswer, UNREADABLE]);
    assert_eq!(pair.cluster.block_on(node.propose_once(b"a", Command::Inc)), Err(NO_ANSWER));
    assert_eq!(pair.count(), 1);
}

fn leader_of_another_incarnation_refuses_the_command(runtime: On) {
    let pair = Pair::new(runtime, |_| ());
    // The fourth byte is the incarnation. The second fault ends the retries.
    let node = pair.with(&[Fault::Changes(3, 99), UNREADABLE]);
    let refused = pair.cluster.block_on(node.propose(Command::Inc));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(NodeId(1)) }));
    assert_eq!(pair.count(), 0);
}

fn waiting_commands_have_limits_and_end_at_shutdown(runtime: On) {
    let pair = Pair::new(runtime, |options| {
        options.requests_pending_max = 2;
        options.requests_pending_bytes_max = 100;
        options.core.limits.command_bytes_max = 1000;
        // These limits must not expire while the clock is put ahead.
        options.request_timeout = Duration::from_hours(1);
        options.shutdown_timeout = Duration::from_hours(1);
    });
    let node = pair.with(&[Fault::Hangs; 3]);
    let at_once = |command| node.propose(command).now_or_never();
    let too_large = at_once(Command::Pad(vec![0; 1000].into()));
    assert_matches!(too_large, Some(Err(ProposeError::TooLarge { .. })));
    assert_eq!(at_once(Command::Inc), None, "a dropped command frees its place");
    let mut waiting = [(); 2].map(|()| node.propose(Command::Inc).boxed());
    assert_eq!((&mut waiting[0]).now_or_never(), None);
    assert_eq!(at_once(Command::Pad(vec![0; 100].into())), Some(Err(ProposeError::Busy)));
    assert_eq!((&mut waiting[1]).now_or_never(), None);
    assert_eq!(at_once(Command::Inc), Some(Err(ProposeError::Busy)));

    pair.cluster.as_time_flies(pair.learner.shutdown());
    let stopped = Err(ProposeError::Maybe(Uncertain::Stopped));
    assert_eq!(join_all(waiting).now_or_never(), Some(vec![stopped; 2]));
    assert_eq!(at_once(Command::Inc), Some(Err(ProposeError::Stopped)));
}

fn session_applies_each_command_once_across_leaders(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.election_timeout = Duration::from_secs(5);
        options.request_timeout = Duration::from_mins(5);
    });
    let sessions = [1, 2, 3].map(|id| cluster.raft(NodeId(id)).forwarding().session());
    for done in [0, 300, 600] {
        let leader = cluster.raft(cluster.leader());
        // Each session gets more commands than it may have in flight.
        let commands = (0..300).map(|at| sessions[at % 3].propose(&Command::Inc));
        let both = async { futures::join!(join_all(commands), leader.transfer_leadership(None)) };
        let (responses, transferred) = cluster.block_on(both);
        transferred.unwrap();
        let mut responses: Vec<u64> = responses.into_iter().map(Result::unwrap).collect();
        responses.sort_unstable();
        assert_eq!(responses, Vec::from_iter(done + 1..=done + 300));
    }
}

/// Returns a pair whose learner has an open session, which has applied one command.
fn pair_with_session(runtime: On) -> (Pair, Session<Counter>) {
    let pair = Pair::new(runtime, |options| {
        // These limits must not expire while the clock is put ahead.
        options.request_timeout = Duration::from_hours(1);
        options.shutdown_timeout = Duration::from_hours(1);
    });
    let session = pair.learner.forwarding().session();
    assert_eq!(pair.cluster.block_on(session.propose(&Command::Inc)), Ok(1));
    (pair, session)
}

fn session_repeats_a_command_after_a_lost_answer(runtime: On) {
    let (pair, session) = pair_with_session(runtime);
    pair.inject(&[Fault::LosesAnswer, Fault::NotSent, Fault::EmptiesAnswer]);
    assert_eq!(pair.cluster.block_on(session.propose(&Command::Inc)), Ok(2));
    assert_eq!(pair.count(), 2);
}

/// On datagrams, only a timeout reveals that an answer is lost.
fn session_repeats_a_call_that_is_never_answered(runtime: On) {
    let (pair, session) = pair_with_session(runtime);
    pair.inject(&[Fault::TimesOut]);
    assert_eq!(pair.cluster.as_time_flies(session.propose(&Command::Inc)), Ok(2));
    assert_eq!(pair.count(), 2);
}

fn expired_session_reopens_only_for_a_new_command(runtime: On) {
    let (pair, session) = pair_with_session(runtime);
    pair.inject(&[Fault::ClosesSession]);
    let repeated = pair.cluster.block_on(session.propose(&Command::Inc));
    assert_matches!(repeated, Err(ClientError::Maybe { .. }));
    assert_eq!(pair.cluster.block_on(session.propose(&Command::Inc)), Ok(3));
}

fn session_without_a_leader_ends_without_effect(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let follower = cluster.others(cluster.leader())[0];
    let session = cluster.raft(follower).forwarding().session();
    assert_eq!(cluster.block_on(session.propose(&Command::Inc)), Ok(1));
    cluster.network.isolate(follower);
    let refused = cluster.as_time_flies(session.propose(&Command::Inc));
    assert_matches!(refused, Err(ClientError::Unavailable { .. }));
    cluster.network.heal();
    assert_eq!(cluster.block_on(cluster.client().query(&())), Ok(1));
}

fn session_ends_at_once_when_its_node_stops(runtime: On) {
    let (pair, session) = pair_with_session(runtime);
    let in_flight = usize::try_from(IN_FLIGHT_MAX).unwrap();
    pair.inject(&vec![Fault::Hangs; in_flight]);
    let mut commands: Vec<_> =
        (0..=in_flight).map(|_| session.propose(&Command::Inc).boxed()).collect();
    assert!(commands.iter_mut().all(|command| command.now_or_never().is_none()));
    pair.cluster.as_time_flies(pair.learner.shutdown());

    let stopped = Err(ClientError::Unavailable {
        reason: "the node has stopped".to_owned(),
        cause: raft_rsm::Cause::Other,
    });
    assert_eq!(pair.cluster.block_on(commands.pop().unwrap()), stopped, "it was never sent");
    for sent in pair.cluster.block_on(join_all(commands)) {
        assert_matches!(sent, Err(ClientError::Maybe { .. }));
    }
    for session in [&session, &pair.learner.forwarding().session()] {
        assert_eq!(pair.cluster.block_on(session.propose(&Command::Inc)), stopped);
    }
    let answers = pair.cluster.block_on(session.client().subscribe(&()).collect::<Vec<_>>());
    assert!(answers.iter().all(Result::is_err), "{answers:?}");
}

fn client_of_a_session_reads_and_forwards(runtime: On) {
    let (pair, session) = pair_with_session(runtime);
    let client = session.client();
    pair.cluster.block_on(async {
        assert_eq!(client.query(&()).await, Ok(1));
        assert_eq!(client.status(NodeId(2)).await.unwrap().id, NodeId(2));
        assert!(client.status(NodeId(1)).await.is_err());
        pair.inject(&[Fault::LosesAnswer]);
        assert_eq!(client.propose_once(b"a", &Command::Inc).await, Ok(2));
        pair.inject(&[Fault::LosesAnswer]);
        assert!(client.propose(&Command::Inc).await.unwrap_err().may_take_effect());
        let too_large = session.propose(&Command::Pad(vec![0; 20 << 20].into())).await;
        assert_matches!(too_large, Err(ClientError::TooLarge { .. }));
    });
    assert_eq!(pair.count(), 3);
}
