//! Splits a text into lines, and finds out whether it ends with a line feed.

use std::io::{self, BufRead, Read};

use bytes::Bytes;

/// The maximum length of a line, in bytes. It limits the memory of an import. Each node also has
/// its own limit, `--value-bytes-max`.
pub const LINE_BYTES_MAX: usize = crate::limits::VALUE_BYTES_POSSIBLE;

/// The maximum number of lines. The key of a line has ten digits.
const LINES_MAX: u64 = 9_999_999_999;

/// The size of a text, and whether it ends with a line feed.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of lines. If the text does not end with a line feed, the bytes after the last one
    /// count as a line.
    pub lines: u64,
    /// The length of the text, in bytes.
    pub bytes: u64,
    /// Whether the text ends with a line feed.
    pub final_line_feed: bool,
}

/// Why a text cannot be split into lines.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LinesError {
    /// The text cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A line is longer than [`LINE_BYTES_MAX`].
    #[error("line {line} has more than {LINE_BYTES_MAX} bytes")]
    TooLong {
        /// The number of the line, starting at 1.
        line: u64,
    },
    /// The text has more than 9,999,999,999 lines. The number of each line must fit into a key of
    /// ten digits.
    #[error("there are more than {LINES_MAX} lines")]
    TooMany,
}

/// Reads a text to its end without storing it. Returns its size, and whether it ends with a line
/// feed.
///
/// # Errors
/// Returns a [`LinesError`].
pub fn statistics(text: &mut dyn BufRead) -> Result<Statistics, LinesError> {
    let mut statistics = Statistics { final_line_feed: false, ..Statistics::default() };
    let mut line_bytes = 0;
    loop {
        let buffer = text.fill_buf()?;
        if buffer.is_empty() {
            break;
        }
        if line_bytes == 0 {
            statistics.lines += 1;
        }
        let line_feed = buffer.iter().position(|byte| *byte == b'\n');
        let content_bytes = line_feed.unwrap_or(buffer.len());
        if statistics.lines > LINES_MAX {
            return Err(LinesError::TooMany);
        }
        line_bytes += content_bytes;
        if line_bytes > LINE_BYTES_MAX {
            return Err(LinesError::TooLong { line: statistics.lines });
        }
        statistics.final_line_feed = line_feed.is_some();
        if line_feed.is_some() {
            line_bytes = 0;
        }
        let taken = content_bytes + usize::from(line_feed.is_some());
        statistics.bytes += taken as u64;
        text.consume(taken);
    }
    Ok(statistics)
}

/// An iterator over the lines of a text. It returns the number of each line, starting at 1, and the
/// line without its line feed.
#[derive(Debug)]
pub(crate) struct Lines<R> {
    text: R,
    number: u64,
    failed: bool,
}

impl<R: BufRead> Lines<R> {
    /// Creates an iterator over the remaining lines of `text`.
    pub(crate) fn new(text: R) -> Lines<R> {
        Lines { text, number: 0, failed: false }
    }

    fn read(&mut self) -> Result<Option<Bytes>, LinesError> {
        let mut line = Vec::new();
        let with_line_feed = LINE_BYTES_MAX as u64 + 1;
        if self.text.by_ref().take(with_line_feed).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.last() == Some(&b'\n') {
            line.pop();
        }
        if line.len() > LINE_BYTES_MAX {
            return Err(LinesError::TooLong { line: self.number + 1 });
        }
        Ok(Some(Bytes::from(line)))
    }
}

impl<R: BufRead> Iterator for Lines<R> {
    type Item = Result<(u64, Bytes), LinesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let line = self.read().transpose()?;
        self.failed = line.is_err();
        self.number += 1;
        Some(line.map(|line| (self.number, line)))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn lines(text: &[u8]) -> Vec<Bytes> {
        Lines::new(text).map(|line| line.unwrap().1).collect()
    }

    fn statistics_of(text: &[u8]) -> (u64, bool) {
        // The buffer has 3 bytes, so that lines extend across its boundaries.
        let statistics = statistics(&mut io::BufReader::with_capacity(3, text)).unwrap();
        assert_eq!(statistics.bytes, text.len() as u64);
        (statistics.lines, statistics.final_line_feed)
    }

    #[test]
    fn lines_omit_only_line_feeds() {
        assert_eq!(lines(b""), Vec::<Bytes>::new());
        assert_eq!(lines(b"\n"), [""]);
        assert_eq!(lines(b"a"), ["a"]);
        assert_eq!(lines(b"a\r\n\r\n\n b \n"), ["a\r", "\r", "", " b "]);
        assert_eq!(lines(b"\xff\xfe\n\x00"), [&b"\xff\xfe"[..], b"\x00"]);
    }

    #[test]
    fn statistics_count_lines_and_detect_final_line_feed() {
        assert_eq!(statistics_of(b""), (0, false));
        assert_eq!(statistics_of(b"\n"), (1, true));
        assert_eq!(statistics_of(b"a"), (1, false));
        assert_eq!(statistics_of(b"abc\n"), (1, true));
        assert_eq!(statistics_of(b"abcd\n\n\nefg"), (4, false));
    }

    #[test]
    fn joined_lines_equal_original_text() {
        fn joined(text: Vec<u8>) -> bool {
            // A third of the bytes become line feeds, so that the text has empty, short and long
            // lines.
            let text: Vec<u8> =
                text.into_iter().map(|byte| if byte % 3 == 0 { b'\n' } else { byte }).collect();
            let (count, final_line_feed) = statistics_of(&text);
            let lines = lines(&text);
            let mut again = lines.join(&b'\n');
            if final_line_feed {
                again.push(b'\n');
            }
            count == lines.len() as u64 && again == text
        }
        test_support::quickcheck().quickcheck(joined as fn(Vec<u8>) -> bool);
    }

    #[test]
    fn too_long_line_is_reported_and_ends_iteration() {
        let mut text = b"a\n".to_vec();
        text.resize(2 + LINE_BYTES_MAX, b'x');
        assert_eq!(lines(&text)[1].len(), LINE_BYTES_MAX);
        assert_eq!(statistics_of(&text), (2, false));
        text.extend_from_slice(b"x\nb\n");
        let error = statistics(&mut text.as_slice()).unwrap_err().to_string();
        assert!(error.starts_with("line 2 "), "{error}");
        let results: Vec<_> = Lines::new(text.as_slice()).collect();
        assert_eq!(results.len(), 2);
        assert_matches!(results[1], Err(LinesError::TooLong { line: 2 }));
    }
}
