//! Reports a test that cannot run on this machine: see "Skipped tests" in `docs/internals/testing.md`.
//!
//! `.ci/skip` does the same for the steps of the scripts.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::{env, thread};

/// Reports that the current test leaves out its checks, or a part of them. `why` names the missing
/// tool or right. Call this on the thread of the test, because that thread has the test's name.
///
/// The report goes to stderr, and to the end of the file that the variable `SKIP_LOG` names.
///
/// # Panics
///
/// If the variable `FAIL_ON_SKIP` is neither empty nor `0`, or if `SKIP_LOG` cannot be written.
#[track_caller]
pub fn skip(why: impl Display) {
    let package = env::var("CARGO_PKG_NAME").map_or(String::new(), |name| name + " ");
    let thread = thread::current();
    let test = thread.name().unwrap_or("(unnamed thread)");
    let why = why.to_string().trim().replace('\n', " ");
    if crate::is_set("FAIL_ON_SKIP") {
        panic!("FAIL_ON_SKIP is set, and {package}{test} cannot run: {why}");
    }

    // A single write keeps the lines of parallel tests apart. The test harness would hide the
    // output of `eprintln!`.
    let line = format!("skipped: {package}{test}: {why}\n");
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os("SKIP_LOG").filter(|path| !path.is_empty()) {
        let log = File::options().create(true).append(true).open(&path);
        if let Err(error) = log.and_then(|mut log| log.write_all(line.as_bytes())) {
            panic!("cannot write to SKIP_LOG, {}: {error}", path.display());
        }
    }
}
