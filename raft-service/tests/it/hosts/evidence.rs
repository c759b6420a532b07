//! Backups and probes of hosts with outdated lists, damaged data and slow starts.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::process::Stdio;

use raft_rsm::host::GroupId;
use raft_rsm::{Cluster, NodeId, block_on};
use test_cluster::connect_options;
use test_support::{Process, ProcessCluster, copy_dir, eventually, free_address, wait_until};

use super::{Hosts, new_hosts, running_hosts};
use crate::http::client::Client;
use crate::processes::{Programs, Run};

const MARKED: &str = "a command that gets damaged";

/// Creates group 1, in which [`MARKED`] lies between two commands of three letters.
fn create_marked_group(hosts: &ProcessCluster, on: &str) {
    hosts.json(&format!("group create 1 --machine lengths --on {on}"));
    let session = hosts.group(1).session();
    for command in ["abc", MARKED, "def"] {
        block_on(session.propose(&command.to_owned())).unwrap();
    }
}

fn damage(hosts: &ProcessCluster, host: u64) {
    let mut files = fs::read_dir(hosts.path(&format!("node{host}/shared/log"))).unwrap();
    let path = files.next().unwrap().unwrap().path();
    let find =
        || fs::read(&path).unwrap().windows(MARKED.len()).position(|it| it == MARKED.as_bytes());
    let mut file = fs::File::options().write(true).open(&path).unwrap();
    file.seek(SeekFrom::Start(eventually("the command", find) as u64)).unwrap();
    file.write_all(b"?").unwrap();
}

#[test]
fn backup_of_all_groups_follows_unlisted_hosts_or_fails() {
    let mut hosts = running_hosts(2);
    hosts.json("group create 1 --machine lengths --on 1,2");
    hosts.json("group create 2 --machine lengths --on 2");
    let list = hosts.first_members(1);
    let outdated = |line| format!("{line} --cluster {list}");
    assert_eq!(hosts.json(&outdated("group backup --all --to all"))["backed_up"], 2);
    assert_eq!(hosts.json(&outdated("group list"))[1]["group"], 2);
    hosts.fails(&outdated("hosts --check"), 1, "attention");
    hosts.kill(2);
    let line = outdated("group backup --all --to part --timeout 1");
    wait_until("the advice", || hosts.own(&line).fails(2, "").stderr.contains("--without 2"));
    assert_eq!(hosts.json(&outdated("group backup --all --to part --without 2"))["backed_up"], 1);
}

#[test]
fn backup_with_a_host_down_saves_the_rest_as_incomplete() {
    let mut hosts = running_hosts(2);
    create_marked_group(&hosts, "1");
    hosts.json("group create 2 --machine lengths --on 2");
    hosts.kill(2);
    let line = "group backup --all --to all --timeout 1";
    wait_until("the advice", || hosts.own(line).fails(2, "").stderr.contains("--without 2"));
    hosts.raftctl("inspect --data all --group 1 --json").json();
    hosts.raftctl("inspect --data all").fails(2, "is not complete");
    hosts.fails("group restore --all --from all", 2, "name the groups");
    copy_dir(&hosts.dir().join("all"), &hosts.dir().join("broken"));
    fs::write(hosts.path("broken/1/identity"), "damage").unwrap();
    for problem in ["is not complete", "1 damaged backup"] {
        hosts.raftctl("inspect --data broken").fails(2, problem);
    }

    hosts.start_host(2, "");
    assert_eq!(hosts.json("group backup --all --to all")["backed_up"], 2);
    hosts.raftctl("inspect --data all --json").json();
}

#[test]
fn backup_does_not_choose_between_a_group_and_its_old_copy() {
    let mut hosts = running_hosts(2);
    create_marked_group(&hosts, "1");
    let [data, copy] = ["node1", "copy"].map(|it| hosts.dir().join(it));
    hosts.kill(1);
    copy_dir(&data, &copy);
    hosts.start_host(1, "");
    hosts.json("group place 1 --on 2");
    hosts.lose(1);
    fs::rename(&copy, &data).unwrap();
    hosts.start_host(1, "");
    hosts.shows("group show 1", "leads this group too");
    hosts.fails("group backup --all --to all", 2, "old copy of its directory");
    hosts.json("group backup 1 --host 2 --to one");
}

#[test]
fn backup_of_a_stopped_host_fails_while_others_are_ahead() {
    let mut hosts = running_hosts(3);
    create_marked_group(&hosts, "1,2,3");
    for host in 1..=3 {
        hosts.json(&format!("group backup 1 --host {host} --to of{host}"));
    }
    hosts.kill(3);
    block_on(hosts.group(1).session().propose(&"late".to_owned())).unwrap();
    hosts.fails("backup --data node3 --to all", 1, "the backup is outdated");
    hosts.fails("backup --data node3 --group 1 --to one", 1, "the backup is outdated");
    hosts.raftctl("inspect --data all --json").json();
    hosts.raftctl("inspect --data one --json").json();
    hosts.kill_all();
    hosts.fails("backup --data node3 --to last", 1, "no leader of group 1 answers");
    hosts.raftctl("inspect --data last --json").json();
}

