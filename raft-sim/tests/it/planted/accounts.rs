//! A state machine with accounts, and variants of it that have a fault.

use std::collections::BTreeMap;
use std::io;

use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sim::model::machine::Decoded;
use raft_sim::{Operation, Random, Requests};
use serde::{Deserialize, Serialize};

/// Accounts with their balances. A deposit that is executed twice gives another balance than one
/// that is executed once, so the checkers can notice it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts {
    balances: BTreeMap<u8, u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// The response is the new balance.
    Deposit { account: u8, amount: u64 },
    /// The response is the balance before the account was closed.
    Close { account: u8 },
}

impl StateMachine for Accounts {
    type Command = Command;
    type Response = u64;
    /// The account.
    type Query = u8;
    type Answer = Option<u64>;

    fn apply(&mut self, _: &Context, command: Command) -> u64 {
        match command {
            Command::Deposit { account, amount } => {
                let balance = self.balances.entry(account).or_default();
                *balance += amount;
                *balance
            }
            Command::Close { account } => self.balances.remove(&account).unwrap_or(0),
        }
    }

    fn query(&self, account: u8) -> Option<u64> {
        self.balances.get(&account).copied()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.balances)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.balances, image)
    }
}

/// Implements the parts of [`StateMachine`] that a faulty variant leaves to its field `accounts`.
macro_rules! as_accounts {
    () => {
        type Command = Command;
        type Response = u64;
        type Query = u8;
        type Answer = Option<u64>;

        fn query(&self, account: u8) -> Option<u64> {
            self.accounts.query(account)
        }

        fn snapshot(&self) -> Box<dyn SnapshotView> {
            self.accounts.snapshot()
        }
    };
}

/// Adds a bonus to every tenth deposit since the process started. The count is not part of the
/// snapshot, so the nodes disagree.
#[derive(Clone, Debug, Default)]
pub(crate) struct PaysABonus {
    accounts: Accounts,
    deposits: u64,
}

impl StateMachine for PaysABonus {
    as_accounts!();

    fn apply(&mut self, context: &Context, mut command: Command) -> u64 {
        if let Command::Deposit { amount, .. } = &mut command {
            self.deposits += 1;
            *amount += u64::from(self.deposits.is_multiple_of(10));
        }
        self.accounts.apply(context, command)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.accounts.restore(image)
    }
}

/// Keeps its old accounts when it restores a snapshot, instead of replacing them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Merges {
    accounts: Accounts,
}

impl StateMachine for Merges {
    as_accounts!();

    fn apply(&mut self, context: &Context, command: Command) -> u64 {
        self.accounts.apply(context, command)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut restored = Accounts::default();
        restored.restore(image)?;
        self.accounts.balances.extend(restored.balances);
        Ok(())
    }
}

/// Panics on deposits of certain amounts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Panics {
    accounts: Accounts,
}

impl StateMachine for Panics {
    as_accounts!();

    fn apply(&mut self, context: &Context, command: Command) -> u64 {
        if let Command::Deposit { amount, .. } = &command {
            assert!(amount % 50 != 7, "an amount that nobody has thought of");
        }
        self.accounts.apply(context, command)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.accounts.restore(image)
    }
}

pub(crate) fn draw(random: &mut Random) -> Command {
    let account = u8::try_from(random.index(4)).unwrap();
    match random.index(8) {
        0 => Command::Close { account },
        _ => Command::Deposit { account, amount: random.within(1..1_000_000_000) },
    }
}

fn account(command: &Command) -> u8 {
    match command {
        Command::Deposit { account, .. } | Command::Close { account } => *account,
    }
}

/// Mostly deposits, with some queries and some closed accounts.
pub(crate) fn requests<M>() -> Requests<M>
where
    M: StateMachine<Command = Command, Response = u64, Query = u8, Answer = Option<u64>>,
{
    let requests = Requests::new(|random| match random.chance(0.3) {
        true => Operation::Query(u8::try_from(random.index(4)).unwrap()),
        false => Operation::Command(draw(random)),
    });
    requests.model(|model| {
        model.by_key(|request: &Decoded<M>| {
            Some(match request {
                Decoded::Command(command) => account(command).to_string(),
                Decoded::Query(account) => account.to_string(),
            })
        })
    })
}
