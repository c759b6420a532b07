//! A whole driver in its worker. The test moves the clock, and decides when the applier runs.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Wake;

use raft_core::{Configuration, LogIndex, Message, NodeId, Restored};
use test_cluster::envelope;

use super::fixtures::{MS, Receipt, SECOND, caller, command};
use super::*;
use crate::consistency::Consistency;
use crate::error::{ProposeError, QueryError, Uncertain};
use crate::replica::handle::{Handle, StopGuard};
use crate::replica::intake::Completion;
use crate::replica::machine::Value;
use crate::replica::raft::first_status;
use crate::replica::request::Request;
use crate::replica::responder::Proposer;
use crate::replica::worker::Worker;
use crate::storage::MemoryStorage;
use crate::testing::fakes::{Manual, NoPeers};
use crate::transport::Inbox;
use crate::{SnapshotView, StateMachine};

/// The waker of the worker.
#[derive(Default)]
struct Alarm {
    is_woken: AtomicBool,
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
    }
}

struct Harness {
    runtime: Arc<Manual>,
    alarm: Arc<Alarm>,
    worker: Worker,
}

impl Harness {
    /// Returns a leader that has applied its log, and accepts two proposals at a time.
    fn new() -> Harness {
        Harness::with_machine(Box::new(()))
    }

    fn with_machine(machine: Box<dyn Machine>) -> Harness {
        let mut harness = Harness::start(machine, Configuration::new([NodeId(1)], []));
        for _ in 0..3 {
            harness.pass(SECOND);
            harness.run_applier();
        }
        assert!(harness.driver().state.leads_up_to_date());
        harness
    }

    fn start(machine: Box<dyn Machine>, voters: Configuration) -> Harness {
        let options = Options { requests_pending_max: 2, ..Options::new(NodeId(1)) };
        let runtime = Arc::<Manual>::default();
        let node = Node::new(options.core.clone(), Restored::first_start(voters.clone())).unwrap();
        let storage = Arc::new(MemoryStorage::new(voters));
        let parts = Parts::new(storage, Arc::new(NoPeers), None, Arc::clone(&runtime) as _);
        let (worker, adding) = Worker::new(Arc::clone(&runtime) as _);
        let status = first_status(&node, None, 0, &options);
        let handle = Handle::new(&options, status, adding.new_intake(&options), false);
        let io = Io::new(parts, StopGuard { handle, reason: StopReason::Dropped }, &options, None);
        adding.add(Driver::new(node, options, machine, 1, Stored::default(), io, None));
        Harness { runtime, alarm: Arc::default(), worker }
    }

    fn driver(&mut self) -> &mut Driver {
        self.worker.sole_driver()
    }

    fn poll(&mut self) {
        let waker = Waker::from(Arc::clone(&self.alarm));
        assert!(self.worker.poll(&mut Context::from_waker(&waker)).is_pending());
    }

    /// Moves the clock, and polls the worker until it waits.
    fn pass(&mut self, time: Duration) {
        self.runtime.advance(time);
        loop {
            self.alarm.is_woken.store(false, SeqCst);
            self.poll();
            if !self.alarm.is_woken.load(SeqCst) {
                return;
            }
        }
    }

    fn run_blocking_work(&self) {
        self.runtime.run_blocking_work();
    }

    fn run_applier(&mut self) {
        self.run_blocking_work();
        self.pass(Duration::ZERO);
    }

    fn propose(&mut self) -> Receipt<Value, ProposeError> {
        let (caller, receipt) = caller();
        let request = Request::Propose {
            draft: command(0),
            respond: Proposer::Command(caller),
            patience: crate::replica::request::Patience::Local,
            waited_millis: 0,
        };
        self.driver().io.handle().intake.request(request);
        self.pass(Duration::ZERO);
        receipt
    }

    fn query(&mut self) -> Receipt<Value, QueryError> {
        let (respond, receipt) = caller();
        let query = Value::new(());
        let consistency = Consistency::Linearizable;
        let wait = Duration::ZERO;
        let request =
            Request::Query { query, consistency, wait, seen: None, len_bytes: 1, respond };
        self.driver().io.handle().intake.request(request);
        self.pass(Duration::ZERO);
        receipt
    }
}

