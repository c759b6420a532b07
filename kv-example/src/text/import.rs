//! Imports a text into the store, with one key per line.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io::BufRead;
use std::num::NonZeroUsize;

use bytes::Bytes;
use futures::stream::FuturesOrdered;
use futures::{StreamExt, TryFutureExt};
use raft_rsm::ClientError;

use super::claim::{Claim, read_manifest};
use super::{Area, Lines, LinesError, MANIFEST_KEY, Manifest, Statistics};
use crate::clerk::Clerk;
use crate::store::{Version, Write};

/// The number of keys that one request reads.
const PAGE_KEYS: u32 = 256;

/// The number of keys that one transaction deletes.
const DELETED_KEYS_MAX: usize = 100;

/// An import reads no further line while the lines in flight have this size.
const WINDOW_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The settings of an import.
pub struct Import<'a> {
    /// The client that writes the lines.
    pub clerk: &'a Clerk,
    /// The result of a first pass over the text: its size, and whether it ends with a line feed.
    pub statistics: Statistics,
    /// The most lines in flight.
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

/// Why an import failed. The store holds either the earlier text or the new one, and the next import deletes
/// any leftover lines.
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
    /// The store has no room for two copies of the new text, so that text stays in the spare keys.
    #[error(
        "{0}; `export` prints the new text, but its keys begin with import~: make room, and import it again"
    )]
    OnlySpare(Box<ImportError>),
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

impl Place {
    pub(super) fn failed(self) -> impl FnOnce(ClientError) -> ImportError {
        move |error| ImportError::Client { place: self, error }
    }
}

impl ImportError {
    /// Returns whether the store has refused a write, which therefore has no effect.
    fn is_refusal(&self) -> bool {
        matches!(
            self,
            ImportError::Client {
                error: ClientError::NotAdmitted { .. } | ClientError::TooLarge { .. },
                ..
            }
        )
    }
}

/// A line with its number.
type Line = (u64, Bytes);

/// The result of comparing a text with the store.
#[derive(Default)]
pub(crate) struct Inspection {
    /// The version of the manifest, if the stored text equals the new one.
    same: Option<Version>,
    /// The numbers of the lines that are stored already, although no import has written them.
    adopted: BTreeSet<u64>,
}

/// Reads the stored lines in ascending order, a page at a time.
struct StoredLines<'a> {
    clerk: &'a Clerk,
    area: Area,
    page: VecDeque<Line>,
    /// The keys after this one are not read yet. `None` means that the store has no more.
    read_to: Option<String>,
}

impl<'a> StoredLines<'a> {
    fn after(clerk: &'a Clerk, area: Area, number: u64) -> StoredLines<'a> {
        StoredLines { clerk, area, page: VecDeque::new(), read_to: Some(area.key(number)) }
    }

    /// Returns the next line, unless its number is above `last`.
    async fn next_up_to(&mut self, last: u64) -> Result<Option<Line>, ImportError> {
        while self.page.is_empty()
            && let Some(after) = self.read_to.take_if(|read_to| *read_to < self.area.key(last))
        {
            let page = self.clerk.scan(self.area.prefix(), Some(&after), PAGE_KEYS).await;
            let page = page.map_err(Place::Manifest.failed())?;
            self.read_to = page.entries.last().filter(|_| page.more).map(|(key, _)| key.clone());
            let lines = page.entries.into_iter();
            self.page = lines
                .filter_map(|(key, line)| Some((self.area.number(&key)?, line.value)))
                .collect();
        }
        Ok(self.page.pop_front_if(|(number, _)| *number <= last))
    }
}

/// The lines that an import writes.
enum Source<'a, R> {
    Text(Lines<R>),
    Spare(StoredLines<'a>),
}

impl<R: BufRead> Source<'_, R> {
    /// Returns the next line of a text that must not have more than `expected`.
    async fn next(&mut self, expected: u64) -> Result<Option<Line>, ImportError> {
        match self {
            Source::Spare(stored) => stored.next_up_to(expected).await,
            Source::Text(lines) => match lines.next().transpose()? {
                Some((found, _)) if found > expected => {
                    Err(ImportError::Changed { expected, found })
                }
                line => Ok(line),
            },
        }
    }
}

