//! The checks of [`Connector`](crate::transport::Connector).

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;

use super::harness::{Answering, Harness};
use super::{Network, ONE, OTHER_CLUSTER, THREE, TWO};
use crate::transport::CallError;

/// The deadline for calls that cannot succeed. It is short, because a connector is allowed to keep trying
/// until the deadline.
pub(super) const SHORT: Duration = Duration::from_millis(50);

pub(super) fn a_request_is_answered(network: &dyn Network) {
    let harness = Harness::new(network);
    for id in [ONE, TWO, THREE, ONE] {
        let answer = harness.call(id, "hello");
        assert_eq!(answer, Ok(Bytes::from(format!("{id}: hello"))));
    }
    assert_eq!(harness.call(ONE, ""), Ok(Bytes::from("1: ")));
}

pub(super) fn a_request_arrives_at_most_once(network: &dyn Network) {
    let harness = Harness::new(network);
    assert!(harness.call(ONE, "answered").is_ok());
    harness.answer(ONE, Answering::Drop);
    assert!(harness.call_within(ONE, "dropped", network.patience() / 10).is_err());
    harness.answer(ONE, Answering::Echo);
    assert!(harness.call(ONE, "last").is_ok());
    for request in ["answered", "dropped", "last"] {
        let count = harness.requests(ONE).iter().filter(|arrived| *arrived == request).count();
        let calls = harness.calls_with(request);
        assert!(count <= calls, "{calls} calls with {request:?} have arrived {count} times");
    }
}

pub(super) fn a_large_request_has_a_large_answer(network: &dyn Network) {
    let harness = Harness::new(network);
    let request = "0123456789abcdef".repeat(64 << 10);
    let answer = harness.call(ONE, &request).expect("the call has failed");
    assert!(answer == format!("1: {request}"), "the answer to a large request is wrong");
}

pub(super) fn requests_in_flight_are_answered_in_any_order(network: &dyn Network) {
    const HELD: usize = 100;
    let harness = Harness::new(network);
    // The service waits for this many requests, and answers the last one first.
    harness.answer(ONE, Answering::HoldBack(HELD));
    // Without connections, some of the requests and some of the answers may be lost.
    let (calls, needed) = if harness.has_connections { (HELD, HELD) } else { (4 * HELD, HELD / 4) };
    let begin = |i: usize| {
        harness.begin(ONE, &i.to_string(), harness.long_deadline()).map(move |answer| (i, answer))
    };
    let calls: FuturesUnordered<_> = (0..calls).map(begin).collect();
    let answered = calls.filter_map(|(i, answer)| ready(answer.ok().map(|answer| (i, answer))));
    let answers = harness.spawn(answered.take(needed).collect::<Vec<_>>());
    let answers = harness.result("one of the concurrent calls", &answers);
    assert_eq!(answers.len(), needed, "the number of calls that have succeeded");
    for (i, answer) in answers {
        assert_eq!(answer, format!("1: {i}"));
    }
}

pub(super) fn a_request_without_an_answer_fails_at_once_and_may_have_taken_effect(
    network: &dyn Network,
) {
    let harness = Harness::new(network);
    harness.answer(ONE, Answering::Drop);
    let call = harness.open_call(ONE);
    let error = harness.result("the call", &call).expect_err("the call has an answer");
    std::assert_matches!(error, CallError::MaybeSent { to: ONE, .. });
    harness.answer(ONE, Answering::Echo);
    assert_eq!(harness.call(ONE, "again"), Ok(Bytes::from("1: again")));
}

pub(super) fn a_request_fails_at_its_deadline_and_may_have_taken_effect(network: &dyn Network) {
    let harness = Harness::new(network);
    assert!(harness.call(ONE, "to be connected").is_ok());
    harness.answer(ONE, Answering::HoldBack(usize::MAX));
    let error = harness.call_within(ONE, "hello", SHORT).expect_err("the call has an answer");
    harness.answer(ONE, Answering::Echo);
    assert_eq!(harness.call(ONE, "again"), Ok(Bytes::from("1: again")));
    // On a machine under load, the deadline may pass before the request is sent.
    if let CallError::NotSent { .. } = error {
        let has_arrived = harness.requests(ONE).contains(&Bytes::from("hello"));
        assert!(!has_arrived, "the request has arrived in spite of {error:?}");
    }
}

pub(super) fn a_request_under_way_fails_when_the_node_goes_away_and_may_have_taken_effect(
    network: &dyn Network,
) {
    let harness = Harness::new(network);
    harness.answer(ONE, Answering::HoldBack(usize::MAX));
    let call = harness.open_call(ONE);
    harness.shut_down(ONE);
    let result = harness.result("the call", &call);
    let error = result.expect_err("the call has an answer");
    std::assert_matches!(error, CallError::MaybeSent { to: ONE, .. });
}

