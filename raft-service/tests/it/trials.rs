//! `inspect` says what it has checked, and `--try-restore` checks more.

use std::process::Command;

use raft_rsm::block_on;
use raft_service::{Node, Service};
use serde_json::json;
use test_support::ProcessCluster;

use crate::hosts::{Hosts, running_hosts};
use crate::processes::{Programs, Run, STRICT, empty, exit_after};

/// A service that can read no command of the other services.
#[test]
#[ignore = "other tests run it as a process"]
fn stateless_main() {
    exit_after(Service::new(Node::new(())));
}

#[test]
fn only_the_right_program_passes_the_trial_of_a_backup() {
    let mut site = ProcessCluster::with_directories(1);
    site.launch_ready(&[1], "--auto");
    site.service("propose 5").json();
    assert_eq!(site.service("backup --to copy --json").json()["checked"], json!(["bytes"]));
    site.kill(1);
    let ran = site.raftctl("inspect --data copy").run();
    assert!(ran.text().contains("check    intact\nchecked  only the bytes; "), "{ran:?}");

    let trial = "inspect --data copy --try-restore --json";
    let tried = site.service(trial).json();
    assert_eq!(tried["checked"], json!(["bytes", "restore"]));
    site.raftctl(trial).fails(2, "the service's own program");
    let mut stateless = site.own_program("trials::stateless_main", trial);
    let failed = stateless.fails(2, "is committed but cannot be read").json();
    assert!(failed["restore_error"].is_string() && failed["damage"].is_null(), "{failed}");

    let host = |options| site.own_program("hosts::host_main", &format!("{trial}{options}"));
    host("").fails(2, "add --group ID and --machine NAME");
    host(" --group 1 --machine lengths").fails(2, r#"belongs to the service "counter""#);
    host(" --group 1 --machine none").fails(2, "does not have the machine");
}

/// Returns the lines of a successful trial that users compare.
#[track_caller]
fn state_lines(command: &mut Command) -> Vec<String> {
    let ran = command.run().ok();
    ran.text().lines().filter(|line| line.starts_with("state ")).map(str::to_owned).collect()
}

#[test]
fn two_programs_differ_on_a_backup_from_before_the_snapshot() {
    let mut site = ProcessCluster::with_directories(1);
    site.launch_ready(&[1], "--auto");
    site.service("propose 5").json();
    site.service("propose -- -2").json();
    site.service("backup --to early --json").json();
    site.raftctl("snapshot").run().ok();
    let late = site.service("backup --to late --json").json();
    assert!(late["state"].is_null());

    let trial = |data: &str| site.service(&format!("inspect --data {data} --try-restore"));
    let old = state_lines(&mut trial("early"));
    let state = &trial("early --json").json()["state"];
    // The image of the total 3 is the byte 6.
    let checksum = "af63bb4c8601b479";
    let index = &state["index"];
    let fields = json!({ "index": index, "checksum": checksum, "entries": index, "commands": 2, "is_repeatable": true });
    assert_eq!(*state, fields);
    let line = format!(
        "state    entry {index}, checksum {checksum}, entries applied {index}, commands applied 2"
    );
    assert_eq!(old, [line]);
    let new = state_lines(trial("early").env(STRICT, "1"));
    assert!(new.len() == 1 && new != old, "{new:?}");

    for data in ["late", "node1"] {
        let new = &state_lines(trial(data).env(STRICT, "1"))[0];
        assert!(new.contains(checksum), "{new}");
        assert!(new.ends_with("commands applied 0; `apply` is NOT TESTED"), "{new}");
    }
    assert!(state_lines(&mut site.service("inspect --data early")).is_empty());
}

#[test]
fn each_group_gets_the_checksum_of_its_state() {
    let mut hosts = running_hosts(1);
    hosts.json("group create 1 --machine lengths --on 1");
    hosts.json("group create 2 --machine lengths --on 1");
    block_on(hosts.group(1).session().propose(&"sixsix".to_owned())).unwrap();
    hosts.json("group backup --all --to all");
    hosts.kill(1);

    let trial = |data: &str| hosts.own(&format!("inspect --data {data} --try-restore"));
    let checksum = "af63bb4c8601b479";
    assert_eq!(trial("all/1 --json").json()["state"]["checksum"], checksum);
    assert!(state_lines(&mut trial("all/1"))[0].contains(checksum));
    for data in ["all", "node1"] {
        let groups = &trial(&format!("{data} --json")).json()["groups"];
        assert_eq!([0, 1].map(|at| &groups[at]["state"]["commands"]), [1, 0]);
        assert_eq!([0, 1].map(|at| groups[at]["state"]["checksum"] == checksum), [true, false]);
        let [first, second] = &state_lines(&mut trial(data))[..] else { panic!("not two lines") };
        let index = &groups[0]["state"]["index"];
        let start = format!("state    group 1: entry {index}, checksum {checksum}, ");
        assert!(first.starts_with(&start) && first.ends_with("commands applied 1"), "{first}");
        assert!(second.contains("group 2: ") && second.ends_with("NOT TESTED"), "{second}");
    }
}

#[test]
fn host_program_tries_each_group_with_its_machine() {
    let mut hosts = running_hosts(1);
    hosts.json("group create 1 --machine lengths --on 1");
    hosts.json("group create 2 --machine <b>other --on 1");
    block_on(hosts.group(1).session().propose(&"x".to_owned())).unwrap();
    hosts.json("group backup --all --to all");
    hosts.kill(1);

    let trial = |data| hosts.own(&format!("inspect --data {data} --try-restore --json"));
    let restored = json!(["bytes", "restore"]);
    assert_eq!(trial("all/1").json()["checked"], restored);
    for data in ["all", "node1"] {
        let plain = hosts.json(&format!("inspect --data {data}"));
        assert_eq!(plain["groups"][0]["checked"], json!(["bytes"]));
        let tried = trial(data).json();
        assert_eq!([0, 1].map(|at| &tried["groups"][at]["checked"]), [&restored; 2]);
        let line = format!("inspect --data {data} --try-restore");
        let mut without_machines = hosts.own_program("trials::empty_host_main", &line);
        let failed = without_machines.fails(2, "2 groups has failed; group 1");
        assert!(failed.text().contains("state    group 2: no checksum"), "{failed:?}");
    }
    empty(&hosts, "all/2");
    trial("all").fails(2, "1 damaged backup; group 2");
}

#[test]
#[ignore = "other tests run it as a process"]
fn empty_host_main() {
    exit_after(Service::host(|host| host));
}
