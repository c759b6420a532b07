//! Converts the lines of a text that are not UTF-8.

use std::borrow::Cow;
use std::str::from_utf8;

use encoding_rs::WINDOWS_1252;

const UTF_8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// Converts `lines`, which holds whole lines and begins at `offset` in the input, to valid UTF-8. Returns the
/// text in parts, each with its own offset.
///
/// A line that is not UTF-8 is converted and becomes a separate part. Such a line has damaged characters, or
/// was written in another encoding. A byte order mark at the start of a line is dropped. Such marks remain
/// when several files are concatenated.
pub(crate) fn utf8_parts(offset: u64, lines: &[u8]) -> impl Iterator<Item = (u64, Cow<'_, [u8]>)> {
    let mut at = offset;
    let mut rest = lines;
    let between_marks = std::iter::from_fn(move || {
        let text = rest.strip_prefix(UTF_8_BOM).unwrap_or(rest);
        let end = memchr::memmem::find(text, b"\n\xEF\xBB\xBF").map_or(text.len(), |end| end + 1);
        let start = at + (rest.len() - text.len()) as u64;
        at = start + end as u64;
        rest = &text[end..];
        (end > 0).then(|| (start, &text[..end]))
    });
    between_marks.flat_map(|(offset, lines)| valid_parts(offset, lines))
}

fn valid_parts(offset: u64, lines: &[u8]) -> impl Iterator<Item = (u64, Cow<'_, [u8]>)> {
    let mut at = offset;
    let mut rest = lines;
    std::iter::from_fn(move || {
        let valid = from_utf8(rest).map_or_else(|error| error.valid_up_to(), str::len);
        let is_last = valid == rest.len();
        let last_end = rest[..valid].iter().rposition(|byte| *byte == b'\n');
        let whole = if is_last { valid } else { last_end.map_or(0, |end| end + 1) };
        if rest.is_empty() {
            return None;
        }
        let (part, more) = if whole > 0 {
            let (part, more) = rest.split_at(whole);
            (Cow::Borrowed(part), more)
        } else {
            let end = rest.iter().position(|byte| *byte == b'\n');
            let (line, more) = rest.split_at(end.map_or(rest.len(), |end| end + 1));
            (Cow::Owned(converted(line)), more)
        };
        let found = (at, part);
        at += (rest.len() - more.len()) as u64;
        rest = more;
        Some(found)
    })
}

/// Converts a line that is not valid UTF-8. If most of its non-ASCII characters are valid UTF-8,
/// only the invalid bytes are read as Windows-1252. Otherwise the whole line is read as
/// Windows-1252.
fn converted(line: &[u8]) -> Vec<u8> {
    let invalid: usize = line.utf8_chunks().map(|chunk| chunk.invalid().len()).sum();
    let valid = line.utf8_chunks().flat_map(|chunk| chunk.valid().chars());
    if invalid >= valid.filter(|c| !c.is_ascii()).count() {
        return WINDOWS_1252.decode_without_bom_handling(line).0.into_owned().into_bytes();
    }
    let mut text = String::with_capacity(line.len() * 2);
    for chunk in line.utf8_chunks() {
        text += chunk.valid();
        text += &WINDOWS_1252.decode_without_bom_handling(chunk.invalid()).0;
    }
    text.into_bytes()
}
