//! Finds the lines that match a regular expression.

use std::cmp::Ordering;
use std::io::{self, Write};

use bytes::Bytes;
use regex::bytes::Regex;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use crate::job::{Argument, Emitter, Job, Kind, Piece};

/// Finds the lines that match a regular expression. Each result is a line `name:offset:line`, in
/// the order of the input.
#[derive(Clone, Debug)]
pub(crate) struct Grep {
    pattern: Regex,
    /// The pattern in Unicode normalization form NFC, in which an accent and its letter are one
    /// character. `None` if the pattern already has this form.
    composed: Option<Regex>,
}

impl Grep {
    /// Creates the job with a pattern in the syntax of the `regex` crate.
    ///
    /// # Errors
    /// Returns an error if the pattern is invalid.
    pub(crate) fn new(pattern: &str) -> Result<Grep, regex::Error> {
        let composed = compose(pattern).and_then(|composed| Regex::new(&composed).ok());
        Ok(Grep { pattern: Regex::new(pattern)?, composed })
    }

    /// Whether the pattern matches `line`. Unicode can encode an accented letter as one character or as two,
    /// so if there is no direct match, the pattern and the line are also compared in NFC.
    fn is_match(&self, line: &[u8]) -> bool {
        if self.pattern.is_match(line) {
            return true;
        }
        match (str::from_utf8(line).ok().and_then(compose), &self.composed) {
            (Some(line), pattern) => {
                pattern.as_ref().unwrap_or(&self.pattern).is_match(line.as_bytes())
            }
            (None, pattern) => pattern.as_ref().is_some_and(|pattern| pattern.is_match(line)),
        }
    }
}

/// Returns the text in NFC, unless it has this form already.
fn compose(text: &str) -> Option<String> {
    (!text.is_ascii() && !is_nfc(text)).then(|| text.nfc().collect())
}

pub(super) fn kind() -> Kind {
    let about = "the lines that match a regular expression: lines `name:offset:line`";
    let pattern = Argument { name: "pattern", about: "a regular expression", required: true };
    Kind::new("grep", about, |arguments| {
        let pattern = arguments.get("pattern").map_or("", String::as_str);
        Grep::new(pattern)
            .map_err(|error| format!("pattern {}: {error}", crate::stdio::quoted(pattern)))
    })
    .with_argument(pattern)
}

impl Job for Grep {
    /// The name of the input, and the offset of the line in bytes.
    type Key = (String, u64);
    type Value = Bytes;
    type Output = Bytes;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        for (offset, line) in piece.lines() {
            if self.is_match(line) {
                emit.emit_owned((piece.name.to_owned(), offset), Bytes::copy_from_slice(line));
            }
        }
        Ok(())
    }

    fn heap_bytes(&self, line: &Bytes) -> usize {
        line.len()
    }

    fn reduce(
        &self,
        (name, offset): &(String, u64),
        lines: &mut dyn Iterator<Item = Bytes>,
    ) -> Result<Bytes, String> {
        lines.next().ok_or_else(|| format!("{name}: no line at byte {offset}"))
    }

    fn line(
        &self,
        (name, offset): &(String, u64),
        line: &Bytes,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        write!(out, "{name}:{offset}:")?;
        out.write_all(line)?;
        out.write_all(b"\n")
    }

    /// Instructions result lines by name, then by offset. A name may itself contain a number between colons, so it
    /// is unclear where the name ends. This function therefore splits both lines at each such number, and
    /// compares the pieces in turn: texts by their bytes, and numbers by their value.
    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering {
        let mut one = one;
        let mut other = other;
        loop {
            match (divided(one), divided(other)) {
                (Some((name, number, rest)), Some((other_name, other_number, other_rest)))
                    if name == other_name && number == other_number =>
                {
                    one = rest;
                    other = other_rest;
                }
                (Some((name, number, _)), Some((other_name, other_number, _))) => {
                    return (name, number).cmp(&(other_name, other_number));
                }
                (Some((name, _, _)), None) => return name.cmp(other).then(Ordering::Greater),
                (None, Some((name, _, _))) => return one.cmp(name).then(Ordering::Less),
                (None, None) => return one.cmp(other),
            }
        }
    }
}

/// Finds the first number between colons. Returns the text before it, the number, and the text
/// after it.
fn divided(line: &[u8]) -> Option<(&[u8], u64, &[u8])> {
    let mut from = 0;
    loop {
        let end = from + line[from..].iter().position(|byte| *byte == b':')?;
        from = end + 1;
        let digits = line[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (number, rest) = line[from..].split_at(digits);
        let number = std::str::from_utf8(number).ok().and_then(|number| number.parse().ok());
        if let (Some(number), Some(rest)) = (number, rest.strip_prefix(b":")) {
            return Some((&line[..end], number, rest));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    fn compare(one: &[u8], other: &[u8]) -> Ordering {
        static GREP: LazyLock<Grep> = LazyLock::new(|| Grep::new("").unwrap());
        GREP.compare_lines(one, other)
    }

    fn lines(draws: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let bits = [&b":"[..], b":9:", b":10:", b"a", b"1", b" "];
        let line = |draws: &Vec<u8>| {
            draws.iter().flat_map(|draw| bits[usize::from(*draw) % bits.len()]).copied().collect()
        };
        draws.iter().take(20).map(line).collect()
    }

    #[test]
    fn lines_are_ordered_by_name_then_offset() {
        let lines = [
            "/in/a:9:z",
            "/in/a:10:b",
            "/in/a:100:a",
            "/in/a b:0:x",
            "/in/a.txt:1:",
            "/in/b:c:1:x",
            "/in/b:c:11:a",
            "s3://b/a:2:x",
            "s3://b/a:12:",
        ];
        assert!(lines.is_sorted_by(|one, other| compare(one.as_bytes(), other.as_bytes()).is_lt()));
        // An input name that contains a number between colons.
        assert_eq!(compare(b"/in/a:7:b:9:x", b"/in/a:7:b:10:x"), Ordering::Less);
    }

    #[test]
    fn line_order_is_consistent() {
        fn holds(draws: Vec<Vec<u8>>) -> bool {
            let mut lines = lines(&draws);
            lines.sort_by(|one, other| compare(one, other));
            (0..lines.len()).all(|at| {
                (at..lines.len()).all(|later| {
                    compare(&lines[at], &lines[later]).is_le()
                        && compare(&lines[later], &lines[at]).is_ge()
                })
            })
        }
        let cases = test_support::short_or_long(5, 100);
        test_support::quickcheck().tests(cases).quickcheck(holds as fn(Vec<Vec<u8>>) -> bool);
    }
}
