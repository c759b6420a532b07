//! The image of a snapshot. Its first byte is its format.
//!
//! ```text
//! 2:u8 page_bytes:u32 pages:u32 page*      little-endian
//! ```
//!
//! Format 2, shown above, contains the pages of an SQLite file. So a restore runs no SQL, and cannot fail at
//! a row that the original database has accepted. Until version 2 of the library is in force, members may
//! know only format 1: see `image/statements.rs`.
//!
//! Format 3 puts the checksums of the migrations before an image of format 2: see `edits.rs`.
//!
//! ```text
//! 3:u8 count:u32 checksum:u32*
//! ```

mod insert;
pub(crate) mod statements;

use std::io::{self, Read, Write};

use rusqlite::backup::Backup;
use rusqlite::{Connection, FileControl, MAIN_DB};

use crate::checksums::is_page_size;
use crate::error::to_io;
use crate::raw::prepare_buffer;

const PAGES_FORMAT: u8 = 2;

/// The length of the fields before the pages.
pub(crate) const HEAD_BYTES: usize = 9;

/// These bytes of the first page tell whether the file uses a WAL. An image sets them to 1, which means no.
pub(crate) const JOURNAL_MODE: std::ops::Range<usize> = 18..20;

const COPY_BYTES: usize = 1024 * 1024;

/// The beginning of an image.
pub(crate) enum Head {
    Statements,
    Pages(Size),
}

#[derive(Copy, Clone)]
pub(crate) struct Size {
    pub(crate) page_bytes: usize,
    pub(crate) pages: usize,
}

impl Head {
    pub(crate) fn read(image: &mut dyn Read) -> io::Result<Head> {
        match read_array(image)? {
            [statements::FORMAT] => Ok(Head::Statements),
            [PAGES_FORMAT] => {
                let page_bytes = u32::from_le_bytes(read_array(image)?) as usize;
                let pages = u32::from_le_bytes(read_array(image)?) as usize;
                match is_page_size(page_bytes) && pages > 0 {
                    true => Ok(Head::Pages(Size { page_bytes, pages })),
                    false => Err(invalid(&format!("it has {pages} pages of {page_bytes} bytes"))),
                }
            }
            [format] => {
                Err(invalid(&format!("it has format {format}, and this program knows 1 to 3")))
            }
        }
    }
}

impl Size {
    pub(crate) fn of(connection: &Connection) -> rusqlite::Result<Size> {
        let number = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u32>(0));
        Ok(Size {
            page_bytes: number("page_size")? as usize,
            pages: number("page_count")? as usize,
        })
    }

    pub(crate) fn file_bytes(self) -> u64 {
        self.pages as u64 * self.page_bytes as u64
    }

    /// Begins an image. Returns a function that writes the next pages.
    pub(crate) fn begin(
        self,
        image: &mut dyn Write,
    ) -> io::Result<impl FnMut(&mut [u8]) -> io::Result<()>> {
        image.write_all(&[PAGES_FORMAT])?;
        for number in [self.page_bytes, self.pages] {
            image.write_all(&u32::try_from(number).map_err(io::Error::other)?.to_le_bytes())?;
        }
        let mut is_first = true;
        Ok(move |pages: &mut [u8]| {
            if is_first && let Some(mode) = pages.get_mut(JOURNAL_MODE) {
                is_first = false;
                mode.fill(1);
            }
            image.write_all(pages)
        })
    }

    /// Passes the pages from `source` to `take`, in blocks.
    pub(crate) fn copy(
        self,
        source: &mut dyn Read,
        mut take: impl FnMut(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let block_pages = COPY_BYTES / self.page_bytes;
        let mut block = Vec::new();
        for first in (0..self.pages).step_by(block_pages) {
            prepare_buffer(&mut block, (self.pages - first).min(block_pages) * self.page_bytes);
            source.read_exact(&mut block)?;
            take(&mut block)?;
        }
        Ok(())
    }
}

/// Writes an image of the in-memory database that `connection` has open.
pub(crate) fn write_from_memory(
    connection: &mut Connection,
    image: &mut dyn Write,
) -> io::Result<()> {
    let size = Size::of(connection).map_err(to_io)?;
    let pages = connection.serialize(MAIN_DB).map_err(to_io)?;
    size.copy(&mut &*pages, size.begin(image)?)
}

/// Returns an in-memory database that contains the pages of `image`.
pub(crate) fn read_into_memory(size: Size, image: &mut dyn Read) -> io::Result<Connection> {
    // The buffer grows as the pages arrive, so a wrong size in the image cannot cause a huge allocation.
    let mut pages = Vec::new();
    size.copy(image, |block| pages.write_all(block))?;
    let open = || {
        let mut source = Connection::open_in_memory()?;
        source.deserialize_read_exact(MAIN_DB, &*pages, pages.len(), false)?;
        let mut no_limit = i64::MAX;
        source.file_control(Some(MAIN_DB), FileControl::SizeLimit(&mut no_limit))?;
        // A deserialized database does not behave in every way like one that was created in memory. So its
        // pages are copied into a newly created in-memory database.
        copy_into_memory(&source)
    };
    open().map_err(to_io)
}

pub(crate) fn copy_into_memory(source: &Connection) -> rusqlite::Result<Connection> {
    let page_bytes = i64::try_from(Size::of(source)?.page_bytes).unwrap_or_default();
    let mut copy = Connection::open_in_memory()?;
    copy.pragma_update(None, "page_size", page_bytes)?;
    Backup::new(source, &mut copy)?.step(-1)?;
    Ok(copy)
}

pub(crate) fn read_array<const N: usize>(image: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut array = [0; N];
    image.read_exact(&mut array).map(|()| array)
}

pub(crate) fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the image is invalid: {problem}"))
}
