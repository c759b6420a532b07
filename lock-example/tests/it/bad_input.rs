//! Tests of invalid arguments, of commands that cannot start, and of a store that does not answer.

use crate::process::{Nodes, run};

const CLUSTER: &str = "1=127.0.0.1:1";

#[test]
fn run_refuses_invalid_options_with_exit_code_2() {
    let run_with = |args: &[&str]| {
        let mut all = vec!["run", "--cluster", CLUSTER, "--name", "l"];
        all.extend(args);
        run(&all)
    };
    run_with(&["--ttl", "0", "--", "true"]).fails(2, &["--ttl", "100ms"]);
    run_with(&["--ttl", "25h", "--", "true"]).fails(2, &["--ttl", "24 h"]);
    run_with(&["--ttl", "soon", "--", "true"]).fails(2, &["--ttl", "10s"]);
    run_with(&["--wait=-1s", "--", "true"]).fails(2, &["--wait"]);
    run_with(&["--grace", "é", "--", "true"]).fails(2, &["--grace"]);
    run(&["run", "--cluster", "nonsense", "--name", "l", "--", "true"]).fails(2, &["--cluster"]);
    run(&["run", "--cluster", CLUSTER, "--name", "", "--", "true"]).fails(2, &["--name"]);
    let long = "n".repeat(257);
    run(&["run", "--cluster", CLUSTER, "--name", &long, "--", "true"]).fails(2, &["256"]);
}

#[test]
fn incomplete_command_line_prints_usage() {
    for args in [
        &["run", "--cluster", CLUSTER, "--name", "l"][..],
        &["run", "--cluster", CLUSTER, "--name", "l", "--"],
        &["run", "--name", "l", "--", "true"],
        &[],
        &["hang"],
    ] {
        let ran = run(args);
        assert_eq!(ran.code, Some(2), "{ran:?}");
        assert!(ran.stderr.contains("Usage: lock-example"), "{ran:?}");
    }
}

#[test]
fn run_exits_125_when_store_does_not_answer() {
    let ran = run(&["run", "--cluster", CLUSTER, "--name", "l", "--wait", "500ms", "--", "true"]);
    ran.fails(125, &["\"l\"", "did not answer in time"]);
}

#[test]
fn run_names_the_cause_whichever_time_limit_ends_it() {
    let address = test_support::free_address();
    for limit in ["--wait=2s", "--timeout=2s"] {
        let ran = run(&["run", "--cluster", &address, "--name", "l", limit, "--", "true"]);
        ran.fails(125, &[&address]);
    }
}

#[test]
#[cfg(unix)]
fn run_starts_scripts_as_a_shell_does() {
    use std::os::unix::fs::PermissionsExt;
    let nodes = Nodes::start();
    let start = |name: &str, text: &str| {
        // A child process writes the script. If this process did, another test could inherit the open file,
        // and the system would refuse to run it.
        let script = nodes.path(name).display().to_string();
        let write = ["-c", r#"printf %s "$1" > "$0""#, &script, text];
        assert!(std::process::Command::new("sh").args(write).status().unwrap().success());
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        run(&["run", "--cluster", &nodes.store.members, "--name", "l", "--", &script, "a b"])
    };
    assert_eq!(start("plain", "echo \"$LOCK_NAME $1\"\n").ok().stdout, b"l a b\n");
    start("windows", "#!/bin/sh\r\ntrue\r\n").fails(127, &["#!", "Windows line end"]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_exits_127_or_126_if_command_cannot_start() {
    let nodes = Nodes::start();
    let start = |command: &str| {
        run(&["run", "--cluster", &nodes.store.members, "--name", "l", "--", command])
    };
    start("/no/such/command").fails(127, &["/no/such/command"]);
    start("/").fails(126, &["cannot start"]);
    // The lock is free again after a command could not start, before its lease would end.
    assert_eq!(nodes.run(&["--wait", "30s"], "exit 0").code, Some(0));
}

#[test]
fn append_refuses_missing_token_and_file_without_tokens() {
    let nodes = Nodes::start();
    let file = nodes.path("file").display().to_string();
    run(&["append", &file, "text"]).fails(2, &["LOCK_TOKEN", "--token"]);
    run(&["append", "--token", "x", &file, "text"]).fails(2, &["--token"]);
    std::fs::write(&file, "dear diary\n").unwrap();
    run(&["append", "--token", "7", &file, "text"]).fails(2, &["token"]);
    assert_eq!(nodes.read("file"), "dear diary\n");
    let nowhere = nodes.path("no/such/directory").display().to_string();
    run(&["append", "--token", "7", &nowhere, "text"]).fails(2, &["no/such/directory"]);
}

#[test]
fn hold_refuses_long_line_before_it_ends() {
    let nodes = Nodes::start();
    let mut holder = nodes.hold("1m");
    assert_eq!(holder.send(&"x".repeat(200_000)), "refused: a line has more than 65536 bytes");
    assert_eq!(holder.send("its end\nthe next line\r\n"), "written");
    assert_eq!(nodes.read("fenced"), format!("{}\tthe next line\n", holder.token));
}
