//! Copies the files of an open database, as a killed process would leave them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use crate::testing::rules::{PATIENCE, holds_within};

const BLOCK_BYTES: usize = 64 * 1024;

#[derive(PartialEq)]
enum Item {
    Folder,
    /// `blocks` has the data by its offset. It leaves out blocks of zeros, which fill a preallocated journal.
    File {
        len_bytes: u64,
        blocks: Vec<(u64, Vec<u8>)>,
    },
}

/// Replaces the folder `to` by a copy of `from`.
///
/// The threads of an engine may change its files meanwhile, and no crash leaves a mixture of earlier and later
/// files. So the folder is read until two readings in a row are equal.
pub(in crate::testing) fn copy(from: &Path, to: &Path) {
    let mut latest = read_folder(from);
    let is_steady = holds_within(PATIENCE, || {
        let earlier = std::mem::replace(&mut latest, read_folder(from));
        matches!((&earlier, &latest), (Ok(earlier), Ok(latest)) if earlier == latest)
    });
    let items = latest.expect("the folder of the database can be read");
    assert!(
        is_steady,
        "the files of an idle database keep changing, so the check cannot copy them"
    );
    remove(to);
    write_folder(to, items).expect("the copy can be written");
}

pub(super) fn remove(folder: &Path) {
    holds_within(PATIENCE, || fs::remove_dir_all(folder).is_ok() || !folder.exists());
}

/// The paths in the result are relative to `folder`.
fn read_folder(folder: &Path) -> io::Result<BTreeMap<PathBuf, Item>> {
    let mut items = BTreeMap::new();
    let mut unvisited = vec![PathBuf::new()];
    while let Some(name) = unvisited.pop() {
        let path = folder.join(&name);
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                unvisited.push(name.join(entry?.file_name()));
            }
            items.insert(name, Item::Folder);
        } else {
            items.insert(name, read_file(&path)?);
        }
    }
    Ok(items)
}

fn read_file(path: &Path) -> io::Result<Item> {
    let len_bytes = fs::metadata(path)?.len();
    let mut blocks = Vec::new();
    // An empty file is not opened, because some systems refuse that for a lock file.
    if len_bytes > 0 {
        let file = File::open(path)?;
        let zeros = vec![0; BLOCK_BYTES];
        for offset in (0..len_bytes).step_by(BLOCK_BYTES) {
            let mut block = Vec::with_capacity(BLOCK_BYTES);
            (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
            if block != zeros {
                blocks.push((offset, block));
            }
        }
    }
    Ok(Item::File { len_bytes, blocks })
}

fn write_folder(folder: &Path, items: BTreeMap<PathBuf, Item>) -> io::Result<()> {
    for (name, item) in items {
        let Item::File { len_bytes, blocks } = item else {
            fs::create_dir_all(folder.join(name))?;
            continue;
        };
        let mut file = File::create(folder.join(name))?;
        file.set_len(len_bytes)?;
        for (offset, block) in blocks {
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(&block)?;
        }
    }
    Ok(())
}
