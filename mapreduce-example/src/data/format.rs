//! Formats keys for messages.

use std::io::{self, ErrorKind, Write};

use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// The greatest length of a formatted key, in bytes.
const SHOWN_BYTES_MAX: usize = 100;

/// Formats a key as JSON, with byte strings as text. The result is truncated if the key is long, or
/// if JSON cannot represent it.
pub(crate) fn format_key<K: Serialize + ?Sized>(key: &K) -> String {
    let mut out = Cut(Vec::new());
    let is_whole = key.serialize(&mut Serializer::with_formatter(&mut out, AsText)).is_ok();
    let mut text = match String::from_utf8(out.0) {
        Ok(text) => text,
        // The text was cut within a character. Drop the first part of this character.
        Err(error) => {
            let valid = error.utf8_error().valid_up_to();
            let mut bytes = error.into_bytes();
            bytes.truncate(valid);
            String::from_utf8(bytes).unwrap_or_default()
        }
    };
    if !is_whole {
        text.push('…');
    }
    text
}

/// A writer that accepts [`SHOWN_BYTES_MAX`] bytes, and then fails.
struct Cut(Vec<u8>);

impl Write for Cut {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(SHOWN_BYTES_MAX - self.0.len());
        if taken == 0 && !bytes.is_empty() {
            return Err(ErrorKind::WriteZero.into());
        }
        self.0.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct AsText;

impl Formatter for AsText {
    fn write_byte_array<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        value: &[u8],
    ) -> io::Result<()> {
        // Do not convert more bytes than can be shown.
        let some = &value[..value.len().min(SHOWN_BYTES_MAX)];
        serde_json::to_writer(writer, &String::from_utf8_lossy(some)).map_err(io::Error::from)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn key_is_shown_as_text_and_truncated() {
        assert_eq!(format_key("a \"b\"\n"), r#""a \"b\"\n""#);
        assert_eq!(format_key(&("in", 7_u64)), r#"["in",7]"#);
        assert_eq!(format_key(&Bytes::from_static(b"ab\xFF")), "\"ab\u{FFFD}\"");
        let cut = format!("\"{}…", "k".repeat(SHOWN_BYTES_MAX - 1));
        assert_eq!(format_key(&"k".repeat(5 << 20)), cut);
        assert_eq!(format_key(&Bytes::from(vec![b'k'; 5 << 20])), cut);
        // Each character has two bytes. After the quotation mark, 99 bytes are left, so the last
        // character is cut.
        assert_eq!(format_key(&"ß".repeat(100)), format!("\"{}…", "ß".repeat(49)));
    }
}
