//! Trial restores with the state machines of a host, for the command `inspect --try-restore`.

use crate::Quoted;
use crate::host::{GroupId, HostDirectory, HostOptions};
use crate::panics::catch;
use crate::replica::applier::try_restore::Trial;
use crate::storage::export::Original;
use crate::storage::{Inspection, StorageError, TrialReport};

/// Stored data from which a trial can restore a group.
trait GroupData {
    fn run_trial(
        &self,
        options: &HostOptions,
        group: GroupId,
        machine: &str,
    ) -> Result<Option<TrialReport>, StorageError>;
}

impl GroupData for Inspection {
    fn run_trial(
        &self,
        options: &HostOptions,
        group: GroupId,
        machine: &str,
    ) -> Result<Option<TrialReport>, StorageError> {
        let has_machine = options.machines.iter().any(|(name, _)| *name == Some(machine));
        if has_machine && self.group.is_none() {
            self.check_service(Some(machine))?;
        }
        options.run_trial(group, machine, self)
    }
}

impl GroupData for HostDirectory {
    fn run_trial(
        &self,
        options: &HostOptions,
        group: GroupId,
        machine: &str,
    ) -> Result<Option<TrialReport>, StorageError> {
        options.run_trial(group, machine, &self.stopped.storage(group)?)
    }
}

impl HostOptions {
    /// Like [`Inspection::trial`], with the registered machine of the name `machine`, as created for `group`. `data`
    /// is the [`Inspection`] of a backup, whose field [`group`](Inspection::group) has both values. Returns `None`
    /// if the machine has a database, because such a machine gets no trial and no checksum.
    ///
    /// # Errors
    /// No machine has this name, or the trial fails as in [`Inspection::try_restore`].
    #[expect(private_bounds, reason = "`inspect` also passes the directory of a stopped host")]
    pub fn trial(
        &self,
        group: GroupId,
        machine: &str,
        data: &impl GroupData,
    ) -> Result<Option<TrialReport>, StorageError> {
        data.run_trial(self, group, machine)
    }

    fn run_trial(
        &self,
        group: GroupId,
        machine: &str,
        data: &dyn Original,
    ) -> Result<Option<TrialReport>, StorageError> {
        let refused = |problem: String| StorageError::refused(&data.place(), problem);
        let Some((_, make)) = self.machines.iter().find(|(name, _)| *name == Some(machine)) else {
            return Err(refused(format!(
                "this program does not have the machine {}",
                Quoted(machine)
            )));
        };
        let trial =
            catch("creating the state machine", || Trial::of(make(group))).map_err(refused)?;
        Ok(trial.run(data)?.map(|tried| tried.report))
    }
}
