//! Nodes start with files in which a bit has flipped, or with an old copy of their files.

use std::fs;

use test_support::{Ran, eventually};

use crate::process::{Cluster, run, start_cluster};

/// Flips a bit of `text` in a file of a stopped node.
pub(crate) fn damage(cluster: &Cluster, id: usize, folder: &str, text: &str) {
    for file in fs::read_dir(cluster.data(id).join(folder)).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|part| part == text.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("node {id} has no {text} in {folder}");
}

#[test]
fn damaged_last_record_loses_no_acknowledged_write() {
    let mut cluster = start_cluster(3, &[]);
    cluster.run(&["put", "key", "before"]).ok();
    cluster.kill(3);
    cluster.run(&["put", "key", "acknowledged"]).ok();
    // The leader has all entries of the other node.
    let intact = cluster.leader();
    let damaged = 3 - intact;
    cluster.kill(damaged);
    cluster.kill(intact);
    damage(&cluster, damaged, "log", "acknowledged");
    cluster.restart(3);
    let ran = cluster.refused_start(damaged, &[]);
    assert!(ran.stderr.contains("no full voter that answers has entry"), "{ran:?}");

    // Two nodes are enough for the repair. The test then kills the intact node, so that the
    // repaired node has the only copy.
    cluster.kill(3);
    cluster.restart(intact);
    cluster.restart(damaged);
    cluster.run(&["put", "other", "value"]).ok();
    cluster.kill(intact);
    cluster.restart(3);
    assert_eq!(cluster.run(&["get", "key"]).ok().text(), "acknowledged\n");
}

#[test]
fn running_cluster_replaces_damaged_log_and_snapshot() {
    let mut cluster = start_cluster(3, &[]);
    for folder in ["log", "snapshots"] {
        let value = format!("value in {folder}");
        cluster.run(&["put", folder, &value]).ok();
        cluster.wait_until_applied();
        if folder == "snapshots" {
            // Compaction keeps the latest entries. Write so many entries that the node needs its
            // snapshot to start.
            fs::write(cluster.path("text"), "line\n".repeat(6000)).unwrap();
            cluster.run(&["import", "text"]).ok();
            cluster.wait_until_applied();
            cluster.run(&["snapshot"]).ok();
        }
        let damaged = cluster.leader() % 3 + 1;
        cluster.kill(damaged);
        damage(&cluster, damaged, folder, &value);
        cluster.restart(damaged);
        cluster.node(damaged).logs(&["the log is repaired"]);
        cluster.make_leader(damaged);
        assert_eq!(cluster.run(&["get", folder]).ok().text().trim_end(), value);
    }
}

#[test]
fn single_damaged_node_starts_only_after_accepted_loss() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "before"]).ok();
    cluster.run(&["put", "key", "acknowledged"]).ok();
    cluster.kill(1);
    damage(&cluster, 1, "log", "acknowledged");
    cluster.refused_start(1, &[]).fails(2, &["damaged at byte", "of term 1", "--accept-loss"]);

    let data = cluster.data(1).display().to_string();
    let inspected = run(&["inspect", "--data", &data, "--entries", ".."]);
    assert!(inspected.text().contains("before") && inspected.code == Some(2), "{inspected:?}");
    run(&["backup", "--data", &data, "--to", &format!("{data}-backup")]).fails(2, &["damaged"]);
    let recover = ["recover", "--data", &data, "--members", &cluster.members, "--yes"];
    run(&recover).fails(2, &["damaged at byte", "--accept-loss"]);
    run(&[&recover[..], &["--accept-loss"]].concat()).ok();
    cluster.restart(1);
    assert_eq!(cluster.run(&["get", "key"]).ok().text(), "before\n");
}

#[test]
#[cfg_attr(windows, ignore = "it needs cp")]
fn node_on_old_copy_is_reported_and_readmitted() {
    let mut cluster = start_cluster(3, &[]);
    let copy = cluster.dir().join("copy");
    // Only the leader that received the node's acknowledgement can detect that the node has lost
    // entries. So repeat the attempt if a slow machine causes an election.
    let (leader, old) = eventually("both nodes report the old copy", || {
        cluster.run(&["put", "key", "before"]).ok();
        cluster.wait_until_applied();
        let leader = cluster.leader();
        let old = leader % 3 + 1;
        Ran::of(std::process::Command::new("cp").arg("-R").arg(cluster.data(old)).arg(&copy)).ok();
        for value in ["acknowledged", "last"] {
            cluster.run(&["put", "key", value]).ok();
            cluster.wait_until_applied();
        }
        cluster.lose(old);
        fs::rename(&copy, cluster.data(old)).unwrap();
        cluster.restart(old);
        cluster.wait_until_applied();
        let status = cluster.status();
        [leader, old]
            .iter()
            .all(|id| status[id - 1]["forgetful"][0] == old)
            .then_some((leader, old))
    });
    for id in [leader, old] {
        cluster.node(id).logs(&["has forgotten entries"]);
    }
    assert!(cluster.run(&["status"]).stderr.contains(&format!("node {old} forgot")));
    cluster.kill(leader);
    assert_eq!(cluster.run(&["get", "key"]).ok().text(), "last\n");
}
