//! The data directory of a sole voter, which no other node can replace.

use std::fs;
use std::process::Command;

use test_support::ProcessCluster;

use super::{operate, recover, with_sole_voter};
use crate::processes::{Programs, Run, empty};

fn restart(site: &ProcessCluster) -> Command {
    site.node_command(1, &format!("--cluster {}", site.first_members(1)))
}

#[track_caller]
fn serves(site: &mut ProcessCluster) {
    let command = restart(site);
    super::serves(site, command);
}

#[test]
fn sole_voter_returns_once_its_directory_is_usable() {
    let mut site = ProcessCluster::with_directories(2);
    let list = site.first_members(1);
    fs::write(site.path("node1/identity.tmp"), "").unwrap();
    fs::create_dir(site.path("node1/log")).unwrap();
    restart(&site).fails(2, "as for the first start; create a node with --init");
    site.launch_ready(&[1], &format!("--init --cluster {list}"));
    operate(&site, 1, "propose 5 --idempotency-key k");

    restart(&site).fails(2, "stop that node first");
    site.kill(1);
    site.service("node --id 2 --data node1").fails(2, "check the path and the id");
    serves(&mut site);

    fs::remove_file(site.path("node1/lock")).unwrap();
    fs::create_dir(site.path("node1/lock")).unwrap();
    restart(&site).fails(2, "move this file or folder away");
    fs::remove_dir(site.path("node1/lock")).unwrap();
    fs::remove_dir(site.path("node1/snapshots")).unwrap();
    fs::write(site.path("node1/snapshots"), "").unwrap();
    restart(&site).fails(2, "move this file or folder away");
    fs::remove_file(site.path("node1/snapshots")).unwrap();
    serves(&mut site);
}

#[test]
fn sole_voter_returns_from_a_backup_or_a_recovery() {
    let mut site = with_sole_voter(1);
    let list = site.first_members(1);
    site.launch_ready(&[1], &format!("--cluster {list}"));
    assert_eq!(operate(&site, 1, "query Total"), 5);
    operate(&site, 1, "snapshot --json");
    operate(&site, 1, "backup --to backup --json");
    site.kill(1);

    empty(&site, "node1/log");
    restart(&site).fails(2, "recover a new cluster from this directory and accept");
    recover(&site, 1, " --accept-loss");
    serves(&mut site);

    fs::write(site.path("node1/identity"), "damaged").unwrap();
    restart(&site).fails(2, "if no other full node has the data, restore a backup");
    site.service("node --id 1 --data backup").fails(2, "restore the backup as a new cluster");
    site.wipe(1);
    let restore = format!("restore --from backup --data node1 --members {list} --json");
    site.raftctl(&restore).json();
    serves(&mut site);

    // A backup has the same mark as a directory whose recovery was interrupted.
    site.lose(1);
    site.rename("backup", "node1");
    restart(&site).fails(2, "run the recovery once more");
    recover(&site, 1, "");
    serves(&mut site);
}
