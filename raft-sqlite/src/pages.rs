//! Reads the pages of a database, and checks them against their checksums.
//!
//! SQLite has no checksums, and without `unsafe` code we cannot watch its reads. But each page that it writes
//! passes through the write-ahead log (WAL) as a *frame*. So [`Pages::committed`] reads the new pages from
//! the WAL, and computes their checksums.
//!
//! A new checksum must never be computed from damaged data. Suppose that a command adds a row to a damaged
//! page. The new version of the page then has the damage too, and would get a matching checksum. So the old
//! version is checked whenever a commit writes a page. If a crash comes between a commit and that check, the
//! next start makes up for the check, and keeps the checksums of all other pages. It does not know which frames
//! a checkpoint had copied, though. So it checks an old version in the WAL even if SQLite had read the copy.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use rusqlite::Connection;

use crate::bookmark::{self, CommitId};
use crate::checksums::{ChecksumFile, Checksums, Stored};
use crate::damage::Damage;
use crate::error::refusal;
use crate::image::Size;
use crate::raw::{open_shared, prepare_buffer, read_at};
use crate::schema::check_tables;
use crate::wal::{Salt, Wal};
use crate::{SqlError, lock};

/// The most bytes that are read at once.
const BLOCK_BYTES: usize = 256 * 1024;

/// SQLite never uses the page at this offset, and Windows refuses to read it.
const LOCKED_OFFSET: usize = 1 << 30;

/// The pages of a database at one commit.
#[derive(Clone)]
pub(crate) struct Layout {
    pub(crate) checksums: Checksums,
    /// For each page that SQLite reads from the WAL instead of the database file: the index of its latest
    /// frame.
    frames: HashMap<usize, u32>,
    frame_count: u32,
    salt: Salt,
}

impl Layout {
    pub(crate) fn pages(&self) -> usize {
        self.checksums.of_pages.len()
    }

    pub(crate) fn size(&self) -> Size {
        Size { page_bytes: self.checksums.page_bytes, pages: self.pages() }
    }

    /// Returns the pages in the WAL, each with its checksum.
    fn changes(&self) -> Vec<(usize, u32)> {
        let with_checksum = |page: &usize| Some((*page, *self.checksums.of_pages.get(*page)?));
        self.frames.keys().filter_map(with_checksum).collect()
    }

    fn block_pages(&self) -> usize {
        BLOCK_BYTES / self.checksums.page_bytes
    }
}

pub(crate) struct Pages {
    database: Arc<File>,
    pub(crate) wal: Wal,
    latest: Mutex<Latest>,
    /// Whether the checksums were computed when the database was opened, and so prove nothing about earlier damage.
    pub(crate) are_new: bool,
}

struct Latest {
    commit: CommitId,
    layout: Layout,
    file: ChecksumFile,
}

/// The state of a database that SQLite has just opened.
pub(crate) struct Found {
    pub(crate) commit: CommitId,
    pub(crate) page_bytes: usize,
    pub(crate) pages: usize,
    /// The length of the WAL in frames, if SQLite has reported it. This is more reliable than counting the
    /// frames in the file: after a process was killed, the file may end with a commit that SQLite does not
    /// use.
    pub(crate) frames: Option<u32>,
    /// Whether the opening may have run a checkpoint, which overwrites the old versions of the pages.
    pub(crate) is_checkpointed: bool,
}

impl Pages {
    /// Reads the checksums of `database`, which `connection` has open, or else computes them.
    pub(crate) fn open(
        database: &Path,
        wal: File,
        found: &Found,
        connection: &Connection,
    ) -> io::Result<Pages> {
        let mut file = ChecksumFile::new(database.parent().unwrap_or(database));
        let wal = Wal { file: wal, page_bytes: found.page_bytes };
        let frames = found.frames.map_or_else(|| wal.committed_frames(), Ok)?;
        if let Some(Stored { commit, checksums, bytes }) = file.read(Some(found.commit))?
            && let Some((lost, recorded)) = frames_until(commit, found, (&wal, frames), connection)?
        {
            file.continue_at(bytes);
            let pages = Pages::with(database, wal.file, checksums, (commit, Some(recorded)), file)?;
            if lost > 0 {
                pages.recover(lost, (found, frames), || check_by_sqlite(database, connection))?;
            }
            return Ok(pages);
        }
        if file.exists() {
            check_by_sqlite(database, connection)?;
        }
        let checksums = Checksums::new(found.page_bytes);
        let pages = Pages::with(database, wal.file, checksums, (found.commit, Some(frames)), file)?;
        pages.compute_all(found.pages)?;
        Ok(Pages { are_new: true, ..pages })
    }

