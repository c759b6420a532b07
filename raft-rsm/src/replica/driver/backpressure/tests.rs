use std::sync::{Arc, Mutex};

use raft_core::Node;

use super::*;
use crate::codec::payload::{Deduplicated, Draft};
use crate::deduplication::{SessionId, SessionRequest};
use crate::replica::driver::fixtures::*;
use crate::replica::machine::Value;
use crate::replica::metrics::{Call, Recorded};
use crate::replica::request::Patience::{self, Client, Forwarded, Local, Relayed};
use crate::replica::request::Request;
use crate::replica::responder::{Proposer, Responder};
use crate::sync::lock;
use crate::transport::{Recipient, Reply};

/// A leader whose machine works only when the test says so.
struct Stand {
    backpressure: Backpressure,
    state: State,
    followers: Vec<Node>,
    duties: Duties,
    callers: Callers,
    metrics: Arc<Mutex<Recorded>>,
    receipts: Vec<Receipt<Value, ProposeError>>,
}

impl Stand {
    fn new() -> Stand {
        let (mut state, followers) = leader_with_followers();
        let (callers, metrics, receipts) = Default::default();
        let backpressure = Backpressure::default();
        let duties = duties(&mut state, None);
        Stand { backpressure, state, followers, duties, callers, metrics, receipts }
    }

