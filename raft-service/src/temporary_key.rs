//! The key of a cluster that a program starts for itself.

use std::path::Path;
use std::process::Command;

use raft_rsm::transport::Tls;
use tempfile::TempDir;

use crate::command_line::variables;
use crate::failure::Failure;
use crate::tls::VARIABLE;

const FILE: &str = "cluster.key";

/// A cluster key in a private temporary folder, for a program that starts its own nodes, such as a demonstration.
/// Loopback addresses alone keep other users out only on Linux.
///
/// Dropping this value deletes the folder, so stop the nodes first.
#[derive(Debug)]
pub struct TemporaryKey {
    tls: Tls,
    folder: TempDir,
}

impl TemporaryKey {
    /// Creates the key in a new folder, whose name begins with `prefix`.
    ///
    /// # Errors
    /// The folder or the key cannot be written.
    pub fn create(prefix: &str) -> Result<TemporaryKey, Failure> {
        let mut builder = tempfile::Builder::new();
        #[cfg(unix)]
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let folder = builder.prefix(prefix).tempdir().map_err(|error| {
            Failure::environment(format!("cannot create a temporary folder: {error}"))
        })?;
        let tls = Tls::create_key(folder.path().join(FILE)).map_err(Failure::environment)?;
        Ok(TemporaryKey { tls, folder })
    }

    /// Returns the key for the nodes and clients in this process.
    #[must_use]
    pub fn tls(&self) -> Tls {
        self.tls.clone()
    }

    /// Returns the folder, which can hold the nodes' data too.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns a command that runs `program` with this key in `RAFT_TLS`. The command gets none of the user's
    /// [`variables`], because they belong to another cluster.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        for name in variables() {
            command.env_remove(name);
        }
        command.env(VARIABLE, self.folder().join(FILE));
        command
    }
}
