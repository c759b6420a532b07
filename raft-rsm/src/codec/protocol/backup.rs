//! The requests that a client uses to copy a node's data directory, and their answers.

use serde::{Deserialize, Serialize};

/// The body of a [`super::Kind::Backup`] request.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub(crate) enum BackupRequest {
    /// The node verifies and opens its files. The answer is [`Begun`].
    Begin,
    /// The answer is the bytes of the chunk.
    Read { backup: u64, chunk: Chunk },
    /// The node closes the files. The answer is empty.
    End { backup: u64 },
    /// The answer is [`Manifest::service`].
    Service,
}

/// A part of a file.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The position of the file in [`Manifest::files`].
    pub(crate) file: usize,
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
}

impl Chunk {
    /// The position that stands for [`Manifest::shapes`], which are not in the list of files. A chunk is shorter than
    /// requested at their end.
    pub(crate) const SHAPES: usize = u32::MAX as usize;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Begun {
    /// Identifies the open files in later requests.
    pub(crate) backup: u64,
    /// The longest chunk that the node sends, in bytes.
    pub(crate) chunk_bytes_max: usize,
    pub(crate) manifest: Manifest,
}

/// The contents of a backup, apart from the bytes of its log and its snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The contents of the node's `identity` file.
    pub(crate) identity: String,
    /// The bytes of the sync marker, which names the last record of the log.
    pub(crate) marker: Option<Vec<u8>>,
    /// The log and snapshot files, each with its `/`-separated path and its length.
    pub(crate) files: Vec<(String, u64)>,
    /// The name of the service. It travels in the answer to [`BackupRequest::Service`].
    #[serde(skip)]
    pub(crate) service: Option<String>,
    /// The bytes of the file `shapes`. They travel in the chunks of [`Chunk::SHAPES`].
    #[serde(skip)]
    pub(crate) shapes: Option<Vec<u8>>,
}
