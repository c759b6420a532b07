//! A backup's file list, which gives the length and checksum of each file.
//!
//! A truncated copy of a log looks like a log with a torn last record. Without the list, a restore would
//! accept such a copy, and silently lose the entries at its end. The backup's `identity` file records that
//! there is a list, so a missing list is detected too.
//!
//! ```text
//! log/00000000000000000001.log 201844 5f0c11aa
//! synced 36 0b7e9d20
//! checksum 8359696f
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_core::SnapshotMeta;

use super::super::background::LogTraffic;
use super::super::data_dir::{FILE_LIST, LOG, Owner, SNAPSHOTS, STATE, SYNC_MARKER};
use super::super::fs::{File, FileSystem, empty_if_missing, read_up_to};
use super::super::{StateFolder, StorageError, snapshots, zeroes};
use crate::codec::image::STUB;

const PIECE_BYTES: u64 = 1024 * 1024;

/// The maximum size of a file list, in bytes. This is enough for a million files.
const LIST_BYTES_MAX: u64 = 64 * 1024 * 1024;

const ADVICE: &str = "the backup is not whole; copy it again from its origin, or use another one";

/// A line of the list.
pub(super) struct Listed {
    /// The path within the backup, with `/` as the separator.
    name: String,
    bytes: u64,
    checksum: u32,
}

impl Listed {
    /// Computes the line for the file `name` in the backup `dir`, by reading the whole file.
    fn of(fs: &dyn FileSystem, dir: &Path, name: &str) -> Result<Listed, StorageError> {
        let path = dir.join(name);
        let (file, bytes) = open(fs, &path)?;
        Listed::of_pieces(name, bytes, |piece, offset| read_exact(&*file, &path, piece, offset))
    }

    /// Computes the line for a file of length `bytes`. `fill` supplies the contents: it is called repeatedly
    /// with a buffer and a file offset, and must fill the whole buffer.
    pub(super) fn of_pieces(
        name: &str,
        bytes: u64,
        mut fill: impl FnMut(&mut [u8], u64) -> Result<(), StorageError>,
    ) -> Result<Listed, StorageError> {
        let mut hasher = crc32fast::Hasher::new();
        let mut piece = Vec::new();
        let mut offset = 0;
        while offset < bytes {
            let len = usize::try_from(PIECE_BYTES.min(bytes - offset)).unwrap_or(1);
            zeroes::resize(&mut piece, len);
            fill(&mut piece, offset)?;
            hasher.update(&piece);
            offset += piece.len() as u64;
        }
        Ok(Listed { name: name.to_owned(), bytes, checksum: hasher.finalize() })
    }

    fn parse(line: &str) -> Option<Listed> {
        let [name, bytes, checksum] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let is_inside = name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'));
        let bytes = bytes.parse().ok()?;
        let checksum = u32::from_str_radix(checksum, 16).ok()?;
        is_inside.then(|| Listed { name: name.to_owned(), bytes, checksum })
    }

    fn verify(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
        let found = Listed::of(fs, dir, &self.name)?;
        let path = dir.join(&self.name);
        if found.bytes != self.bytes {
            let problem = format!("it has {} bytes instead of {}", found.bytes, self.bytes);
            return Err(StorageError::damaged(&path, found.bytes.min(self.bytes), &problem));
        }
        if found.checksum != self.checksum {
            let problem = format!("its checksum differs from that in the file '{FILE_LIST}'");
            return Err(StorageError::damaged(&path, 0, &problem));
        }
        Ok(())
    }
}

/// Syncs the backup's database files, which are in `folder`, and recomputes their lines in `list`. This is
/// needed because verifying a database may change its files.
pub(super) fn renew_database(
    fs: &dyn FileSystem,
    dir: &Path,
    folder: &StateFolder,
    list: &mut Vec<Listed>,
) -> Result<(), StorageError> {
    list.retain(|listed| !listed.name.starts_with(STATE));
    for path in folder.files().map_err(StorageError::io("list", &folder.path))? {
        fs.open(&path).and_then(|file| file.sync()).map_err(StorageError::io("sync", &path))?;
        for subfolder in path.ancestors().skip(1).take_while(|above| *above != folder.path) {
            fs.sync_dir(subfolder).map_err(StorageError::io("sync", subfolder))?;
        }
        list.push(Listed::of(fs, dir, &super::name_within(dir, &path))?);
    }
    fs.sync_dir(&folder.path).map_err(StorageError::io("sync", &folder.path))
}

/// Replaces the stub of the backup `dir` with one for `meta`, both on the disk and in `list`.
pub(super) fn replace_stub(
    fs: &dyn FileSystem,
    dir: &Path,
    meta: &SnapshotMeta,
    list: &mut Vec<Listed>,
) -> Result<(), StorageError> {
    for old in list.extract_if(.., |listed| listed.name.starts_with(SNAPSHOTS)) {
        let path = dir.join(old.name);
        fs.remove(&path).map_err(StorageError::io("remove", &path))?;
    }
    let path = snapshots::write_to_backup(fs, dir, meta, &STUB[..], &LogTraffic::default())?;
    list.push(Listed::of(fs, dir, &super::name_within(dir, &path))?);
    let folder = dir.join(SNAPSHOTS);
    fs.sync_dir(&folder).map_err(StorageError::io("sync", &folder))
}

