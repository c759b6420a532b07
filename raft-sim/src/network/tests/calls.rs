use std::assert_matches;

use raft_rsm::transport::CallError::{MaybeSent, NotSent};

use super::*;
use crate::event::{CallId, Digest, RequestKind};

/// More than the time that a request and its answer take on a reliable network.
const ROUND_TRIP: Duration = Duration::from_millis(2);

fn lossy(requests: f64, responses: f64) -> Conditions {
    let mut conditions = Conditions::reliable();
    conditions.requests.loss = requests;
    conditions.responses.loss = responses;
    conditions
}

fn shut_down(harness: &Harness, node: NodeId) {
    let transport = Arc::clone(&harness.lives[&node].transport);
    harness.executor.spawn(WORLD, "shutdown", async move { transport.shutdown().await }.boxed());
    harness.executor.step();
}

#[track_caller]
fn assert_maybe(answer: &Result<Bytes, CallError>, why: &str) {
    let Err(MaybeSent { reason, .. }) = answer else { panic!("{answer:?}") };
    assert_eq!(reason, why);
}

#[test]
fn request_is_answered_by_its_target_node() {
    let harness = Harness::new(1);
    for node in [ONE, TWO, THREE, ONE] {
        let begun = harness.executor.now();
        let (at, answer) = harness.called(node, "hello");
        assert_eq!(answer, Ok(answer_of(node, b"hello")));
        assert!(at - begun < ROUND_TRIP);
        assert_eq!(harness.notes(node).requests[0], propose("hello"));
    }
    let counters = harness.network.counters(ONE);
    assert_eq!((counters.requests_asked, counters.requests, counters.answers), (2, 2, 2));
    assert_eq!(harness.network.totals().answers, 4);
}

#[test]
fn call_is_reported_as_asked_arrived_and_ended() {
    let harness = Harness::new(1);
    assert!(harness.called(TWO, "hello").1.is_ok());
    let call = CallId(1);
    let kind = RequestKind::Propose(Digest::of(b"hello"));
    let expected = [
        Event::Asked { call, client: 0, to: TWO, kind, bytes: propose("hello").len() },
        Event::RequestArrived { call, at: TWO },
        Event::CallEnded { call, outcome: CallOutcome::Answered },
    ];
    let told = harness.events(|event| Some(format!("{event:?}")));
    assert_eq!(told, expected.map(|event| format!("{event:?}")));
}

#[test]
fn reported_call_outcome_matches_the_answer() {
    let outcome = |answer: &[u8]| {
        let harness = Harness::new(1);
        harness.notes(TWO).answering = Answering::Hold;
        let end = harness.call(TWO, "x", SECOND);
        harness.run_for(ROUND_TRIP);
        let reply = harness.notes(TWO).held.pop().unwrap();
        reply.send(Bytes::copy_from_slice(answer));
        harness.run();
        assert_eq!(ended(&end).1.unwrap(), answer);
        let [outcome] = harness.outcomes()[..] else { panic!("a call ends exactly once") };
        outcome
    };
    assert_eq!(outcome(&[1, 1, 7]), CallOutcome::Answered);
    // This answer is a refusal: the node is not the leader and knows no leader.
    assert_eq!(outcome(&[1, 2, 0, 0]), CallOutcome::Refused);
    // This answer says that the node ran out of time, so the outcome is unknown.
    assert_eq!(outcome(&[1, 2, 6]), CallOutcome::Maybe);
    // The client cannot decode this answer, so the outcome is unknown.
    assert_eq!(outcome(&[9]), CallOutcome::Maybe);
}

#[test]
fn concurrent_requests_can_be_answered_in_any_order() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let ends: Vec<_> = (0..100).map(|n| harness.call(ONE, &n.to_string(), SECOND)).collect();
    harness.run_for(ROUND_TRIP);
    let held = std::mem::take(&mut harness.notes(ONE).held);
    let requests = std::mem::take(&mut harness.notes(ONE).requests);
    for (reply, request) in held.into_iter().zip(requests).rev() {
        reply.send(answer_of(ONE, &request[2..]));
    }
    harness.run();
    for (n, end) in ends.iter().enumerate() {
        assert_eq!(ended(end).1, Ok(answer_of(ONE, n.to_string().as_bytes())));
    }
}

