//! Reads the whole lines of a split.

use bytes::Bytes;

use super::charset;
use super::location::DataError;
use super::reader::{Reader, TAIL_BYTES, first_read};
use super::text_options::TextOptions;
use crate::task::Split;

/// The greatest length of a line, in bytes. A line is held in memory as a whole.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;

/// Reads a split in pieces of whole lines. A piece has at most `read_bytes` bytes, unless it is a single line
/// that is longer.
pub(crate) struct Pieces {
    input: Reader,
    options: TextOptions,
    /// The offset of the next read.
    at: u64,
    /// The offset of the end of the split. The last line of the split may end after it.
    end: u64,
    input_bytes: u64,
    read_bytes: u64,
    /// Whether the reader is still skipping a line that began before the split.
    is_skipping: bool,
    /// The start of a line whose end has not been read yet. In the input, these bytes end at offset `at`.
    begun: Vec<u8>,
    /// The piece that the next call returns, with its offset.
    next: Option<(u64, Bytes)>,
    bytes: u64,
}

impl Pieces {
    pub(crate) fn open(
        input: Reader,
        split: &Split,
        read_bytes: u64,
        options: TextOptions,
    ) -> Result<Pieces, DataError> {
        let input_bytes = input.end();
        let end = split.offset.saturating_add(split.len);
        input.require(end)?;
        Ok(Pieces {
            input,
            options,
            at: first_read(split.offset),
            end: if split.len == 0 { 0 } else { end },
            input_bytes,
            read_bytes,
            is_skipping: split.offset > 0,
            begun: Vec::new(),
            next: None,
            bytes: 0,
        })
    }

    /// The number of bytes read.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next piece with its offset in the input, or `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<(u64, Bytes)>, DataError> {
        let Some((offset, lines)) = self.next_unchecked()? else { return Ok(None) };
        charset::check(offset, &lines, self.options)
            .map_err(|reason| DataError::Failed { place: self.input.name(), reason })?;
        Ok(Some((offset, lines)))
    }

    fn next_unchecked(&mut self) -> Result<Option<(u64, Bytes)>, DataError> {
        loop {
            if let Some(piece) = self.next.take() {
                return Ok(Some(piece));
            }
            let has_ended = self.at >= self.end && self.begun.is_empty();
            if has_ended || self.at >= self.input_bytes {
                let last = self.take_begun(&[]);
                let last = last.map(|(at, line)| (at, line.slice_ref(without_end_mark(&line))));
                return Ok(last.filter(|(_, line)| !line.is_empty()));
            }
            let chunk = self.read()?;
            let piece = if self.at <= self.end { self.cut(chunk)? } else { self.cut_tail(&chunk)? };
            if piece.is_some() {
                return Ok(piece);
            }
        }
    }

    fn read(&mut self) -> Result<Bytes, DataError> {
        let until = if self.at < self.end {
            self.end.min(self.at + self.read_bytes)
        } else {
            self.input_bytes.min(self.at + TAIL_BYTES)
        };
        let chunk = self.input.read(self.at..until)?;
        self.bytes += chunk.len() as u64;
        self.at = until;
        Ok(chunk)
    }

    /// Divides a chunk of the split at line ends. The chunk first continues the incomplete line that `begun`
    /// holds. Whole lines follow, and then the start of the next line.
    fn cut(&mut self, mut chunk: Bytes) -> Result<Option<(u64, Bytes)>, DataError> {
        if self.is_skipping {
            let Some(end) = memchr(&chunk) else { return Ok(None) };
            chunk = chunk.slice(end + 1..);
            self.is_skipping = false;
        }
        let Some(last) = chunk.iter().rposition(|byte| *byte == b'\n') else {
            self.begin(&chunk)?;
            return Ok(None);
        };
        let rest = chunk.split_off(last + 1);
        let mut piece = None;
        if !self.begun.is_empty() {
            let end = memchr(&chunk).map_or(chunk.len(), |at| at + 1);
            let begun_at = self.at - (self.begun.len() + chunk.len() + rest.len()) as u64;
            self.check_line(begun_at, self.begun.len() + end)?;
            piece = self.take_begun(&chunk.split_to(end)).map(|(_, line)| (begun_at, line));
        }
        if !chunk.is_empty() {
            let offset = self.at - (chunk.len() + rest.len()) as u64;
            self.next = Some((offset, chunk));
        }
        self.begin(&rest)?;
        Ok(piece.or_else(|| self.next.take()))
    }

    /// Continues the split's last line with `chunk`, which was read beyond the end of the split.
    fn cut_tail(&mut self, chunk: &[u8]) -> Result<Option<(u64, Bytes)>, DataError> {
        let Some(end) = memchr(chunk) else {
            self.begin(chunk)?;
            return Ok(None);
        };
        let begun_at = self.at - (self.begun.len() + chunk.len()) as u64;
        self.check_line(begun_at, self.begun.len() + end + 1)?;
        Ok(self.take_begun(&chunk[..=end]).map(|(_, line)| (begun_at, line)))
    }

    fn begin(&mut self, bytes: &[u8]) -> Result<(), DataError> {
        let begun_at = self.at - (self.begun.len() + bytes.len()) as u64;
        self.check_line(begun_at, self.begun.len() + bytes.len())?;
        self.begun.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends `end` to the line in `begun`, and returns the line with its offset.
    fn take_begun(&mut self, end: &[u8]) -> Option<(u64, Bytes)> {
        if self.begun.is_empty() {
            return None;
        }
        let begun_at = self.at - self.begun.len() as u64;
        self.begun.extend_from_slice(end);
        Some((begun_at, std::mem::take(&mut self.begun).into()))
    }

    fn check_line(&self, offset: u64, bytes: usize) -> Result<(), DataError> {
        if bytes <= LINE_BYTES_MAX {
            return Ok(());
        }
        let reason = format!("the line at byte {offset} is longer than {LINE_BYTES_MAX} bytes");
        Err(DataError::Failed { place: self.input.name(), reason })
    }
}