/// Fills `piece` from the file at `path`.
pub(super) fn read_exact(
    file: &dyn File,
    path: &Path,
    piece: &mut [u8],
    offset: u64,
) -> Result<(), StorageError> {
    let read = read_up_to(file, piece, offset).map_err(StorageError::io("read", path))?;
    match read < piece.len() {
        true => Err(StorageError::io("read", path)(io::ErrorKind::UnexpectedEof.into())),
        false => Ok(()),
    }
}

fn render(list: &[Listed]) -> String {
    let line =
        |Listed { name, bytes, checksum }: &Listed| format!("{name} {bytes} {checksum:08x}\n");
    let text: String = list.iter().map(line).collect();
    format!("{text}checksum {:08x}\n", crc32fast::hash(text.as_bytes()))
}

/// Writes the list into the backup `dir`, durably. It replaces a list that an unfinished copy has left.
pub(super) fn write(fs: &dyn FileSystem, dir: &Path, list: &[Listed]) -> Result<(), StorageError> {
    remove(fs, dir)?;
    let path = dir.join(FILE_LIST);
    let write = || {
        let file = fs.create(&path)?;
        file.write_at(render(list).as_bytes(), 0)?;
        file.sync()?;
        fs.sync_dir(dir)
    };
    write().map_err(StorageError::io("write", &path))
}

/// Removes the list from `dir`, if there is one.
pub(in super::super) fn remove(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(FILE_LIST);
    empty_if_missing(fs.remove(&path)).map_err(StorageError::io("remove", &path))
}

/// If `dir` is a backup, returns an error that describes the first missing, changed or unlisted file.
pub(in super::super) fn damage(
    fs: &dyn FileSystem,
    dir: &Path,
    owner: &Owner,
) -> Result<Option<StorageError>, StorageError> {
    let verified = match (owner.has_file_list, owner.is_unfinished) {
        (true, _) => verify(fs, dir),
        // A backup from an older release has no file list. Such a backup always has a sync marker, so a
        // missing or short marker shows that the backup is incomplete.
        (false, true) => verify_marker(fs, dir),
        (false, false) => Ok(()),
    };
    match verified {
        Err(damage @ StorageError::Damaged { .. }) => Ok(Some(damage.with_advice(ADVICE))),
        verified => verified.map(|()| None),
    }
}

fn verify(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let list = read(fs, &dir.join(FILE_LIST))?;
    let mut listed_names = BTreeSet::new();
    for listed in &list {
        if !listed_names.insert(&listed.name) {
            return Err(StorageError::damaged(&dir.join(FILE_LIST), 0, "it names a file twice"));
        }
        listed.verify(fs, dir)?;
    }
    // An unlisted file, such as a snapshot from another backup, counts as damage, because a restored node
    // would load it as its own data.
    for (folder, suffix) in [(LOG, ".log"), (SNAPSHOTS, ".snapshot")] {
        let names = fs.list(&dir.join(folder)).unwrap_or_default();
        let data = names.iter().filter(|name| name.ends_with(suffix) && !name.starts_with('.'));
        for name in data.map(|name| format!("{folder}/{name}")) {
            if !listed_names.contains(&name) {
                let problem = format!("the file '{FILE_LIST}' does not name it");
                return Err(StorageError::damaged(&dir.join(name), 0, &problem));
            }
        }
    }
    Ok(())
}

fn verify_marker(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    /// The size of the sync marker in bytes, as written by every release whose backups have no file list.
    const MARKER_BYTES: u64 = 36;
    let path = dir.join(SYNC_MARKER);
    match open(fs, &path)? {
        (_, MARKER_BYTES..) => Ok(()),
        (_, bytes) => Err(StorageError::damaged(&path, bytes, "its end is missing")),
    }
}

fn read(fs: &dyn FileSystem, path: &Path) -> Result<Vec<Listed>, StorageError> {
    let (file, bytes) = open(fs, path)?;
    let mut content = vec![0; usize::try_from(bytes.min(LIST_BYTES_MAX)).unwrap_or(0)];
    read_up_to(&*file, &mut content, 0).map_err(StorageError::io("read", path))?;
    let list: Vec<_> = String::from_utf8_lossy(&content).lines().map_while(Listed::parse).collect();
    match render(&list).as_bytes() == content {
        true => Ok(list),
        false => Err(StorageError::damaged(path, 0, "it does not hold a valid list of files")),
    }
}

/// Opens a file of the backup, and returns it with its length in bytes. A missing file counts as damage.
fn open(fs: &dyn FileSystem, path: &Path) -> Result<(Arc<dyn File>, u64), StorageError> {
    match fs.open(path).and_then(|file| file.len_bytes().map(|bytes| (file, bytes))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(StorageError::damaged(path, 0, "the file is missing"))
        }
        opened => opened.map_err(StorageError::io("open", path)),
    }
}