#[test]
fn dropped_reply_fails_call_with_unknown_outcome() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Drop;
    let (at, answer) = harness.called(ONE, "x");
    assert_maybe(&answer, "it gave no answer");
    assert!(at < ROUND_TRIP);
}

#[test]
fn call_past_deadline_has_unknown_outcome() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let (at, answer) = harness.called(ONE, "x");
    assert_maybe(&answer, "the deadline has passed");
    assert_eq!(at, SECOND);
    // An answer that the node sends after the deadline must have no effect.
    let held = std::mem::take(&mut harness.notes(ONE).held);
    held.into_iter().for_each(|reply| reply.send(Bytes::from_static(&[1, 1])));
    harness.run();
    assert_eq!(harness.network.counters(ONE).answers, 0);
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn lost_request_and_lost_answer_look_alike_to_client() {
    for (conditions, arrived) in [(lossy(1.0, 0.0), 0), (lossy(0.0, 1.0), 1)] {
        let harness = Harness::with(1, conditions);
        let (at, answer) = harness.called(ONE, "x");
        assert_maybe(&answer, "the deadline has passed");
        assert_eq!((at, harness.notes(ONE).requests.len()), (SECOND, arrived));
        assert_eq!(harness.losses(), ["by chance"]);
        assert_eq!(harness.network.counters(ONE).requests_lost, 1);
    }
}

#[test]
fn calls_are_lost_with_the_configured_probability() {
    let harness = Harness::with(1, Conditions::unreliable());
    let ends: Vec<_> = (0..10_000).map(|_| harness.call(ONE, "x", SECOND)).collect();
    harness.run();
    let answered = ends.iter().filter(|end| ended(end).1.is_ok()).count();
    let arrived = harness.notes(ONE).requests.len();
    assert!((8_880..9_120).contains(&arrived), "{arrived}");
    assert!((7_940..8_260).contains(&answered), "{answered}");
}

#[test]
fn pending_calls_to_killed_node_have_unknown_outcome() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let arrived = harness.call(ONE, "there", SECOND);
    harness.run_for(ROUND_TRIP);
    let on_its_way = harness.call(ONE, "on its way", SECOND);
    let elsewhere = harness.call(TWO, "elsewhere", SECOND);
    harness.run_for(Duration::from_micros(50));
    harness.network.end_life(ONE, Crash::Killed);
    // A node that drops a reply ends the call. After the kill, this must have no effect.
    harness.notes(ONE).held.clear();
    harness.run();
    for end in [arrived, on_its_way] {
        let (at, answer) = ended(&end);
        assert_maybe(&answer, "the connection was closed");
        assert!(at < ROUND_TRIP * 2);
    }
    assert!(ended(&elsewhere).1.is_ok());
    assert_eq!(harness.notes(ONE).requests.len(), 1);
}

#[test]
fn pending_calls_to_powerless_node_wait_for_deadline() {
    let mut harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let call = harness.call(ONE, "x", SECOND);
    harness.run_for(ROUND_TRIP);
    harness.network.end_life(ONE, Crash::PowerLost);
    harness.notes(ONE).held.clear();
    harness.start(ONE);
    harness.run();
    let (at, answer) = ended(&call);
    assert_maybe(&answer, "the deadline has passed");
    assert_eq!(at, SECOND);
}

#[test]
fn shutdown_answers_open_calls_and_refuses_new_ones() {
    let harness = Harness::new(1);
    let open = harness.call(ONE, "x", SECOND);
    harness.executor.step();
    shut_down(&harness, ONE);
    let new = harness.call(ONE, "y", SECOND);
    harness.run();
    assert_eq!(ended(&open).1, Ok(answer_of(ONE, b"x")));
    assert_matches!(ended(&new).1, Err(NotSent { .. }));
}

