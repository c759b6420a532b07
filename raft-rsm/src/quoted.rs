//! Quotes a user-supplied name in a message, so that the name appears as the user typed it.

use std::fmt::{self, Write};

/// Displays a name in quotes. Unlike `Debug`, this does not escape backslashes, quotes or combining marks
/// (such marks are common in Hindi and Thai). It escapes only characters that could break or reorder the
/// line.
#[derive(Debug)]
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            if disturbs_line(c) {
                write!(f, "{}", c.escape_default())?;
            } else {
                f.write_char(c)?;
            }
        }
        f.write_char('"')
    }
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
    }
}
