//! Trial restores with the state machines of a host, for the command `inspect --try-restore`.

use crate::Quoted;
use crate::host::{GroupId, GroupLabel, HostDirectory, HostOptions};
use crate::panics::catch;
use crate::replica::applier::trial::Trial;
use crate::storage::export::Original;
use crate::storage::{Inspection, StorageError};

impl HostOptions {
    /// Like [`Inspection::try_restore`], with the registered machine of this name. Returns `false` if that
    /// machine has a database.
    #[doc(hidden)]
    pub fn try_restore(
        &self,
        group: GroupId,
        machine: &str,
        backup: &Inspection,
    ) -> Result<bool, StorageError> {
        self.run_trial(group, machine, backup)
    }

    /// Like [`HostOptions::try_restore`], for a replica of a stopped host.
    #[doc(hidden)]
    pub fn try_restore_replica(
        &self,
        group: &GroupLabel,
        host: &HostDirectory,
    ) -> Result<bool, StorageError> {
        self.run_trial(group.id, &group.machine, &host.stopped.storage(group.id)?)
    }

    fn run_trial(
        &self,
        group: GroupId,
        machine: &str,
        data: &dyn Original,
    ) -> Result<bool, StorageError> {
        let refused = |problem: String| StorageError::refused(&data.place(), problem);
        let Some((_, make)) = self.machines.iter().find(|(name, _)| *name == Some(machine)) else {
            return Err(refused(format!(
                "this program does not have the machine {}",
                Quoted(machine)
            )));
        };
        let trial =
            catch("creating the state machine", || Trial::of(make(group))).map_err(refused)?;
        Ok(trial.run(data)?.is_some())
    }
}
