//! The *baseline*: a file in the data directory with the shapes of the stored commands. The next start compares its
//! program with the baseline (`replica/program_check.rs`).
//!
//! Invariant: a node can run without the file. Old data lacks it, and the records in the log catch a misreading too.
//!
//! The file holds [`MAGIC`], a [`Baseline`] in postcard, and a little-endian CRC32 of both. [`BaselineFile`] also
//! writes the file of `service_name.rs`, because a baseline shows when that is safe.
//!
//! A backup has the file [`SHAPES`] instead: a baseline with only the shapes. A recovery makes it the baseline.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use raft_core::{EntryId, Incarnation, LogIndex, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::data_dir::{IDENTITY, read_identity};
use super::fs::{FileSystem, create_anew, read_file};
use super::{StorageError, service_name};
use crate::user_types::shape::{CommandShapes, StateShapes};
use crate::with_causes;

/// The check of a data directory ignores hidden files.
pub(crate) const BASELINE: &str = ".baseline";
pub(super) const TEMPORARY: &str = ".baseline.new";

/// The file is not hidden, so that a backup can list it.
pub(crate) const SHAPES: &str = "shapes";

/// The last byte is the version of the format.
const MAGIC: &[u8] = b"RAFTBAS\x01";

/// A longer file counts as damaged.
pub(crate) const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    /// The data directory that the file describes. `rm *` leaves a hidden file behind for the next one.
    pub(crate) incarnation: Option<Incarnation>,
    /// The latest change that an operator has accepted.
    pub(crate) accepted: Option<Accepted>,
    /// The commands of the latest program that has applied the whole log.
    pub(crate) commands: CommandShapes,
    /// The last entry of a snapshot, and the state in it. Only releases 0.1.5 to 0.2.0 have added to this field and
    /// the following ones.
    pub(crate) state: Option<(EntryId, StateShapes)>,
    /// Checksums of the responses, in the order of the log.
    pub(crate) checksums: Vec<Recorded>,
    /// The voters whose responses have differed from this node's. While there is any, no checksum counts.
    pub(crate) differing: BTreeMap<NodeId, LogIndex>,
    /// Where a majority had another checksum: the index, both checksums, the end of the log, and an unused flag.
    pub(crate) outvoted: Option<(LogIndex, Option<u32>, u32, EntryId, bool)>,
}

/// See [`crate::Options::accept_change`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Accepted {
    pub(crate) value: u64,
    /// This field is no longer read.
    agreed_at: Option<LogIndex>,
}

impl Accepted {
    pub(crate) fn new(value: u64) -> Accepted {
        Accepted { value, agreed_at: None }
    }
}

/// The running checksum after the entry `id`.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recorded {
    pub(crate) id: EntryId,
    pub(crate) checksum: u32,
    /// Whether all voters had the same checksum. In a file that release 0.1.5 has stored, a majority was enough.
    pub(crate) is_confirmed: bool,
}

impl Baseline {
    /// Returns `None` if the file in `dir` is missing or damaged. The call blocks.
    pub(crate) fn read(fs: &dyn FileSystem, dir: &Path) -> Option<Baseline> {
        let path = dir.join(BASELINE);
        let read = read_file(fs, &path, FILE_BYTES_MAX)
            .and_then(|bytes| Baseline::decode(&bytes).ok_or(io::ErrorKind::InvalidData.into()));
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), error = %with_causes(&error), "cannot read the baseline, so the types of the commands are not compared with those of the previous program");
        }
        read.ok()
    }

    /// Returns `None` if the backup `dir` has no intact file [`SHAPES`]. The call blocks.
    pub(crate) fn of_backup(fs: &dyn FileSystem, dir: &Path) -> Option<Baseline> {
        Baseline::decode(&read_file(fs, &dir.join(SHAPES), FILE_BYTES_MAX).ok()?)
    }

    /// Returns the file [`SHAPES`] for a backup of the directory `of`, unless no shape is known.
    pub(super) fn into_shapes(self, of: Incarnation) -> Option<Vec<u8>> {
        let shapes = Baseline { commands: self.commands, state: self.state, ..Baseline::default() };
        if shapes == Baseline::default() {
            return None;
        }
        Baseline { incarnation: Some(of), ..shapes }.encode().ok()
    }

    fn decode(bytes: &[u8]) -> Option<Baseline> {
        decode_file(MAGIC, bytes)
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        encode_file(MAGIC, self)
    }
}