#[test]
fn pending_calls_end_at_shutdown_or_closed_connection() {
    let harness = Harness::new(1);
    for node in [ONE, TWO] {
        harness.notes(node).answering = Answering::Hold;
    }
    let calls = [harness.call(ONE, "x", 2 * SECOND), harness.call(TWO, "x", SECOND)];
    harness.run_for(ROUND_TRIP);
    shut_down(&harness, ONE);
    harness.network.close_connection(CLIENT, B);
    harness.run();
    for (end, waits) in calls.iter().zip([SECOND, Duration::ZERO]) {
        let (at, answer) = ended(end);
        assert_maybe(&answer, "the connection was closed");
        assert!(at < waits + ROUND_TRIP * 2);
    }
}

#[test]
fn caller_behind_cut_does_not_learn_of_kill() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let call = harness.call(ONE, "x", SECOND);
    harness.run_for(ROUND_TRIP);
    harness.network.cut(A, CLIENT);
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    let (at, answer) = ended(&call);
    assert_maybe(&answer, "the deadline has passed");
    assert_eq!(at, SECOND);
}

#[test]
fn answer_sent_before_kill_arrives() {
    let harness = Harness::new(1);
    let call = harness.call(ONE, "x", SECOND);
    while harness.notes(ONE).requests.is_empty() {
        harness.executor.step();
    }
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    assert_eq!(ended(&call).1, Ok(answer_of(ONE, b"x")));
}

#[test]
fn request_in_flight_does_not_reach_next_life_of_node() {
    let mut harness = Harness::new(1);
    let call = harness.call(ONE, "x", SECOND);
    harness.run_for(Duration::from_micros(50));
    harness.start(ONE);
    harness.run();
    assert!(harness.notes(ONE).requests.is_empty());
    assert_maybe(&ended(&call).1, "the connection was closed");
    assert!(harness.called(ONE, "again").1.is_ok());
}

#[test]
fn call_to_killed_or_unknown_node_is_refused_soon() {
    let harness = Harness::new(1);
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    for node in [ONE, NodeId(9)] {
        let begun = harness.executor.now();
        let (at, answer) = harness.called(node, "x");
        assert_matches!(answer, Err(NotSent { to, .. }) if to == node);
        assert!(at - begun < ROUND_TRIP);
    }
    assert_eq!(harness.outcomes(), [CallOutcome::Refused; 2]);
}

#[test]
fn machine_refuses_calls_after_kill_of_starting_node() {
    let harness = Harness::new(1);
    harness.network.end_life(ONE, Crash::PowerLost);
    harness.network.end_life(ONE, Crash::Killed);
    harness.run();
    let begun = harness.executor.now();
    let (at, answer) = harness.called(ONE, "x");
    assert!(matches!(answer, Err(NotSent { .. })) && at - begun < ROUND_TRIP, "{answer:?}");
}

#[test]
fn call_to_unreachable_node_ends_by_its_deadline() {
    let cut = |harness: &Harness| harness.network.isolate(A);
    let cut_one_way = |harness: &Harness| harness.network.cut(CLIENT, A);
    let no_power = |harness: &Harness| harness.network.end_life(ONE, Crash::PowerLost);
    for make_unreachable in [&cut as &dyn Fn(&Harness), &cut_one_way, &no_power] {
        let harness = Harness::new(1);
        make_unreachable(&harness);
        let ends: Vec<_> = (0..1000).map(|_| harness.call(ONE, "x", SECOND)).collect();
        harness.run();
        let mut noticed = 0;
        let mut latest = Duration::ZERO;
        for end in &ends {
            match ended(end) {
                (at, Err(NotSent { .. })) => {
                    noticed += 1;
                    latest = latest.max(at);
                }
                (at, Err(MaybeSent { .. })) => assert_eq!(at, SECOND),
                (_, answer) => panic!("{answer:?}"),
            }
        }
        assert!((400..600).contains(&noticed), "{noticed}");
        assert!(latest > MS * 95 && latest < MS * 100, "{latest:?}");
        assert!(harness.notes(ONE).requests.is_empty());
        assert_eq!(harness.losses().len(), 1000);
    }
}

