//! The lengths of random tests: see "Short and long runs" in `docs/internals/testing.md`.

use std::ops::Range;

/// Returns whether the tests run in their long form, because `LONG_TESTS` is neither empty nor `0`.
pub fn is_long() -> bool {
    crate::is_set("LONG_TESTS")
}

/// Returns how many seeds, cases or rounds a test runs.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}

/// Returns `full` in `.ci/run`, which sets `FULL_TESTS`, and in a long run. Plain `cargo test` does not
/// optimise `raft-rsm`, so it gets `quick`.
pub fn quick_or_full<T>(quick: T, full: T) -> T {
    if is_long() || crate::is_set("FULL_TESTS") { full } else { quick }
}

/// Returns all of these seeds in a long run. `.ci/run` gets the first tenth, and plain `cargo test` the
/// first thirtieth. Each gets at least one.
pub fn seeds(all: Range<u64>) -> Range<u64> {
    let count = (all.end - all.start).div_ceil(quick_or_full(30, 10));
    short_or_long(all.start..all.start + count, all)
}