/// Removes a final Ctrl-Z from the last line of an input. Old DOS and Windows programs mark the end
/// of a text with it.
pub(super) fn without_end_mark(line: &[u8]) -> &[u8] {
    line.trim_suffix(b"\x1A")
}

fn memchr(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'\n')
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::data::Stores;

    fn pieces(contents: &[u8], offset: u64, len: u64, read_bytes: u64) -> Vec<(u64, Bytes)> {
        let stores = Stores::new();
        let input = stores.locate("memory:///input").unwrap();
        input.put(contents.to_vec().into()).unwrap();
        let split = Split { input: input.url().to_owned(), offset, len };
        let mut pieces =
            Pieces::open(Reader::open(input).unwrap(), &split, read_bytes, TextOptions::default())
                .unwrap();
        std::iter::from_fn(|| pieces.next().unwrap()).collect()
    }

    fn at_index(at: u64) -> usize {
        at.try_into().unwrap()
    }

    test_support::properties! {
        fn splits_divide_lines_without_gap_or_overlap(
            lines: Vec<u8>, split_bytes: u8, read_bytes: u8
        ) -> bool {
            // Short lines, some of them empty. The last line may lack its line feed.
            let contents: Vec<u8> =
                lines.iter().map(|byte| if byte % 4 == 0 { b'\n' } else { b'a' + byte % 26 }).collect();
            let split_bytes = u64::from(split_bytes % 16) + 1;
            let read_bytes = u64::from(read_bytes % 16) + 1;
            let mut all = Vec::new();
            let mut offset = 0;
            while offset < contents.len() as u64 {
                let len = split_bytes.min(contents.len() as u64 - offset);
                for (at, piece) in pieces(&contents, offset, len, read_bytes) {
                    let begins_a_line = at == 0 || contents[at_index(at) - 1] == b'\n';
                    let is_whole = piece.ends_with(b"\n") || at_index(at) + piece.len() == contents.len();
                    if at != all.len() as u64 || !begins_a_line || !is_whole || piece.is_empty() {
                        return false;
                    }
                    // All lines of a piece must begin within the split. So the first and the last
                    // line of the piece are checked.
                    let last = piece[..piece.len() - 1].iter().rposition(|byte| *byte == b'\n');
                    let last = at + last.map_or(0, |at| at as u64 + 1);
                    if at < offset || last >= offset + len {
                        return false;
                    }
                    all.extend_from_slice(&piece);
                }
                offset += len;
            }
            all == contents
        }
    }

    #[test]
    fn too_long_line_is_reported_with_its_offset() {
        let stores = Stores::new();
        let input = stores.locate("memory:///long").unwrap();
        let mut contents = b"short\n".to_vec();
        contents.resize(contents.len() + LINE_BYTES_MAX + 1, b'x');
        input.put(contents.into()).unwrap();
        for (len, read_bytes) in [(7, 100), (LINE_BYTES_MAX as u64, 4 << 20)] {
            let split = Split { input: input.url().to_owned(), offset: 0, len };
            let mut pieces = Pieces::open(
                Reader::open(input.clone()).unwrap(),
                &split,
                read_bytes,
                TextOptions::default(),
            )
            .unwrap();
            let error = loop {
                match pieces.next() {
                    Ok(piece) => assert!(piece.is_some(), "the line was too long"),
                    Err(error) => break error.to_string(),
                }
            };
            assert!(error.contains("memory:///long: the line at byte 6 is longer"), "{error}");
        }
    }

    #[test]
    fn error_names_input_that_shrank_or_vanished() {
        let stores = Stores::new();
        let input = stores.locate("memory:///shrunk").unwrap();
        let split = Split { input: input.url().to_owned(), offset: 0, len: 10 };
        let open = || {
            let pieces = Reader::open(input.clone())
                .and_then(|input| Pieces::open(input, &split, 100, TextOptions::default()));
            pieces.map(drop).unwrap_err().to_string()
        };
        assert!(open().contains("memory:///shrunk: there is no such file"), "{}", open());
        input.put(Bytes::from_static(b"too short")).unwrap();
        assert!(open().contains("memory:///shrunk: it has become shorter: 9 bytes"), "{}", open());
    }
}