#[test]
fn long_delays_never_extend_calls_past_their_deadline() {
    let harness = Harness::with(1, Conditions::reliable().with_long_delays());
    harness.network.isolate(A);
    let ends: Vec<_> = (0..1000).map(|_| harness.call(ONE, "x", SECOND * 5)).collect();
    harness.run();
    let times: Vec<Duration> = ends.iter().map(|end| ended(end).0).collect();
    assert!(times.iter().all(|time| *time <= SECOND * 5));
    assert!(times.iter().any(|time| *time > SECOND * 4 && *time < SECOND * 5));
}

#[test]
fn answer_over_link_cut_meanwhile_is_lost() {
    let harness = Harness::new(1);
    harness.notes(ONE).answering = Answering::Hold;
    let call = harness.call(ONE, "x", SECOND);
    harness.run_for(ROUND_TRIP);
    harness.network.cut(A, CLIENT);
    let reply = harness.notes(ONE).held.pop().unwrap();
    reply.send(Bytes::from_static(&[1, 1]));
    harness.run();
    assert_maybe(&ended(&call).1, "the deadline has passed");
    assert_eq!(harness.losses(), ["the way is cut"]);
}

#[test]
fn request_arrives_although_caller_dropped_the_call() {
    let harness = Harness::new(1);
    let connector = harness.network.connector(0);
    let mut call = connector.call(ONE, propose("left alone"), SECOND);
    assert!((&mut call).now_or_never().is_none());
    drop(call);
    harness.run();
    assert_eq!(harness.notes(ONE).requests, [propose("left alone")]);
    assert_eq!(harness.outcomes(), [CallOutcome::Maybe]);
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn connector_lists_all_nodes_or_the_known_ones() {
    let harness = Harness::new(1);
    assert_eq!(harness.network.connector(5).nodes(), [ONE, TWO, THREE]);
    harness.network.end_life(TWO, Crash::PowerLost);
    assert_eq!(harness.network.connector(5).nodes(), [ONE, TWO, THREE]);
    let connector = harness.network.connector_to(5, &[THREE, ONE, ONE]);
    assert_eq!(connector.nodes(), [ONE, THREE]);
    connector.learn(&[(TWO, String::new()), (ONE, "anywhere:1".to_owned())]);
    assert_eq!(connector.nodes(), [ONE, TWO, THREE]);
}

#[test]
fn paused_node_answers_call_after_resume() {
    let harness = Harness::new(1);
    let process = harness.lives[&ONE].process;
    harness.executor.pause(process);
    let call = harness.call(ONE, "x", SECOND);
    harness.run_for(MS * 500);
    assert!(harness.notes(ONE).requests.is_empty() && call.lock().unwrap().is_none());
    harness.executor.resume(process);
    harness.run();
    let (at, answer) = ended(&call);
    assert_eq!(answer, Ok(answer_of(ONE, b"x")));
    assert!(at > MS * 500);
}

/// A service that panics at each request.
struct Panicking;

impl Service for Panicking {
    fn call(&self, _request: Bytes, _reply: Reply) {
        panic!("no admission");
    }
}

#[test]
fn panic_in_service_is_a_panic_of_its_process() {
    let harness = Harness::new(1);
    let living = &harness.lives[&ONE];
    living.transport.start(Arc::clone(&living.notes) as _, Arc::new(Panicking));
    let call = harness.call(ONE, "x", SECOND);
    let panicked = loop {
        match harness.executor.step() {
            Step::Panicked { process, message, .. } => break (process, message),
            Step::Idle => panic!("the service did not panic"),
            Step::Ran { .. } | Step::Time | Step::Livelock => {}
        }
    };
    assert_eq!(panicked, (living.process, "no admission".to_owned()));
    harness.run();
    assert_maybe(&ended(&call).1, "it gave no answer");
}