/// Returns `magic`, `content` in postcard, and the CRC32 of both.
pub(crate) fn encode_file(magic: &[u8], content: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = postcard::to_extend(content, magic.to_vec()).map_err(io::Error::other)?;
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    Ok(bytes)
}

pub(crate) fn decode_file<T: DeserializeOwned>(magic: &[u8], bytes: &[u8]) -> Option<T> {
    let (content, checksum) = bytes.split_last_chunk()?;
    if crc32fast::hash(content) != u32::from_le_bytes(*checksum) {
        return None;
    }
    postcard::from_bytes(content.strip_prefix(magic)?).ok()
}

/// Makes the shapes of a backup the baseline of the directory that is recovered from it. The caller syncs `dir`.
pub(super) fn adopt_shapes(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    // An old data directory can have a user's file with this name.
    if Baseline::of_backup(fs, dir).is_none() {
        return Ok(());
    }
    let path = dir.join(SHAPES);
    fs.rename(&path, &dir.join(BASELINE)).map_err(StorageError::io("rename", &path))
}

/// The baseline of a running node.
pub(crate) struct BaselineFile {
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) dir: PathBuf,
    /// The name of this program, if the directory lacks a name.
    unstored_name: OnceLock<&'static str>,
}

impl BaselineFile {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: PathBuf) -> BaselineFile {
        BaselineFile { fs, dir, unstored_name: OnceLock::new() }
    }

    /// Reads the baseline, if it describes the directory `own`, or the directory from which `own` was recovered.
    /// The call blocks.
    pub(crate) fn read(&self, own: Incarnation) -> Option<Baseline> {
        let baseline = Baseline::read(&*self.fs, &self.dir)?;
        let described = baseline.incarnation?;
        let is_former = || {
            read_identity(&*self.fs, &self.dir.join(IDENTITY))
                .is_ok_and(|owner| owner.former.iter().any(|it| it.incarnation == described))
        };
        (described == own || is_former()).then_some(baseline)
    }

    /// Fails if the directory belongs to another service than `own`. Otherwise returns the name of its service.
    /// The call blocks.
    ///
    /// A directory without a name gets `own`: at once if it `is_new`, and otherwise with the baseline,
    /// because the program has then applied the log.
    pub(crate) fn claim(
        &self,
        own: Option<&'static str>,
        is_new: bool,
    ) -> Result<Option<String>, StorageError> {
        let stored = match service_name::check(&*self.fs, &self.dir, own) {
            Err(_) if is_new => service_name::release(&*self.fs, &self.dir).map(|()| None)?,
            checked => checked?,
        };
        let Some(own) = own.filter(|_| stored.is_none()) else { return Ok(stored) };
        if is_new {
            self.store_name(own);
        } else {
            self.unstored_name.get_or_init(|| own);
        }
        Ok(Some(own.to_owned()))
    }

    fn store_name(&self, name: &str) {
        if let Err(error) = service_name::write(&*self.fs, &self.dir, name) {
            tracing::warn!(dir = %self.dir.display(), error = %with_causes(&error), "cannot store the name of the service, so another service could start on this data");
        }
    }

    /// The call blocks. A failure is only logged, because the node can run without the file.
    pub(crate) fn store(&self, baseline: &Baseline) {
        if let Some(name) = self.unstored_name.get() {
            self.store_name(name);
        }
        let write =
            |bytes: Vec<u8>| replace_file(&*self.fs, &self.dir, [TEMPORARY, BASELINE], &bytes);
        if let Err(error) = baseline.encode().and_then(write) {
            tracing::warn!(dir = %self.dir.display(), error = %with_causes(&error), "cannot write the baseline, so the next start may miss a changed program");
        }
    }
}

