use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use raft_rsm::SnapshotView;
use serde::Deserialize;

use super::*;
use crate::checkers::linearizability::{Verdict, Violation, check};
use crate::history::{Ended, History};

/// Named counters. An addition that would exceed the limit is refused.
#[derive(Default)]
struct Counters {
    counters: BTreeMap<String, u64>,
    forgets: bool,
}

const LIMIT: u64 = 10;

#[derive(Debug, Serialize, Deserialize)]
struct Add(String, u64);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Added {
    Now(u64),
    TooMuch,
}

#[derive(Debug, Serialize, Deserialize)]
struct Get(String);

impl StateMachine for Counters {
    type Command = Add;
    type Response = Added;
    type Query = Get;
    type Answer = Option<u64>;

    fn apply(&mut self, _: &Context, Add(name, add): Add) -> Added {
        let counter = self.counters.entry(name).or_default();
        if *counter + add > LIMIT {
            return Added::TooMuch;
        }
        *counter += add;
        Added::Now(*counter)
    }

    fn query(&self, Get(name): Get) -> Option<u64> {
        self.counters.get(&name).copied()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.counters)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        if self.forgets {
            return Err(io::ErrorKind::InvalidData.into());
        }
        raft_rsm::restore_into(&mut self.counters, image)
    }
}

fn model() -> MachineModel<Counters> {
    MachineModel::new(Counters::default).readable()
}

#[derive(Default)]
struct Story(History<Request, Bytes>);

impl Story {
    fn add(&mut self, name: &str, add: u64, answer: Option<Added>) {
        let request = Request::command::<Counters>(&Add(name.to_owned(), add)).unwrap();
        let id = self.0.begin(1, request, Duration::ZERO);
        let ended = answer.map_or(Ended::Maybe, |answer| Ended::Answered(encode(&answer).unwrap()));
        self.0.end(id, ended, Duration::ZERO);
    }

    fn get(&mut self, name: &str, answer: Option<u64>) {
        let request = Request::query::<Counters>(&Get(name.to_owned())).unwrap();
        let id = self.0.begin(2, request, Duration::ZERO);
        self.0.end(id, Ended::Answered(encode(&answer).unwrap()), Duration::ZERO);
    }

    fn violation(&self, model: &MachineModel<Counters>) -> Violation {
        match check(model, &self.0) {
            Verdict::Violation(violation) => *violation,
            other @ (Verdict::Linearizable | Verdict::Undecided(_)) => panic!("{other}"),
        }
    }
}

#[test]
fn machine_model_accepts_answers_of_a_single_copy() {
    let mut story = Story::default();
    story.get("a", None);
    story.add("a", 3, Some(Added::Now(3)));
    story.add("a", 2, None);
    story.add("b", 9, Some(Added::Now(9)));
    story.add("b", 2, Some(Added::TooMuch));
    story.get("a", Some(3));
    story.get("a", Some(5));
    let by_name = |request: &Decoded<Counters>| match request {
        Decoded::Command(Add(name, _)) | Decoded::Query(Get(name)) => Some(name.clone()),
    };
    assert!(check(&model(), &story.0).is_linearizable());
    assert!(check(&model().by_key(by_name), &story.0).is_linearizable());
    let refused = |_: &Add, added: &Added| *added == Added::TooMuch;
    assert!(check(&model().changes_nothing_if(refused), &story.0).is_linearizable());
}

#[test]
fn machine_model_reports_command_applied_twice_readably() {
    let mut story = Story::default();
    story.add("a", 3, Some(Added::Now(3)));
    story.get("a", Some(6));
    let violation = story.violation(&model());
    assert_eq!(violation.misfit.input, "Get(\"a\")");
    assert_eq!(violation.misfit.output.as_deref(), Some("Some(6)"));
    assert_eq!(violation.states[0].expected.as_deref(), Some("Some(3)"));
    assert_eq!(violation.changes[0].input, "Add(\"a\", 3)");
    assert_eq!(violation.changes[0].output.as_deref(), Some("Now(3)"));
}

#[test]
fn machine_model_violation_names_the_key() {
    let mut story = Story::default();
    story.add("a", 3, Some(Added::Now(3)));
    story.add("b", 4, Some(Added::Now(7)));
    let by_name = |request: &Decoded<Counters>| match request {
        Decoded::Command(Add(name, _)) | Decoded::Query(Get(name)) => Some(name.clone()),
    };
    let violation = story.violation(&model().by_key(by_name));
    assert_eq!(violation.key.as_deref(), Some("\"b\""));
}

#[test]
fn machine_model_reports_unreadable_snapshot() {
    let mut story = Story::default();
    story.get("a", None);
    let machine = || Counters { forgets: true, ..Counters::default() };
    let violation = story.violation(&MachineModel::new(machine));
    let expected = violation.states[0].expected.as_deref().unwrap();
    assert!(expected.contains("cannot read it again"), "{expected}");
}

#[test]
fn command_digest_matches_applied_command_and_skips_queries() {
    let add = Add("a".to_owned(), 3);
    let request = Request::command::<Counters>(&add).unwrap();
    assert_eq!(model().command_digest(&request), Some(Digest::of_value(&add)));
    let query = Request::query::<Counters>(&Get("a".to_owned())).unwrap();
    assert_eq!(model().command_digest(&query), None);
}

#[test]
fn machine_without_context_is_not_judged_by_log_alone() {
    // The log contains only one of two equal commands, but the answers are those of a single copy.
    let mut story = Story::default();
    let add = || Add("a".to_owned(), 9);
    story.add("a", 9, Some(Added::Now(9)));
    story.add("a", 9, Some(Added::TooMuch));
    let context = Context {
        index: LogIndex(5),
        term: Term(2),
        time: Duration::from_secs(3),
        version: 1,
        date: None,
    };
    let command = Some((encode(&add()).unwrap(), Digest(0)));
    let log = [(1, Told { context, at: Duration::ZERO, command })];
    assert!(model().judge_by_log(&log, &story.0).is_none());
}
