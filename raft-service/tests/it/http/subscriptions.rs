//! Tests of subscriptions as server-sent events.

use std::time::Duration;

use raft_service::http::Routes;
use raft_service::http::limits::STREAMS_MAX;
use serde_json::json;

use super::client::{Client, Response};
use super::{Service, with_elections};

const NAILS: &str = "/v1/subscriptions?query=%7B%22Count%22:%22nail%22%7D";

fn subscribe(node: &Client) -> Response {
    node.insist("/v1/subscriptions", r#"{"Count": "nail"}"#)
}

/// Asserts that the stream ends with this error, and returns the id of its last event.
#[track_caller]
fn ends_with(mut stream: Response, code: &str) -> String {
    let event = stream.event().unwrap();
    assert_eq!((&*event.name, &event.data["error"]["code"]), ("failed", &json!(code)));
    assert!(stream.event().is_none());
    event.id
}

#[test]
fn subscription_resumes_at_another_node() {
    let mut service = Service::electing(3);
    let leader = service.cluster.wait_for_leader();
    let other = service.at(service.follower());
    let mut stream = subscribe(&service.at(leader));
    assert!(stream.head.lines().any(|it| it.ends_with(": text/event-stream")), "{}", stream.head);
    assert_eq!(stream.event().unwrap().data, json!({ "Ok": 0 }));
    other.stock("first", 1);
    let seen = stream.event().unwrap();
    assert_eq!((&*seen.name, seen.data), ("", json!({ "Ok": 1 })));
    service.cluster.stop(leader);
    assert_eq!(ends_with(stream, "stopped"), "");

    other.stock("second", 1);
    let next = subscribe(&other.with("last-event-id", &seen.id)).event().unwrap();
    assert_eq!(next.data, json!({ "Ok": 2 }));
    assert!(next.id.parse::<u64>().unwrap() > seen.id.parse().unwrap());
}

#[test]
fn node_that_is_cut_off_ends_and_refuses_streams() {
    let soon = |replica: &mut raft_rsm::Options| {
        with_elections(replica);
        replica.request_timeout = Duration::from_secs(1);
    };
    let mut service = Service::start_with(3, Routes::new, soon, |_| ());
    let id = service.follower();
    let node = service.at(id);
    let mut stream = subscribe(&node);
    stream.event().unwrap();
    service.cluster.cut_off(id);
    ends_with(stream, "interrupted");
    service.cluster.wait_until("no leader", || service.cluster.node(id).status().leader.is_none());
    node.get(NAILS).refused(503, "no-leader");
    let mut event_source = node.with("accept", "text/event-stream").get(NAILS);
    assert!(event_source.event().is_none());
}

#[test]
fn removed_node_ends_its_streams() {
    let never = |replica: &mut raft_rsm::Options| replica.request_timeout = Duration::from_hours(1);
    let service = Service::start_with(3, Routes::new, never, |_| ());
    let leader = service.cluster.wait_for_leader();
    let mut stream = subscribe(&service.at(leader));
    stream.event().unwrap();
    let removal = raft_rsm::MembershipChange::Remove(leader);
    raft_rsm::block_on(service.client.change_membership(&removal, test_support::TIME_LIMIT))
        .unwrap();
    ends_with(stream, "interrupted");
}

#[test]
fn subscription_reports_wrong_id_and_answer_without_json() {
    let service = Service::start(1);
    let node = service.first();
    node.with("last-event-id", "1.2").get(NAILS).refused(400, "bad-header");
    node.get("/v1/subscriptions?query=Count").refused(400, "bad-json");
    let ahead = format!("{NAILS}&after=1000000");
    let id = ends_with(node.get(&ahead), "unknown-id");
    let event = node.with("last-event-id", &id).get(&ahead).event().unwrap();
    assert_eq!(event.data, json!({ "Ok": 0 }));
    ends_with(node.post("/v1/subscriptions", r#""Pairs""#), "not-json");
}

#[test]
fn subscriptions_are_limited_until_one_closes() {
    let service = Service::start(1);
    let node = service.first();
    // A low limit on open files lowers the limit on streams.
    let streams = std::iter::repeat_with(|| node.get(NAILS)).take(STREAMS_MAX);
    let mut open: Vec<_> = streams.take_while(|stream| stream.status == 200).collect();
    node.get(NAILS).refused(503, "busy");
    assert_eq!(node.stock("key", 1), 1);
    open.pop();
    assert_eq!(subscribe(&node).status, 200);
}

#[test]
fn stopped_server_ends_streams_of_running_replica() {
    let mut service = Service::start(1);
    let mut stream = subscribe(&service.first());
    stream.event().unwrap();
    service.runtime.block_on(service.servers.remove(0).1.stop());
    assert!(stream.event().is_none());
}
