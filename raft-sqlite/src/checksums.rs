//! The file `checksums`, which has a CRC-32 for each page of the database.
//!
//! This file must never make an intact database look damaged, because the node would delete that database.
//! But the file is written after a commit and never synced, so after a crash it can describe an older or a
//! newer commit than the database contains. Therefore each record holds the id of its database commit. The node
//! uses the record of the database's commit, or else brings the last record up to date from SQLite's
//! write-ahead log: see `pages.rs`. Numbers are little-endian.
//!
//! ```text
//! file    = record*
//! record  = crc:u32 length:u32 commit:u64 pages:u32 (whole | changes)     the CRC covers the rest of the record
//! whole   = page_bytes:u32 checksum:u32*                                  only the first record
//! changes = (page:u32 checksum:u32)*                                      pages count from 0
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::bookmark::CommitId;
use crate::damage::Damage;
use crate::private_file;

pub(crate) const CHECKSUMS: &str = "checksums";
const TEMPORARY: &str = "checksums.tmp";

/// A save rewrites the file once its `changes` records exceed the size of the first record by about this many
/// bytes.
const CHANGES_BYTES_MIN: usize = 64 * 1024;

/// The checksums of all pages at one commit.
#[derive(Clone)]
pub(crate) struct Checksums {
    pub(crate) page_bytes: usize,
    pub(crate) of_pages: Vec<u32>,
    /// The checksum of a page of zeroes, which is the content of a page that SQLite has never written.
    of_zeroes: u32,
}

impl Checksums {
    pub(crate) fn new(page_bytes: usize) -> Checksums {
        Checksums {
            page_bytes,
            of_pages: Vec::new(),
            of_zeroes: crc32fast::hash(&vec![0; page_bytes]),
        }
    }

    pub(crate) fn resize(&mut self, pages: usize) {
        self.of_pages.resize(pages, self.of_zeroes);
    }

    pub(crate) fn set(&mut self, page: usize, checksum: u32) {
        self.resize(self.of_pages.len().max(page + 1));
        self.of_pages[page] = checksum;
    }
}

/// The checksums after one record of the file.
pub(crate) struct Stored {
    pub(crate) commit: CommitId,
    pub(crate) checksums: Checksums,
    /// The offset at which the record ends.
    pub(crate) bytes: usize,
}

pub(crate) fn is_page_size(bytes: usize) -> bool {
    bytes.is_power_of_two() && (512..=65536).contains(&bytes)
}

/// Reads and writes the file `checksums`. A failed write is no error, because the node can compute the
/// checksums again.
pub(crate) struct ChecksumFile {
    path: PathBuf,
    /// The length of the file in bytes, or `None` if a write has failed. The file then lacks a commit, so no
    /// record may be appended until `replace` has written a new file.
    bytes: Option<usize>,
}

impl ChecksumFile {
    pub(crate) fn new(folder: &Path) -> ChecksumFile {
        ChecksumFile { path: folder.join(CHECKSUMS), bytes: None }
    }

    pub(crate) fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Returns the checksums at the commit `wanted`, or else those after the last intact record.
    pub(crate) fn read(&self, wanted: Option<CommitId>) -> io::Result<Option<Stored>> {
        let content = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if Damage::is_lost_data(&error) => return Ok(None),
            content => content?,
        };
        let mut rest = &content[..];
        let mut found: Option<Stored> = None;
        while let Some((commit, words)) = take_record(&mut rest) {
            let Some(checksums) = apply(found.map(|it| it.checksums), &words) else {
                return Ok(None);
            };
            found = Some(Stored { commit, checksums, bytes: content.len() - rest.len() });
            if wanted == Some(commit) {
                break;
            }
        }
        Ok(found)
    }

    /// Truncates the file to the length `bytes`, so that the next record is appended there. The records that
    /// are cut off belong to commits that a crash has undone.
    pub(crate) fn continue_at(&mut self, bytes: usize) {
        let cut = || match fs::metadata(&self.path)?.len() == bytes as u64 {
            true => Ok(()),
            false => File::options().write(true).open(&self.path)?.set_len(bytes as u64),
        };
        self.bytes = cut().ok().map(|()| bytes);
    }

    pub(crate) fn append(&mut self, commit: CommitId, pages: usize, changes: &[(usize, u32)]) {
        let Some(bytes) = self.bytes else { return };
        let changes = changes.iter().flat_map(|&(page, checksum)| [as_word(page), checksum]);
        let record = record(commit, [as_word(pages)].into_iter().chain(changes));
        let written =
            File::options().append(true).open(&self.path).and_then(|mut it| it.write_all(&record));
        self.bytes = written.ok().map(|()| bytes + record.len());
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.bytes.is_none()
    }

    pub(crate) fn is_long(&self, checksums: &Checksums) -> bool {
        self.bytes.is_none_or(|bytes| bytes > 8 * checksums.of_pages.len() + CHANGES_BYTES_MIN)
    }

    pub(crate) fn replace(&mut self, commit: CommitId, checksums: &Checksums) {
        let sizes = [checksums.of_pages.len(), checksums.page_bytes].map(as_word);
        let record = record(commit, sizes.into_iter().chain(checksums.of_pages.iter().copied()));
        let temporary = self.path.with_file_name(TEMPORARY);
        match private_file::write(&temporary, &record)
            .and_then(|()| fs::rename(&temporary, &self.path))
        {
            Ok(()) => self.bytes = Some(record.len()),
            Err(_) => drop(fs::remove_file(temporary)),
        }
    }
}

/// Converts a number to a field of the file. It always fits, because a database has fewer than 2^32 pages.
fn as_word(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn record(commit: CommitId, words: impl Iterator<Item = u32>) -> Vec<u8> {
    let mut record = vec![0; 8];
    record.extend(commit.0.to_le_bytes());
    record.extend(words.flat_map(u32::to_le_bytes));
    let length = as_word(record.len() - 8);
    record[4..8].copy_from_slice(&length.to_le_bytes());
    let crc = crc32fast::hash(&record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
    record
}

/// Returns the commit and the numbers of the next record, if it is intact.
fn take_record(bytes: &mut &[u8]) -> Option<(CommitId, Vec<u32>)> {
    let (crc, covered) = bytes.split_first_chunk()?;
    let (length, rest) = covered.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (commit, words) = body.split_first_chunk()?;
    if crc32fast::hash(&covered[..4 + body.len()]).to_le_bytes() != *crc {
        return None;
    }
    *bytes = rest;
    let words = words.as_chunks().0.iter().copied().map(u32::from_le_bytes);
    Some((CommitId(u64::from_le_bytes(*commit)), words.collect()))
}

/// Returns the checksums after the record with these `words`, or `None` if the record is invalid. `before` is
/// `None` for the first record of the file.
fn apply(before: Option<Checksums>, words: &[u32]) -> Option<Checksums> {
    let (&pages, words) = words.split_first()?;
    let Some(mut checksums) = before else {
        let (&page_bytes, of_pages) = words.split_first()?;
        let is_valid = is_page_size(page_bytes as usize) && of_pages.len() == pages as usize;
        return is_valid.then(|| Checksums {
            of_pages: of_pages.to_vec(),
            ..Checksums::new(page_bytes as usize)
        });
    };
    checksums.resize(pages as usize);
    for &[page, checksum] in words.as_chunks().0 {
        *checksums.of_pages.get_mut(page as usize)? = checksum;
    }
    Some(checksums)
}
