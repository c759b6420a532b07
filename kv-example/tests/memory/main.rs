//! Tests how much memory a node allocates. The whole process is counted, so this program has one test.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]

mod harness;
mod keys;
mod sessions;

use kv_example::limits::Limits;
use kv_example::store::Store;

use self::harness::{Harness, scaled};

#[test]
fn keys_sessions_and_names_take_little_memory() {
    // This node runs until the end. If it freed its memory, that could hide the growth of the next node.
    let history_bytes_max = scaled(Limits::default().history_bytes_max);
    let first = Harness::start(Store::new(Limits { history_bytes_max, ..Limits::default() }));
    keys::keys_take_little_memory(&first);

    // Without this limit, the measured memory would include the history for watches.
    let limits = Limits { history_bytes_max: 0, ..Limits::default() };
    let second = Harness::start(Store::new(limits));
    sessions::sessions_take_little_memory(&second);
    sessions::names_take_no_more_than_they_count_for(&second);
}
