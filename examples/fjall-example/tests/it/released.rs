//! The program opens the data of earlier releases, and works together with the nodes of the previous one.
//!
//! Each archive has the directory of a killed node, whose snapshot is a stub, and a backup of that directory.

use test_support::{ServiceCluster, released, wait_until};

const ARCHIVES: [&[u8]; 2] =
    [include_bytes!("stored/0.1.6.tar.gz"), include_bytes!("stored/0.2.0.tar.gz")];

/// Returns a node that is down and has no directory, with the unpacked archive beside it.
fn with_archive(archive: &[u8]) -> ServiceCluster {
    let cluster = ServiceCluster::new(env!("CARGO_BIN_EXE_fjall-example"), 1, &[]);
    released::unpack(archive, cluster.dir());
    cluster
}

#[track_caller]
fn assert_opens(cluster: &mut ServiceCluster) {
    // At the second start, the current program has written to the database.
    for _ in 0..2 {
        cluster.restart(1);
        let get = |number: u32| cluster.run(&["get", &format!("key{number}")]).ok();
        assert_eq!(get(0).text().trim(), "replaced");
        (1..30).for_each(|number| {
            assert_eq!(get(number).text().trim(), format!("{number:05}").repeat(400))
        });
        cluster.run(&["put", "colour", "blue"]).ok();
    }
}

#[test]
fn node_opens_complete_data_of_each_release() {
    for mut cluster in ARCHIVES.map(with_archive) {
        std::fs::rename(cluster.path("n1"), cluster.data(1)).unwrap();
        assert_opens(&mut cluster);
    }
}

#[test]
fn backup_of_each_release_is_restored_completely() {
    for mut cluster in ARCHIVES.map(with_archive) {
        let data = cluster.data(1).display().to_string();
        cluster
            .run(&["restore", "--from", "backup", "--data", &data, "--members", &cluster.members])
            .ok();
        assert_opens(&mut cluster);
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_and_return_keep_all_rows() {
    let old = released::program("fjall-example");
    let new = env!("CARGO_BIN_EXE_fjall-example");
    let mut cluster = ServiceCluster::new(&old, 3, &["--snapshot-log-bytes", "4096"]).init();
    let mut keys = vec!["k".repeat(65_535), "k".repeat(65_534)];
    for key in &keys {
        cluster.run(&["put", key, key]).ok();
    }
    let options = cluster.options.clone();
    for (program, hold) in [(new, Some("--version-max=1")), (&old, None), (new, None)] {
        cluster.options = options.iter().cloned().chain(hold.map(str::to_owned)).collect();
        for id in 1..=3 {
            cluster.kill(id);
            // Node 2 keeps its place in the log. The others need a snapshot.
            for _ in 0..if id == 2 { 0 } else { 10 } {
                let key = format!("{:05}", keys.len()).repeat(1000);
                cluster.run(&["put", &key, &key]).ok();
                keys.push(key);
            }
            program.clone_into(&mut cluster.program);
            cluster.restart(id);
            cluster.make_leader(id);
            for key in &keys {
                assert!(cluster.run(&["get", key]).ok().text().trim() == key, "node {id}");
            }
        }
    }
    wait_until("the nodes compare their rows, and agree", || {
        cluster.run(&["put", "colour", "blue"]).ok();
        cluster.run(&["status", "--check"]).code == Some(0)
    });
}