    /// Checks and records the `lost` commits whose records a crash has lost. The WAL has `frames` frames.
    /// `check_otherwise` runs if the old versions of their pages prove nothing.
    fn recover(
        &self,
        lost: usize,
        (found, frames): (&Found, u32),
        check_otherwise: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let latest = &mut *lock(&self.latest);
        match self.take_frames(&mut latest.layout, frames) {
            Ok(_) if !found.is_checkpointed => {}
            Ok(_) => check_otherwise()?,
            // A killed process loses one record at most, so the power has failed. That can tear a page that a
            // checkpoint writes. SQLite reads such a page from the WAL, so the database may well be intact.
            Err(error) if lost > 1 && Damage::is_cause_of(&error) => check_otherwise()?,
            Err(error) => return Err(error),
        }
        latest.commit = found.commit;
        latest.file.append(found.commit, latest.layout.pages(), &latest.layout.changes());
        Ok(())
    }

    fn with(
        database: &Path,
        wal: File,
        checksums: Checksums,
        (commit, frames): (CommitId, Option<u32>),
        file: ChecksumFile,
    ) -> io::Result<Pages> {
        let wal = Wal { file: wal, page_bytes: checksums.page_bytes };
        let frame_count = frames.map_or_else(|| wal.committed_frames(), Ok)?;
        let mut frames = HashMap::new();
        wal.visit(0, frame_count, |frame| {
            frames.insert(frame.page, frame.index);
            true
        })?;
        let layout = Layout { checksums, frames, frame_count, salt: wal.salt()? };
        let latest = Mutex::new(Latest { commit, layout, file });
        Ok(Pages { database: open_shared(database)?, wal, latest, are_new: false })
    }

    /// Returns the pages that differ from the latest stored checksums, or `None` if there are no checksums. This
    /// is for a database that SQLite cannot open.
    pub(crate) fn differences(database: &Path, wal: File) -> io::Result<Option<Vec<usize>>> {
        let file = ChecksumFile::new(database.parent().unwrap_or(database));
        let Some(Stored { checksums: stored, .. }) = file.read(None)? else { return Ok(None) };
        let pages = Pages::with(database, wal, stored.clone(), (CommitId(0), None), file)?;
        let found = pages.compute(&pages.layout(), stored.of_pages.len())?;
        Ok(Some((0..found.len()).filter(|page| found[*page] != stored.of_pages[*page]).collect()))
    }

    /// Returns the checksums after all commits in `wal`. `before` has those of the database file alone.
    pub(crate) fn checksums_after(
        database: &Path,
        wal: File,
        before: Checksums,
    ) -> io::Result<Checksums> {
        let file = ChecksumFile::new(database.parent().unwrap_or(database));
        let pages = Pages::with(database, wal, before, (CommitId(0), Some(0)), file)?;
        let mut layout = pages.layout();
        pages.take_frames(&mut layout, pages.wal.committed_frames()?)?;
        Ok(layout.checksums)
    }

    fn compute_all(&self, count: usize) -> io::Result<()> {
        let Latest { commit, layout, file } = &mut *lock(&self.latest);
        layout.checksums.of_pages = self.compute(layout, count)?;
        file.replace(*commit, &layout.checksums);
        Ok(())
    }

    /// Computes the checksums of the first `count` pages from their current content. No connection may write
    /// meanwhile.
    fn compute(&self, layout: &Layout, count: usize) -> io::Result<Vec<u32>> {
        let mut checksums = Vec::new();
        let mut block = Vec::new();
        for first in (0..count).step_by(layout.block_pages()) {
            let pages = (count - first).min(layout.block_pages());
            prepare_buffer(&mut block, pages * self.wal.page_bytes);
            self.read_database(first, &mut block)?;
            for (page, content) in (first..).zip(block.chunks_exact_mut(self.wal.page_bytes)) {
                if let Some(frame) = layout.frames.get(&page) {
                    self.wal.read_page(*frame, content)?;
                }
                checksums.push(crc32fast::hash(content));
            }
        }
        Ok(checksums)
    }

