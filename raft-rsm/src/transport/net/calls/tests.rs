use std::assert_matches;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::testing::fakes::Manual;

const SECOND: Duration = Duration::from_secs(1);

fn calls() -> Arc<Calls> {
    Arc::new(Calls::new(&TcpLimits { requests_inflight_max: 3, ..TcpLimits::default() }))
}

fn outcome(mut call: Call) -> Outcome {
    call.outcome(&Manual::default(), SECOND).now_or_never().expect("the call has ended")
}

fn empty_queue(calls: &Calls) {
    let mut context = task::Context::from_waker(Waker::noop());
    assert!(calls.queue.poll_take(&mut context, &mut Default::default(), usize::MAX).is_ready());
}

#[test]
fn close_distinguishes_sent_and_unsent_calls() {
    let calls = calls();
    let [left, stayed, answered] = [(); 3].map(|()| calls.begin(Bytes::new()).unwrap());
    assert!(calls.send(left.id) && calls.send(answered.id));
    calls.complete(answered.id, Outcome::Answer(Bytes::new()));
    calls.close("gone");
    assert!(!calls.send(stayed.id));
    assert_eq!(outcome(left), Outcome::MaybeSent("gone".to_owned()));
    assert_eq!(outcome(stayed), Outcome::NotSent("gone".to_owned()));
    assert_eq!(outcome(answered), Outcome::Answer(Bytes::new()));
    assert_eq!(calls.begin(Bytes::new()).err(), Some(BeginError::Closed));
}

#[test]
fn expired_request_is_not_sent() {
    let calls = calls();
    let mut call = calls.begin(Bytes::new()).unwrap();
    assert_matches!(call.expire(), Outcome::NotSent(_));
    assert!(!calls.send(call.id));
    let mut call = calls.begin(Bytes::new()).unwrap();
    assert!(calls.send(call.id));
    assert_matches!(call.expire(), Outcome::MaybeSent(_));
}

#[test]
fn abandoned_request_is_still_sent() {
    let calls = calls();
    let id = calls.begin(Bytes::new()).unwrap().id;
    assert!(calls.send(id));
    assert!(!calls.send(id), "the request is sent only once");
    calls.close_if_unused();
    assert!(calls.close_if_unused(), "no call is pending");
}

#[test]
fn dropped_calls_leave_no_entries() {
    let calls = calls();
    let [unsent, sent, answered] = [(); 3].map(|()| calls.begin(Bytes::new()).unwrap());
    assert!(calls.send(sent.id) && calls.send(answered.id));
    calls.complete(answered.id, Outcome::Answer(Bytes::new()));
    drop((unsent, sent, answered));
    calls.close("gone");
    let state = calls.state();
    assert_eq!((state.entries.len(), state.open), (0, 0));
}

#[test]
fn calls_beyond_inflight_limit_are_refused() {
    let calls = calls();
    let begun: Vec<_> = (0..3).map(|_| calls.begin(Bytes::new()).unwrap()).collect();
    assert_eq!(calls.begin(Bytes::new()).err(), Some(BeginError::Full));
    for call in &begun {
        calls.send(call.id);
    }
    calls.complete(begun[1].id, Outcome::Answer(Bytes::new()));
    empty_queue(&calls);
    assert!(calls.begin(Bytes::new()).is_ok());
}

#[test]
fn too_long_request_is_refused() {
    let limits = TcpLimits { frame_bytes_max: 100, ..TcpLimits::default() };
    let calls = Arc::new(Calls::new(&limits));
    assert!(calls.begin(Bytes::from(vec![0; 92])).is_ok());
    assert_eq!(
        calls.begin(Bytes::from(vec![0; 93])).err(),
        Some(BeginError::TooLong { bytes: 93, bytes_max: 100 })
    );
}

#[test]
fn quick_calls_share_one_timer() {
    let calls = calls();
    let clock = Manual::default();
    for _ in 0..100 {
        let mut call = calls.begin(Bytes::new()).unwrap();
        let id = call.id;
        let mut outcome = pin!(call.outcome(&clock, SECOND));
        assert_eq!(outcome.as_mut().now_or_never(), None);
        empty_queue(&calls);
        calls.complete(id, Outcome::Answer(Bytes::new()));
        assert_eq!(outcome.now_or_never(), Some(Outcome::Answer(Bytes::new())));
    }
    assert_eq!(clock.sleeps_begun(), 1);
}

#[test]
fn each_call_ends_exactly_at_its_own_deadline() {
    use futures::task::LocalSpawnExt;

    let calls = Arc::new(Calls::new(&TcpLimits::default()));
    let clock = Arc::new(Manual::default());
    let mut tasks = futures::executor::LocalPool::new();
    let ended = Arc::new(AtomicUsize::new(0));
    let timeouts = [1000, 10, 190, 200, 210, 400, 3000].map(Duration::from_millis);
    for step in 0..400 {
        let now = Duration::from_millis(10) * step;
        clock.advance_to(now);
        for timeout in timeouts.into_iter().filter(|_| step < 50) {
            let calls = calls.clone();
            let clock = clock.clone();
            let ended = ended.clone();
            let call = async move {
                calls.begin(Bytes::new()).unwrap().outcome(&*clock, timeout).await;
                assert_eq!(clock.now(), now + timeout);
                ended.fetch_add(1, Ordering::Relaxed);
            };
            tasks.spawner().spawn_local(call).unwrap();
        }
        tasks.run_until_stalled();
    }
    assert_eq!(ended.load(Ordering::Relaxed), 50 * timeouts.len());
}

/// Returns a connection at its limit, its calls, and three callers that wait for room.
fn full_with_waiting_callers() -> (Arc<Calls>, Vec<Call>, [BoxFuture<'static, bool>; 3]) {
    let calls = calls();
    assert!(Arc::clone(&calls).await_room().is_none());
    let begun = Vec::from_iter((0..3).map(|_| calls.begin(Bytes::new()).unwrap()));
    begun.iter().for_each(|call| assert!(calls.send(call.id)));
    let waiting = [(); 3].map(|()| Arc::clone(&calls).await_room().unwrap());
    (calls, begun, waiting)
}

#[test]
fn end_of_a_call_wakes_only_the_oldest_waiting_caller() {
    let (_calls, mut begun, mut waiting) = full_with_waiting_callers();
    begun.pop();
    assert_eq!(waiting.each_mut().map(|it| it.now_or_never()), [Some(true), None, None]);
}

#[test]
fn closed_connection_dismisses_all_waiting_callers() {
    let (calls, _begun, waiting) = full_with_waiting_callers();
    calls.close("the node has stopped");
    assert_eq!(waiting.map(FutureExt::now_or_never), [Some(false); 3]);
}

#[test]
fn timeout_dismisses_waiting_callers_only_without_answers() {
    for (has_answered, expected) in [(false, Some(false)), (true, None)] {
        let (calls, mut begun, [_first, _second, mut last]) = full_with_waiting_callers();
        if has_answered {
            calls.complete(begun[1].id, Outcome::Answer(Bytes::new()));
        }
        Arc::clone(&calls.table).wake();
        begun[0].expire();
        assert_eq!((&mut last).now_or_never(), expected);
    }
}

#[test]
fn room_passes_over_callers_that_have_given_up() {
    let (_calls, mut begun, [first, second, third]) = full_with_waiting_callers();
    drop(first);
    begun.pop();
    drop(second);
    begun.pop();
    assert_eq!(third.now_or_never(), Some(true));
}
