//! One machine type for all programs, because each further type slows the build.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raft_rsm::{Context, Database, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use test_cluster::snapshots_of;

/// The programs differ only for this amount.
pub(super) const LARGE: u64 = 5000;

#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Program {
    First,
    /// Refuses the amount.
    Stricter,
    /// Refuses the amount, but gives the usual response.
    Quiet,
    /// Adds the amount, but gives a longer response.
    Reworded,
    /// Adds the amount, and responds with a list in random order.
    Unordered,
    Panicking,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Phase {
    Held,
    Sold,
}

pub(super) mod moved {
    #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
    pub(crate) enum Phase {
        Held,
        Paying,
        Sold,
    }
}

#[derive(Debug)]
pub(super) struct Ledger<C = Phase, S = Phase> {
    program: Program,
    /// The sum of the amounts. The phase only gives the snapshot a shape.
    state: (u64, Option<S>),
    last_phase: Option<C>,
    has_database: bool,
    file: PathBuf,
    bookmark: Vec<u8>,
}

impl<C, S> Ledger<C, S> {
    pub(super) fn new(program: Program, phase: S, has_database: bool) -> Self {
        Ledger {
            program,
            state: (0, Some(phase)),
            last_phase: None,
            has_database,
            file: PathBuf::new(),
            bookmark: Vec::new(),
        }
    }
}

impl<C, S> StateMachine for Ledger<C, S>
where
    C: Serialize + DeserializeOwned + Send + 'static,
    S: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    type Command = (u64, C);
    type Response = Vec<u8>;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("ledger")
    }

    fn apply(&mut self, _: &Context, (amount, phase): (u64, C)) -> Vec<u8> {
        let response = match if amount == LARGE { self.program } else { Program::First } {
            Program::First => 0..1,
            Program::Stricter => return Vec::new(),
            Program::Quiet => return vec![0],
            Program::Reworded => {
                self.state.0 += amount;
                return vec![1, 1];
            }
            Program::Unordered => 0..100,
            Program::Panicking => panic!("a planned panic"),
        };
        self.state.0 += amount;
        self.last_phase = Some(phase);
        response.collect::<HashSet<u8>>().into_iter().collect()
    }

    fn query(&self, (): ()) -> u64 {
        self.state.0
    }

    snapshots_of!(self.state);

    fn database(&mut self) -> Option<&mut dyn Database<(), u64>> {
        if self.has_database { Some(self) } else { None }
    }
}

impl<C: Send, S: Send> Database<(), u64> for Ledger<C, S> {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        (self.bookmark, self.state.0) = Default::default();
        let Some(folder) = folder else { return Ok(Vec::new()) };
        fs::create_dir_all(folder)?;
        self.file = folder.join("sum");
        if let Ok(content) = fs::read(&self.file) {
            (self.bookmark, self.state.0) = postcard::from_bytes(&content).unwrap();
        }
        Ok(self.bookmark.clone())
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.save(&[&self.bookmark, addition].concat())
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.bookmark = bookmark.to_vec();
        fs::write(&self.file, postcard::to_stdvec(&(bookmark, self.state.0)).unwrap())
    }
}
