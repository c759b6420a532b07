//! Escapes the text of users, so that it cannot add a line to a log or control a terminal.
//!
//! Backslashes stay as they are, so escaping a text again does not change it. But `tracing` prints a field that is a
//! string with `Debug`, which doubles them. So log an escaped text with `%`.

use std::fmt;

/// Displays a name in quotes. Unlike `Debug`, this does not escape backslashes, quotes or combining marks
/// (such marks are common in Hindi and Thai). It escapes only characters that could break or reorder the
/// line. The format `{:#}` leaves out the quotes.
#[derive(Debug)]
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = if f.alternate() { "" } else { "\"" };
        write!(f, "{quote}{}{quote}", escaped(self.0))
    }
}

/// Returns `text` with an escape, such as `\n`, for each character that could break or reorder the line.
pub(crate) fn escaped(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if disturbs_line(c) { line.extend(c.escape_default()) } else { line.push(c) }
    }
    line
}

pub(crate) fn disturbs_line(c: char) -> bool {
    // The ranges are Unicode's line and paragraph separators, and its bidirectional controls.
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_escapes_only_what_could_break_the_line() {
        for name in ["हिन्दी", "น้ำ", "e\u{301}", "❤\u{fe0f}", r"C:\new", "a \"b\""]
        {
            assert_eq!(Quoted(name).to_string(), format!("\"{name}\""));
        }
        assert_eq!(Quoted("a\n\x1b\u{202e}").to_string(), r#""a\n\u{1b}\u{202e}""#);
        assert_eq!(format!("{:#}", Quoted(&escaped("a\n"))), r"a\n");
    }
}
