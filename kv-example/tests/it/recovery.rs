//! Tests of the command `recover`, which starts a new cluster from the data of one node.

use std::fs;

use test_support::copy_dir;

use crate::process::{run, start_cluster};

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn survivor_starts_new_cluster_that_grows_to_three() {
    let mut cluster = start_cluster(3, &[]);
    let old = cluster.members.clone();
    for number in 0..20 {
        cluster.run(&["put", &format!("k{number:02}"), &number.to_string()]).ok();
    }
    let before = cluster.run(&["scan"]).ok();
    // An acknowledged write is only certain to be on a majority of the nodes. A leader that has
    // stopped cleanly has all such writes, so the test chooses it as the survivor.
    let survivor = cluster.leader();
    let lost: Vec<usize> = (1..=3).filter(|id| *id != survivor).collect();
    cluster.lose(lost[0]);
    cluster.kill(lost[1]);

    let data = cluster.data(survivor).display().to_string();
    let alone = old.split(',').nth(survivor - 1).unwrap().to_owned();
    let recover = |members: &str, flags: &[&str]| {
        run(&[&["recover", "--data", &data, "--members", members], flags].concat())
    };
    recover(&alone, &["--yes"]).fails(2, &["another process"]);
    cluster.terminate(survivor);
    recover("9=a:1", &["--yes"]).fails(2, &["not among --members"]);
    let ran = recover(&alone, &[]);
    assert_eq!(ran.code, Some(2), "{ran:?}");
    assert!(ran.stderr.contains("nothing was changed"), "{ran:?}");
    assert!(ran.stderr.contains("Its last entry is of term"), "{ran:?}");
    assert!(ran.stderr.contains("may be lost, or replaced by what this log holds"), "{ran:?}");
    let ran = recover(&alone, &["--yes"]).ok();
    assert!(ran.text().contains("the only voter of the new cluster"), "{ran:?}");

    cluster.members = alone.clone();
    cluster.restart(survivor);
    assert_eq!(cluster.run(&["scan"]).ok().stdout, before.stdout);
    // A node of the old cluster restarts with its data. It must not affect the new cluster.
    cluster.members = old;
    cluster.restart(lost[1]);
    cluster.members = alone;
    cluster.run(&["put", "new", "value"]).ok();
    assert_eq!(cluster.voters(), [survivor]);
    assert!(cluster.node(lost[1]).runs());
    cluster.kill(lost[1]);

    let added = [8, 9].map(|id| {
        let address = cluster.join(id, "--join");
        cluster.add(id, &address);
        format!("{id}={address}")
    });
    assert_eq!(cluster.voters(), [survivor, 8, 9]);
    cluster.kill(survivor);
    let two = added.join(",");
    assert_eq!(run(&["get", "--cluster", &two, "new"]).ok().text(), "value\n");
    let after = run(&["scan", "--cluster", &two, "k"]).ok();
    assert_eq!(after.stdout, before.stdout);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn copy_of_stopped_node_is_a_full_backup() {
    let mut cluster = start_cluster(3, &[]);
    for number in 0..20 {
        cluster.run(&["put", &format!("k{number:02}"), &number.to_string()]).ok();
    }
    let before = cluster.run(&["scan"]).ok();
    cluster.run(&["snapshot"]).ok();
    cluster.run(&["put", "k05", "after the snapshot"]).ok();
    let node = cluster.leader() % 3 + 1;
    cluster.wait_until_applied();
    cluster.terminate(node);
    let backup = cluster.dir().join("backup");
    copy_dir(&cluster.data(node), &backup);
    // The recovered cluster must not have this write, because the backup was made before it.
    cluster.run(&["put", "k06", "after the backup"]).ok();
    (1..=3).filter(|id| *id != node).for_each(|id| cluster.lose(id));

    fs::remove_dir_all(cluster.data(node)).unwrap();
    copy_dir(&backup, &cluster.data(node));
    cluster.members = cluster.members.split(',').nth(node - 1).unwrap().to_owned();
    let data = cluster.data(node).display().to_string();
    run(&["recover", "--data", &data, "--members", &cluster.members, "--yes"]).ok();
    cluster.restart(node);
    let expected = before.text().replace("k05\t1\t5\n", "k05\t2\tafter the snapshot\n");
    assert_ne!(expected, before.text());
    assert_eq!(cluster.run(&["scan"]).ok().text(), expected);
}
