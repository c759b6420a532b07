//! Tests of the program `kv-swarm`: its output and its exit codes.

use std::process::Command;

use test_support::{Ran, assert_contains};

fn swarm(arguments: &[&str]) -> Ran {
    Command::new(env!("CARGO_BIN_EXE_kv-swarm")).args(arguments).output().unwrap().into()
}

#[test]
fn swarm_exits_0_without_violation() {
    let ran = swarm(&["--seeds", "0..3", "--seconds", "5", "--jobs", "1"]).ok();
    let told = ran.text();
    assert!(told.starts_with("3 seeds") && told.ends_with("no violation\n"), "{told}");
}

/// In this run, only a lagging node still has the events of a watch. The watch advances as slowly
/// as that node, and must not be reported as stuck.
#[test]
fn swarm_accepts_watch_that_follows_lagging_node() {
    swarm(&["--seed", "1798076268"]).ok();
}

#[test]
fn swarm_exits_2_on_invalid_arguments() {
    for (arguments, problem) in [
        (&[][..], "say which seed to run"),
        (&["--seeds", "7"], "expected FROM..TO"),
        (&["--seed", "7", "--clients", "0"], "no clients"),
        (&["--seed", "7", "--faults", "rain"], "rain"),
    ] {
        let Ran { code, stdout, stderr } = swarm(arguments);
        assert_eq!((code, stdout.len()), (Some(2), 0), "{stderr}");
        assert!(stderr.contains(problem) && stderr.lines().count() == 1, "{stderr}");
    }
}

#[test]
fn swarm_help_shows_usage_and_exit_codes() {
    let ran = swarm(&["--help"]).ok();
    let told = ran.text();
    assert_contains(&told, &["Usage: kv-swarm", "--seeds", "--shrink", "Exit codes:"]);
}
