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

/// Asserts that a value matches a pattern. The oldest supported Rust has no `std::assert_matches`.
#[macro_export]
macro_rules! assert_matches {
    ($value:expr, $pattern:pat $(if $guard:expr)? $(,)?) => {
        match $value {
            $pattern $(if $guard)? => {}
            ref other => panic!("{other:?} does not match {}", stringify!($pattern $(if $guard)?)),
        }
    };
}
