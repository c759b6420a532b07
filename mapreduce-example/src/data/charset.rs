//! Detects the character encoding of a text, and detects files that are not text.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::from_utf8;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};

const UTF_8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// The signatures of unsupported file formats: the offset, the bytes at that offset, and the name
/// of the format.
const OTHERS: [(usize, &[u8], &str); 12] = [
    (0, b"\xFD7zXZ\0", "packed with xz"),
    (0, b"\x04\x22\x4D\x18", "packed with lz4"),
    (0, b"\x1F\x9D", "packed with compress"),
    (0, b"\x1F\x8B", "packed twice"),
    (0, b"7z\xBC\xAF", "a 7z archive"),
    (0, b"PK\x03\x04", "a ZIP archive or an Office document"),
    (257, b"ustar", "a tar archive"),
    (0, b"%PDF-", "a PDF document"),
    (0, b"{\\rtf", "an RTF document"),
    (0, b"\xD0\xCF\x11\xE0", "an Office document"),
    (0, b"\xFF\xFE\0\0", "text in UTF-32"),
    (0, b"\0\0\xFE\xFF", "text in UTF-32"),
];

/// Detects UTF-16 from `head`, the first bytes of a text. Returns the UTF-16 variant (little-endian or
/// big-endian), or `None` if the text is not in UTF-16.
///
/// # Errors
/// The content is not text in a supported encoding. The error names the content's probable format.
pub(super) fn utf16(head: &[u8]) -> Result<Option<&'static Encoding>, &'static str> {
    for (at, bytes, name) in OTHERS {
        if head.get(at..).is_some_and(|rest| rest.starts_with(bytes)) {
            return Err(name);
        }
    }
    match head {
        [0xFF, 0xFE, ..] => return Ok(Some(UTF_16LE)),
        [0xFE, 0xFF, ..] => return Ok(Some(UTF_16BE)),
        _ => {}
    }
    if !head.contains(&0) {
        return Ok(None);
    }
    // Detect UTF-16 without a byte order mark by its zero bytes: each ASCII character, such as a space or a
    // line end, has a zero as its first or second byte. Text in UTF-8 may also contain a few zero bytes. So
    // if the content could be UTF-8, require a zero byte in most characters. If it cannot be UTF-8, a few
    // zero bytes are enough.
    let zeroes = |first: usize| head.iter().skip(first).step_by(2).filter(|byte| **byte == 0);
    let even = zeroes(0).count();
    let odd = zeroes(1).count();
    let is_control = |byte: &u8| matches!(byte, 1..=8 | 14..=25 | 28..=31);
    let may_be_utf8 = is_utf8(head) && !head.iter().any(is_control);
    let many = if may_be_utf8 { head.len() * 2 / 5 } else { head.len() / 32 };
    // Detect mixed encodings. They occur because Windows PowerShell appends UTF-16 to a file even if the
    // file's existing text has another encoding.
    let has_run =
        |is_pair: fn(&[u8]) -> bool| head.windows(16).any(|run| run.chunks(2).all(is_pair));
    if has_run(|pair| matches!(pair, [b' '..=b'~', 0]))
        && has_run(|pair| matches!(pair, [b' '..=b'~', b' '..=b'~']))
        && may_be_utf8
    {
        return Err("a mix of UTF-16 and another encoding");
    }
    if even == 0 && odd > many {
        return Ok(Some(UTF_16LE));
    }
    if odd == 0 && even > many {
        return Ok(Some(UTF_16BE));
    }
    let is_text =
        is_utf8(head) && head.iter().filter(|byte| is_control(byte)).count() <= head.len() / 64;
    if is_text { Ok(None) } else { Err("binary data") }
}

/// Guesses the encoding of a text from its beginning. Returns [`WINDOWS_1252`] if the beginning
/// seems to use only that encoding. Returns `None` if it seems to be UTF-8, or a mix of both. The
/// lines of a mixed text are later converted one by one.
///
/// # Errors
/// The text seems to have another encoding. The error says which one, and what to do.
pub(super) fn legacy(head: &[u8]) -> Result<Option<&'static Encoding>, String> {
    let refused = |what: &str, name: &str| {
        Err(format!(
            "its text seems to be in {what}: convert it first, for example with iconv -f {name} -t UTF-8"
        ))
    };
    let mut escapes = memchr::memchr_iter(0x1B, head);
    if escapes.any(|at| matches!(head[at + 1..], [b'$', b'@' | b'B', ..])) {
        return refused("ISO-2022-JP", "ISO-2022-JP");
    }
    // The last character of `head` may be cut off, so only whole lines count.
    let end = head.iter().rposition(|byte| *byte == b'\n');
    let lines = end.map_or(head, |end| &head[..end]);
    // Guessing is slow, and all signs of another encoding below are bytes that are invalid in UTF-8.
    if from_utf8(lines).is_ok() {
        return Ok(None);
    }
    let mut invalid = Vec::new();
    let mut valid_chars = 0;
    for chunk in lines.utf8_chunks() {
        invalid.extend_from_slice(chunk.invalid());
        valid_chars += chunk.valid().chars().filter(|c| !c.is_ascii()).count();
    }
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(lines, true);
    let encoding = detector.guess(None, Utf8Detection::Deny);
    // `EncodingDetector` does not know the encodings of DOS and old Macs. So if it guesses Windows-1252,
    // check separately for the letters of these encodings.
    let letters = invalid.iter().filter(|byte| **byte >= 0xC0).count();
    if encoding == WINDOWS_1252 && letters_of_dos(lines) > letters.max(valid_chars).max(1) {
        return refused("an encoding of DOS (CP850) or of old Macs (MACINTOSH)", "CP850");
    }
    // Assume UTF-8 with a few damaged characters if invalid bytes are rare. Also assume UTF-8 if the invalid
    // bytes have at most two distinct values, which is too little evidence for guessing an encoding.
    let different: BTreeSet<u8> = invalid.iter().copied().collect();
    if different.len() <= 2 || invalid.len() <= valid_chars {
        return Ok(None);
    }
    if encoding != WINDOWS_1252 {
        return refused(encoding.name(), encoding.name());
    }
    Ok((valid_chars == 0).then_some(encoding))
}

/// Counts the bytes that suggest an encoding of DOS or old Macs. Such a byte lies between two
/// letters, and is an accented letter in those encodings, but rarely a letter in Windows-1252.
fn letters_of_dos(text: &[u8]) -> usize {
    // These bytes are common between letters in Windows-1252: an ellipsis, apostrophes, dashes, and
    // the ligature in "manœuvre".
    const OF_WINDOWS: [u8; 6] = [0x85, 0x91, 0x92, 0x96, 0x97, 0x9C];
    let is_one = |around: &&[u8]| {
        matches!(around, [before, byte @ (0x80..=0x9F | 0xA1..=0xA5), after]
            if before.is_ascii_alphabetic() && after.is_ascii_alphabetic() && !OF_WINDOWS.contains(byte))
    };
    text.windows(3).filter(is_one).count()
}

/// Whether the bytes are UTF-8, except for a last character that is cut off.
fn is_utf8(bytes: &[u8]) -> bool {
    from_utf8(bytes).map_or_else(|error| error.error_len().is_none(), |_| true)
}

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
