//! Shows how to run your own state machine in the simulator. The environment variable
//! `INVENTORY_BUG` switches on one of two typical bugs, which the checkers then find:
//!
//! ```text
//! cargo run --release -p raft-sim --example inventory -- --seeds 0..200
//! INVENTORY_BUG=merge cargo run --release -p raft-sim --example inventory -- --seeds 0..200
//! INVENTORY_BUG=chance cargo run --release -p raft-sim --example inventory -- --seeds 0..200
//! ```

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::process::ExitCode;

use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sim::{Operation, Requests};
use serde::{Deserialize, Serialize};

/// The maximum number of items. When a new item exceeds it, one item is removed.
const ITEMS_MAX: usize = 6;

/// The count of each item.
#[derive(Default)]
struct Inventory {
    items: BTreeMap<String, u64>,
    bug: Option<Bug>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Bug {
    /// `restore` adds the snapshot to the old state, so removed items come back.
    Merge,
    /// `apply` is not deterministic: it removes the first item of a hash map.
    Chance,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Set { item: String, count: u64 },
    Remove { item: String },
}

impl StateMachine for Inventory {
    type Command = Command;
    /// The count of the item before the command.
    type Response = Option<u64>;
    /// The item whose count is requested.
    type Query = String;
    type Answer = Option<u64>;

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, command: Command) -> Option<u64> {
        match command {
            Command::Remove { item } => self.items.remove(&item),
            Command::Set { item, count } => {
                let before = self.items.insert(item, count);
                if self.items.len() > ITEMS_MAX {
                    let first = match self.bug {
                        Some(Bug::Chance) => self.any_item(),
                        Some(Bug::Merge) | None => self.items.keys().next().cloned(),
                    };
                    first.map(|first| self.items.remove(&first));
                }
                before
            }
        }
    }

    fn query(&self, item: String) -> Option<u64> {
        self.items.get(&item).copied()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.items)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut items = BTreeMap::<String, u64>::new();
        raft_rsm::restore_into(&mut items, image)?;
        if self.bug != Some(Bug::Merge) {
            self.items.clear();
        }
        self.items.extend(items);
        Ok(())
    }
}

impl Inventory {
    /// Returns the first item of a hash map. The order differs on each node.
    fn any_item(&self) -> Option<String> {
        let items: HashMap<&String, &u64> = self.items.iter().collect();
        items.into_keys().next().cloned()
    }
}

fn main() -> ExitCode {
    let bug = match std::env::var("INVENTORY_BUG").as_deref() {
        Ok("merge") => Some(Bug::Merge),
        Ok("chance") => Some(Bug::Chance),
        Ok(_) | Err(_) => None,
    };
    let mut command = "cargo run --release -p raft-sim --example inventory --".to_owned();
    if let Some(bug) = bug {
        command = format!("INVENTORY_BUG={} {command}", format!("{bug:?}").to_lowercase());
    }
    let machine = move || Inventory { bug, ..Inventory::default() };
    raft_sim::cli::run(&command, machine, || {
        Requests::new(|random| {
            let item = format!("item {}", random.within(0..10));
            match random.index(4) {
                0 => Operation::Query(item),
                1 => Operation::Command(Command::Remove { item }),
                _ => Operation::Command(Command::Set { item, count: random.within(1..1000) }),
            }
        })
    })
}
