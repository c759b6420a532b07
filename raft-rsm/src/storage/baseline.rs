//! The *baseline*: a file in the data directory that describes how the node has run so far. The next start
//! compares its program with the baseline (`replica/program_check.rs`).
//!
//! Invariant: a node can run without the file. It may be missing, damaged or outdated, because old data lacks
//! it, and because most writes of it are not synced. So each record names the entry that it describes.
//!
//! The file holds [`MAGIC`], a [`Baseline`] in postcard, and a little-endian CRC32 of both. [`BaselineFile`] also
//! writes the file of `service_name.rs`, because a baseline shows when that is safe.
//!
//! A backup has the file [`SHAPES`] instead: a baseline with only the shapes. A recovery makes it the baseline.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_core::{EntryId, Incarnation, LogIndex, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::data_dir::{IDENTITY, read_identity};
use super::fs::{FileSystem, create_anew, read_file};
use super::{StorageError, service_name};
use crate::sync::lock;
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
    /// The last entry of a snapshot, and the state in it.
    pub(crate) state: Option<(EntryId, StateShapes)>,
    /// Checksums of the responses, in the order of the log.
    pub(crate) checksums: Vec<Recorded>,
    /// The voters whose responses have differed from this node's, each with the latest index of a difference.
    /// While there is any, the responses may not be repeatable, so no checksum counts as confirmed. The node
    /// lists itself if a replay has differed from the first run.
    pub(crate) differing: BTreeMap<NodeId, LogIndex>,
    pub(crate) outvoted: Option<Outvoted>,
}

/// See [`crate::Options::accept_change`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Accepted {
    pub(crate) value: u64,
    /// The index at which all voters have agreed again. Up to it, the checksums may differ because of the change.
    pub(crate) agreed_at: Option<LogIndex>,
}

/// The running checksum after the entry `id`. It lacks the machine's digest, which a program may change without
/// changing any data.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recorded {
    pub(crate) id: EntryId,
    pub(crate) checksum: u32,
    /// Whether all voters had the same checksum. In a file that release 0.1.5 has stored, a majority was enough.
    pub(crate) is_confirmed: bool,
}

/// A majority had another checksum than this node.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outvoted {
    pub(crate) index: LogIndex,
    pub(crate) own: Option<u32>,
    pub(crate) majority: u32,
    /// The end of the log at that time. A later snapshot cannot have come from the wrong state.
    pub(crate) last: EntryId,
    /// Whether that log was known to be committed up to `index`.
    pub(crate) is_committed: bool,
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
            tracing::warn!(path = %path.display(), error = %with_causes(&error), "cannot read the baseline, so this program is not compared with the previous one");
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

/// The baseline of a running node. At most one write is in progress, and only the newest content waits for it.
pub(crate) struct BaselineFile {
    fs: Arc<dyn FileSystem>,
    pub(crate) dir: PathBuf,
    writes: Mutex<Writes>,
}

#[derive(Default)]
struct Writes {
    next: Option<Box<Baseline>>,
    is_running: bool,
    /// Whether the file says that the node was outvoted. Only a write that adds, keeps or removes this is synced.
    is_outvoted: bool,
    has_failed: bool,
    /// The name and the commands of this program, while the directory lacks a name.
    unstored_name: Option<(&'static str, CommandShapes)>,
}

impl BaselineFile {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: PathBuf) -> BaselineFile {
        BaselineFile { fs, dir, writes: Mutex::default() }
    }

    /// Reads the baseline, if it describes the directory `own`, or the directory from which `own` was recovered.
    /// The call blocks.
    pub(crate) fn read(&self, own: Incarnation) -> Option<Baseline> {
        let baseline = Baseline::read(&*self.fs, &self.dir)?;
        lock(&self.writes).is_outvoted = baseline.outvoted.is_some();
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
    /// A directory without a name gets `own`: at once if it `is_new`, and otherwise with the first baseline that
    /// has this program's `commands`, because the program has then applied the log.
    pub(crate) fn claim(
        &self,
        own: Option<&'static str>,
        commands: CommandShapes,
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
            lock(&self.writes).unstored_name = Some((own, commands));
        }
        Ok(Some(own.to_owned()))
    }

    fn store_name(&self, name: &str) {
        if let Err(error) = service_name::write(&*self.fs, &self.dir, name) {
            tracing::warn!(dir = %self.dir.display(), error = %with_causes(&error), "cannot store the name of the service, so another service could start on this data");
        }
    }

    /// Returns whether the caller must start a thread that calls [`BaselineFile::write_queued`].
    pub(crate) fn queue(&self, baseline: Box<Baseline>) -> bool {
        let mut writes = lock(&self.writes);
        writes.next = Some(baseline);
        !std::mem::replace(&mut writes.is_running, true)
    }

    /// Blocks until no content waits. A failure is only logged, because the node can run without the file.
    pub(crate) fn write_queued(&self) {
        let mut writes = lock(&self.writes);
        while let Some(baseline) = writes.next.take() {
            let syncs = writes.is_outvoted || baseline.outvoted.is_some();
            let name = writes.unstored_name.take_if(|(_, commands)| *commands == baseline.commands);
            drop(writes);
            if let Some((name, _)) = name {
                self.store_name(name);
            }
            let written = self.write(&baseline, syncs);
            writes = lock(&self.writes);
            match &written {
                Ok(()) => writes.is_outvoted = baseline.outvoted.is_some(),
                Err(_) if writes.has_failed => {}
                Err(error) => {
                    tracing::warn!(dir = %self.dir.display(), error = %with_causes(error), "cannot write the baseline, so the next start may miss a changed program");
                }
            }
            writes.has_failed = written.is_err();
        }
        writes.is_running = false;
    }

    fn write(&self, baseline: &Baseline, syncs: bool) -> io::Result<()> {
        let temporary = self.dir.join(TEMPORARY);
        let file = create_anew(&*self.fs, &temporary)?;
        file.write_at(&baseline.encode()?, 0)?;
        if syncs {
            file.sync()?;
        }
        drop(file);
        self.fs.rename(&temporary, &self.dir.join(BASELINE))?;
        if syncs { self.fs.sync_dir(&self.dir) } else { Ok(()) }
    }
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
            outvoted: Some(Outvoted {
                index: LogIndex(8),
                own: Some(10),
                majority: 11,
                last: id,
                is_committed: true,
            }),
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
        file.queue(Box::new(baseline));
        file.write_queued();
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
    fn newest_baseline_is_read_only_by_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = BaselineFile::new(Arc::new(StdFileSystem), dir.path().to_owned());
        assert!(file.queue(Box::new(of(6))));
        assert!(!file.queue(Box::new(of(7))));
        file.write_queued();
        assert_eq!(file.read(Incarnation(7)), Some(of(7)));
        assert_eq!(file.read(Incarnation(6)), None);
        assert!(file.queue(Box::new(of(7))));
    }
}
