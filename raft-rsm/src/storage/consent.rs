//! The file `.init`, with which an operator lets empty nodes found a cluster: see `start/auto.rs`.
//!
//! The file is on the volume, so a node whose volume is missing has no consent. [`init`] creates it empty. Once all
//! listed nodes have answered, each one stores their first configuration in it. That uses the consent up, because no
//! later founding has the same incarnations. The file is removed when the directory has data.

use std::path::Path;

use raft_core::Configuration;

use super::data_dir::refuse_foreign;
use super::fs::{FileSystem, StdFileSystem, read_file, write_atomically};
use super::{Env, StorageError};
use crate::runtime::Job;

pub(super) const INIT: &str = ".init";

/// The limit suffices for the longest addresses of the largest configuration.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The clusters that an empty node may found.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Consent {
    #[default]
    Missing,
    Any,
    /// The node has agreed to this first configuration.
    Only(Configuration),
}

/// Lets the nodes of a new cluster found it, like `raftctl init`. Call this once, for the empty data directory of
/// one node, before or after that node has [started](crate::ServeOptions::auto). The call blocks.
///
/// Make it a step of your installation, and not of each start. Then nodes that start without their volumes wait,
/// instead of serving an empty cluster.
///
/// # Errors
/// The directory is missing, has data or other files, or cannot be written.
#[doc(alias = "bootstrap")]
pub fn init(dir: impl AsRef<Path>) -> Result<(), StorageError> {
    refuse_foreign(&StdFileSystem, dir.as_ref())?;
    write_atomically(&StdFileSystem, dir.as_ref(), INIT, &[])
}

impl Consent {
    /// An unreadable file gives no consent.
    pub(crate) async fn read(env: &Env) -> Result<Consent, StorageError> {
        env.run(Job::OpenStorage, |env| Ok(read(&*env.fs, &env.options.dir).unwrap_or_default()))
            .await
    }

    /// Durably replaces the consent by the one for `first`.
    pub(crate) async fn agree(env: &Env, first: Configuration) -> Result<(), StorageError> {
        let write = move |Env { fs, options, .. }: &Env| {
            let bytes = postcard::to_allocvec(&first).map_err(std::io::Error::other);
            let bytes = bytes.map_err(StorageError::io("write", &options.dir))?;
            write_atomically(&**fs, &options.dir, INIT, &bytes)
        };
        env.run(Job::OpenStorage, write).await
    }

    pub(crate) fn first(&self) -> Option<&Configuration> {
        if let Consent::Only(first) = self { Some(first) } else { None }
    }
}

fn read(fs: &dyn FileSystem, dir: &Path) -> Option<Consent> {
    let path = dir.join(INIT);
    // The node need not open the empty file, so root may have created it.
    if fs.len_bytes(&path).ok()? == 0 {
        return Some(Consent::Any);
    }
    postcard::from_bytes(&read_file(fs, &path, FILE_BYTES_MAX).ok()?).ok().map(Consent::Only)
}
