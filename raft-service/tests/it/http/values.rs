//! Values of a rich type arrive as they were sent, or are refused.

use std::collections::HashMap;
use std::sync::Arc;

use quickcheck::{Arbitrary, Gen};
use raft_rsm::{Admission, Context, StateMachine};
use raft_service::http::Routes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use test_cluster::snapshots_of;

use super::Service;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Rich {
    Nothing,
    Floats(f64, f32),
    Long { signed: i128, unsigned: Option<u128> },
    Text(String),
    Map(HashMap<String, Rich>),
    List(Vec<Rich>),
    Panic,
}

impl Rich {
    fn draw(random: &mut Gen, depth: u32) -> Rich {
        let part = |random: &mut Gen| Rich::draw(random, depth - 1);
        match u8::arbitrary(random) % if depth == 0 { 4 } else { 6 } {
            0 => Rich::Nothing,
            // The mask excludes the exponent of the infinities and of NaN.
            1 => Rich::Floats(
                f64::from_bits(u64::arbitrary(random) & !(1 << 52)),
                f32::from_bits(u32::arbitrary(random) & !(1 << 23)),
            ),
            2 => Rich::Long {
                signed: Arbitrary::arbitrary(random),
                unsigned: Arbitrary::arbitrary(random),
            },
            3 => Rich::Text(String::arbitrary(random)),
            4 => Rich::Map((0..4).map(|_| (String::arbitrary(random), part(random))).collect()),
            _ => Rich::List((0..4).map(|_| part(random)).collect()),
        }
    }

    fn checked(self) -> Rich {
        assert!(self != Rich::Panic, "planted");
        self
    }
}

/// Keeps its commands, responds with their number, and answers a query with the query itself.
#[derive(Default)]
struct Commands(Vec<Rich>);

impl StateMachine for Commands {
    type Command = Rich;
    type Response = usize;
    /// `None` asks for the latest command.
    type Query = Option<Rich>;
    type Answer = Option<Rich>;

    fn apply(&mut self, _: &Context, command: Rich) -> usize {
        self.0.push(command);
        self.0.len()
    }

    fn query(&self, query: Option<Rich>) -> Option<Rich> {
        query.map(Rich::checked).or_else(|| self.0.last().cloned())
    }

    fn admission(&self) -> Admission<Rich> {
        Arc::new(|command| {
            command.clone().checked();
            Ok(())
        })
    }

    snapshots_of!(self.0);
}

fn start() -> Service<Commands> {
    Service::of_machine(3, Routes::new, |_| (), |_| ())
}

#[test]
fn value_arrives_exactly_and_once_at_each_node() {
    let service = start();
    let ids = service.cluster.ids();
    let has_version = |id: &_| service.cluster.node(*id).status().library_version > 0;
    service.cluster.wait_until("the version of the library", || ids.iter().all(has_version));
    let mut random = Gen::from_size_and_seed(8, 1);
    for count in 1..=40 {
        let value = Rich::draw(&mut random, 3);
        let text = serde_json::to_string(&value).unwrap();
        for id in ids.iter().cycle().skip(count).take(3) {
            let node = service.at(*id).with("idempotency-key", &count.to_string());
            assert_eq!(node.insist("/v1/commands", &text).json(200), json!(count));
        }
        let applied = raft_rsm::block_on(service.client.query(&None));
        assert_eq!(applied.unwrap().as_ref(), Some(&value));
        let echo = service.at(ids[count % 3]).insist("/v1/queries", &text).text();
        assert_eq!(serde_json::from_str::<Rich>(&echo).unwrap(), value);
    }
}

#[test]
fn request_beyond_a_limit_is_refused() {
    let service = start();
    let node = service.at(service.follower());
    let deep = format!(r#"{}"Nothing"{}"#, r#"{"List":["#.repeat(2000), "]}".repeat(2000));
    let many = format!(r#"{{"List":[{}"Nothing"]}}"#, r#""Nothing","#.repeat(1_000_000));
    for path in ["/v1/commands", "/v1/queries"] {
        assert!(node.post(path, &deep).refused(400, "bad-json").contains("recursion limit"));
        node.post(path, r#"{"Floats":[1,1e39]}"#).refused(400, "bad-json");
        let twice = r#"{"Map":{"a":"Nothing","a":{"Text":""}}}"#;
        assert!(node.post(path, twice).refused(400, "bad-json").contains("twice"));
    }
    assert!(node.post("/v1/commands", &many).refused(413, "too-large").contains("more memory"));
    assert_eq!(node.insist("/v1/queries", "null").json(200), json!(null));
}

#[test]
fn result_that_json_cannot_express_is_an_error() {
    let service = start();
    raft_rsm::block_on(service.client.propose(&Rich::Floats(f64::NAN, 0.0))).unwrap();
    let node = service.at(service.follower());
    assert!(node.insist("/v1/queries", "null").refused(500, "not-json").contains("NaN"));
}

#[test]
fn panic_ends_only_its_request() {
    let service = start();
    for id in service.cluster.ids() {
        let node = service.at(id);
        let insist = |path| node.insist(path, r#""Panic""#);
        assert!(insist("/v1/queries").refused(422, "failed").contains("planted"));
        assert!(insist("/v1/commands").refused(400, "not-admitted").contains("planted"));
        let event = insist("/v1/subscriptions").event().unwrap();
        assert_eq!((&*event.name, &event.data["error"]["code"]), ("failed", &json!("failed")));
        assert_eq!(node.insist("/v1/queries", "null").json(200), json!(null));
    }
}

/// A machine whose results postcard cannot carry.
#[derive(Default, Serialize, Deserialize)]
struct Sparse {
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    count: u8,
}

impl StateMachine for Sparse {
    type Command = u8;
    type Response = Sparse;
    type Query = u8;
    type Answer = Sparse;

    fn apply(&mut self, _: &Context, count: u8) -> Sparse {
        self.query(count)
    }

    fn query(&self, count: u8) -> Sparse {
        Sparse { note: None, count }
    }

    snapshots_of!(());
}

#[test]
fn result_with_a_left_out_field_is_returned_by_its_node() {
    let service = Service::<Sparse>::of_machine(3, Routes::new, |_| (), |_| ());
    let leader = || service.at(service.cluster.wait_for_leader());
    let expected = json!({"count": 7});
    for node in [leader(), leader().with("idempotency-key", "key")] {
        assert_eq!(node.insist("/v1/commands", "7").json(200), expected);
    }
    for id in service.cluster.ids() {
        assert_eq!(service.at(id).insist("/v1/queries", "7").json(200), expected);
    }
}
