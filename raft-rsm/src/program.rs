//! The facts about its program that a node tells the other nodes, so that a new member notices a wrong program.
//!
//! Only a node without entries is compared with its peers. A node with entries is compared with its own data
//! instead. So an operator can rename a service one node at a time.

use raft_core::LogIndex;
use serde::{Deserialize, Serialize};

use crate::versions::LIBRARY_WITH_CHECKS;

/// Begins the reason for which a node waits while a peer has another program.
pub(crate) const RIGHT_PROGRAM: &str = "the right program on each node: ";

/// A witness reports none of the parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Program {
    /// See [`crate::StateMachine::service_name`].
    pub(crate) service: Option<String>,
    /// The result of [`crate::Database::migration_checksums`] before version 5 of the library. A report has that of the
    /// version in force.
    pub(crate) migrations: Vec<u32>,
    /// The same from version 5 on.
    #[serde(skip)]
    pub(crate) latest_migrations: Vec<u32>,
    /// The serialized shapes of the commands.
    pub(crate) commands: Option<Vec<u8>>,
}

/// Returns whether a log that ends at `last` has more than the configuration with which a founder begins.
pub(crate) fn has_entries(last: LogIndex) -> bool {
    last > LogIndex(1)
}

impl Program {
    /// Returns whether a comparison can show that another program is the same one. Shapes only show differences.
    pub(crate) fn is_identifiable(&self) -> bool {
        self.service.is_some() || !self.migrations.is_empty()
    }

    pub(crate) fn only_migrations(&self) -> Program {
        Program { service: None, commands: None, ..self.clone() }
    }

    /// Returns what a node reports while `version` and `library` are in force there. A later migration may still be corrected,
    /// but the first one runs when the database is created.
    pub(crate) fn reported_at(&self, version: u32, library: u32) -> Option<Box<Program>> {
        let is_latest = library >= LIBRARY_WITH_CHECKS;
        let migrations = if is_latest { &self.latest_migrations } else { &self.migrations };
        let migrations = migrations.iter().copied().take(version.max(1) as usize).collect();
        (*self != Program::default()).then(|| {
            Box::new(Program { migrations, latest_migrations: Vec::new(), ..self.clone() })
        })
    }
}
