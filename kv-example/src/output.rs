//! Formats and prints keys, values, tables and progress bars.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use indicatif::{ProgressBar, ProgressStyle};
pub(crate) use raft_service::stdio::{print_line, size, table};
use raft_service::{Failure, stdio};
use serde_json::{Map, Value, json};

use crate::store::Versioned;

/// Prints bytes on stdout.
pub(crate) fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).or_else(stdout_outcome)
}

/// Converts a failed write to stdout into the command's result. If the reader has closed stdout, as `head`
/// does, the command succeeds.
pub(crate) fn stdout_outcome(error: io::Error) -> Result<(), Failure> {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Ok(());
    }
    Err(Failure::environment(format!("cannot write to stdout: {error}")))
}

/// Returns a value as one line. Unprintable characters are escaped, as in `\n` or `\xff`, and
/// backslashes are doubled.
#[must_use]
pub(crate) fn escaped(bytes: &[u8]) -> String {
    let mut line = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => line.push_str("\\\\"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                '\t' => line.push_str("\\t"),
                c if c.is_control() => line.extend(c.escape_unicode()),
                c => line.push(c),
            }
        }
        for byte in chunk.invalid() {
            line.push_str(&format!("\\x{byte:02x}"));
        }
    }
    line
}

/// Returns a key and its value as a JSON object, for the command line and for HTTP. `value_base64`
/// always holds the value. `value` holds it as text if it is printable.
#[must_use]
pub(crate) fn entry_json(key: &str, versioned: &Versioned) -> Value {
    let Versioned { version, value, created, modified, lease } = versioned;
    let mut entry = Map::new();
    entry.insert("key".to_owned(), json!(key));
    entry.insert("version".to_owned(), json!(version.0));
    entry.insert("created".to_owned(), json!(created.0));
    entry.insert("modified".to_owned(), json!(modified.0));
    if let Some(lease) = lease {
        entry.insert("lease".to_owned(), json!(lease.0));
    }
    if let Some(text) = printable(value) {
        entry.insert("value".to_owned(), json!(text));
    }
    entry.insert("value_base64".to_owned(), json!(STANDARD.encode(value)));
    Value::Object(entry)
}

/// Returns a value as text if it has no control characters except tabs and line ends. Returns `None` for
/// other values, because JSON needs six bytes for a control character: a value that consists of NUL bytes
/// would become six times as long.
fn printable(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    let is_printable = |c: char| !c.is_control() || matches!(c, '\t' | '\n' | '\r');
    text.chars().all(is_printable).then_some(text)
}

/// Puts a key in quotes, for use in an error message. A long key is truncated.
#[must_use]
pub(crate) fn quoted(key: &str) -> String {
    const CHARS_MAX: usize = 60;
    match key.char_indices().nth(CHARS_MAX) {
        Some((cut, _)) => format!("{}...", stdio::quoted(&key[..cut])),
        None => stdio::quoted(key),
    }
}

/// Returns a progress bar, which is visible only on a terminal.
pub(crate) fn progress_bar(lines: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(lines);
    let template = "{wide_bar} {human_pos}/{human_len} lines, {eta} left";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

/// Returns a progress bar that is full after `duration`. It is visible only on a terminal.
pub(crate) fn clock(duration: Duration) -> Clock {
    let bar = match io::stderr().is_terminal() {
        true => ProgressBar::new(duration.as_secs().max(1)),
        false => ProgressBar::hidden(),
    };
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {elapsed}, {msg}") {
        bar.set_style(style);
    }
    Clock { bar, done: AtomicU64::new(0) }
}

/// A progress bar that shows the elapsed time.
pub(crate) struct Clock {
    bar: ProgressBar,
    done: AtomicU64,
}

impl Clock {
    /// Counts one operation, and updates the bar.
    pub(crate) fn tick(&self) {
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        if !self.bar.is_hidden() {
            self.bar.set_position(self.bar.elapsed().as_secs());
            self.bar.set_message(format!("{done} done"));
        }
    }

    pub(crate) fn finish_and_clear(&self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::store::Version;

    #[test]
    fn escaped_value_is_one_unambiguous_line() {
        assert_eq!(escaped(b"a\tb\r\n\\n \xff\x00"), "a\\tb\\r\\n\\\\n \\xff\\u{0}");
        assert_eq!(escaped("schön".as_bytes()), "schön");
    }

    #[test]
    fn json_has_text_only_for_printable_value() {
        let json = |value: &'static [u8]| {
            let versioned = Versioned::first(Version(3), Bytes::from_static(value));
            entry_json("k", &versioned).to_string()
        };
        assert_eq!(
            json(b"\"v\"\n"),
            r#"{"created":1,"key":"k","modified":1,"value":"\"v\"\n","value_base64":"InYiCg==","version":3}"#
        );
        let no_text = |base64: &str| {
            format!(
                r#"{{"created":1,"key":"k","modified":1,"value_base64":"{base64}","version":3}}"#
            )
        };
        assert_eq!(json(b"\xff\x00"), no_text("/wA="));
        assert_eq!(json(b"a\x00"), no_text("YQA="));
    }

    #[test]
    fn json_size_is_bounded_by_value_size() {
        for byte in [0, b'"', b'a', 0x1b, 0xff] {
            let value = Bytes::from(vec![byte; 10_000]);
            let json = entry_json("k", &Versioned::first(Version(3), value)).to_string();
            assert!(json.len() < 35_000, "{} bytes for {byte}", json.len());
        }
    }

    #[test]
    fn quoted_key_is_shown_as_typed() {
        assert_eq!(quoted(r"C:\हिन्दी"), r#""C:\हिन्दी""#);
    }

    #[test]
    fn quoted_key_is_cut_between_characters() {
        assert_eq!(quoted("a\n"), r#""a\n""#);
        assert_eq!(quoted(&"ä".repeat(61)), format!("{:?}...", "ä".repeat(60)));
    }
}
