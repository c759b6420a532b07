//! Tests of free ports, and of the report of a skip. A test of a skip runs itself again as the test
//! that is skipped.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::{env, fs, io, thread};

/// Set for the second run of a test.
const IS_SKIPPED: &str = "IS_SKIPPED";

/// Runs the current test again. Returns whether it passed, its stderr, and its `SKIP_LOG`.
fn run_again(fail_on_skip: &str) -> io::Result<(bool, String, String)> {
    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    let log = Path::new(env!("CARGO_TARGET_TMPDIR")).join(test);
    fs::write(&log, "earlier\n")?;
    let ran = Command::new(env::current_exe()?)
        .args(["--exact", test])
        .envs([(IS_SKIPPED, "1"), ("FAIL_ON_SKIP", fail_on_skip), ("CARGO_PKG_NAME", "crate")])
        .env("SKIP_LOG", &log)
        .env_remove("RUST_TEST_NOCAPTURE")
        .output()?;
    let stderr = String::from_utf8_lossy(&ran.stderr).into_owned();
    Ok((ran.status.success(), stderr, fs::read_to_string(log)?))
}

#[test]
fn skip_is_printed_and_logged() {
    if env::var_os(IS_SKIPPED).is_some() {
        return test_support::skip("no\ntool\n");
    }
    let line = "skipped: crate skip_is_printed_and_logged: no tool\n";
    for off in ["", "0"] {
        assert_eq!(run_again(off).unwrap(), (true, line.to_owned(), format!("earlier\n{line}")));
    }
}

#[test]
fn skip_fails_with_fail_on_skip() {
    if env::var_os(IS_SKIPPED).is_some() {
        return test_support::skip("no tool");
    }
    assert_eq!(run_again("1").unwrap(), (false, String::new(), "earlier\n".to_owned()));
}

#[test]
fn free_addresses_differ_and_their_blocks_are_reserved() {
    let addresses: BTreeSet<_> = (0..250).map(|_| test_support::free_address()).collect();
    assert_eq!(addresses.len(), 250);
    for address in addresses {
        let block = format!("{}00", &address[..address.len() - 2]);
        assert!(UdpSocket::bind(block).is_err(), "another process could take {address}");
    }
}
