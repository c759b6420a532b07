//! The short and the long form of random tests: see "Short and long runs" in `docs/internals/testing.md`.

use std::ops::Range;

/// Returns whether the tests run in their long form, because `LONG_TESTS` is neither empty nor `0`.
pub fn is_long() -> bool {
    crate::is_set("LONG_TESTS")
}

/// Returns how many seeds, cases or rounds a test runs.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}

/// Returns all of these seeds in a long run. A short run gets the first tenth, and at least one.
pub fn seeds(all: Range<u64>) -> Range<u64> {
    let tenth = (all.end - all.start).div_ceil(10);
    short_or_long(all.start..all.start + tenth, all)
}
