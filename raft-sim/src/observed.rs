//! Wrappers around a node's state machine and storage, which report what the node applies, reads
//! and writes.
//!
//! - `machine.rs`, `storage.rs`: the wrappers.
//! - `ledger.rs`: the log entries that the state machines have received.
//! - `effort.rs`: the time that the calls of a slow state machine take.
//! - `replay.rs`: reports a query that a restarted node answers too early.
//! - `refusals.rs`: injects refused snapshots, and reports real ones.
//! - `database.rs`: keeps the saved state of a state machine on the simulated disk.
//! - `folder.rs`: the same for a state machine that makes database commits, in the folder that its node
//!   provides.
//! - `rows.rs`, `engine.rs`: the same in a `RowStore`, whose engine can be damaged.

mod database;
mod effort;
mod engine;
mod folder;
mod ledger;
mod machine;
mod refusals;
mod replay;
mod rows;
mod storage;

pub(crate) use self::database::{DATABASE_FAILED, Database, LateFile};
pub(crate) use self::effort::{AFTER_LONG_WORK, with_stated_cost};
pub(crate) use self::engine::Damage;
pub(crate) use self::folder::{FOLDER_FILE, Features, Folder, last_in_file};
pub(crate) use self::ledger::Ledger;
pub use self::ledger::Told;
pub use self::machine::ObservedMachine;
pub(crate) use self::refusals::{REFUSED_SNAPSHOTS, real_refusal};
pub(crate) use self::rows::{RowLayout, bookmark_if_whole};
pub(crate) use self::storage::ObservedStorage;

use std::sync::{Arc, Mutex};

use raft_rsm::raft_core::{EntryId, NodeId};

use self::replay::Replay;
use crate::event::{Event, Listener};
use crate::executor::Executor;
use crate::sync::lock;

/// Reports events of one node to the listener.
#[derive(Clone)]
pub(crate) struct Observer {
    node: NodeId,
    executor: Executor,
    listener: Arc<dyn Listener>,
    /// Reports changes in the node's status. It is called before each write is reported. Listeners
    /// thus learn of a change, such as a new term, before they learn of the write that the change
    /// caused.
    look: Arc<dyn Fn() + Send + Sync>,
    /// Records the log entries that the state machines receive.
    ledger: Arc<Ledger>,
    /// The last entry in the snapshot that was opened most recently. The state machine is restored
    /// from that snapshot, so [`Event::Restored`] reports this entry.
    opened: Arc<Mutex<EntryId>>,
    replay: Arc<Mutex<Replay>>,
}

impl Observer {
    /// Creates an observer of `node` that reports to `listener` and calls `look` before each write.
    pub(crate) fn new(
        node: NodeId,
        executor: Executor,
        listener: Arc<dyn Listener>,
        look: Arc<dyn Fn() + Send + Sync>,
        ledger: Arc<Ledger>,
    ) -> Observer {
        Observer {
            node,
            executor,
            listener,
            look,
            ledger,
            opened: Arc::default(),
            replay: Arc::default(),
        }
    }

    /// Records that the node has answered a query.
    pub(crate) fn answered(&self) {
        lock(&self.replay).has_answered = true;
    }

    fn emit(&self, event: Event) {
        if let Err(problem) = lock(&self.replay).observe(&event) {
            self.ledger.early_answer.get_or_init(|| problem);
        }
        self.listener.event(self.executor.now(), event);
    }

    /// Reports an event that counts as a fault, and ends at once.
    fn emit_fault(&self, kind: &'static str, what: String) {
        self.emit(Event::Fault { kind, what });
        self.emit(Event::FaultEnded { kind });
    }
}
