//! Reads SQLite's write-ahead log (WAL), as <https://sqlite.org/fileformat2.html#walformat> describes it.

use std::fs::File;
use std::io;

use crate::raw::{prepare_buffer, read_at};

/// The first word of the file. Its lowest bit gives the byte order in which the checksums are computed.
const MAGIC: u32 = 0x377f_0682;
const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// The most frames that are read at once.
const CHUNK_FRAMES: u32 = 32;

/// These bytes change whenever the WAL starts from its beginning.
pub(crate) type Salt = [u8; 8];

pub(crate) struct Wal {
    /// SQLite locks no byte of this file, so closing it releases no lock.
    pub(crate) file: File,
    pub(crate) page_bytes: usize,
}

/// A new version of one page.
pub(crate) struct Frame<'f> {
    /// The position in the WAL, from 0.
    pub(crate) index: u32,
    /// The position of the page in the database, from 0.
    pub(crate) page: usize,
    /// The length of the database in pages, if the frame ends a commit.
    pub(crate) database_pages: Option<usize>,
    header: &'f [u8],
    pub(crate) content: &'f [u8],
}

impl Wal {
    fn header(&self) -> io::Result<[u8; HEADER_BYTES]> {
        let mut header = [0; HEADER_BYTES];
        read_at(&self.file, 0, &mut header).map(|()| header)
    }

    pub(crate) fn salt(&self) -> io::Result<Salt> {
        let header = self.header()?;
        Ok(std::array::from_fn(|at| header[16 + at]))
    }

    fn offset(&self, frame: u32) -> u64 {
        HEADER_BYTES as u64 + u64::from(frame) * (FRAME_HEADER_BYTES + self.page_bytes) as u64
    }

    pub(crate) fn read_page(&self, frame: u32, page: &mut [u8]) -> io::Result<()> {
        read_at(&self.file, self.offset(frame) + FRAME_HEADER_BYTES as u64, page)
    }

    /// Calls `visit` for each frame in `first..end`, and stops early if `visit` returns `false`.
    pub(crate) fn visit(
        &self,
        first: u32,
        end: u32,
        mut visit: impl FnMut(Frame<'_>) -> bool,
    ) -> io::Result<()> {
        let frame_bytes = FRAME_HEADER_BYTES + self.page_bytes;
        let mut chunk = Vec::new();
        for start in (first..end).step_by(CHUNK_FRAMES as usize) {
            prepare_buffer(&mut chunk, (end - start).min(CHUNK_FRAMES) as usize * frame_bytes);
            read_at(&self.file, self.offset(start), &mut chunk)?;
            for (index, bytes) in (start..).zip(chunk.chunks_exact(frame_bytes)) {
                let (header, content) = bytes.split_at(FRAME_HEADER_BYTES);
                let page = (word(header, 0) as usize).saturating_sub(1);
                let database_pages = Some(word(header, 4) as usize).filter(|pages| *pages > 0);
                if !visit(Frame { index, page, database_pages, header, content }) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the number of frames that SQLite accepts after a crash: those up to the last intact commit.
    pub(crate) fn committed_frames(&self) -> io::Result<u32> {
        let header = self.header()?;
        let is_big_endian = header[3] & 1 == 1;
        let mut checksum = add([0, 0], &header[..24], is_big_endian);
        if word(&header, 0) & !1 != MAGIC || checksum != [word(&header, 24), word(&header, 28)] {
            return Ok(0);
        }
        let mut committed = 0;
        self.visit(0, u32::MAX, |frame| {
            checksum =
                add(add(checksum, &frame.header[..8], is_big_endian), frame.content, is_big_endian);
            // Beyond the end of the file, a frame has only zeroes.
            let is_intact = word(frame.header, 0) != 0
                && frame.header[8..16] == header[16..24]
                && checksum == [word(frame.header, 16), word(frame.header, 20)];
            if is_intact && frame.database_pages.is_some() {
                committed = frame.index + 1;
            }
            is_intact
        })?;
        Ok(committed)
    }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|byte| bytes[at + byte]))
}

/// Continues the checksum of a WAL.
fn add([mut first, mut second]: [u32; 2], bytes: &[u8], is_big_endian: bool) -> [u32; 2] {
    let read = if is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
    for &[a, b, c, d, e, f, g, h] in bytes.as_chunks().0 {
        first = first.wrapping_add(read([a, b, c, d])).wrapping_add(second);
        second = second.wrapping_add(read([e, f, g, h])).wrapping_add(first);
    }
    [first, second]
}
