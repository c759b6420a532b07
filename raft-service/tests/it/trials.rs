//! `inspect` says what it has checked, and `--try-restore` checks more.

use raft_rsm::block_on;
use raft_service::{Node, Service};
use serde_json::json;
use test_support::ProcessCluster;

use crate::hosts::{Hosts, running_hosts};
use crate::processes::{Programs, Run, empty, exit_after};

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
    assert!(tried.to_string().contains("this data has no baseline"));
    site.raftctl(trial).fails(2, "the service's own program");
    let mut stateless = site.own_program("trials::stateless_main", trial);
    let failed = stateless.fails(2, "cannot restore it: entry").json();
    assert!(failed["restore_error"].is_string() && failed["damage"].is_null(), "{failed}");

    let host = |options| site.own_program("hosts::host_main", &format!("{trial}{options}"));
    host("").fails(2, "add --group ID and --machine NAME");
    host(" --group 1 --machine lengths").fails(2, "cannot restore it: entry");
    host(" --group 1 --machine none").fails(2, "does not have the machine");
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
        without_machines.fails(2, "2 groups has failed; group 1");
    }
    empty(&hosts, "all/2");
    trial("all").fails(2, "1 damaged backup; group 2");
}

#[test]
#[ignore = "other tests run it as a process"]
fn empty_host_main() {
    exit_after(Service::host(|host| host));
}