    pub(crate) fn layout(&self) -> Layout {
        lock(&self.latest).layout.clone()
    }

    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.latest).layout.pages() as u64 * self.wal.page_bytes as u64
    }

    /// Returns the latest commit, and the length of the WAL in frames.
    pub(crate) fn position(&self) -> (CommitId, u32) {
        let latest = lock(&self.latest);
        (latest.commit, latest.layout.frame_count)
    }

    /// Runs `commit`, which returns the commit's id and the length of the WAL. Then computes the checksums of
    /// the pages that the commit has written. The inner error is that of `commit`. The outer error means that
    /// the commit has succeeded, but that its pages could not be read, or that a page which it replaced was
    /// damaged.
    pub(crate) fn committed<E>(
        &self,
        commit: impl FnOnce() -> Result<(CommitId, u32), E>,
    ) -> io::Result<Result<(), E>> {
        let latest = &mut *lock(&self.latest);
        let (id, frame_count) = match commit() {
            Ok(committed) => committed,
            Err(error) => return Ok(Err(error)),
        };
        let changes = self.take_frames(&mut latest.layout, frame_count)?;
        latest.commit = id;
        latest.file.append(id, latest.layout.pages(), &changes);
        Ok(Ok(()))
    }

    /// Runs `checkpoint`, which returns how many frames of the WAL are in the database file by now. SQLite
    /// then reads these pages from the database file. These frames are removed from the `Layout`, so that
    /// later checks read the same copies of the pages as SQLite.
    pub(crate) fn moved_by(&self, checkpoint: impl FnOnce() -> io::Result<u32>) -> io::Result<()> {
        let salt = lock(&self.latest).layout.salt;
        let moved = checkpoint()?;
        let layout = &mut lock(&self.latest).layout;
        if layout.salt == salt {
            layout.frames.retain(|_, frame| *frame >= moved);
        }
        Ok(())
    }

    /// Rewrites the file `checksums` as one record if the file is long. That record describes only the latest
    /// commit, so call this only when that commit is durable. Otherwise a crash could undo the commit, and no
    /// record would match the database.
    pub(crate) fn saved(&self) {
        let Latest { commit, layout, file } = &mut *lock(&self.latest);
        if file.is_long(&layout.checksums) {
            file.replace(*commit, &layout.checksums);
        }
    }

    /// Rewrites the file `checksums` if a failed write has left it without the latest commit.
    pub(crate) fn flush(&self) {
        let Latest { commit, layout, file } = &mut *lock(&self.latest);
        if file.has_failed() {
            file.replace(*commit, &layout.checksums);
        }
    }

    /// Adds the new frames up to `frame_count` to `layout`, and checks the old version of each page that they
    /// replace. Returns the changed pages, each with its new checksum.
    fn take_frames(&self, layout: &mut Layout, frame_count: u32) -> io::Result<Vec<(usize, u32)>> {
        let salt = self.wal.salt()?;
        if layout.salt != salt {
            // SQLite has started the WAL from its beginning, so the old frames are gone.
            layout.salt = salt;
            layout.frames.clear();
            layout.frame_count = 0;
        }
        let mut changes = Vec::new();
        let mut replaced = Vec::new();
        self.wal.visit(layout.frame_count, frame_count, |frame| {
            let checksum = crc32fast::hash(frame.content);
            let old_frame = layout.frames.insert(frame.page, frame.index);
            if let Some(old) = layout.checksums.of_pages.get(frame.page) {
                replaced.push((frame.page, old_frame, [*old, checksum]));
            }
            layout.checksums.set(frame.page, checksum);
            if let Some(pages) = frame.database_pages {
                layout.checksums.resize(pages);
            }
            changes.push((frame.page, checksum));
            true
        })?;
        layout.frame_count = frame_count;
        let mut content = vec![0; self.wal.page_bytes];
        for (page, old_frame, versions) in replaced {
            let Some(frame) = old_frame else {
                // After a crash, the frames can hold several commits, and so several new versions of a page.
                let is_known = |sum| versions.contains(&sum) || changes.contains(&(page, sum));
                self.check_old(page, is_known, &mut content)?;
                continue;
            };
            self.wal.read_page(frame, &mut content)?;
            let [old_checksum, _] = versions;
            if crc32fast::hash(&content) != old_checksum {
                return Err(Damage::Page(page).into());
            }
        }
        Ok(changes)
    }

    /// Checks a page in the database file. `is_known` accepts its old and its new checksum, because a
    /// checkpoint may be replacing the page right now. A read that overlaps the checkpoint's write may match
    /// neither checksum, so a mismatch counts only after several attempts.
    fn check_old(
        &self,
        page: usize,
        is_known: impl Fn(u32) -> bool,
        content: &mut [u8],
    ) -> io::Result<()> {
        for pause_millis in [1, 10, 100, 1000] {
            self.read_database(page, content)?;
            if is_known(crc32fast::hash(content)) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(pause_millis));
        }
        Err(Damage::Page(page).into())
    }

    /// Passes all pages of `layout` to `take`, in blocks. The caller must hold a read transaction meanwhile,
    /// so that SQLite does not overwrite these versions of the pages.
    pub(crate) fn read_all(
        &self,
        layout: &Layout,
        mut take: impl FnMut(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut block = Vec::new();
        for first in (0..layout.pages()).step_by(layout.block_pages()) {
            self.read_block(layout, first, &mut block)?;
            take(&mut block)?;
        }
        Ok(())
    }

    /// Checks the block that begins with the page `first`. Returns the first page of the next one, if any.
    pub(crate) fn check_block(
        &self,
        first: usize,
        block: &mut Vec<u8>,
    ) -> io::Result<Option<usize>> {
        // Commits need the lock too, so this method should not hold it while waiting for the disk. The block
        // is therefore first read without the lock. That read brings the block into the operating system's
        // cache.
        prepare_buffer(block, BLOCK_BYTES);
        self.read_database(first, block)?;
        let layout = &lock(&self.latest).layout;
        self.read_block(layout, first, block)?;
        Ok(Some(first + layout.block_pages()).filter(|next| *next < layout.pages()))
    }

    pub(crate) fn check_all(&self) -> io::Result<()> {
        let mut block = Vec::new();
        let mut next = Some(0);
        while let Some(first) = next {
            next = self.check_block(first, &mut block)?;
        }
        Ok(())
    }

    fn read_block(&self, layout: &Layout, first: usize, block: &mut Vec<u8>) -> io::Result<()> {
        let checksums = layout.checksums.of_pages.get(first..).unwrap_or_default();
        prepare_buffer(block, checksums.len().min(layout.block_pages()) * self.wal.page_bytes);
        self.read_database(first, block)?;
        for ((page, content), checksum) in
            (first..).zip(block.chunks_exact_mut(self.wal.page_bytes)).zip(checksums)
        {
            if let Some(frame) = layout.frames.get(&page) {
                self.wal.read_page(*frame, content)?;
                if crc32fast::hash(content) == *checksum {
                    continue;
                }
                // SQLite may have overwritten the frame by reusing the WAL from its beginning. In that case,
                // a checkpoint has already moved the page to the database file.
                self.read_database(page, content)?;
            }
            if crc32fast::hash(content) != *checksum {
                return Err(Damage::Page(page).into());
            }
        }
        Ok(())
    }

    /// Reads whole pages from the database file, and ignores the WAL. The page at [`LOCKED_OFFSET`] reads as
    /// zeroes.
    fn read_database(&self, first: usize, pages: &mut [u8]) -> io::Result<()> {
        let page_bytes = self.wal.page_bytes;
        let offset = first as u64 * page_bytes as u64;
        let locked = (LOCKED_OFFSET / page_bytes).checked_sub(first).map(|page| page * page_bytes);
        let Some(locked) = locked.filter(|at| *at < pages.len()) else {
            return read_at(&self.database, offset, pages);
        };
        let (before, rest) = pages.split_at_mut(locked);
        let (locked, after) = rest.split_at_mut(page_bytes);
        locked.fill(0);
        read_at(&self.database, offset, before)?;
        read_at(&self.database, (LOCKED_OFFSET + page_bytes) as u64, after)
    }
}

