//! Parses the key in a path, which is one percent-encoded segment.

use axum::http::Uri;
use raft_service::http::HttpError;

use super::error;

/// The part of a path before the key.
pub(super) const PREFIX: &str = "/v1/kv/";

/// Returns the key in the path of a request.
pub(super) fn of(uri: &Uri) -> Result<String, HttpError> {
    decode(uri.path().strip_prefix(PREFIX).unwrap_or_default())
}

pub(super) fn decode(segment: &str) -> Result<String, HttpError> {
    if segment.contains('/') {
        return Err(error::bad(
            "bad-key",
            "a key must be one segment of the path; send a / in the key as %2F, and let no proxy decode it",
        ));
    }
    let mut bytes = Vec::with_capacity(segment.len());
    let mut rest = segment.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
        let byte = digit(rest.next()).zip(digit(rest.next())).map(|(high, low)| high << 4 | low);
        match byte.and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte) => bytes.push(byte),
            None => {
                return Err(error::bad(
                    "bad-key",
                    "a % in a path must be followed by two hexadecimal digits; send a % in the key as %25",
                ));
            }
        }
    }
    String::from_utf8(bytes).map_err(|_| error::bad("bad-key", "a key must be UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_accepts_one_segment_of_utf8() {
        for (segment, key) in [
            ("a", "a"),
            ("", ""),
            ("a%2Fb", "a/b"),
            ("100%25", "100%"),
            ("%C3%a4", "ä"),
            ("a+b", "a+b"),
        ] {
            assert_eq!(decode(segment).unwrap(), key);
        }
        for senseless in ["a/b", "%", "%4", "%zz", "%+4", "%ff", "%C3"] {
            assert!(decode(senseless).is_err(), "{senseless}");
        }
    }
}
