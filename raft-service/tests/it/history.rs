//! `inspect --entries` shows the commands, and `restore --until` undoes them.

use std::process::Command;

use raft_rsm::block_on;
use serde_json::Value;
use test_support::{ProcessCluster, eventually};

use crate::hosts::{Hosts, running_hosts};
use crate::processes::{Programs, Run, start};

fn entries(mut command: Command) -> Vec<Value> {
    let ran = command.run();
    let lines = ran.text().lines().filter(|line| line.starts_with('{'));
    lines.map(|line| line.parse().unwrap()).collect()
}

#[test]
fn command_that_inspect_shows_is_undone_by_restore() {
    let mut site = ProcessCluster::with_directories(1);
    site.launch_ready(&[1], "--auto");
    let inspect = "inspect --data node1 --entries .. --json";
    eventually("a date", || {
        entries(site.raftctl(inspect)).into_iter().find(|it| it["date"].is_string())
    });
    for line in
        ["propose 1", "snapshot --json", "propose 20", "propose 300", "backup --to copy --json"]
    {
        site.service(line).json();
    }
    site.kill(1);
    let shown = entries(site.service(inspect));
    let mistake = shown.iter().find(|it| it["command"] == 300).unwrap();
    let index = mistake["index"].as_u64().unwrap();
    let ran = site.service(&format!("inspect --data copy --entries {index}")).run();
    let text = ran.text();
    assert!(text.contains(mistake["date"].as_str().unwrap()) && text.contains(r#""command":300"#));

    let restore = |until| {
        site.raftctl(&format!(
            "restore --from copy --data new --members {} --until {until} --json",
            site.members
        ))
    };
    restore(1).fails(2, "reaches back only to its snapshot at entry");
    restore(u64::MAX).fails(2, "no such entry");
    assert!(!site.dir().join("new").exists());
    assert_eq!(restore(index - 1).json()["last"]["index"], index - 1);
    let restored = site.service("node --id 1 --data new --auto");
    start(&mut site, 1, restored);
    assert_eq!(site.service("query Total").json(), 21);
}

#[test]
fn hosts_show_their_commands_and_refuse_until() {
    let mut hosts = running_hosts(1);
    hosts.json("group create 1 --machine lengths --on 1");
    block_on(hosts.group(1).session().propose(&"x".to_owned())).unwrap();
    hosts.json("group backup --all --to all");
    hosts.own("group restore 2 --from all/1 --until 2").fails(2, "groups of hosts");
    hosts.kill(1);
    for data in ["all/1", "node1 --group 1"] {
        let line = format!("inspect --data {data} --entries .. --json");
        assert!(entries(hosts.own(&line)).iter().any(|it| it["command"] == "x"));
    }
    for from in ["all", "all/1", "node1"] {
        let line =
            format!("restore --from {from} --data new --members {} --until 2", hosts.members);
        hosts.raftctl(&line).fails(2, " host");
    }
}
