//! Runs a test in a process of its own, if other tests would disturb it.

use std::env;
use std::process::Command;

use test_support::{Ran, assert_contains};

const IS_CHILD: &str = "RAFT_TEST_IS_CHILD";

/// Starts the test `name` again in a child process, and calls `test` only there.
pub(crate) fn in_own_process(name: &str, test: fn()) {
    if env::var_os(IS_CHILD).is_some() {
        return test();
    }
    let mut child = Command::new(env::current_exe().unwrap());
    let output = Ran::of(child.arg(name).env(IS_CHILD, "1")).ok().stdout;
    assert_contains(&String::from_utf8_lossy(&output), &["ok. 1 passed"]);
}
