//! Nodes and clients of the first release take part in a cluster that is upgraded.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{Cluster, PROGRAM, Ran, eventually};

/// The commit of the first release.
const RELEASE: &str = "22bb60afce334ab23d62da76b5ceeb934e729a81";

/// Builds the program of the first release from the history of the repository.
fn build_release() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let target = root.join("target/released");
    let source = target.join("source");
    std::fs::create_dir_all(&source).unwrap();
    let unpack = format!("git archive {RELEASE} | tar x -C '{}'", source.display());
    let unpacked = Command::new("sh").args(["-c", &unpack]).current_dir(&root).status();
    assert!(unpacked.unwrap().success(), "the history does not contain the first release");
    let mut build = Command::new(env!("CARGO"));
    build.args(["build", "--package", "kv-example", "--target-dir"]).arg(&target);
    // The test needs a program that is built fast, not one that runs fast.
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
    let built = build.current_dir(&source).status();
    assert!(built.unwrap().success(), "the first release cannot be built");
    target.join("debug/kv-example")
}

/// Stores keys with the clients of both programs, and reads each key with the other client.
struct Load<'p> {
    programs: [&'p str; 2],
    keys: usize,
}

impl Load<'_> {
    fn run(&mut self, cluster: &Cluster) {
        let [old, new] = self.programs;
        for (writer, reader) in [(old, new), (new, old)] {
            self.keys += 1;
            let (key, value) = (format!("key{:04}", self.keys), format!("value {}", self.keys));
            let run = |program: &str, args: &[&str]| {
                let (command, rest) = args.split_first().unwrap();
                let members = ["--cluster", &*cluster.members];
                Ran::of(Command::new(program).arg(command).args(members).args(rest)).ok()
            };
            run(writer, &["put", &key, &value]);
            assert_eq!(run(reader, &["get", &key]).text().trim_end(), value);
        }
    }
}

#[test]
#[ignore = "it builds the program of the first release, which takes minutes"]
fn upgrade_works_with_nodes_and_clients_of_first_release() {
    let release = build_release();
    let old = release.to_str().unwrap();
    let mut load = Load { programs: [old, PROGRAM], keys: 0 };
    let mut cluster = Cluster::start_as(old, 3, &[]);
    load.run(&cluster);
    // Two nodes are upgraded and return. Then all nodes are upgraded.
    for (id, program) in
        [(1, PROGRAM), (2, PROGRAM), (1, old), (2, old), (1, PROGRAM), (2, PROGRAM), (3, PROGRAM)]
    {
        cluster.replace(id, program);
        for _ in 0..5 {
            load.run(&cluster);
        }
    }
    let export = cluster.run(&["scan"]).ok();
    assert_eq!(export.text().lines().count(), load.keys);
    // Now the data has formats that the old program does not know, so it stops.
    eventually("the new formats", || {
        let first = cluster.status().swap_remove(0);
        (first["version"].as_u64()? >= 2).then_some(())
    });
    load.run(&cluster);
    for id in 1..=3 {
        assert!(cluster.node(id).runs(), "node {id}");
    }
}