pub(super) fn a_request_to_a_node_that_is_not_there_was_not_sent(network: &dyn Network) {
    let harness = Harness::new(network);
    harness.shut_down(ONE);
    if !harness.has_connections {
        for id in [NodeId(9), ONE] {
            harness.call_within(id, "hello", SHORT).expect_err("the call has an answer");
        }
        return;
    }
    let is_not_sent = |id| {
        let result = harness.call_within(id, "hello", network.patience() / 10);
        let error = result.expect_err("the call has an answer");
        matches!(error, CallError::NotSent { to, .. } if to == id)
    };
    assert!(is_not_sent(NodeId(9)), "a call to an unknown node does not return `NotSent`");
    // The first calls may use a connection whose end the connector has not noticed yet.
    harness.wait_until("no call to the stopped node returns `NotSent`", || is_not_sent(ONE));
}

pub(super) fn a_node_that_restarts_is_called_again(network: &dyn Network) {
    let mut harness = Harness::new(network);
    for _ in 0..3 {
        assert_eq!(harness.call(TWO, "hello"), Ok(Bytes::from("2: hello")));
        harness.restart(network, TWO);
        // The client may notice the closed connection only when it sends the next request.
        let is_answered = || match harness.has_connections {
            true => harness.call_within(TWO, "again", network.patience() / 10).is_ok(),
            false => harness.call(TWO, "again").is_ok(),
        };
        harness.wait_until("no call reaches the restarted node", is_answered);
    }
}

pub(super) fn a_request_arrives_although_its_caller_has_gone_away(network: &dyn Network) {
    let harness = Harness::new(network);
    assert!(harness.call(ONE, "to be connected").is_ok());
    harness.until_arrival(ONE, |request| {
        // This polls the call once, and drops it.
        let call = harness.begin(ONE, request, harness.long_deadline());
        harness.result("the first poll", &harness.spawn(async move { call.now_or_never() }));
    });
    assert!(harness.call(ONE, "next").is_ok());
}

pub(super) fn a_client_knows_the_nodes(network: &dyn Network) {
    let harness = Harness::new(network);
    let connector = Arc::clone(&harness.connector);
    assert_eq!(connector.nodes(), [ONE, TWO, THREE]);
    let listening = network.peers().into_iter().skip(1);
    connector.learn(&listening.map(|peer| (peer.id, peer.address)).collect::<Vec<_>>());
    assert_eq!(connector.nodes(), [ONE, TWO, THREE]);
    assert_eq!(harness.call(ONE, "hello"), Ok(Bytes::from("1: hello")));
    assert_eq!(harness.call(TWO, "hello"), Ok(Bytes::from("2: hello")));
}

pub(super) fn a_list_of_addresses_replaces_the_one_before(network: &dyn Network) {
    let harness = Harness::new(network);
    let mut list: Vec<_> = network.peers().into_iter().map(|it| (it.id, it.address)).collect();
    list.push((NodeId(9), list[0].1.clone()));
    harness.connector.learn(&list);
    list.pop();
    harness.connector.learn(&list);
    assert_eq!(harness.connector.nodes(), [ONE, TWO, THREE]);
}

pub(super) fn a_pinned_client_calls_no_other_cluster(network: &dyn Network) {
    let harness = Harness::new(network);
    harness.connector.stay_in(OTHER_CLUSTER);
    let result = harness.call_within(ONE, "hello", network.patience() / 10);
    if harness.connector.cluster_id() == Some(OTHER_CLUSTER) {
        assert!(result.is_err() && harness.requests(ONE).is_empty(), "the request has arrived");
    }
}

pub(super) fn identifying_a_stopped_node_fails_in_time(network: &dyn Network) {
    let harness = Harness::new(network);
    let address = harness.member(ONE).address.clone();
    harness.shut_down(ONE);
    let connector = Arc::clone(&harness.connector);
    let identify = harness.spawn(async move { connector.identify(&address, SHORT).await });
    let found = harness.result("`identify`", &identify);
    assert!(found.is_err(), "{found:?}");
}

pub(super) fn a_node_is_identified_by_its_address(network: &dyn Network) {
    let harness = Harness::new(network);
    for peer in network.peers().into_iter().filter(|peer| !peer.address.is_empty()) {
        if let Some(found) = harness.identify(&harness.connector, &peer.address) {
            assert!(peer.is(found.node, found.incarnation), "{found:?} for {peer:?}");
        }
    }
}