impl Import<'_> {
    /// Replaces the stored text with `text`. This must be the text that [`Import::statistics`] describes.
    ///
    /// # Errors
    /// Returns an [`ImportError`].
    pub async fn run(&self, text: impl BufRead) -> Result<Imported, ImportError> {
        self.replace(text, Inspection::default()).await
    }

    /// Compares `text` with the store. Changes nothing.
    pub(crate) async fn inspect(&self, text: impl BufRead) -> Result<Inspection, ImportError> {
        let (before, version) = read_manifest(self.clerk).await?;
        let mut stored = StoredLines::after(self.clerk, Area::Plain, 0);
        let may_be_same = before == self.manifest_in(Area::Plain, self.statistics.lines);
        let mut found =
            Inspection { same: may_be_same.then_some(version), adopted: BTreeSet::new() };
        for (_, line) in (0..self.statistics.lines).zip(Lines::new(text)) {
            let line = line?;
            if stored.next_up_to(line.0).await?.as_ref() != Some(&line) {
                found.same = None;
            } else if line.0 > before.lines_max {
                found.adopted.insert(line.0);
            }
        }
        Ok(found)
    }

    /// Like [`Import::run`], but writes nothing that `inspection` has found in the store.
    pub(crate) async fn replace(
        &self,
        text: impl BufRead,
        inspection: Inspection,
    ) -> Result<Imported, ImportError> {
        let mut claim = Claim::take(self.clerk, self.statistics).await?;
        let outcome = self.replace_under(&mut claim, text, &inspection).await;
        // After any other error, the cluster does not answer, or the leftovers belong to the next import.
        let is_decided = |error: &ImportError| {
            error.is_refusal()
                || !matches!(error, ImportError::Client { .. } | ImportError::Contended { .. })
        };
        if outcome.as_ref().err().is_none_or(is_decided) {
            let cleaned = self.clean_up(&mut claim, &inspection).await;
            claim.release().await;
            return outcome.and_then(|imported| cleaned.map(|()| imported));
        }
        if matches!(outcome, Err(ImportError::Contended { .. })) {
            claim.close().await;
        }
        outcome
    }

    async fn replace_under(
        &self,
        claim: &mut Claim<'_>,
        text: impl BufRead,
        inspection: &Inspection,
    ) -> Result<Imported, ImportError> {
        let lines = self.statistics.lines;
        let before = claim.manifest;
        if inspection.same == Some(claim.manifest_version) {
            return Ok(Imported { present: lines, ..Imported::default() });
        }
        let spare_lines = if before.area() == Some(Area::Plain) { lines } else { 0 };
        for (area, last) in [(Area::Plain, lines), (Area::Spare, spare_lines)] {
            let mut beyond = StoredLines::after(self.clerk, area, before.last_in(area));
            while let Some((number, _)) = beyond.next_up_to(last).await? {
                if area == Area::Spare || !inspection.adopted.contains(&number) {
                    return Err(ImportError::Foreign { key: area.key(number) });
                }
            }
        }
        let lines_max = before.lines_max.max(lines);
        let begun = match before.area() {
            Some(Area::Plain) => Manifest { spare_max: before.spare_max.max(lines), ..before },
            Some(Area::Spare) => Manifest { lines_max, ..before },
            None => Manifest { lines, lines_max, ..before },
        };
        match claim.set(begun).await {
            // The leftovers of an interrupted import may have filled the store.
            Err(error) if error.is_refusal() => {
                self.delete_leftovers(claim, inspection).await?;
                claim.set(begun).await?;
            }
            set => set?,
        }
        let mut source = Source::Text(Lines::new(text));
        if before.area() != Some(Area::Plain) {
            return self.switch_to(Area::Plain, claim, &mut source).await;
        }
        self.switch_to(Area::Spare, claim, &mut source).await?;
        source = Source::Spare(StoredLines::after(self.clerk, Area::Spare, 0));
        match self.switch_to(Area::Plain, claim, &mut source).await {
            Err(error) if error.is_refusal() => Err(ImportError::OnlySpare(Box::new(error))),
            copied => copied,
        }
    }

    /// Writes all lines to `area`, which must not hold the current text, and then lets the manifest point to them.
    async fn switch_to(
        &self,
        area: Area,
        claim: &mut Claim<'_>,
        source: &mut Source<'_, impl BufRead>,
    ) -> Result<Imported, ImportError> {
        let expected = self.statistics.lines;
        let deleted = self.delete_after(area, expected, claim, &BTreeSet::new()).await?;
        let imported = self.write_lines(area, claim, source).await?;
        let found = imported.written + imported.present;
        if found != expected {
            return Err(ImportError::Changed { expected, found });
        }
        let lines_max = match area {
            Area::Plain => expected,
            Area::Spare => expected.max(claim.manifest.lines_max),
        };
        let spare_max = claim.manifest.last_in(Area::Spare);
        claim.set(Manifest { spare_max, ..self.manifest_in(area, lines_max) }).await?;
        Ok(Imported { deleted, ..imported })
    }

    fn manifest_in(&self, area: Area, lines_max: u64) -> Manifest {
        let Statistics { lines, final_line_feed, bytes: _ } = self.statistics;
        Manifest {
            lines,
            final_line_feed,
            complete: area == Area::Plain,
            spare: area == Area::Spare,
            lines_max,
            spare_max: 0,
        }
    }

    /// Writes the lines that `area` lacks.
    async fn write_lines(
        &self,
        area: Area,
        claim: &Claim<'_>,
        source: &mut Source<'_, impl BufRead>,
    ) -> Result<Imported, ImportError> {
        let mut stored = StoredLines::after(self.clerk, area, 0);
        let window = self.window.get().min(claim.writes_max);
        let mut in_flight = FuturesOrdered::new();
        let mut in_flight_bytes = 0;
        let mut imported = Imported::default();
        let mut has_more = true;
        let outcome = async {
            loop {
                if has_more && in_flight.len() < window && in_flight_bytes < WINDOW_BYTES_MAX {
                    let Some(line) = source.next(self.statistics.lines).await? else {
                        has_more = false;
                        continue;
                    };
                    if stored.next_up_to(line.0).await?.as_ref() == Some(&line) {
                        imported.present += 1;
                    } else {
                        let bytes = line.1.len();
                        let put = Write::Put { key: area.key(line.0), value: line.1, lease: None };
                        let write = claim.write(vec![put], Place::Line(line.0));
                        in_flight.push_back(write.map_ok(move |_| bytes));
                        in_flight_bytes += bytes;
                    }
                } else if let Some(bytes) = in_flight.next().await.transpose()? {
                    in_flight_bytes -= bytes;
                    imported.written += 1;
                } else {
                    return Ok(imported);
                }
                if matches!(source, Source::Text(_)) {
                    (self.progress)(imported.written + imported.present);
                }
            }
        }
        .await;
        // After an error, the writes in flight must end, or their lines could arrive after the clean-up.
        while in_flight.next().await.is_some() {}
        outcome
    }

    /// Deletes the leftovers, and gives up their keys, so that no later import deletes the user's values there.
    async fn clean_up(
        &self,
        claim: &mut Claim<'_>,
        inspection: &Inspection,
    ) -> Result<(), ImportError> {
        self.delete_leftovers(claim, inspection).await?;
        let lines_max = if claim.manifest.complete { claim.manifest.lines_max } else { 0 };
        let cleaned = Manifest { lines_max, spare_max: 0, ..claim.manifest };
        if cleaned == claim.manifest {
            return Ok(());
        }
        match claim.set(cleaned).await {
            Err(error) if error.is_refusal() => Ok(()),
            set => set,
        }
    }

    /// Deletes all lines that do not belong to the current text.
    async fn delete_leftovers(
        &self,
        claim: &Claim<'_>,
        inspection: &Inspection,
    ) -> Result<(), ImportError> {
        if claim.manifest.area() != Some(Area::Spare) {
            self.delete_after(Area::Spare, 0, claim, &BTreeSet::new()).await?;
        }
        if claim.manifest.area() != Some(Area::Plain) {
            self.delete_after(Area::Plain, 0, claim, &inspection.adopted).await?;
        }
        Ok(())
    }

    /// Deletes the lines of `area` with numbers above `last_kept`, except `adopted`. Returns how many there were.
    async fn delete_after(
        &self,
        area: Area,
        last_kept: u64,
        claim: &Claim<'_>,
        adopted: &BTreeSet<u64>,
    ) -> Result<u64, ImportError> {
        let last = claim.manifest.last_in(area);
        let mut stored = StoredLines::after(self.clerk, area, last_kept);
        let mut deleted = 0;
        loop {
            let mut writes = Vec::new();
            while writes.len() < DELETED_KEYS_MAX
                && let Some((number, _)) = stored.next_up_to(last).await?
            {
                writes.extend(
                    (!adopted.contains(&number)).then(|| Write::Delete { key: area.key(number) }),
                );
            }
            if writes.is_empty() {
                return Ok(deleted);
            }
            deleted += writes.len() as u64;
            claim.write(writes, Place::Manifest).await?;
        }
    }
}
