//! Sends a backup to a host, which creates a group from it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_core::NodeId;

use super::HostClient;
use crate::host::protocol::{Request, Upload};
use crate::host::{GroupError, GroupId, check_machine};
use crate::runtime::Job;
use crate::storage::Inspection;
use crate::storage::fs::{FileSystem, ReadOnly};
use crate::with_causes;

const CHUNK_BYTES: usize = 1024 * 1024;

/// How long the client waits for the host to verify and copy the uploaded backup.
const FINISH_WITHIN: Duration = Duration::from_hours(1);

/// A file or a folder in a backup: the components of its path within the backup, and its size in bytes if it
/// is a file.
type Item = (Vec<String>, Option<u64>);

impl HostClient {
    /// Like [`crate::host::Host::restore`] on `host`, with a backup on the client's computer. `machine` is
    /// the [`crate::StateMachine::service_name`]. `progress` is called with the number of bytes sent so far
    /// and the total. The host temporarily needs disk space for three copies of the backup.
    ///
    /// # Errors
    /// Those of [`crate::host::Host::restore`], or the host does not answer. If you retry after an error,
    /// pass the same `host`, because the failed call may already have created the group there.
    pub async fn restore(
        &self,
        id: GroupId,
        machine: &str,
        host: NodeId,
        backup: &Path,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), GroupError> {
        self.sorted(&[host])?;
        self.refuse_used_id(id, &[]).await?;
        let (stored, items) = self.read(backup.to_owned(), contents).await?;
        check_machine(stored.as_deref(), machine)?;
        let mut sent = 0;
        let bytes = items.iter().filter_map(|(_, bytes)| *bytes).sum();
        let request = |step| Request::Upload(id, machine.to_owned(), step);
        let send = |step: Upload| {
            self.repeat(move || self.ask(host, request(step.clone()), self.options.deadline))
        };
        send(Upload::Begin { bytes }).await?;
        for (names, length) in items {
            let Some(length) = length else {
                send(Upload::Folder { names }).await?;
                continue;
            };
            // An empty file needs a request too.
            for offset in (0..length.max(1)).step_by(CHUNK_BYTES) {
                let path = backup.join(PathBuf::from_iter(&names));
                let data = self.read(path, move |path| chunk(path, offset)).await?;
                sent += data.len() as u64;
                send(Upload::Chunk { names: names.clone(), offset, data: data.into() }).await?;
                progress(sent, bytes);
            }
        }
        self.ask(host, request(Upload::Finish), FINISH_WITHIN).await.map(drop)
    }

    async fn read<T: Send + 'static>(
        &self,
        path: PathBuf,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let result = Job::Backup.run(&*self.runtime, move || read(&path)).await;
        result.unwrap_or_else(|lost| Err(io::Error::other(lost))).map_err(|error| {
            GroupError::Refused(format!("cannot read the backup: {}", with_causes(&error)))
        })
    }
}

/// Verifies a backup, and returns the name of its service and its contents. Each folder comes before its files.
fn contents(backup: &Path) -> io::Result<(Option<String>, Vec<Item>)> {
    let found = Inspection::of(backup).map_err(io::Error::other)?;
    found.damage.map_or(Ok(()), Err).map_err(io::Error::other)?;
    let mut items = Vec::new();
    let mut folders = vec![Vec::new()];
    while let Some(folder) = folders.pop() {
        let dir = backup.join(PathBuf::from_iter(&folder));
        for name in ReadOnly.list(&dir)?.into_iter().filter(|name| name != "lost+found") {
            let found = dir.join(&name).metadata()?;
            let names = [&folder[..], &[name]].concat();
            if found.is_dir() {
                folders.push(names.clone());
            }
            items.push((names, found.is_file().then_some(found.len())));
        }
    }
    Ok((found.service, items))
}

fn chunk(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut data = vec![0; CHUNK_BYTES];
    let length = crate::storage::fs::read_up_to(&*ReadOnly.open(path)?, &mut data, offset)?;
    data.truncate(length);
    Ok(data)
}
