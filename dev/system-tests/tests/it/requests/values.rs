//! Values of a rich type arrive as they were sent, or meet a limit that has a name.

use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::io::{self, Read};

use quickcheck::{Arbitrary, Gen};
use raft_rsm::{ClientError, Context, SnapshotView, StateMachine, block_on};
use serde::{Deserialize, Serialize};
use test_cluster::{Kind, Site, on_each_kind};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Rich {
    Nothing,
    Floats(f64, f32),
    Long { signed: i128, unsigned: u128 },
    Text(Option<Option<String>>),
    Set(HashSet<i16>),
    Map(HashMap<String, Rich>),
    List(Vec<Rich>),
    Not(Box<Rich>),
}

impl Rich {
    fn draw(random: &mut Gen, depth: u32) -> Rich {
        let parts =
            |random: &mut Gen| Vec::from_iter((0..4).map(|_| Rich::draw(random, depth - 1)));
        match u8::arbitrary(random) % if depth == 0 { 5 } else { 8 } {
            0 => Rich::Nothing,
            1 => Rich::Floats(
                f64::from(i32::arbitrary(random)) / 7.0,
                f32::from(i16::arbitrary(random)) / 7.0,
            ),
            2 => Rich::Long { signed: i128::arbitrary(random), unsigned: u128::arbitrary(random) },
            3 => Rich::Text(Arbitrary::arbitrary(random)),
            4 => Rich::Set(Arbitrary::arbitrary(random)),
            5 => Rich::Map(
                parts(random).into_iter().map(|it| (String::arbitrary(random), it)).collect(),
            ),
            6 => Rich::List(parts(random)),
            _ => Rich::Not(Box::new(Rich::draw(random, depth - 1))),
        }
    }

    /// Returns an equal value whose maps and sets have another order.
    fn reordered(&self) -> Rich {
        postcard::from_bytes(&postcard::to_stdvec(self).unwrap()).unwrap()
    }
}

/// Keeps the latest command, and responds with the number of all commands.
#[derive(Default)]
struct Latest(Option<Rich>, u64);

impl StateMachine for Latest {
    type Command = Rich;
    type Response = u64;
    /// The length of a text that the answer has beside the command.
    type Query = usize;
    type Answer = (Option<Rich>, String);

    fn service_name() -> Option<&'static str> {
        Some("latest")
    }

    fn apply(&mut self, _: &Context, command: Rich) -> u64 {
        *self = Latest(Some(command), self.1 + 1);
        self.1
    }

    fn query(&self, len: usize) -> Self::Answer {
        (self.0.clone(), "a".repeat(len))
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&(self.0.clone(), self.1))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut state = (None, 0);
        raft_rsm::restore_into(&mut state, image).map(|()| *self = Latest(state.0, state.1))
    }
}

fn value_arrives_once_by_each_way(kind: Kind) {
    let site = Site::<Latest>::stable(kind, 3);
    let mut random = Gen::from_size_and_seed(8, 1);
    for count in 1..=60_u64 {
        let value = Rich::draw(&mut random, 3);
        let name = count.to_le_bytes();
        // Each way is the first one in turn. The others repeat the command.
        for way in count..count + 3 {
            let at = |raft: &raft_rsm::Raft<Latest>| {
                block_on(raft.forwarding().propose_once(&name, value.reordered())).unwrap()
            };
            let response = match way % 3 {
                0 => block_on(site.client.propose_once(&name, &value.reordered())).unwrap(),
                1 => at(site.leader()),
                _ => at(site.follower()),
            };
            assert_eq!(response, count);
        }
        let other = Rich::List(vec![value.clone()]);
        assert_eq!(block_on(site.client.propose_once(&name, &other)), Err(ClientError::NameTaken));
        assert_eq!(block_on(site.client.query(&0)).unwrap().0, Some(value));
    }
}

#[track_caller]
fn assert_names<T>(result: Result<T, impl Display>, limit: &str) {
    let text = result.err().expect("the request has succeeded").to_string();
    // After repetitions, a client would report its deadline.
    assert!(text.contains(limit) && !text.contains("in time"), "{text}");
}

fn request_beyond_a_limit_names_it(kind: Kind) {
    let site = Site::<Latest>::stable(kind, 3);
    let nested = |levels| (0..levels).fold(Rich::Nothing, |inner, _| Rich::Not(Box::new(inner)));
    // A value may take 32 MiB more than its encoding, which has one byte for each item.
    let many = || Rich::List(vec![Rich::Nothing; (34 << 20) / size_of::<Rich>()]);
    let long = |len| Rich::Text(Some(Some("a".repeat(len))));
    assert_eq!(block_on(site.client.session().propose(&nested(100))), Ok(1));
    for (command, limit) in [
        (nested(1100), "nested too deeply"),
        (many(), "more memory"),
        (long(5 << 20), "the limit is"),
    ] {
        assert_names(block_on(site.client.session().propose(&command)), limit);
        assert_names(block_on(site.follower().forwarding().propose(command)), limit);
    }
    assert_names(block_on(site.client.session().propose(&long(17 << 20))), "frame_bytes_max");
    assert_names(block_on(site.client.query(&(17 << 20))), "frame_bytes_max");
    assert_eq!(block_on(site.client.session().propose(&Rich::Nothing)), Ok(2));
}

on_each_kind! {
    ; except on own storage:
    value_arrives_once_by_each_way
    request_beyond_a_limit_names_it
}
