//! Assertions that show the whole value when they fail.

use std::fmt::Display;

/// Asserts that the text of `value` contains all `parts`.
#[track_caller]
pub fn assert_contains(value: &impl Display, parts: &[&str]) {
    let text = value.to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in: {text}");
    }
}
