//! A real file system that runs full. The test starts itself again with a small tmpfs, in namespaces of
//! its own.

use std::process::Command;
use std::{env, fs};

use raft_rsm::{ProposeError, block_on};
use test_support::{Ran, skip, wait_until};

use crate::cluster::{Notes, new_cluster};

const SMALL_DISK: &str = "RAFT_SQLITE_SMALL_DISK";

#[test]
fn full_disk_refuses_commands_and_loses_none() {
    let dir = tempfile::tempdir().unwrap();
    let in_namespace = |script: &str| {
        let mut command = Command::new("unshare");
        let script = format!("mount -t tmpfs -o size=20m tmpfs \"${SMALL_DISK}\" && {script}");
        command.args(test_support::unshare_options()).args(["--mount", "sh", "-c", &script]);
        command.arg(env::current_exe().unwrap()).env(SMALL_DISK, dir.path());
        command
    };
    if !in_namespace("true").output().is_ok_and(|output| output.status.success()) {
        return skip("`unshare` cannot mount a tmpfs");
    }
    let test = "exec \"$0\" --exact full_disk::on_small_disk --ignored";
    let ran = Ran::of(in_namespace(test).env("TMPDIR", dir.path())).ok();
    assert!(ran.text().contains("1 passed"), "{}", ran.text());
}

#[test]
#[ignore = "another test runs it as a process"]
fn on_small_disk() {
    if env::var_os(SMALL_DISK).is_none() {
        return;
    }
    let site = new_cluster(1);
    let raft = &site.nodes[&1];
    let ballast = site.path("ballast");
    fs::write(&ballast, vec![1; 14 << 20]).unwrap();
    site.add(1..=3);
    // The command is short, so only the database finds the disk full.
    let large = "CREATE TABLE large AS SELECT zeroblob(5 * 1024 * 1024) AS content";
    assert_eq!(block_on(raft.propose(large.to_owned())), Ok(Ok(String::new())));
    wait_until("a full disk", || raft.status().disk_full);
    assert_eq!(block_on(raft.propose("SELECT 1".to_owned())), Err(ProposeError::DiskFull));
    let length = "SELECT length(content), (SELECT count(*) FROM notes) FROM large";
    assert_eq!(block_on(raft.query(length.to_owned())), Ok(Ok("5242880|3".to_owned())));

    fs::remove_file(ballast).unwrap();
    site.wait_for_file(1, length, "5242880|3");
    site.add(1..=5);
}
