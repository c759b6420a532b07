//! Decides whether the database of a starting node is damaged.
//!
//! | finding | with a source for a rebuild | without one |
//! |---|---|---|
//! | `open` fails because of the files | damaged | damaged |
//! | a recorded proof | damaged | damaged, unless the whole database can be read |
//! | a recorded suspicion | damaged, unless the whole database can be read | damaged if that read proves it |
//!
//! The last column keeps a cluster able to start after one command or query has stopped all its nodes.

use std::io;
use std::path::Path;

use super::database::Unusable;
use crate::error::with_causes;
use crate::replica::bookmark::Bookmark;
use crate::replica::machine::{Machine, as_error};
use crate::storage::{Evidence, StateFolder, StorageError};
use crate::user_types::state::UnfitState;
use crate::versions;

/// Opens the database in `folder`, and returns the bytes of its bookmark. `may_rebuild` is false if the node is known
/// to have no source for a rebuild. This function blocks.
pub(super) fn open_checked(
    machine: &mut dyn Machine,
    folder: &StateFolder,
    may_rebuild: bool,
) -> Result<Vec<u8>, Unusable> {
    let open = |machine: &mut dyn Machine| folder.count_open(|| open_files(machine, folder));
    let Some((recorded, cause)) = folder.recorded() else { return open(machine) };
    // An engine can hang or abort on damaged files, so these are not opened without need.
    if may_rebuild && recorded == Evidence::Proof {
        return Err(Unusable::Damaged(cause));
    }
    let saved = open(machine)?;
    // The caller handles a bookmark that is empty or unreadable.
    let Ok(Some(bookmark)) = Bookmark::decode(&saved, machine.version()) else { return Ok(saved) };
    let path = folder.path.display();
    tracing::warn!(%path, bytes = folder.len_bytes(), %cause, "reading the whole database to check it");
    // No read meets the engine's list of free pages, but a save does. An error without a proof may only mean a full disk.
    let checked = read_whole(machine, bookmark.header.version).and_then(|()| {
        as_error("`Database::save`", || match machine.save_with_bookmark(&saved) {
            Err(error) if Evidence::of(&error) == Some(Evidence::Proof) => Err(error),
            save => Ok(save),
        })
    });
    let error = match checked {
        Ok(save) => {
            tracing::info!(%path, "the database has passed the check");
            folder.remove_records()?;
            return save.map(|()| saved).or_else(|_| open(machine));
        }
        Err(error) => error,
    };
    let problem = format!("it cannot be read: {}", with_causes(&error));
    let is_damaged = match Evidence::of(&error) {
        _ if UnfitState::cause_of(&error).is_some() => false,
        Some(Evidence::Proof) => true,
        Some(Evidence::Suspicion) => may_rebuild || recorded == Evidence::Proof,
        None if recorded == Evidence::Proof => {
            return Err(StorageError::io("check the database in", &folder.path)(error).into());
        }
        None => false,
    };
    if is_damaged {
        return Err(Unusable::Damaged(problem));
    }
    tracing::warn!(%path, %problem, "using the database as it is; the next start checks it again");
    open(machine)
}

/// Reads the whole open database, whose state has the machine version `version`.
pub(super) fn read_whole(machine: &mut dyn Machine, version: u32) -> io::Result<()> {
    let read = || machine.verify().and_then(|()| machine.snapshot().write_to(&mut io::sink()));
    versions::write_in(version, || as_error("reading the database", read)).0
}

/// Like [`open_checked`], but ignores the records.
pub(super) fn open_files(
    machine: &mut dyn Machine,
    folder: &StateFolder,
) -> Result<Vec<u8>, Unusable> {
    folder.create()?;
    if folder.is_partly_deleted()? {
        return Err(Unusable::Damaged("the node has begun to replace it".to_owned()));
    }
    machine.open(Some(&folder.path)).map_err(|error| {
        let is_damaged = match Evidence::of(&error) {
            Some(Evidence::Proof) => true,
            Some(Evidence::Suspicion) => are_files_to_blame(machine, folder),
            None => false,
        };
        match is_damaged {
            true => Unusable::Damaged(with_causes(&error)),
            false => StorageError::io("open the database in", &folder.path)(error).into(),
        }
    })
}

/// Rules out the other causes of a failed `open`. If it fails on an empty folder too, a rebuild could not succeed.
fn are_files_to_blame(machine: &mut dyn Machine, folder: &StateFolder) -> bool {
    close(machine);
    let opens = |empty: &Path| {
        let has_opened = machine.open(Some(empty)).is_ok();
        close(machine);
        has_opened
    };
    !folder.is_blocked() && folder.try_empty(opens)
}

/// A damaged engine may fail to close, which must not prevent its replacement.
pub(super) fn close(machine: &mut dyn Machine) {
    if let Err(error) = machine.open(None) {
        tracing::warn!(error = %with_causes(&error), "cannot close the database");
    }
}
