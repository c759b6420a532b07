//! Tests how much memory a node or a client allocates.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]

mod harness;
mod keys;
mod ordered;
#[path = "../it/ordered_caller.rs"]
mod ordered_caller;
mod sessions;

use std::sync::Mutex;

use kv_example::limits::Limits;
use kv_example::store::Store;

use self::harness::{Harness, scaled};

/// The whole process is counted, so only one test runs at a time.
static ALONE: Mutex<()> = Mutex::new(());

#[test]
fn keys_sessions_and_names_take_little_memory() {
    let _alone = ALONE.lock();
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
