//! Stores a text with one key per line, and restores it byte for byte.
//!
//! Line 1 has the key `0000000001`, and so on. Each key's value is the line without the line feed, but with
//! the carriage return if there is one. The key `import` holds the manifest: the number of lines, and
//! whether the last one ends with a line feed. An import marks the manifest as incomplete before it writes
//! the first line, and marks it as complete at the very end. So an export never returns a partly imported
//! text, or leftover lines of an earlier, longer text.

mod export;
mod import;
mod lines;

pub(crate) use export::export_entries;
pub(crate) use export::{ExportError, export};
pub use import::{Import, ImportError, Imported};
pub(crate) use lines::Lines;
pub use lines::{LINE_BYTES_MAX, LinesError, Statistics, statistics};
use serde::{Deserialize, Serialize};

/// The key of the [`Manifest`].
pub(crate) const MANIFEST_KEY: &str = "import";

/// The number of digits in the key of a line. Ten digits suffice for any text, and the fixed width makes
/// the keys sort like the line numbers.
const KEY_DIGITS: usize = 10;

/// Information about the stored text: the value of the key [`MANIFEST_KEY`], as JSON.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The number of lines.
    pub(crate) lines: u64,
    /// Whether the last line ends with a line feed.
    pub(crate) final_line_feed: bool,
    /// Whether all lines are written.
    pub(crate) complete: bool,
    /// The highest line number that the store may contain, from this import or an earlier one.
    pub(crate) lines_max: u64,
}

impl Manifest {
    fn to_bytes(self) -> bytes::Bytes {
        let Manifest { lines, final_line_feed, complete, lines_max } = self;
        let json = serde_json::json!({
            "lines": lines,
            "final_line_feed": final_line_feed,
            "complete": complete,
            "lines_max": lines_max,
        });
        bytes::Bytes::from(json.to_string())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Manifest> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Returns the key of a line. The first line has the number 1.
#[must_use]
pub(crate) fn line_key(number: u64) -> String {
    format!("{number:0KEY_DIGITS$}")
}

/// Returns the number of the line with this key, or `None` if the key does not belong to a line.
fn line_number(key: &str) -> Option<u64> {
    let digits = key.len() == KEY_DIGITS && key.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| key.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_keys_sort_by_line_number() {
        assert_eq!(line_key(7), "0000000007");
        assert!(line_key(9) < line_key(10) && line_key(999_999) < line_key(1_000_000));
        assert_eq!(line_number("0000000010"), Some(10));
        for other in ["", "import", "10", "00000000010", "000000001x", "+000000001"] {
            assert_eq!(line_number(other), None, "{other}");
        }
    }

    #[test]
    fn manifest_round_trips_and_rejects_other_values() {
        let manifest = Manifest { lines: 3, final_line_feed: true, complete: false, lines_max: 9 };
        assert_eq!(Manifest::from_bytes(&manifest.to_bytes()), Some(manifest));
        assert_eq!(Manifest::from_bytes(b"hello"), None);
    }
}
