//! Imports a text into the store, with one key per line.

use std::collections::BTreeMap;
use std::fmt;
use std::io::BufRead;
use std::num::NonZeroUsize;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream;
use raft_rsm::ClientError;

use super::{Lines, LinesError, MANIFEST_KEY, Manifest, Statistics, line_key};
use crate::clerk::{Clerk, DeleteError, PutError};
use crate::store::{Version, Versioned};

/// The maximum number of attempts to write or delete one key. The first write tries to create the key, and
/// so fails if the key exists. The import then reads the key's version, so a later write fails only if the
/// key has changed since that read.
const TRIES_MAX: usize = 8;

/// The number of keys that one request reads in [`Import::inspect`].
const PAGE_KEYS: u32 = 256;

/// The settings of an import.
pub struct Import<'a> {
    /// The client that writes the lines.
    pub clerk: &'a Clerk,
    /// The result of a first pass over the text: its size, and whether it ends with a line feed.
    pub statistics: Statistics,
    /// The number of requests in flight.
    pub window: NonZeroUsize,
    /// Called after each line with the number of lines that are safely in the store.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

/// The result of an import.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The number of lines that were written.
    pub written: u64,
    /// The number of lines that the store already had, from an earlier import or attempt.
    pub present: u64,
    /// The number of lines of an earlier, longer text that were deleted.
    pub deleted: u64,
}

/// Why an import failed. The written lines stay in the store, and the same import can be run again
/// to continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The text could not be read.
    #[error(transparent)]
    Lines(#[from] LinesError),
    /// The text has changed since the first pass over it ([`Import::statistics`]).
    #[error("the text changed while it was read: it had {expected} lines, and now has {found}")]
    Changed {
        /// The number of lines that the first pass counted.
        expected: u64,
        /// The number of lines that the import has read. The import stops reading at the first line
        /// beyond `expected`.
        found: u64,
    },
    /// A key that the import needs holds a value that no import wrote.
    #[error("the key {key} holds something that no import wrote: delete it first")]
    Foreign {
        /// The key.
        key: String,
    },
    /// Another client writes the same keys at the same time.
    #[error("another client writes the key {key} at the same time: run only one import at a time")]
    Contended {
        /// The key.
        key: String,
    },
    /// The cluster refused a request or did not answer.
    #[error("{place}: {error}")]
    Client {
        /// The line or key that was written or read.
        place: Place,
        /// The error of the client.
        error: ClientError,
    },
}

/// The place at which an import failed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// The line with this number.
    Line(u64),
    /// The key of the manifest, which describes the stored text.
    Manifest,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Line(number) => write!(f, "line {number}"),
            Place::Manifest => write!(f, "the key {MANIFEST_KEY}"),
        }
    }
}

enum LineOutcome {
    Written,
    Present,
}

/// The result of comparing a text with the store. The default lets an import check and delete nothing in advance.
#[derive(Default)]
pub(crate) struct Inspection {
    /// The longest line of the text, with its number.
    longest: Option<(u64, Bytes)>,
    /// The number of lines of an incomplete earlier text before its first missing line. Later keys may be the
    /// user's own, because the manifest does not record where an import stopped.
    stored: u64,
    /// The number of these lines with which the new text begins too.
    common: u64,
}

/// Reads the stored lines in ascending order, a page at a time.
struct StoredLines<'a> {
    clerk: &'a Clerk,
    page: BTreeMap<String, Versioned>,
    /// The keys after this one are not read yet. `None` means that the store has no more.
    read_to: Option<String>,
}

impl StoredLines<'_> {
    async fn get(&mut self, number: u64) -> Result<Option<&Bytes>, ImportError> {
        let key = line_key(number);
        while let Some(after) = self.read_to.take_if(|read_to| *read_to < key) {
            let failed = |error| ImportError::Client { place: Place::Line(number), error };
            let page = self.clerk.scan("", Some(&after), PAGE_KEYS).await.map_err(failed)?;
            self.read_to = page.entries.last().filter(|_| page.more).map(|(key, _)| key.clone());
            self.page = BTreeMap::from_iter(page.entries);
        }
        Ok(self.page.get(&key).map(|current| &current.value))
    }
}