/// Gives the file `name` this content durably, unless it has that content already.
pub(crate) fn replace_file(
    fs: &dyn FileSystem,
    dir: &Path,
    [temporary, name]: [&str; 2],
    content: &[u8],
) -> io::Result<()> {
    if read_file(fs, &dir.join(name), FILE_BYTES_MAX).is_ok_and(|stored| stored == content) {
        return Ok(());
    }
    let temporary = dir.join(temporary);
    let file = create_anew(fs, &temporary)?;
    file.write_at(content, 0)?;
    file.sync()?;
    drop(file);
    fs.rename(&temporary, &dir.join(name))?;
    fs.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::released::assert_same_bytes;
    use crate::storage::fs::StdFileSystem;

    fn of(incarnation: u64) -> Baseline {
        Baseline { incarnation: Some(Incarnation(incarnation)), ..Baseline::default() }
    }

    #[test]
    fn baseline_keeps_its_bytes() {
        let id = EntryId::new(raft_core::Term(2), LogIndex(9));
        let baseline = Baseline {
            accepted: Some(Accepted { value: 300, agreed_at: Some(LogIndex(4)) }),
            state: Some((id, StateShapes::default())),
            checksums: vec![Recorded { id, checksum: 5, is_confirmed: true }],
            differing: [(NodeId(3), LogIndex(6))].into(),
            outvoted: Some((LogIndex(8), Some(10), 11, id, true)),
            ..of(7)
        };
        let parts: [&[u8]; 9] = [
            b"RAFTBAS\x01",
            &[1, 7],                     // incarnation
            &[1, 0xac, 2, 1, 4],         // accepted
            &[0, 0],                     // commands
            &[1, 2, 9, 0, 0],            // state
            &[1, 2, 9, 5, 1],            // checksums
            &[1, 3, 6],                  // differing
            &[1, 8, 1, 10, 11, 2, 9, 1], // outvoted
            &[25, 193, 191, 172],        // CRC32
        ];
        assert_eq!(baseline.encode().unwrap(), parts.concat());
        assert_eq!(Baseline::decode(&parts.concat()), Some(baseline));
    }

    /// A node of `raft-sqlite`'s example has written these bytes.
    #[test]
    fn baseline_has_the_same_bytes_as_in_release_0_1_5() {
        #[derive(Serialize, Deserialize)]
        enum Command {
            Receive { item: String, pieces: u32 },
            Ship { order: String, lines: Vec<(String, u32)> },
        }

        let id = |index| EntryId::new(raft_core::Term(2), LogIndex(index));
        let recorded = |(index, checksum)| Recorded { id: id(index), checksum, is_confirmed: true };
        let checksums = [(58, 3_942_760_481), (69, 1_708_332_110), (76, 3_513_089_112)];
        let baseline = Baseline {
            commands: CommandShapes::of::<Command>(2),
            state: Some((id(57), StateShapes::default())),
            checksums: checksums.map(recorded).into(),
            ..of(3_228_341_363_592_398_653)
        };
        let sections = [("a baseline", vec![baseline.encode().unwrap().into()])];
        assert_same_bytes(include_str!("released/0.1.5.txt"), &sections);
    }

    #[test]
    fn cut_or_changed_baseline_is_not_decoded() {
        let bytes = of(7).encode().unwrap();
        assert_eq!(Baseline::decode(&bytes), Some(of(7)));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(Baseline::decode(&changed), None);
            assert_eq!(Baseline::decode(&bytes[..at]), None);
        }
    }

    fn file_with(dir: &Path, baseline: Baseline) -> BaselineFile {
        let file = BaselineFile::new(Arc::new(StdFileSystem), dir.to_owned());
        file.store(&baseline);
        file
    }

    #[test]
    fn baseline_without_write_access_is_read_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), of(6));
        let path = dir.path().join(BASELINE);
        let mut permissions = path.metadata().unwrap().permissions();
        permissions.set_readonly(true);
        std::fs::set_permissions(&path, permissions).unwrap();
        assert_eq!(file.read(Incarnation(6)), Some(of(6)));
        // Root may open any file for writing, so the test also looks at the access that the reader gets.
        assert!(StdFileSystem.open_to_read(&path).unwrap().write_at(b"x", 0).is_err());
        if cfg!(unix) {
            assert_eq!(file_with(dir.path(), of(7)).read(Incarnation(7)), Some(of(7)));
        }
    }

    #[test]
    fn unwritable_temporary_file_does_not_block_a_write() {
        let dir = tempfile::tempdir().unwrap();
        // Even root cannot open a folder for writing.
        std::fs::create_dir(dir.path().join(TEMPORARY)).unwrap();
        assert_eq!(file_with(dir.path(), of(7)).read(Incarnation(7)), Some(of(7)));
    }

    #[test]
    fn baseline_is_read_only_by_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), of(7));
        assert_eq!(file.read(Incarnation(7)), Some(of(7)));
        assert_eq!(file.read(Incarnation(6)), None);
    }
}
