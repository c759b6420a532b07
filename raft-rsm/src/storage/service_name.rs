//! The file that names the service whose data a directory or a backup holds.
//!
//! Invariant: one mistaken start never locks the right program out. So a program stores its name only in a new
//! directory, or after it has applied the whole log. And while a directory has no entries, it passes to any
//! service that starts there ([`release`]).
//!
//! A node can run without the file, because old data lacks it. A damaged file counts as missing.
//!
//! ```text
//! inventory
//! checksum fddcbe40
//! ```

use std::io;
use std::path::Path;

use super::StorageError;
use super::baseline::BASELINE;
use super::data_dir::STATE;
use super::fs::{FileSystem, create_anew, read_file};
use super::state_folder::{USED, remove_from};
use crate::Quoted;

/// The file is not hidden, so that `rm -r DIR/*` removes it, and a backup can list it.
pub(crate) const SERVICE: &str = "service";
pub(super) const TEMPORARY: &str = ".service.new";

/// A longer file counts as damaged.
const FILE_BYTES_MAX: u64 = 64 * 1024;

pub(super) fn render(name: &str) -> String {
    format!("{name}\nchecksum {:08x}\n", crc32fast::hash(format!("{name}\n").as_bytes()))
}

pub(super) fn parse(bytes: &[u8]) -> Option<String> {
    let text = str::from_utf8(bytes).ok()?;
    let (name, _) = text.rsplit_once("\nchecksum ")?;
    (render(name) == text).then(|| name.to_owned())
}

/// Returns `None` if the file in `dir` is missing, unreadable or damaged. The call blocks.
pub(crate) fn read(fs: &dyn FileSystem, dir: &Path) -> Option<String> {
    parse(&read_file(fs, &dir.join(SERVICE), FILE_BYTES_MAX).ok()?)
}

/// Stores `name` durably. The call blocks. It replaces no file, because an old data directory can have a
/// user's file or folder with this name.
pub(super) fn write(fs: &dyn FileSystem, dir: &Path, name: &str) -> io::Result<()> {
    if fs.list(dir)?.iter().any(|it| it == SERVICE) {
        let problem = "the file 'service' is damaged or not the node's own; move it away";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
    }
    let temporary = dir.join(TEMPORARY);
    let file = create_anew(fs, &temporary)?;
    file.write_at(render(name).as_bytes(), 0)?;
    file.sync()?;
    drop(file);
    fs.rename(&temporary, &dir.join(SERVICE))?;
    fs.sync_dir(dir)
}

/// Removes all that a program has left in the locked directory `dir`, which must never have had an entry. The
/// call blocks.
pub(crate) fn release(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let names = fs.list(dir).map_err(StorageError::io("list", dir))?;
    // The name goes last, so that the next start completes an interrupted call.
    for name in [STATE, USED, BASELINE, SERVICE] {
        if names.iter().any(|it| it == name) {
            remove_from(fs, dir, &[dir.join(name)])?;
        }
    }
    Ok(())
}

/// Fails if the data directory `dir` belongs to another service than `own`. Otherwise returns the stored name. The
/// call blocks.
pub(crate) fn check(
    fs: &dyn FileSystem,
    dir: &Path,
    own: Option<&str>,
) -> Result<Option<String>, StorageError> {
    let stored = read(fs, dir);
    compare(dir, stored.as_deref(), own, false).map(|()| stored)
}

/// Fails if both the data in `dir` and the program have a name, and the names differ.
pub(super) fn compare(
    dir: &Path,
    stored: Option<&str>,
    own: Option<&str>,
    is_backup: bool,
) -> Result<(), StorageError> {
    let Some((stored, own)) = stored.zip(own).filter(|(stored, own)| stored != own) else {
        return Ok(());
    };
    let remedy = if is_backup {
        "use a backup of this program's service; if you have renamed the service, see docs/storage.md"
    } else {
        "give this program a data directory of its own; delete the file 'service' in this directory only \
         if the data really belongs to this program, for example after you have renamed the service"
    };
    let problem = format!(
        "it belongs to the service {}, but this program is the service {}; {remedy}",
        Quoted(stored),
        Quoted(own)
    );
    Err(StorageError::refused(dir, problem))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::StdFileSystem;

    #[test]
    fn file_keeps_its_bytes_and_any_name() {
        assert_eq!(render("inventory"), "inventory\nchecksum fddcbe40\n");
        for name in ["", "shard controller", "a\nchecksum 00000000\n"] {
            assert_eq!(parse(render(name).as_bytes()).as_deref(), Some(name));
        }
    }

    #[test]
    fn users_file_of_the_same_name_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SERVICE);
        std::fs::write(&path, "notes").unwrap();
        assert!(write(&StdFileSystem, dir.path(), "inventory").is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"notes");
        std::fs::remove_file(path).unwrap();
        write(&StdFileSystem, dir.path(), "inventory").unwrap();
        assert_eq!(read(&StdFileSystem, dir.path()).as_deref(), Some("inventory"));
    }

    #[test]
    fn cut_or_changed_file_names_no_service() {
        let bytes = render("inventory").into_bytes();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(parse(&changed), None);
            assert_eq!(parse(&bytes[..at]), None);
        }
    }
}
