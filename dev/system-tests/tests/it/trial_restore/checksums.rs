//! The checksums of two trials differ if an edit changes the state, and only then.

use std::collections::{BTreeMap, HashMap};

use raft_rsm::storage::{Inspection, TrialReport};
use raft_rsm::{Context, NodeId, SelfDescribing, ServeOptions, Since, StateMachine, block_on};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use test_cluster::{patient, snapshots_of};
use test_support::eventually;

use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{members, on_pipes};

const COMMANDS: u8 = 30;

/// A program with the state `S`, whose `apply` is `rule`.
struct Program<S, const VERSION: u32> {
    state: S,
    rule: fn(&mut S, &Context, u8) -> u8,
}

impl<S, const VERSION: u32> StateMachine for Program<S, VERSION>
where
    S: Serialize + DeserializeOwned + Clone + Send + 'static,
{
    type Command = u8;
    type Response = u8;
    type Query = ();
    type Answer = ();

    fn version() -> u32 {
        VERSION
    }

    fn apply(&mut self, context: &Context, command: u8) -> u8 {
        (self.rule)(&mut self.state, context, command)
    }

    fn query(&self, (): ()) {}

    snapshots_of!(self.state);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    prices: BTreeMap<u8, u32>,
    totals: SelfDescribing<Totals>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Totals {
    items: u32,
}

fn shop(rule: fn(&mut Shop, &Context, u8) -> u8) -> Program<Shop, 1> {
    Program { state: Shop::default(), rule }
}

fn add(shop: &mut Shop, _: &Context, item: u8) -> u8 {
    shop.prices.insert(item, u32::from(item) * 3 / 2);
    shop.totals.items += 1;
    item
}

/// Runs a node with `machine`, and returns its data directory. Its snapshot lacks the later half of the commands.
fn data_of<M: StateMachine<Command = u8>>(machine: M) -> TempDir {
    let data = tempfile::tempdir().unwrap();
    raft_rsm::init(data.path()).unwrap();
    let options = patient(ServeOptions::auto(&members(1), NodeId(1), data.path()));
    // With a record in the log, the trial of an edited program would fail.
    let options = options.options(|options| options.divergence_check_entries = 0);
    let raft = block_on(on_pipes(&Pipes::default())(1, options).serve(machine)).unwrap();
    for item in 0..COMMANDS {
        if item == COMMANDS / 2 {
            block_on(raft.snapshot()).unwrap();
        }
        // The head of the image keeps the response to a command with a name.
        eventually("a command", || block_on(raft.forwarding().propose_once(&[item], item)).ok());
    }
    block_on(raft.shutdown());
    data
}

fn backup_of(data: &TempDir) -> TempDir {
    let backup = tempfile::tempdir().unwrap();
    Inspection::back_up(data.path(), backup.path()).unwrap();
    backup
}

#[track_caller]
fn report(dir: &TempDir, machine: impl StateMachine) -> TrialReport {
    Inspection::of(dir.path()).unwrap().trial(machine).unwrap().1
}

#[test]
fn checksum_shows_an_edit_that_no_response_shows() {
    let data = data_of(shop(add));
    let old = report(&data, shop(add));
    assert_eq!(old.commands, u64::from(COMMANDS / 2));
    assert!(old.is_repeatable);
    let rounds_up = |shop: &mut Shop, context: &Context, item| {
        let response = add(shop, context, item);
        shop.prices.insert(item, (u32::from(item) * 3).div_ceil(2));
        response
    };
    for dir in [&data, &backup_of(&data)] {
        assert_eq!(report(dir, shop(add)), old);
        let new = report(dir, shop(rounds_up));
        assert_eq!(new.index, old.index);
        assert_ne!(new.checksum, old.checksum);
    }
}

#[test]
fn checksum_ignores_the_responses() {
    let backup = backup_of(&data_of(shop(add)));
    let other_responses = shop(|shop, context, item| add(shop, context, item) + 1);
    assert_eq!(report(&backup, other_responses), report(&backup, shop(add)));
}

#[test]
fn checksum_survives_a_correct_new_version() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct LaterShop {
        #[serde(with = "Since::<2>")]
        discounts: Vec<u8>,
        prices: BTreeMap<u8, u32>,
        totals: SelfDescribing<LaterTotals>,
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct LaterTotals {
        items: u32,
        #[serde(default, with = "Since::<2>")]
        discounted: u32,
    }
    let rule = |shop: &mut LaterShop, context: &Context, item| {
        shop.prices.insert(item, u32::from(item) * 3 / 2);
        shop.totals.items += 1;
        if context.version() >= 2 {
            shop.discounts.push(item);
            shop.totals.discounted += 1;
        }
        item
    };
    let data = data_of(shop(add));
    for dir in [&data, &backup_of(&data)] {
        let later = Program::<_, 2> { state: LaterShop::default(), rule };
        assert_eq!(report(dir, later), report(dir, shop(add)));
    }
}

#[test]
fn image_with_a_hash_map_is_not_repeatable() {
    let machine = || Program::<HashMap<u8, u8>, 1> {
        state: HashMap::new(),
        rule: |items, _, item| items.insert(item, item).unwrap_or(0),
    };
    assert!(!report(&data_of(machine()), machine()).is_repeatable);
}
