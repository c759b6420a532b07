//! Faults of a state machine with a database.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use raft_rsm::{Context, Database, Reader, SnapshotView, StateMachine};
use raft_sim::{Operation, Random, Requests};

use super::{Planted, bounds};

#[derive(Copy, Clone, Default, PartialEq)]
enum Fault {
    #[default]
    None,
    /// The reader sees only the last save.
    ReaderLags,
    /// The view of a snapshot shows later commits too.
    ViewMoves,
    /// A commit loses the last of several commands.
    CommitLosesCommand,
}

/// A list of numbers. The migration to version 2 doubles the numbers so far.
#[derive(Default)]
pub(crate) struct List {
    fault: Fault,
    pub(crate) numbers: Vec<u32>,
    pub(crate) committed: Arc<Mutex<Vec<u32>>>,
    saved: Arc<Mutex<Vec<u32>>>,
}

fn sum(numbers: &[u32]) -> u64 {
    numbers.iter().copied().map(u64::from).sum()
}

impl StateMachine for List {
    type Command = u32;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn version() -> u32 {
        2
    }

    fn apply(&mut self, _: &Context, number: u32) -> u64 {
        self.numbers.push(number);
        sum(&self.numbers)
    }

    fn migrate(&mut self, _: &Context) {
        self.numbers.iter_mut().for_each(|number| *number *= 2);
    }

    fn digest(&self, _: &Context) -> Option<u64> {
        Some(sum(&self.numbers))
    }

    fn query(&self, (): ()) -> u64 {
        sum(&self.numbers)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let committed = Arc::clone(&self.committed);
        if self.fault != Fault::ViewMoves {
            return raft_rsm::checked_snapshot_of(&*committed.lock().unwrap());
        }
        Box::new(move |image: &mut dyn io::Write| {
            raft_rsm::checked_snapshot_of(&*committed.lock().unwrap()).write_to(image)
        })
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.numbers, image)
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), u64>> {
        Some(self)
    }
}

impl Database<(), u64> for List {
    fn open(&mut self, _: Option<&Path>) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn commit(&mut self, _: &[u8]) -> io::Result<()> {
        let mut committed = self.committed.lock().unwrap();
        if self.fault == Fault::CommitLosesCommand && self.numbers.len() > committed.len() + 1 {
            self.numbers.pop();
        }
        committed.clone_from(&self.numbers);
        Ok(())
    }

    fn save(&mut self, _: &[u8]) -> io::Result<()> {
        [&self.committed, &self.saved]
            .into_iter()
            .for_each(|it| it.lock().unwrap().clone_from(&self.numbers));
        Ok(())
    }

    fn reader(&self) -> Option<Reader<(), u64>> {
        let seen =
            Arc::clone(if self.fault == Fault::ReaderLags { &self.saved } else { &self.committed });
        Some(Arc::new(move |(), _| sum(&seen.lock().unwrap())))
    }
}

fn planted(machine: fn() -> List) -> Planted<List, Requests<List>> {
    Planted::new(bounds(15, "all"), machine, || Requests::new(operation))
}

fn operation(random: &mut Random) -> Operation<u32, ()> {
    match random.chance(0.7) {
        true => Operation::Command(u32::try_from(random.within(1..1 << 30)).unwrap()),
        false => Operation::Query(()),
    }
}

#[test]
fn checkers_accept_correct_database() {
    planted(List::default).would_be_fine_without();
}

#[test]
fn checkers_report_reader_that_misses_commits() {
    planted(|| List { fault: Fault::ReaderLags, ..List::default() })
        .is_seen_first_by(&["linearizability"]);
}

#[test]
fn checkers_report_view_that_is_not_frozen() {
    planted(|| List { fault: Fault::ViewMoves, ..List::default() })
        .likely_at(4)
        .is_seen_first_by(&["state machine safety"]);
}

#[test]
fn checkers_report_commit_that_loses_a_command() {
    planted(|| List { fault: Fault::CommitLosesCommand, ..List::default() })
        .is_seen_first_by(&["state machine safety"]);
}
