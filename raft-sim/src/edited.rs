//! A state machine with a previous and a changed program, for the runs that test a careless upgrade.
//!
//! The two programs differ only in [`Command::Affected`], and a run proposes that command at one point. So a state
//! is *wrong* exactly if the changed program has applied the command, and the state itself records that.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_rsm::{Context, NodeId, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

use crate::hash_table::HashTables;

#[derive(Copy, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Plain,
    /// The changed program applies this command otherwise.
    Affected,
    /// Has the same effect as `Plain`.
    Unordered(HashTables),
}

/// The commands of a client whose developer has swapped two variants. A node would read `Plain` as `Affected`.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Command")]
pub(crate) enum Swapped {
    Affected,
    Plain,
    Unordered(HashTables),
}

/// The state machine that such a client takes its types from. No node runs it.
impl StateMachine for Swapped {
    type Command = Swapped;
    type Response = <Edited as StateMachine>::Response;
    type Query = ();
    type Answer = bool;

    fn service_name() -> Option<&'static str> {
        Edited::service_name()
    }

    fn apply(&mut self, _: &Context, _: Swapped) -> Self::Response {
        (false, HashTables::in_order(0))
    }

    fn query(&self, (): ()) -> bool {
        false
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&())
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut (), image)
    }
}

/// Where the change shows.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Effect {
    #[default]
    ResponseAndState,
    /// No state is ever wrong.
    Response,
    /// Only the hash of the snapshot shows it.
    State,
    /// The state differs, and the machine has a digest of it.
    Digest,
}

/// The program of one node, and what its machines have done. It outlasts the node's processes.
#[derive(Default)]
pub(crate) struct Conduct {
    pub(crate) effect: Effect,
    /// Whether the node's next start runs the changed program.
    pub(crate) is_changed: bool,
    /// Whether the node's latest state is wrong.
    pub(crate) is_wrong: bool,
    /// Whether the node has ever run the changed program.
    pub(crate) has_run_changed: bool,
    /// Whether the node has restored a wrong state although it had only ever run the previous program.
    pub(crate) has_taken_wrong_state: bool,
    /// Whether the changed program has restored a state in which the previous one had applied the affected command.
    pub(crate) has_taken_old_state: bool,
    /// Whether any machine of the node has applied the affected command.
    pub(crate) has_applied_affected: bool,
    /// The order of the hash tables in the latest machine's responses.
    order: u64,
    /// The number of queries that a wrong state has answered.
    pub(crate) wrong_answers: u64,
}

impl Conduct {
    /// Installs the previous program for the next start, whose state is wrong only if it restores a wrong one.
    pub(crate) fn go_back(&mut self) {
        self.is_changed = false;
        self.is_wrong = false;
    }
}

#[derive(Clone, Default)]
pub(crate) struct Installation(Arc<Mutex<Conduct>>);

impl Installation {
    pub(crate) fn of(node: NodeId) -> Installation {
        Installation(Arc::new(Mutex::new(Conduct { order: node.0, ..Conduct::default() })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Conduct> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn machine(&self) -> Edited {
        let mut conduct = self.lock();
        conduct.has_run_changed |= conduct.is_changed;
        conduct.order += 1;
        let Conduct { effect, is_changed, order, .. } = *conduct;
        let tables = HashTables::in_order(order);
        Edited {
            effect,
            is_changed,
            tables,
            is_wrong: false,
            has_old_response: false,
            installation: self.clone(),
        }
    }
}

pub(crate) struct Edited {
    effect: Effect,
    is_changed: bool,
    tables: HashTables,
    is_wrong: bool,
    /// Whether the previous program has applied the affected command.
    has_old_response: bool,
    installation: Installation,
}

impl StateMachine for Edited {
    type Command = Command;
    /// Only the affected command shows the change. The library must not rely on later responses.
    type Response = (bool, HashTables);
    type Query = ();
    /// Whether the state is wrong.
    type Answer = bool;

    fn service_name() -> Option<&'static str> {
        Some("edited")
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, command: Command) -> (bool, HashTables) {
        let is_affected = matches!(command, Command::Affected);
        let differs = self.is_changed && is_affected;
        if self.effect != Effect::Response {
            self.is_wrong |= differs;
            self.has_old_response |= !self.is_changed && is_affected;
        }
        let mut conduct = self.installation.lock();
        conduct.is_wrong = self.is_wrong;
        conduct.has_applied_affected |= is_affected;
        (differs && matches!(self.effect, Effect::Response | Effect::ResponseAndState), self.tables)
    }

    fn digest(&self, _: &Context) -> Option<u64> {
        (self.effect == Effect::Digest).then_some(self.is_wrong.into())
    }

    fn query(&self, (): ()) -> bool {
        self.installation.lock().wrong_answers += u64::from(self.is_wrong);
        self.is_wrong
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&(self.is_wrong, self.has_old_response))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut state = (false, false);
        raft_rsm::restore_into(&mut state, image)?;
        (self.is_wrong, self.has_old_response) = state;
        let mut conduct = self.installation.lock();
        conduct.is_wrong = self.is_wrong;
        conduct.has_taken_wrong_state |= self.is_wrong && !conduct.has_run_changed;
        conduct.has_taken_old_state |= self.has_old_response && self.is_changed;
        Ok(())
    }
}
