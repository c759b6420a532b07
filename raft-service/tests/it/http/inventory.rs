//! The state machine of the tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_rsm::{Admission, Authorization, Context, StateMachine};
use serde::{Deserialize, Serialize};
use test_cluster::snapshots_of;

#[derive(Default)]
pub(super) struct Inventory(BTreeMap<String, u64>);

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Stock {
        item: String,
        count: u64,
    },
    /// Only the client `manager` may send this command.
    Clear,
    /// Adds one `pair`, and has a response that JSON cannot express.
    Pair,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Query {
    Count(String),
    Pairs,
    /// Blocks the machine while a test holds [`GATE`].
    Hang,
}

pub(super) static GATE: Mutex<()> = Mutex::new(());

/// JSON cannot express `Pairs`, because its keys are not strings.
#[derive(Serialize, Deserialize)]
pub(super) enum Outcome {
    Ok(u64),
    Pairs(BTreeMap<(u8, u8), u8>),
}

impl Inventory {
    fn add(&mut self, item: String, count: u64) -> u64 {
        *self.0.entry(item).and_modify(|stock| *stock += count).or_insert(count)
    }
}

fn pairs() -> Outcome {
    Outcome::Pairs([((1, 2), 3)].into())
}

impl StateMachine for Inventory {
    type Command = Command;
    type Response = Outcome;
    type Query = Query;
    type Answer = Outcome;

    fn apply(&mut self, _: &Context, command: Command) -> Outcome {
        match command {
            Command::Stock { item, count } => Outcome::Ok(self.add(item, count)),
            Command::Clear => {
                self.0.clear();
                Outcome::Ok(0)
            }
            Command::Pair => {
                self.add("pair".to_owned(), 1);
                pairs()
            }
        }
    }

    fn query(&self, query: Query) -> Outcome {
        match query {
            Query::Count(item) => Outcome::Ok(self.0.get(&item).copied().unwrap_or(0)),
            Query::Pairs => pairs(),
            Query::Hang => GATE.lock().map(|_| Outcome::Ok(0)).unwrap(),
        }
    }

    fn admission(&self) -> Admission<Command> {
        Arc::new(|command| match matches!(command, Command::Stock { count: 0, .. }) {
            true => Err("the count is 0".to_owned()),
            false => Ok(()),
        })
    }

    fn authorization(&self) -> Authorization<Command> {
        Arc::new(|client, command| {
            let name = client.map_or("no name", |client| &client.name);
            match matches!(command, Command::Clear) && name != "manager" {
                true => Err(format!("{name} may not clear")),
                false => Ok(()),
            }
        })
    }

    snapshots_of!(self.0);
}
