//! The data directory of a sole voter, which no other node can replace.

use std::fs;
use std::process::Command;

use crate::processes::Site;

fn restart(site: &Site) -> Command {
    site.node(1, &format!("--cluster {}", site.list(1)))
}

#[test]
fn sole_voter_returns_once_its_directory_is_usable() {
    let site = Site::new(2);
    let list = site.list(1);
    fs::write(site.path("node1/identity.tmp"), "").unwrap();
    fs::create_dir(site.path("node1/log")).unwrap();
    site.fails(&mut restart(&site), 2, "as for the first start: in a new cluster (--init)");
    let first = site.ready(1, &format!("--init --cluster {list}"));
    site.operate(1, "propose 5 --idempotency-key k");

    site.fails(&mut restart(&site), 2, "stop that node first");
    drop(first);
    let as_other = format!("node --id 2 --data node1 --cluster {}", site.list(2));
    site.fails(&mut site.service(&as_other), 2, "check the path and the id");
    site.serves(&mut restart(&site));

    fs::remove_file(site.path("node1/lock")).unwrap();
    fs::create_dir(site.path("node1/lock")).unwrap();
    site.fails(&mut restart(&site), 2, "move this file or folder away");
    fs::remove_dir(site.path("node1/lock")).unwrap();
    fs::remove_dir(site.path("node1/snapshots")).unwrap();
    fs::write(site.path("node1/snapshots"), "").unwrap();
    site.fails(&mut restart(&site), 2, "move this file or folder away");
    fs::remove_file(site.path("node1/snapshots")).unwrap();
    site.serves(&mut restart(&site));
}

#[test]
fn sole_voter_returns_from_a_backup_or_a_recovery() {
    let site = Site::with_sole_voter(1);
    let list = site.list(1);
    let node = site.ready(1, &format!("--cluster {list}"));
    assert_eq!(site.operate(1, "query Total"), 5);
    site.operate(1, "snapshot --json");
    site.operate(1, "backup --to backup --json");
    drop(node);

    site.empty("node1/log");
    site.fails(&mut restart(&site), 2, "recover a new cluster from this directory and accept");
    site.recover(1, " --accept-loss");
    site.serves(&mut restart(&site));

    fs::write(site.path("node1/identity"), "damaged").unwrap();
    site.fails(&mut restart(&site), 2, "if no other node has the data, restore a backup");
    let on_backup = format!("node --id 1 --data backup --cluster {list}");
    site.fails(&mut site.service(&on_backup), 2, "restore the backup as a new cluster");
    site.empty("node1");
    let restore = format!("restore --from backup --data node1 --members {list} --json");
    site.json(&mut site.raftctl(&restore));
    site.serves(&mut restart(&site));

    // A backup has the same mark as a directory whose recovery was interrupted.
    fs::remove_dir_all(site.path("node1")).unwrap();
    fs::rename(site.path("backup"), site.path("node1")).unwrap();
    site.fails(&mut restart(&site), 2, "run the recovery once more");
    site.recover(1, "");
    site.serves(&mut restart(&site));
}
