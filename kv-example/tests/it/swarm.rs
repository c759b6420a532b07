//! Tests of the program `kv-swarm`: its output and its exit codes.

use std::process::{Command, Output};

fn swarm(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kv-swarm")).args(arguments).output().unwrap()
}

#[test]
fn swarm_exits_0_without_violation() {
    let output = swarm(&["--seeds", "0..3", "--seconds", "5", "--jobs", "1"]);
    let told = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{told}");
    assert!(told.starts_with("3 seeds") && told.ends_with("no violation\n"), "{told}");
}

/// In this run, only a lagging node still has the events of a watch. The watch advances as slowly
/// as that node, and must not be reported as stuck.
#[test]
fn swarm_accepts_watch_that_follows_lagging_node() {
    let output = swarm(&["--seed", "1798076268"]);
    let told = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{told}");
}

#[test]
fn swarm_exits_2_on_invalid_arguments() {
    for (arguments, problem) in [
        (&[][..], "say which seed to run"),
        (&["--seeds", "7"], "expected FROM..TO"),
        (&["--seed", "7", "--clients", "0"], "no clients"),
        (&["--seed", "7", "--faults", "rain"], "rain"),
    ] {
        let output = swarm(arguments);
        let told = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{told}");
        assert!(told.contains(problem) && told.lines().count() == 1, "{told}");
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn swarm_help_shows_usage_and_exit_codes() {
    let output = swarm(&["--help"]);
    let told = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0));
    for part in ["Usage: kv-swarm", "--seeds", "--shrink", "Exit codes:"] {
        assert!(told.contains(part), "{part} is missing: {told}");
    }
}
