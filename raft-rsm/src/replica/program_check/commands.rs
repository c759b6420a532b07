//! The checks that compare only the shapes of commands: at the start of a host, and before a restore.

use std::time::SystemTime;

use super::Acceptance;
use crate::StateMachine;
use crate::storage::baseline::Accepted;
use crate::storage::export::Original;
use crate::storage::{Inspection, StorageError};
use crate::user_types::shape::CommandShapes;

impl Acceptance {
    /// Returns the accepted change that this check uses up, if any. `used` is the previous one.
    ///
    /// # Errors
    /// `own` would misread the commands that have the shapes `stored`. The text has `remedy` as its first advice.
    pub(crate) fn check_commands(
        self,
        own: &CommandShapes,
        stored: &CommandShapes,
        used: Option<Accepted>,
        remedy: &str,
    ) -> Result<Option<Accepted>, String> {
        let used = used.map_or(0, |it| it.value);
        if let Some(value) = self.unused_value(used) {
            return Ok(Some(Accepted::new(value)));
        }
        let Some(place) = own.changes_since(stored).misread else { return Ok(None) };
        let accept = self.advice(used);
        Err(format!(
            "this program has changed the type of its commands: {place}; {remedy}; {accept}"
        ))
    }

    /// Fails if `own` would misread the commands of a backup, which have the shapes `stored`.
    pub(crate) fn check_backup(
        self,
        own: &CommandShapes,
        stored: &CommandShapes,
    ) -> Result<(), String> {
        self.check_commands(own, stored, None, "restore the backup with the program that wrote it")
            .map(drop)
    }
}

impl Inspection {
    /// Like [`Inspection::check_service`] with the name of `M`, but also fails if `M` would misread the stored
    /// commands. The first start after a restore checks both too, but the old cluster is gone by then. Data
    /// without shapes passes, and so does an [accepted change](crate::Options::accept_change).
    ///
    /// # Errors
    /// The data belongs to another service, or its commands had another type.
    pub fn check_program<M: StateMachine>(&self) -> Result<(), StorageError> {
        self.check_service(M::service_name())?;
        let stored = self.stored_baseline().unwrap_or_default().commands;
        Acceptance::new(None, SystemTime::now())
            .check_backup(&CommandShapes::of::<M::Command>(M::version()), &stored)
            .map_err(|problem| StorageError::refused(&self.place(), problem))
    }
}