impl Import<'_> {
    /// Writes the lines of `text`. This must be the text that [`Import::statistics`] describes.
    ///
    /// The import tries to create a key for each line. If the key already holds this line, the import
    /// leaves it alone. If the key holds a different line from an earlier import, the import overwrites it.
    /// The import can therefore be run again after an error, or with another text.
    ///
    /// # Errors
    /// Returns an [`ImportError`]. If the import had begun to write, exports fail until an import succeeds.
    pub async fn run(&self, text: impl BufRead) -> Result<Imported, ImportError> {
        self.replace(text, Inspection::default()).await
    }

    /// Compares `text` with the store, and fails if a line would overwrite a key beyond the earlier text.
    /// Changes nothing.
    pub(crate) async fn inspect(&self, text: impl BufRead) -> Result<Inspection, ImportError> {
        let (before, _) = self.manifest().await?;
        let lines_max = before.map_or(0, |before| before.lines_max);
        let skipped = before.filter(|before| before.complete).map_or(0, |_| lines_max);
        let read_to = Some(line_key(skipped));
        let mut existing = StoredLines { clerk: self.clerk, page: BTreeMap::new(), read_to };
        let mut found = Inspection::default();
        for (_, line) in (0..self.statistics.lines).zip(Lines::new(text)) {
            let (number, line) = line?;
            if let Some(current) = existing.get(number).await? {
                let is_same = *current == line;
                if number <= lines_max {
                    found.stored += u64::from(found.stored + 1 == number);
                    found.common += u64::from(found.common + 1 == number && is_same);
                } else if !is_same {
                    return Err(ImportError::Foreign { key: line_key(number) });
                }
            }
            if found.longest.as_ref().is_none_or(|(_, longest)| line.len() > longest.len()) {
                found.longest = Some((number, line));
            }
        }
        while found.stored < lines_max && existing.get(found.stored + 1).await?.is_some() {
            found.stored += 1;
        }
        Ok(found)
    }

    /// Replaces the stored text, if the store admits the longest line.
    pub(crate) async fn replace(
        &self,
        text: impl BufRead,
        inspection: Inspection,
    ) -> Result<Imported, ImportError> {
        let Statistics { lines, final_line_feed, bytes: _ } = self.statistics;
        let Inspection { longest, stored, common } = inspection;
        let (before, version) = self.manifest().await?;
        let lines_max = before.map_or(0, |before| before.lines_max);
        let is_incomplete = before.is_some_and(|before| !before.complete);
        let left = if is_incomplete { self.make_room(common, stored).await? } else { stored };
        if let Some((number, line)) = longest {
            let failed = |error| ImportError::Client { place: Place::Line(number), error };
            self.probe(&line_key(number), line).await.map_err(failed)?;
        }
        let incomplete =
            Manifest { lines, final_line_feed, complete: false, lines_max: lines_max.max(lines) };
        let version = self.put_manifest(incomplete, version).await?;
        // The new lines may need the room of the incomplete text.
        let was_full = left < stored;
        self.delete_lines(if was_full { common } else { lines }, left).await?;
        let imported = self.write_lines(text, lines_max).await?;
        let deleted =
            stored.saturating_sub(lines) + self.delete_lines(lines.max(stored), lines_max).await?;
        let complete = Manifest { complete: true, lines_max: lines, ..incomplete };
        self.put_manifest(complete, version).await?;
        Ok(Imported { deleted, ..imported })
    }

    /// Shortens an incomplete text of `stored` lines while the store is full, but keeps its first `common`
    /// lines. Returns the number of lines that are left.
    ///
    /// A full store refuses to change the manifest, and does not show whether it would admit a long line. So
    /// this must come first, although the import may still be refused.
    async fn make_room(&self, common: u64, stored: u64) -> Result<u64, ImportError> {
        let mut left = stored;
        while left > common && self.is_full().await? {
            let step = (stored - left).clamp(1, left - common);
            self.delete_lines(left - step, left).await?;
            left -= step;
        }
        Ok(left)
    }

    /// Checks that the store admits a write. The write has no effect, because no key reaches its version.
    async fn probe(&self, key: &str, value: Bytes) -> Result<(), ClientError> {
        match self.clerk.put(key, value, Version(u64::MAX)).await {
            Err(PutError::Client(error)) => Err(error),
            Ok(_) | Err(PutError::VersionMismatch { .. } | PutError::NoKey | PutError::Maybe) => {
                Ok(())
            }
        }
    }

    /// Returns whether the store has reached its quota, the only limit that refuses a value of one byte.
    async fn is_full(&self) -> Result<bool, ImportError> {
        match self.probe(MANIFEST_KEY, Bytes::from_static(b"?")).await {
            Ok(()) => Ok(false),
            Err(ClientError::NotAdmitted { .. }) => Ok(true),
            Err(error) => Err(ImportError::Client { place: Place::Manifest, error }),
        }
    }

    async fn manifest(&self) -> Result<(Option<Manifest>, Version), ImportError> {
        let Some(current) = self.get(MANIFEST_KEY, Place::Manifest).await? else {
            return Ok((None, Version::ABSENT));
        };
        let manifest = Manifest::from_bytes(&current.value)
            .ok_or_else(|| ImportError::Foreign { key: MANIFEST_KEY.to_owned() })?;
        Ok((Some(manifest), current.version))
    }

    async fn put_manifest(
        &self,
        manifest: Manifest,
        version: Version,
    ) -> Result<Version, ImportError> {
        let contended = || ImportError::Contended { key: MANIFEST_KEY.to_owned() };
        match self.clerk.put(MANIFEST_KEY, manifest.to_bytes(), version).await {
            Ok(version) => Ok(version),
            Err(PutError::VersionMismatch { .. } | PutError::NoKey) => Err(contended()),
            Err(PutError::Maybe) => {
                // An earlier transmission of this put may have succeeded. The key then holds the
                // manifest of this import.
                let current = self.get(MANIFEST_KEY, Place::Manifest).await?;
                current
                    .filter(|current| {
                        current.version == version.next() && current.value == manifest.to_bytes()
                    })
                    .map(|current| current.version)
                    .ok_or_else(contended)
            }
            Err(PutError::Client(error)) => {
                Err(ImportError::Client { place: Place::Manifest, error })
            }
        }
    }

    async fn write_lines(
        &self,
        text: impl BufRead,
        replaceable_max: u64,
    ) -> Result<Imported, ImportError> {
        let expected = self.statistics.lines;
        let mut imported = Imported::default();
        let mut outcomes = stream::iter(Lines::new(text))
            .map(|line| async {
                let (number, line) = line?;
                if number > expected {
                    return Err(ImportError::Changed { expected, found: number });
                }
                self.write_line(number, line, number <= replaceable_max).await
            })
            .buffer_unordered(self.window.get());
        while let Some(outcome) = outcomes.next().await {
            match outcome? {
                LineOutcome::Written => imported.written += 1,
                LineOutcome::Present => imported.present += 1,
            }
            (self.progress)(imported.written + imported.present);
        }
        let found = imported.written + imported.present;
        if found != expected {
            return Err(ImportError::Changed { expected, found });
        }
        Ok(imported)
    }

    /// Writes `line` to its key. `replaceable` says whether an earlier import may have written the
    /// key. Only in that case does this function replace a different value.
    async fn write_line(
        &self,
        number: u64,
        line: Bytes,
        replaceable: bool,
    ) -> Result<LineOutcome, ImportError> {
        let key = line_key(number);
        let mut version = Version::ABSENT;
        for _ in 0..TRIES_MAX {
            match self.clerk.put(&key, line.clone(), version).await {
                Ok(_) => return Ok(LineOutcome::Written),
                Err(PutError::Client(error)) => {
                    return Err(ImportError::Client { place: Place::Line(number), error });
                }
                Err(PutError::VersionMismatch { .. } | PutError::NoKey | PutError::Maybe) => {}
            }
            version = match self.get(&key, Place::Line(number)).await? {
                Some(current) if current.value == line => return Ok(LineOutcome::Present),
                Some(_) if !replaceable => return Err(ImportError::Foreign { key }),
                Some(current) => current.version,
                None => Version::ABSENT,
            };
        }
        Err(ImportError::Contended { key })
    }

    /// Deletes the leftover lines of an earlier import: those with numbers above `lines`, up to
    /// `lines_max`. Returns how many of them existed.
    async fn delete_lines(&self, lines: u64, lines_max: u64) -> Result<u64, ImportError> {
        let mut outcomes = stream::iter(lines + 1..=lines_max)
            .map(|number| self.delete_line(number))
            .buffer_unordered(self.window.get());
        let mut deleted = 0;
        while let Some(outcome) = outcomes.next().await {
            deleted += outcome?;
        }
        Ok(deleted)
    }

    /// Deletes a line, and returns 1 if it existed. If the answer is lost, the deletion is
    /// repeated. This is safe, because only imports write the keys of lines.
    async fn delete_line(&self, number: u64) -> Result<u64, ImportError> {
        let key = line_key(number);
        let mut tries = 1;
        loop {
            match self.clerk.delete(&key, None).await {
                Ok(_) | Err(DeleteError::Maybe) => return Ok(1),
                Err(DeleteError::NoKey | DeleteError::VersionMismatch { .. }) => {
                    return Ok(u64::from(tries > 1));
                }
                Err(DeleteError::Client(error)) if error.may_take_effect() && tries < TRIES_MAX => {
                    tries += 1;
                }
                Err(DeleteError::Client(error)) => {
                    return Err(ImportError::Client { place: Place::Line(number), error });
                }
            }
        }
    }

    async fn get(&self, key: &str, place: Place) -> Result<Option<Versioned>, ImportError> {
        self.clerk.get(key).await.map_err(|error| ImportError::Client { place, error })
    }
}