#[test]
fn sole_voter_answers_its_last_command_before_it_stops() {
    let mut harness = Harness::new();
    let mut last = harness.propose();
    harness.driver().intake().complete(Completion::Stop(StopReason::Shutdown));
    harness.pass(SECOND);
    assert_eq!(harness.propose().error(), Some(ProposeError::Stopped));
    let published = Arc::clone(&harness.driver().io.handle().published);
    // It also writes a check, and the record of that check.
    let has_stopped = (0..10).any(|_| {
        harness.run_blocking_work();
        let _ = harness.worker.poll(&mut Context::from_waker(Waker::noop()));
        !published.read(|status| status.running)
    });
    assert_matches!(last.result(), Some(Ok(_)));
    assert!(has_stopped);
}

#[test]
fn callers_get_the_results_of_the_applier() {
    let mut harness = Harness::new();
    let mut proposal = harness.propose();
    let mut query = harness.query();
    assert!(proposal.result().is_none() && query.result().is_none());
    harness.run_applier();
    assert_matches!((proposal.result(), query.result()), (Some(Ok(_)), Some(Ok(_))));
    assert_eq!(harness.driver().callers.pending(), Pending::default());
}

#[test]
fn callers_time_out_while_the_machine_hangs() {
    let mut harness = Harness::new();
    let mut proposal = harness.propose();
    let mut query = harness.query();
    let timeout = harness.driver().state.options.request_timeout;
    harness.pass(timeout);
    assert_eq!(proposal.error(), Some(ProposeError::Maybe(Uncertain::TimedOut)));
    assert_eq!(query.error(), Some(QueryError::TimedOut));
    harness.run_blocking_work();
    harness.driver().applying.take_answers(&mut Context::from_waker(Waker::noop()));
    assert_eq!(harness.driver().answer_callers(), 1, "the machine does not get the late query");
}

#[test]
fn driver_looks_for_answers_only_while_the_applier_works() {
    let mut harness = Harness::new();
    let _receipt = harness.propose();
    let soon = harness.driver().state.after(5 * MS);
    assert_eq!(harness.driver().next_deadline(), soon);
    harness.run_applier();
    assert!(harness.driver().next_deadline() > soon);
}

/// The timer would hide a missing wake-up, so this test does not move the clock.
#[test]
fn applier_wakes_the_driver_for_answers_and_reports() {
    let mut harness = Harness::new();
    let _query = harness.query();
    harness.run_blocking_work();
    assert!(harness.alarm.is_woken.load(SeqCst), "an answer");
    harness.pass(Duration::ZERO);
    harness.driver().state.propose(command(0)).unwrap();
    harness.driver().duties.request_review();
    harness.driver().intake().wake_by_ref();
    harness.pass(Duration::ZERO);
    harness.run_blocking_work();
    assert!(harness.alarm.is_woken.load(SeqCst), "a report without an answer");
}

#[test]
fn status_shows_an_entry_before_its_caller_is_answered() {
    let mut harness = Harness::new();
    let mut receipts = [harness.propose(), harness.propose()];
    let last = harness.driver().state.node.last().index;
    harness.run_blocking_work();
    harness.poll();
    assert!(receipts.iter_mut().all(|receipt| receipt.result().is_some()));
    assert_eq!(harness.driver().io.handle().status().applied, last);
}

#[test]
fn answered_caller_is_not_refused_for_its_own_request() {
    let mut harness = Harness::new();
    let mut receipts = [harness.propose(), harness.propose()];
    assert_eq!(harness.propose().error(), Some(ProposeError::Busy));
    harness.run_blocking_work();
    // The driver answers both callers, and yields to them.
    harness.poll();
    assert!(receipts.iter_mut().all(|receipt| receipt.result().is_some()));
    assert_eq!(harness.propose().error(), None);
}

#[test]
fn dropped_driver_answers_its_callers_and_reports_the_stop() {
    let mut harness = Harness::new();
    let mut proposal = harness.propose();
    let mut query = harness.query();
    let stopped = Arc::clone(&harness.driver().io.handle().stopped);
    drop(harness.worker);
    assert_eq!(proposal.error(), Some(ProposeError::Maybe(Uncertain::Stopped)));
    assert_eq!(query.error(), Some(QueryError::Stopped));
    assert_eq!(stopped.read(Clone::clone), Some(StopReason::Dropped));
}