    fn with<T>(&mut self, call: impl FnOnce(&mut Backpressure, &mut DriverParts<'_>) -> T) -> T {
        let Stand { state, duties, callers, .. } = self;
        let applying = &mut ApplySchedule::default();
        let meter = &mut Meter::new(Arc::clone(&self.metrics));
        call(&mut self.backpressure, &mut DriverParts { state, duties, callers, applying, meter })
    }

    /// Proposes commands of 10 bytes, and returns the number of unapplied entries.
    fn propose(&mut self, count: usize, patience: Patience) -> usize {
        for (caller, receipt) in std::iter::repeat_with(caller).take(count) {
            let respond = Proposer::Command(caller);
            let arrived_at = self.state.now;
            let proposal = Proposal { draft: command(10), respond, patience, arrived_at };
            self.backpressure.add_command(proposal, &self.state);
            self.receipts.push(receipt);
        }
        self.pass(Duration::ZERO)
    }

    /// Runs a pass after `time`, and returns the number of unapplied entries.
    fn pass(&mut self, time: Duration) -> usize {
        self.state.now += time;
        self.with(|backpressure, driver| {
            backpressure.release_throttled(driver);
            backpressure.release_due(driver);
            driver.entries().1
        })
    }

    /// Commits all entries, and applies `count` of them in the time `each`. Then runs a pass.
    fn apply(&mut self, count: usize, each: Duration) -> usize {
        exchange(&mut self.state, &mut self.followers);
        self.pass(Duration::ZERO);
        for _ in 0..count {
            self.state.now += each;
            self.state.applied = self.state.applied.next();
            lock(&self.metrics).timed(Call::Apply).capacity.add(1, each, self.state.now);
        }
        self.pass(Duration::ZERO)
    }

    /// Proposes and applies `count` cheap commands at a time, for a second.
    fn serve_cheap_commands(&mut self, count: usize) {
        for _ in 0..100 {
            let mut backlog = self.propose(count, Local);
            while backlog > 0 {
                backlog = self.apply(backlog, Duration::ZERO);
            }
            self.pass(10 * MS);
        }
    }

    /// Returns the number of commands that have got `Busy` since the last call.
    fn refused(&mut self) -> usize {
        self.receipts.extract_if(.., |it| it.error() == Some(ProposeError::Busy)).count()
    }
}

#[test]
fn window_grows_tenfold_while_a_cheap_burst_fills_it() {
    let mut stand = Stand::new();
    assert_eq!(stand.propose(1000, Local), 6);
    assert_eq!([6, 62, 622].map(|count| stand.apply(count, Duration::ZERO)), [62, 622, 310]);
}

#[test]
fn costly_burst_meets_a_window_that_the_callers_needed() {
    let mut stand = Stand::new();
    stand.serve_cheap_commands(20);
    assert_eq!(stand.propose(1000, Local), 41);
    assert_eq!(stand.apply(41, 40 * MS), 4, "100 ms of work, and two more");
}

#[test]
fn commands_that_arrive_one_by_one_open_the_window_together() {
    let mut stand = Stand::new();
    for _ in 0..6 {
        stand.propose(1, Local);
    }
    assert_eq!(stand.apply(6, Duration::ZERO), 0);
    assert_eq!(stand.propose(1000, Local), 14, "twice six, and two more");
}

#[test]
fn new_sessions_neither_wait_nor_open_the_window() {
    let mut stand = Stand::new();
    for _ in 0..100 {
        let draft = Draft::open(stand.state.options.session_limits());
        let respond = Proposer::Session(caller().0);
        let proposal = Proposal { draft, respond, patience: Local, arrived_at: stand.state.now };
        stand.backpressure.add_command(proposal, &stand.state);
    }
    assert_eq!(stand.propose(0, Local), 100);
    assert_eq!(stand.propose(100, Local), 100);
    stand.state.applied = stand.state.node.last().index;
    assert_eq!(stand.pass(MS), 6);
}

#[test]
fn session_is_not_closed_ahead_of_its_waiting_commands() {
    let mut stand = Stand::new();
    stand.propose(6, Local);
    let request = SessionRequest { session: SessionId(1), sequence: 0, answered_below: 0 };
    let command = || Draft::encoded_command(Deduplicated::InSession(request), 1, &[]);
    let drafts = [command(), command(), Draft::close(request.session)];
    for draft in drafts {
        let respond = Proposer::Session(caller().0);
        let proposal = Proposal { draft, respond, patience: Local, arrived_at: stand.state.now };
        stand.backpressure.add_command(proposal, &stand.state);
    }
    assert_eq!(stand.pass(MS), 6);
    let waiting = std::iter::from_fn(|| stand.backpressure.pressure().commands.release());
    let last = waiting.last().unwrap();
    assert_eq!(last.draft.payload(), Draft::close(request.session).payload());
}

#[test]
fn window_closes_while_the_machine_is_idle() {
    let mut stand = Stand::new();
    stand.serve_cheap_commands(200);
    stand.pass(500 * MS);
    assert_eq!(stand.propose(1000, Local), 6);
}

#[test]
fn window_stays_small_between_rare_long_commands() {
    let mut stand = Stand::new();
    stand.propose(1000, Local);
    let mut backlog = 0;
    for number in 0..500 {
        backlog = stand.apply(1, if number % 100 == 0 { 2 * SECOND } else { Duration::ZERO });
    }
    assert!(backlog < 12, "{backlog}");
}

#[test]
fn refusal_comes_before_the_caller_gives_up_also_in_a_hold() {
    for (patience, millis) in [(Client, 500), (Relayed, 500), (Forwarded, 8000), (Local, 10_000)] {
        let mut stand = Stand::new();
        stand.state.is_founded = false;
        stand.propose(1, patience);
        stand.pass(millis * MS - LOOK_EACH);
        assert_eq!(stand.refused(), 0);
        assert_eq!((stand.pass(LOOK_EACH), stand.refused()), (0, 1));
        assert_eq!(stand.state.refused.requests, 0, "a hold is no overload");
    }
}

#[test]
fn new_leader_holds_commands_until_its_state_is_loaded() {
    let latest = crate::versions::LIBRARY;
    for (library, is_behind, backlog) in [(0, false, 0), (latest, true, 0), (latest, false, 1)] {
        let mut stand = Stand::new();
        let term = stand.state.up_to_date_in.take();
        stand.state.in_force.library = library;
        stand.state.is_machine_behind = is_behind;
        assert_eq!(stand.propose(1, Local), backlog);
        stand.state.up_to_date_in = term;
        stand.state.in_force.library = latest;
        assert_eq!(stand.pass(MS), 1);
    }
}

#[test]
fn queue_is_short_only_while_the_overload_lasts() {
    let mut stand = Stand::new();
    stand.propose(6, Local);
    let mut next_second = || {
        stand.propose(1, Local);
        stand.pass(SECOND);
        stand.refused()
    };
    let refused = [(); 18].map(|()| next_second());
    assert_eq!(refused[..], [&[0; 9][..], &[1; 6], &[9, 1, 1]].concat());
    stand.apply(6, MS);
    stand.apply(1, MS);
    stand.pass(3 * SECOND);
    stand.propose(99, Local);
    stand.pass(9 * SECOND);
    assert_eq!(stand.refused(), 0, "the queue has been empty for a while");
}

#[test]
fn wait_is_cut_if_commands_leave_the_queue_but_time_out() {
    for (under_way, is_cut) in [(6, false), (7, true)] {
        let mut stand = Stand::new();
        stand.propose(under_way, Forwarded);
        for _ in 0..20 {
            stand.apply(1, 1500 * MS);
            stand.propose(1, Forwarded);
        }
        assert_eq!(stand.refused() > 0, is_cut, "{under_way} commands");
    }
}

#[test]
fn command_applied_long_ago_counts_as_no_timeout() {
    let first_refusal = |old: Patience| {
        let mut stand = Stand::new();
        stand.propose(7, Local);
        (0..7).for_each(|_| _ = stand.apply(1, 1500 * MS));
        stand.propose(1, old);
        stand.apply(1, 1500 * MS);
        stand.pass(3600 * SECOND);
        stand.propose(7, Forwarded);
        (0..30).position(|_| {
            stand.apply(1, 1500 * MS);
            stand.propose(1, Forwarded);
            stand.refused() > 0
        })
    };
    assert_eq!(first_refusal(Forwarded), Some(first_refusal(Local).unwrap()));
}

#[test]
fn sessions_take_turns_on_the_connection_of_a_follower() {
    struct Connection;

    impl Recipient for Connection {
        fn send(self: Box<Self>, _: Option<bytes::Bytes>) {}

        fn connection(&self) -> Option<usize> {
            Some(1)
        }
    }

    for (patience, place) in [(Client, 9), (Relayed, 1)] {
        let mut stand = Stand::new();
        stand.propose(6, Local);
        let draft = |session| {
            let request = SessionRequest { session, sequence: 0, answered_below: 0 };
            Draft::encoded_command(Deduplicated::InSession(request), 1, &[])
        };
        for draft in [1, 1, 1, 1, 1, 1, 1, 1, 1, 2].map(SessionId).map(draft) {
            let respond = Proposer::Command(Responder::remote(Reply::to(Connection)));
            let proposal = Proposal { draft, respond, patience, arrived_at: stand.state.now };
            stand.backpressure.add_command(proposal, &stand.state);
        }
        stand.pass(MS);
        let mut waiting = std::iter::from_fn(|| stand.backpressure.pressure().commands.release());
        let urgent = draft(SessionId(2));
        assert_eq!(waiting.position(|it| it.draft.payload() == urgent.payload()), Some(place));
    }
}

#[test]
fn callers_take_turns() {
    let mut stand = Stand::new();
    stand.propose(100, Local);
    stand.propose(1, Forwarded);
    stand.propose(1, Client);
    stand.apply(3, 30 * MS);
    stand.apply(3, 30 * MS);
    stand.pass(9 * SECOND);
    assert_eq!(stand.refused(), 0);
}

#[test]
fn caller_that_waits_long_leaves_memory_to_others() {
    let limits: [fn(&mut State); 3] = [
        |state| state.options_mut().requests_pending_max = 80,
        |state| state.options_mut().requests_pending_bytes_max = 800,
        |state| state.settings.waiting_bytes_max = memory_bytes(Load { count: 80, bytes: 800 }),
    ];
    for limit in limits {
        let mut stand = Stand::new();
        limit(&mut stand.state);
        stand.propose(6 + 60, Local);
        stand.pass(SECOND);
        stand.propose(99, Local);
        assert_eq!(stand.backpressure.load(), Load { count: 70, bytes: 700 });
        stand.propose(99, Client);
        assert_eq!((stand.backpressure.load().count, stand.refused()), (80, 2 * 89));
    }
}

#[test]
fn operation_waits_briefly_for_commands_and_moves_none() {
    for (is_stalled, wait) in [(false, MS), (true, 500 * MS)] {
        let mut stand = Stand::new();
        stand.propose(50, Local);
        let snapshot = Operation::Request(Request::Snapshot(caller().0));
        assert!(stand.with(|it, driver| it.add_operation(snapshot, driver)).is_none());
        assert_eq!(stand.pass(wait - MS), 6);
        assert!(stand.backpressure.take_due_operation(stand.state.now).is_none());
        if !is_stalled {
            stand.apply(6, Duration::ZERO);
        }
        assert!(stand.backpressure.take_due_operation(stand.state.after(MS)).is_some());
    }
}

#[test]
fn overload_is_reported_only_if_refusals_last() {
    for has_pauses in [false, true] {
        let mut stand = Stand::new();
        let is_reported = [(); 9].map(|()| {
            stand.propose(20, Client);
            let took = if has_pauses { 400 * MS } else { SECOND };
            stand.apply(1, took);
            stand.pass(SECOND - took);
            stand.backpressure.pressure().report.overload.is_some()
        });
        assert!(stand.refused() > 0);
        assert_eq!(is_reported.iter().position(|it| *it), (!has_pauses).then_some(5));
    }
}

#[test]
fn batch_waits_during_a_write_until_it_is_late_or_large() {
    let mut stand = Stand::new();
    assert_eq!(stand.propose(1, Local), 1);
    stand.state.writing_since = Some(stand.state.now);
    assert_eq!(stand.propose(1, Local), 1);
    assert_eq!(stand.backpressure.load(), Load { count: 1, bytes: 10 });
    assert_eq!(stand.pass(stand.state.options.batch_delay_max), 2);
    assert_eq!(stand.propose(30_000, Local), 6);
}

#[test]
fn command_of_a_pass_does_not_overtake_a_large_one() {
    let mut stand = Stand::new();
    stand.state.options_mut().large_command_bytes = Some(100);
    let request = SessionRequest { session: SessionId(1), sequence: 0, answered_below: 0 };
    let of_round = |known, bytes| Draft::encoded_command(known, 1, &vec![0; bytes]);
    let large = of_round(Deduplicated::InSession(request), 100);
    let short = of_round(Deduplicated::Following(SessionRequest { sequence: 1, ..request }), 1);
    for draft in [large, short, command(10)] {
        let respond = Proposer::Command(caller().0);
        let proposal = Proposal { draft, respond, patience: Client, arrived_at: stand.state.now };
        stand.backpressure.add_command(proposal, &stand.state);
    }
    let batch = &mut stand.backpressure.batch;
    batch.add_all_large();
    let sizes = std::iter::from_fn(|| batch.pop(&stand.state)).map(|it| it.len_bytes());
    assert_eq!(Vec::from_iter(sizes), [10, 100, 1]);
}
