//! `inspect --entries` shows the commands, and `restore --until` undoes them.

use std::process::Command;

use raft_rsm::block_on;
use serde_json::Value;
use test_support::eventually;

use crate::hosts::Hosts;
use crate::processes::Site;

fn entries(site: &Site, mut command: Command) -> Vec<Value> {
    let (_, text, _) = site.run(&mut command, "");
    text.lines().filter(|line| line.starts_with('{')).map(|line| line.parse().unwrap()).collect()
}

#[test]
fn command_that_inspect_shows_is_undone_by_restore() {
    let site = Site::new(1);
    let client = |line| {
        site.json(&mut site.service(&format!("{line} --timeout 60 --cluster {}", site.list(1))))
    };
    let start = |data: &str| {
        let line = format!("node --id 1 --data {data} --auto --cluster {}", site.list(1));
        let node = site.start(data, &mut site.service(&line));
        site.wait_for(&format!("{data}.out"), "ready");
        node
    };
    let node = start("node1");
    let inspect = "inspect --data node1 --entries .. --json";
    eventually("a date", || {
        entries(&site, site.raftctl(inspect)).into_iter().find(|it| it["date"].is_string())
    });
    for line in
        ["propose 1", "snapshot --json", "propose 20", "propose 300", "backup --to copy --json"]
    {
        client(line);
    }
    drop(node);
    let shown = entries(&site, site.service(inspect));
    let mistake = shown.iter().find(|it| it["command"] == 300).unwrap();
    let index = mistake["index"].as_u64().unwrap();
    let (_, text, _) =
        site.run(&mut site.service(&format!("inspect --data copy --entries {index}")), "");
    assert!(text.contains(mistake["date"].as_str().unwrap()) && text.contains(r#""command":300"#));

    let restore = |until| {
        site.raftctl(&format!(
            "restore --from copy --data new --members {} --until {until} --json",
            site.list(1)
        ))
    };
    site.fails(&mut restore(1), 2, "reaches back only to its snapshot at entry");
    site.fails(&mut restore(u64::MAX), 2, "no such entry");
    assert!(!site.path("new").exists());
    assert_eq!(site.json(&mut restore(index - 1))["last"]["index"], index - 1);
    let _node = start("new");
    assert_eq!(client("query Total"), 21);
}

#[test]
fn hosts_show_their_commands_and_refuse_until() {
    let hosts = Hosts::new(1);
    let site = &hosts.site;
    let host = hosts.start(1, "");
    hosts.json("group create 1 --machine lengths --on 1");
    block_on(hosts.group(1).session().propose(&"x".to_owned())).unwrap();
    hosts.json("group backup --all --to all");
    site.fails(&mut hosts.own("group restore 2 --from all/1 --until 2"), 2, "groups of hosts");
    drop(host);
    for data in ["all/1", "node1 --group 1"] {
        let line = format!("inspect --data {data} --entries .. --json");
        assert!(entries(site, hosts.own(&line)).iter().any(|it| it["command"] == "x"));
    }
    for from in ["all", "all/1", "node1"] {
        let line = format!("restore --from {from} --data new --members {} --until 2", site.list(1));
        site.fails(&mut site.raftctl(&line), 2, " host");
    }
}
