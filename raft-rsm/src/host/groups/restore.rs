//! Creates a group from a backup on this host's disk.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use super::Groups;
use super::events::ReplicaEvent;
use super::record::{Record, Stored};
use crate::host::{GroupError, GroupId, GroupLabel, check_machine};
use crate::panics::catch;
use crate::replica::program_check::Acceptance;
use crate::runtime::Job;
use crate::storage::baseline::Baseline;
use crate::storage::fs::ReadOnly;
use crate::storage::{Recovery, Restore, StorageError, service_name};
use crate::user_types::shape::CommandShapes;
use crate::with_causes;

impl Groups {
    /// Creates a group from the directory `backup`, with this host as its only voter.
    pub(crate) fn restore<'a>(
        &'a self,
        group: GroupId,
        machine: &'a str,
        backup: PathBuf,
    ) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let _guard = self.lock_group(group).await?;
            let host = self.parts.identity.node;
            self.admit(group, machine)?;
            if self.slot(group).is_some() {
                return Err(GroupError::Refused(format!(
                    "group {group} exists already; choose a new id"
                )));
            }
            let _place = self.take_place()?;
            let storage = self.without_files(group).await?;
            self.parts.tell(group, ReplicaEvent::Creating).await?;
            let refused = |error: &dyn std::error::Error| GroupError::Refused(with_causes(error));
            let members =
                crate::Cluster::new([(host, &self.parts.address)]).map_err(|it| refused(&it))?;
            let fs = &self.parts.fs;
            let lane = self.parts.lane(group);
            let dir = self.parts.log.dir_of(group);
            let source =
                self.parts.probe.as_ref().map_or(Arc::new(ReadOnly) as _, |it| it.backups());
            let reader = Arc::clone(&source);
            let path = backup.clone();
            let stored = self.backup_work(group, move || {
                let of_group = GroupLabel::read(&*reader, &path)?.map(|label| label.machine);
                let name = of_group.or_else(|| service_name::read(&*reader, &path));
                Ok((name, Baseline::of_backup(&*reader, &path).unwrap_or_default().commands))
            });
            let (name, commands) = stored.await.map_err(|error| refused(&error))?;
            check_machine(name.as_deref(), machine)?;
            self.check_commands(group, machine, &commands).map_err(GroupError::Refused)?;
            let restored = async {
                let target = Arc::clone(fs);
                let to = dir.clone();
                let copy = move || Restore::between(source, &backup, target, &to);
                self.backup_work(group, copy).await?;
                let recovery = Recovery::open(dir, Arc::clone(fs), Arc::clone(lane)).await?;
                let identity = recovery.begin_cluster_as(host, &members).await?.identity;
                let machine = machine.to_owned();
                let origin = identity.incarnation.0;
                let record = Record::Replica(Stored {
                    machine,
                    origin,
                    identity,
                    first: None,
                    known_voter: None,
                });
                self.backup_work(group, move || storage.import(&record.encode()).map(|()| record))
                    .await
            };
            let restored = restored.await;
            // If restoring the backup has failed, remove the group's files, but only if the shared log still
            // works. If the log has failed, the group label may have become durable despite the error, and the
            // replica would need its files after a restart.
            if restored.is_err() && self.parts.log.problem().is_none() {
                let _ = self.without_files(group).await;
            }
            self.follow(group, restored.map_err(|error| refused(&error))?);
            self.healing.suspect(group);
            Ok(())
        })
    }

    /// Fails if `machine` would misread the commands of a backup, which have the shapes `stored`.
    fn check_commands(
        &self,
        group: GroupId,
        machine: &str,
        stored: &CommandShapes,
    ) -> Result<(), String> {
        let Some(own) = self.parts.commands.get(machine) else { return Ok(()) };
        let options = catch("the function for the options", || (self.parts.options)(group))?;
        let now = self.parts.lane(group).wall_time();
        Acceptance::new(options.accept_change, now).check_backup(&own(), stored)
    }

    async fn backup_work<T: Send + 'static>(
        &self,
        group: GroupId,
        work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let done = Job::Backup.run(&**self.parts.lane(group), work).await;
        done.map_err(|why| StorageError::unfinished(&self.parts.log.dir_of(group), why))?
    }
}
