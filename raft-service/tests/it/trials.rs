//! `inspect` says what it has checked, and `--try-restore` checks more.

use raft_rsm::block_on;
use raft_service::{Node, Service};
use serde_json::{Value, json};

use crate::hosts::Hosts;
use crate::processes::{LINE, Site, exit_after};

/// A service that can read no command of the other services.
#[test]
#[ignore = "other tests run it as a process"]
fn stateless_main() {
    let Ok(line) = std::env::var(LINE) else { return };
    exit_after(Service::new(Node::new(())), &line);
}

#[test]
fn only_the_right_program_passes_the_trial_of_a_backup() {
    let site = Site::new(1);
    let service = |line| site.service(&format!("{line} --cluster {}", site.list(1)));
    let node = site.start("node", &mut service("node --id 1 --data node1 --auto"));
    site.wait_for("node.out", "ready");
    site.json(&mut service("propose 5 --timeout 60"));
    let backup = site.json(&mut service("backup --to copy --json --timeout 60"));
    assert_eq!(backup["checked"], json!(["bytes"]));
    drop(node);
    let (_, text, _) = site.run(&mut site.raftctl("inspect --data copy"), "");
    assert!(text.contains("check    intact\nchecked  only the bytes; "), "{text}");

    let trial = "inspect --data copy --try-restore --json";
    assert_eq!(site.json(&mut site.service(trial))["checked"], json!(["bytes", "restore"]));
    assert!(site.read("command.out").contains("this data has no baseline"));
    site.fails(&mut site.raftctl(trial), 2, "the service's own program");
    site.fails(&mut site.program("trials::stateless_main", trial), 2, "cannot restore it: entry");
    let failed: Value = site.read("command.out").parse().unwrap();
    assert!(failed["restore_error"].is_string() && failed["damage"].is_null(), "{failed}");

    let host = |options| site.program("hosts::host_main", &format!("{trial}{options}"));
    site.fails(&mut host(""), 2, "add --group ID and --machine NAME");
    site.fails(&mut host(" --group 1 --machine lengths"), 2, "cannot restore it: entry");
    site.fails(&mut host(" --group 1 --machine none"), 2, "does not have the machine");
}

#[test]
fn host_program_tries_each_group_with_its_machine() {
    let hosts = Hosts::new(1);
    let site = &hosts.site;
    let host = hosts.start(1, "");
    hosts.json("group create 1 --machine lengths --on 1");
    hosts.json("group create 2 --machine <b>other --on 1");
    block_on(hosts.group(1).session().propose(&"x".to_owned())).unwrap();
    hosts.json("group backup --all --to all");
    drop(host);

    let trial = |data| hosts.own(&format!("inspect --data {data} --try-restore --json"));
    let restored = json!(["bytes", "restore"]);
    assert_eq!(site.json(&mut trial("all/1"))["checked"], restored);
    for data in ["all", "node1"] {
        let plain = hosts.json(&format!("inspect --data {data}"));
        assert_eq!(plain["groups"][0]["checked"], json!(["bytes"]));
        let tried = site.json(&mut trial(data));
        assert_eq!([0, 1].map(|at| &tried["groups"][at]["checked"]), [&restored; 2]);
        let line = format!("inspect --data {data} --try-restore");
        let mut without_machines = site.program("trials::empty_host_main", &line);
        site.fails(&mut without_machines, 2, "2 groups has failed; group 1");
    }
    site.empty("all/2");
    site.fails(&mut trial("all"), 2, "1 damaged backup; group 2");
}

#[test]
#[ignore = "other tests run it as a process"]
fn empty_host_main() {
    let Ok(line) = std::env::var(LINE) else { return };
    exit_after(Service::host(|host| host), &line);
}