/// Lets SQLite check a database whose checksums cannot vouch for it.
fn check_by_sqlite(database: &Path, connection: &Connection) -> io::Result<()> {
    tracing::warn!(
        database = %database.display(),
        "the checksums do not reach the latest commit, so SQLite checks the tables; it cannot notice a changed value"
    );
    match check_tables(connection).map_err(SqlError::into_io)? {
        None => Ok(()),
        // SQLite begins its report of a broken b-tree in this way.
        Some(problem) if problem.starts_with("*** in database") => {
            Err(Damage::Unchecked(problem).into())
        }
        // A changed collation causes such a finding on all nodes, so this one must not delete its database.
        Some(problem) => Err(refusal(format!(
            "state.db has lost its checksums in a crash, and SQLite finds: {problem}; if the other nodes are \
             healthy, wipe this one; to use the database as it is, delete the file `checksums` beside it"
        ))),
    }
}

/// Returns the number of commits after `commit`, and the length of the WAL at `commit`, in frames. `frames` is
/// its length now. Returns `None` if the database does not descend from that commit, or if the WAL lacks one of
/// the later commits.
fn frames_until(
    commit: CommitId,
    found: &Found,
    (wal, frames): (&Wal, u32),
    connection: &Connection,
) -> io::Result<Option<(usize, u32)>> {
    if commit == found.commit {
        return Ok(Some((0, frames)));
    }
    let later = bookmark::commits_since(connection, commit).map_err(SqlError::into_io)?;
    let Some(later) = later else { return Ok(None) };
    let mut lengths = vec![0];
    wal.visit(0, frames, |frame| {
        lengths.extend(frame.database_pages.map(|_| frame.index + 1));
        true
    })?;
    Ok(lengths.into_iter().nth_back(later).map(|length| (later, length)))
}
