//! Reads the text files of the program, and text on stdin.
//!
//! A text is UTF-8, unless a byte order mark says that it is UTF-16, as Windows PowerShell writes it.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Like [`read`], for the file at `path`.
pub(crate) fn read_file(path: &Path, bytes_max: u64) -> io::Result<String> {
    read(File::open(path)?, bytes_max)
}

/// Reads a text to its end. The error does not name the source, which only the caller knows.
pub(crate) fn read(source: impl Read, bytes_max: u64) -> io::Result<String> {
    let invalid = |problem: String| Err(io::Error::new(ErrorKind::InvalidData, problem));
    let mut bytes = Vec::new();
    if source.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 > bytes_max {
        return invalid(format!("it has more than {bytes_max} bytes"));
    }
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.unwrap_or(0));
    match decoder.decode_to_string_without_replacement(&bytes, &mut text, true) {
        (DecoderResult::Malformed(length, after), read) => {
            let offset = read.saturating_sub(usize::from(length + after));
            let encoding = decoder.encoding().name();
            invalid(format!("byte {offset} is not valid {encoding}; save the text as UTF-8"))
        }
        (DecoderResult::OutputFull, _) => Err(ErrorKind::OutOfMemory.into()),
        (DecoderResult::InputEmpty, _) if text.contains('\0') => invalid(
            "it has zero bytes, as UTF-16 without a byte order mark has; save the text as UTF-8"
                .to_owned(),
        ),
        // Files that were joined with `cat` keep their marks.
        (DecoderResult::InputEmpty, _) => Ok(text.replace("\n\u{feff}", "\n")),
    }
}

/// Encodes `text` so that it can be appended to the file at `path`.
pub(crate) fn encode_for(path: &Path, text: &str) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    File::open(path)?.take(2).read_to_end(&mut head)?;
    let units = text.encode_utf16();
    Ok(match Encoding::for_bom(&head) {
        Some((encoding, _)) if encoding == UTF_16LE => units.flat_map(u16::to_le_bytes).collect(),
        Some((encoding, _)) if encoding == UTF_16BE => units.flat_map(u16::to_be_bytes).collect(),
        Some(_) | None => text.into(),
    })
}

/// Returns `text` with a byte order mark, in each encoding that has one.
#[cfg(test)]
pub(crate) fn with_marks(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{text}");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.clone().into_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_names_the_encoding() {
        for bytes in with_marks("Größe\n\u{feff}\"\u{feff}\"") {
            assert_eq!(read(&bytes[..], 100).unwrap(), "Größe\n\"\u{feff}\"");
        }
    }

    #[test]
    fn invalid_text_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b"caf\xE9\n"[..], "byte 3 is not valid UTF-8"),
            (b"\xEF\xBB\xBFa\xC3", "byte 4 is not valid UTF-8"),
            (b"\xFF\xFEa\0\0\xD8b\0", "byte 4 is not valid UTF-16LE"),
            (b"a\0b\0", "UTF-16 without a byte order mark"),
            (b"123456789", "more than 8 bytes"),
        ] {
            let error = read(bytes, 8).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
