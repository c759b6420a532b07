//! Stores a text with one key per line, and restores it byte for byte.
//!
//! Line 1 has the key `0000000001`, and so on. Each key's value is the line without the line feed, but with
//! the carriage return if there is one. The key `import` holds the manifest: the number of lines, and
//! whether the last one ends with a line feed.
//!
//! **Invariant: the lines that the manifest describes never change.** So an import that replaces a text first
//! writes its lines to spare keys, such as `import~0000000001`, and switches the manifest to them. It then copies
//! them to the plain keys, and switches back. Wherever it is interrupted, the store has one whole text.

mod claim;
mod export;
mod import;
#[cfg(test)]
#[cfg(feature = "swarm")]
mod interruptions;
mod lines;

pub(crate) use export::export_entries;
pub(crate) use export::{ExportError, export};
pub use import::{Import, ImportError, Imported};
pub(crate) use lines::Lines;
pub use lines::{LINE_BYTES_MAX, LinesError, Statistics, statistics};
use serde::{Deserialize, Serialize};

/// The key of the [`Manifest`].
pub(crate) const MANIFEST_KEY: &str = "import";

/// The two sets of keys that can hold lines.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Area {
    Plain,
    Spare,
}

impl Area {
    fn prefix(self) -> &'static str {
        match self {
            Area::Plain => "",
            Area::Spare => "import~",
        }
    }

    /// Returns the key of a line. The first line has the number 1.
    fn key(self, number: u64) -> String {
        format!("{}{number:0KEY_DIGITS$}", self.prefix())
    }

    /// Returns the number of the line with this key, or `None` if the key does not belong to a line.
    fn number(self, key: &str) -> Option<u64> {
        let key = key.strip_prefix(self.prefix())?;
        let digits = key.len() == KEY_DIGITS && key.bytes().all(|byte| byte.is_ascii_digit());
        digits.then(|| key.parse().ok()).flatten()
    }
}

/// The number of digits in the key of a line. Ten digits suffice for any text, and the fixed width makes
/// the keys sort like the line numbers.
const KEY_DIGITS: usize = 10;

/// Information about the stored text: the value of the key [`MANIFEST_KEY`], as JSON.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The number of lines.
    pub(crate) lines: u64,
    /// Whether the last line ends with a line feed.
    pub(crate) final_line_feed: bool,
    /// Whether the plain keys hold the text.
    pub(crate) complete: bool,
    /// Whether the spare keys hold the text.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) spare: bool,
    /// The highest line number that the plain keys may contain, from this import or an earlier one.
    pub(crate) lines_max: u64,
    /// The same for the spare keys. Those with a higher number belong to the user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) spare_max: u64,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Manifest {
    /// Returns the keys that hold the text, or `None` if no import has been completed.
    fn area(self) -> Option<Area> {
        if self.complete { Some(Area::Plain) } else { self.spare.then_some(Area::Spare) }
    }

    /// Returns the highest line number in `area` that an import may have written.
    fn last_in(self, area: Area) -> u64 {
        match area {
            Area::Plain => self.lines_max,
            Area::Spare => self.spare_max.max(if self.spare { self.lines } else { 0 }),
        }
    }

    fn to_bytes(self) -> bytes::Bytes {
        serde_json::json!(self).to_string().into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Manifest> {
        serde_json::from_slice(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_keys_sort_by_line_number() {
        assert_eq!(Area::Plain.key(7), "0000000007");
        assert!(
            Area::Plain.key(9) < Area::Plain.key(10)
                && Area::Plain.key(999_999) < Area::Plain.key(1_000_000)
        );
        assert_eq!(Area::Plain.number("0000000010"), Some(10));
        for other in ["", "import", "10", "00000000010", "000000001x", "+000000001"] {
            assert_eq!(Area::Plain.number(other), None, "{other}");
        }
    }

    #[test]
    fn manifest_round_trips_and_rejects_other_values() {
        let manifest = Manifest {
            lines: 3,
            final_line_feed: true,
            complete: false,
            spare: true,
            lines_max: 9,
            spare_max: 4,
        };
        assert_eq!(Manifest::from_bytes(&manifest.to_bytes()), Some(manifest));
        assert_eq!(Manifest::from_bytes(b"hello"), None);
    }
}
