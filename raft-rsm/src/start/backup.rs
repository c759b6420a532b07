//! Lets the state machine verify its database when a stopped node is backed up.

use std::path::Path;
use std::sync::Arc;

use crate::StateMachine;
use crate::replica::raft::database;
use crate::storage::backup::{Source, Target, refuse_nested};
use crate::storage::fs::{FileSystem, ReadOnly, StdFileSystem};
use crate::storage::{Inspection, StateFolder, StorageError};

impl Inspection {
    /// Like [`Inspection::back_up`], but `machine` verifies the copy of a [`crate::Database`]: the machine
    /// opens the copy, and reads the whole state. This finds any damage that the database itself can detect.
    ///
    /// # Errors
    /// Those of [`Inspection::back_up`]. The call also fails if the database is damaged, is too old for
    /// the log, or belongs to another cluster.
    pub fn back_up_with(
        machine: &mut impl StateMachine,
        dir: &Path,
        to: &Path,
    ) -> Result<Inspection, StorageError> {
        refuse_nested(to)?;
        Inspection::back_up_between_with(
            machine,
            Arc::new(ReadOnly),
            dir,
            Arc::new(StdFileSystem),
            to,
        )
    }

    /// Like [`Inspection::back_up_with`], but on the given file systems. For tests.
    #[doc(hidden)]
    pub fn back_up_between_with(
        machine: &mut impl StateMachine,
        source: Arc<dyn FileSystem>,
        dir: &Path,
        target: Arc<dyn FileSystem>,
        to: &Path,
    ) -> Result<Inspection, StorageError> {
        let target = Target::new(target, to)?;
        let (source, original) = (Source::open(&source, dir)?, StateFolder::new(source, dir));
        let mut verify = |copy: &StateFolder| {
            let verified = match (&source.log, machine.database().is_some()) {
                (Some(log), true) => database::verify(machine, copy, log, &original.clusters()),
                (None, _) => Err("it has no log".to_owned()),
                (_, false) => Err("the state machine of this program has no database".to_owned()),
            };
            verified.map_err(|problem| {
                let problem = format!(
                    "this database cannot be backed up: {problem}; back up another node, or start this \
                     one first"
                );
                StorageError::refused(&original.path, problem)
            })
        };
        target.copy(&source, Some(&mut verify))
    }
}
