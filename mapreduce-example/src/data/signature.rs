//! Refuses files that have the signature of a format other than plain text.

/// The signatures of unsupported file formats: the offset, the bytes at that offset, and the name
/// of the format.
const OTHERS: [(usize, &[u8], &str); 13] = [
    (0, b"\xFD7zXZ\0", "packed with xz"),
    (0, b"\x04\x22\x4D\x18", "packed with lz4"),
    (0, b"\x1F\x9D", "packed with compress"),
    (0, b"\x1F\x8B", "packed twice"),
    (0, b"7z\xBC\xAF", "a 7z archive"),
    (0, b"PK\x03\x04", "a ZIP archive or an Office document"),
    (257, b"ustar\0", "a tar archive"),
    (257, b"ustar  \0", "a tar archive"),
    (0, b"%PDF-", "a PDF document"),
    (0, b"{\\rtf", "an RTF document"),
    (0, b"\xD0\xCF\x11\xE0", "an Office document"),
    (0, b"\xFF\xFE\0\0", "text in UTF-32"),
    (0, b"\0\0\xFE\xFF", "text in UTF-32"),
];

pub(super) fn check(head: &[u8]) -> Result<(), String> {
    let has = |at: usize, bytes| head.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    let found = OTHERS.into_iter().find(|(at, bytes, _)| has(*at, bytes));
    found.map_or(Ok(()), |(_, _, name)| Err(format!("it is no plain text: it seems to be {name}")))
}