#[test]
fn restore_on_a_drained_host_succeeds_with_a_warning() {
    let hosts = running_hosts(2);
    create_marked_group(&hosts, "1");
    hosts.json("group backup 1 --to one");
    hosts.json("drain 1");
    hosts.fails("group restore 2 --from one", 0, "host 1 was drained");
    hosts.json("group show 2");
}

#[test]
fn drain_warns_if_it_uses_a_drained_host_again() {
    let hosts = running_hosts(4);
    create_marked_group(&hosts, "1,2,3");
    hosts.json("drain 1");
    hosts.fails("drain 2", 0, "host 1 was drained");
}

#[test]
fn restore_keeps_a_group_whose_id_the_backup_has_destroyed() {
    let hosts = running_hosts(1);
    hosts.json("group create 1-2 --machine lengths --on 1");
    block_on(hosts.client().destroy(GroupId(1))).unwrap();
    hosts.json("group backup --all --to all");
    let mut others = new_hosts(1);
    others.start_host(1, "--cluster-id 00000000000000bb");
    create_marked_group(&others, "1");
    let line = format!("group restore --all --from {}", hosts.path("all"));
    others.fails(&line, 0, "group 1 is kept");
    assert_eq!(others.json("group list").as_array().unwrap().len(), 2);
}

#[test]
fn restore_of_all_groups_revives_no_destroyed_group() {
    let mut hosts = running_hosts(2);
    create_marked_group(&hosts, "2");
    hosts.kill(2);
    let client =
        connect_options(hosts.first_members(1).parse::<Cluster>().unwrap()).connect_hosts();
    block_on(client.destroy(GroupId(1))).unwrap();
    hosts.start_host(2, "");
    hosts.json("group backup --all --to all");
    hosts.kill_all();
    let mut others = new_hosts(1);
    others.start_host(1, "--cluster-id 00000000000000bb");
    let all = hosts.path("all");
    others.fails(&format!("group restore --all --from {all}"), 1, "except 1");
    others.fails("group create 1 --machine lengths --on 1", 1, "was destroyed");
    others.json(&format!("group restore 2 --on 1 --from {all}/1"));
}

#[test]
fn backup_passes_over_a_damaged_replica() {
    let hosts = running_hosts(2);
    create_marked_group(&hosts, "1,2");
    let leader = eventually("a leader", || hosts.json("group show 1")["leader"].as_u64());
    damage(&hosts, leader);
    assert_eq!(hosts.json("group backup --all --to all")["backed_up"], 1);
    let to = hosts.dir().join("repaired");
    eventually("the repair", || {
        block_on(hosts.group(1).back_up(NodeId(leader), &to, |_, _| ())).ok()
    });
}

#[test]
fn damaged_survivor_gives_its_intact_part() {
    let mut hosts = running_hosts(1);
    create_marked_group(&hosts, "1");
    hosts.kill(1);
    damage(&hosts, 1);
    hosts.fails("backup --data node1 --group 1 --to part", 2, "--accept-loss");
    let saved = hosts.json("backup --data node1 --group 1 --to part --accept-loss");
    assert!(saved["warnings"].to_string().contains("lacks the entries"), "{saved}");
    hosts.start_host(1, "");
    hosts.shows("hosts", r#""kind":"repairing""#);
    // The voter is there, although it has not started.
    assert!(!hosts.json("group show 1").to_string().contains("has no majority"));
    let error = || hosts.own("group backup 1 --to other").run().stderr;
    wait_until("the advice", || error().contains("--accept-loss"));
    hosts.json("group restore 2 --from part");
    assert_eq!(block_on(hosts.group(2).query(&())).unwrap(), 3);
}

#[test]
fn host_answers_probes_while_its_start_waits() {
    let mut hosts = running_hosts(1);
    hosts.json("group create 1 --machine <b>other --on 1");
    hosts.kill(1);
    fs::write(hosts.path(super::BLOCKS_START), "").unwrap();
    let address = free_address();
    let mut command = hosts.own(&format!("host --id 1 --http {address}"));
    command.stdout(fs::File::create(hosts.path("host.out")).unwrap()).stderr(Stdio::piped());
    let _host = Process::spawn(&mut command);
    eventually("the port", || std::net::TcpStream::connect(&address).ok());
    let http = Client::new(address.parse().unwrap());
    http.get("/healthz").json(200);
    assert_eq!(http.get("/readyz").status, 503);
    assert!(!hosts.read("host.out").contains("ready"));
    fs::remove_file(hosts.path(super::BLOCKS_START)).unwrap();
    wait_until("readiness", || http.get("/readyz").status == 200);
}

#[test]
fn repeated_backup_of_a_stopped_host_replaces_an_outdated_copy() {
    let mut hosts = running_hosts(1);
    create_marked_group(&hosts, "1");
    hosts.kill(1);
    hosts.json("backup --data node1 --to all");
    // The backup now looks interrupted.
    fs::remove_file(hosts.path("all/groups")).unwrap();
    hosts.start_host(1, "");
    block_on(hosts.group(1).session().propose(&"late".to_owned())).unwrap();
    hosts.kill(1);
    hosts.json("backup --data node1 --to all");
    let log = hosts.raftctl("inspect --data all/1 --entries 1.. --json").run().ok();
    let stored = hosts.raftctl("inspect --data node1 --group 1 --entries 1.. --json").run().ok();
    assert_eq!(log.text().lines().count(), stored.text().lines().count());
}