/// A state machine that panics in each command.
struct Panicking;

impl StateMachine for Panicking {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &crate::Context, (): ()) {
        panic!("a planted fault");
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(|_: &mut dyn std::io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        Ok(())
    }
}

/// After a panic, the applier reports the cause, and a `Completion::Stop` says that its task was lost. The
/// completion may reach the driver before the applier's report has woken the driver.
#[test]
fn panic_is_the_stop_reason_even_if_its_wake_up_is_late() {
    let mut harness = Harness::with_machine(Box::new(Panicking));
    let stopped = Arc::clone(&harness.driver().io.handle().stopped);
    let _receipt = harness.propose();
    // The applier's queue gets a waker that does nothing, so its wake-up does not reach the driver.
    let cx = &mut Context::from_waker(Waker::noop());
    harness.driver().applying.take_answers(cx);
    assert!(catch_unwind(AssertUnwindSafe(|| harness.run_blocking_work())).is_err());
    assert!(harness.worker.poll(cx).is_ready(), "the only replica of the worker has stopped");
    let reason = stopped.read(Clone::clone);
    let Some(StopReason::Machine { problem }) = &reason else { panic!("{reason:?}") };
    assert!(problem.contains("a planted fault"), "{problem}");
}

fn deliver(harness: &mut Harness, from: u64, term: u64, message: Message) {
    let packet = Packet::Raft(envelope(NodeId(from), NodeId(1), term, message));
    harness.driver().intake().deliver(packet);
    harness.pass(MS);
}

const HEARTBEAT: Message = Message::Heartbeat { commit: LogIndex::ZERO, round: Some(1) };

#[test]
fn query_waits_only_briefly_and_only_for_a_leader_that_left() {
    let refused = Some(QueryError::NotLeader { leader: None });
    let mut harness = Harness::start(Box::new(()), Configuration::new([1, 2, 3].map(NodeId), []));
    harness.pass(Duration::ZERO);
    assert_eq!(harness.query().error(), refused, "before the first leader");

    deliver(&mut harness, 2, 1, HEARTBEAT);
    let mut before = harness.query();
    harness.driver().intake().disconnected(NodeId(2));
    let mut after = harness.query();
    harness.pass(900 * MS);
    assert_eq!((before.error(), after.error()), (None, None));
    harness.pass(100 * MS);
    assert_eq!((before.error(), after.error()), (refused.clone(), refused.clone()));

    deliver(&mut harness, 3, 2, HEARTBEAT);
    (0..10).for_each(|_| harness.pass(110 * MS));
    assert_eq!(harness.query().error(), refused, "after a timeout");
}

/// A starting node gets a heartbeat from node 2, and then `event` happens. Returns the leader that the node
/// knows as soon as its status calls have ended.
fn leader_after_start_check(event: fn(&mut Harness)) -> Option<NodeId> {
    let mut harness = Harness::start(Box::new(()), Configuration::new([1, 2, 3].map(NodeId), []));
    harness.pass(Duration::ZERO);
    let driver = harness.driver();
    let listed = Some(Vec::new());
    driver.duties = fixtures::duties(&mut driver.state, listed);
    deliver(&mut harness, 2, 1, HEARTBEAT);
    assert_eq!(harness.driver().state.node.leader(), None);
    event(&mut harness);
    harness.pass(MS);
    for peer in [NodeId(2), NodeId(3)] {
        harness.driver().intake().complete(Completion::PeerStatus(peer, None));
    }
    harness.pass(MS);
    harness.driver().state.node.leader()
}

#[test]
fn starting_node_keeps_the_heartbeat_of_a_live_leader() {
    assert_eq!(leader_after_start_check(|_| {}), Some(NodeId(2)));
    assert_eq!(leader_after_start_check(|it| it.pass(200 * MS)), None);
    assert_eq!(leader_after_start_check(|it| it.driver().intake().disconnected(NodeId(2))), None);
}
