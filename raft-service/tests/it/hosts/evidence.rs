//! Backups and probes of hosts with outdated lists, damaged data and slow starts.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;

use raft_rsm::host::GroupId;
use raft_rsm::{Cluster, ConnectOptions, NodeId, block_on};
use test_support::{eventually, free_address};

use super::Hosts;
use crate::http::client::Client;

const MARKED: &str = "a command that gets damaged";

impl Hosts {
    /// Creates group 1, in which [`MARKED`] lies between two commands of three letters.
    fn create_marked_group(&self, on: &str) {
        self.json(&format!("group create 1 --machine lengths --on {on}"));
        let session = self.group(1).session();
        for command in ["abc", MARKED, "def"] {
            block_on(session.propose(&command.to_owned())).unwrap();
        }
    }

    fn damage(&self, host: u64) {
        let mut files = fs::read_dir(self.site.path(&format!("node{host}/shared/log"))).unwrap();
        let path = files.next().unwrap().unwrap().path();
        let find = || {
            fs::read(&path).unwrap().windows(MARKED.len()).position(|it| it == MARKED.as_bytes())
        };
        let mut file = fs::File::options().write(true).open(&path).unwrap();
        file.seek(SeekFrom::Start(eventually("the command", find) as u64)).unwrap();
        file.write_all(b"?").unwrap();
    }
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy_folder(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[test]
fn backup_of_all_groups_follows_unlisted_hosts_or_fails() {
    let hosts = Hosts::new(2);
    let [_first, second] = [1, 2].map(|id| hosts.start(id, ""));
    hosts.json("group create 1 --machine lengths --on 1,2");
    hosts.json("group create 2 --machine lengths --on 2");
    let outdated = |line| format!("{line} --cluster {}", hosts.site.list(1));
    assert_eq!(hosts.json(&outdated("group backup --all --to all"))["backed_up"], 2);
    assert_eq!(hosts.json(&outdated("group list"))[1]["group"], 2);
    hosts.fails(&outdated("hosts --check"), 1, "attention");
    drop(second);
    let line = outdated("group backup --all --to part --timeout 1");
    eventually("the advice", || {
        let (code, _, error) = hosts.site.run(&mut hosts.own(&line), "");
        assert_eq!(code, 2);
        error.contains("--without 2").then_some(())
    });
    assert_eq!(hosts.json(&outdated("group backup --all --to part --without 2"))["backed_up"], 1);
}

#[test]
fn backup_with_a_host_down_saves_the_rest_as_incomplete() {
    let hosts = Hosts::new(2);
    let [_first, second] = [1, 2].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("1");
    hosts.json("group create 2 --machine lengths --on 2");
    drop(second);
    eventually("the advice", || {
        let (code, _, error) =
            hosts.site.run(&mut hosts.own("group backup --all --to all --timeout 1"), "");
        assert_eq!(code, 2);
        error.contains("--without 2").then_some(())
    });
    let inspect = |options: &str| hosts.site.raftctl(&format!("inspect --data all{options}"));
    hosts.site.json(&mut inspect(" --group 1 --json"));
    hosts.site.fails(&mut inspect(""), 2, "is not complete");
    hosts.fails("group restore --all --from all", 2, "name the groups");
    copy_folder(&hosts.site.path("all"), &hosts.site.path("broken"));
    fs::write(hosts.site.path("broken/1/identity"), "damage").unwrap();
    for problem in ["is not complete", "1 damaged backup"] {
        hosts.site.fails(&mut hosts.site.raftctl("inspect --data broken"), 2, problem);
    }

    let _second = hosts.start(2, "");
    assert_eq!(hosts.json("group backup --all --to all")["backed_up"], 2);
    hosts.site.json(&mut inspect(" --json"));
}

#[test]
fn backup_does_not_choose_between_a_group_and_its_old_copy() {
    let hosts = Hosts::new(2);
    let [first, _second] = [1, 2].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("1");
    let [data, copy] = ["node1", "copy"].map(|it| hosts.site.path(it));
    drop(first);
    copy_folder(&data, &copy);
    let first = hosts.start(1, "");
    hosts.json("group place 1 --on 2");
    drop(first);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    let _first = hosts.start(1, "");
    hosts.shows("group show 1", "leads this group too");
    hosts.fails("group backup --all --to all", 2, "old copy of its directory");
    hosts.json("group backup 1 --host 2 --to one");
}

#[test]
fn restore_on_a_drained_host_succeeds_with_a_warning() {
    let hosts = Hosts::new(2);
    let _running = [1, 2].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("1");
    hosts.json("group backup 1 --to one");
    hosts.json("drain 1");
    hosts.fails("group restore 2 --from one", 0, "host 1 was drained");
    hosts.json("group show 2");
}

#[test]
fn drain_warns_if_it_uses_a_drained_host_again() {
    let hosts = Hosts::new(4);
    let _running = [1, 2, 3, 4].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("1,2,3");
    hosts.json("drain 1");
    hosts.fails("drain 2", 0, "host 1 was drained");
}

#[test]
fn restore_keeps_a_group_whose_id_the_backup_has_destroyed() {
    let hosts = Hosts::new(1);
    let _old = hosts.start(1, "");
    hosts.json("group create 1-2 --machine lengths --on 1");
    block_on(hosts.client().destroy(GroupId(1))).unwrap();
    hosts.json("group backup --all --to all");
    let others = Hosts::new(1);
    let _new = others.start(1, " --cluster-id 00000000000000bb");
    others.create_marked_group("1");
    let line = format!("group restore --all --from {}", hosts.site.path("all").display());
    others.fails(&line, 0, "group 1 is kept");
    assert_eq!(others.json("group list").as_array().unwrap().len(), 2);
}

#[test]
fn restore_of_all_groups_revives_no_destroyed_group() {
    let hosts = Hosts::new(2);
    let [first, second] = [1, 2].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("2");
    drop(second);
    let client =
        ConnectOptions::new(hosts.site.list(1).parse::<Cluster>().unwrap()).connect_hosts();
    block_on(client.destroy(GroupId(1))).unwrap();
    let second = hosts.start(2, "");
    hosts.json("group backup --all --to all");
    drop([first, second]);
    let others = Hosts::new(1);
    let _running = others.start(1, " --cluster-id 00000000000000bb");
    let all = hosts.site.path("all");
    others.fails(&format!("group restore --all --from {}", all.display()), 1, "except 1");
    others.fails("group create 1 --machine lengths --on 1", 1, "was destroyed");
    others.json(&format!("group restore 2 --on 1 --from {}", all.join("1").display()));
}

#[test]
fn backup_passes_over_a_damaged_replica() {
    let hosts = Hosts::new(2);
    let _running = [1, 2].map(|id| hosts.start(id, ""));
    hosts.create_marked_group("1,2");
    let leader = eventually("a leader", || hosts.json("group show 1")["leader"].as_u64());
    hosts.damage(leader);
    assert_eq!(hosts.json("group backup --all --to all")["backed_up"], 1);
    let to = hosts.site.path("repaired");
    eventually("the repair", || {
        block_on(hosts.group(1).back_up(NodeId(leader), &to, |_, _| ())).ok()
    });
}

#[test]
fn damaged_survivor_gives_its_intact_part() {
    let hosts = Hosts::new(1);
    let running = hosts.start(1, "");
    hosts.create_marked_group("1");
    drop(running);
    hosts.damage(1);
    hosts.fails("backup --data node1 --group 1 --to part", 2, "--accept-loss");
    let saved = hosts.json("backup --data node1 --group 1 --to part --accept-loss");
    assert!(saved["warnings"].to_string().contains("lacks the entries"), "{saved}");
    let _running = hosts.start(1, "");
    hosts.shows("hosts", r#""kind":"repairing""#);
    // The voter is there, although it has not started.
    assert!(!hosts.json("group show 1").to_string().contains("has no majority"));
    let error = || hosts.site.run(&mut hosts.own("group backup 1 --to other"), "").2;
    eventually("the advice", || error().contains("--accept-loss").then_some(()));
    hosts.json("group restore 2 --from part");
    assert_eq!(block_on(hosts.group(2).query(&())).unwrap(), 3);
}

#[test]
fn host_answers_probes_while_its_start_waits() {
    let hosts = Hosts::new(1);
    let running = hosts.start(1, "");
    hosts.json("group create 1 --machine <b>other --on 1");
    drop(running);
    fs::write(hosts.site.path(super::BLOCKS_START), "").unwrap();
    let address = free_address();
    let _host = hosts.site.start("host", &mut hosts.own(&format!("host --id 1 --http {address}")));
    eventually("the port", || std::net::TcpStream::connect(&address).ok());
    let http = Client::new(address.parse().unwrap());
    http.get("/healthz").json(200);
    assert_eq!(http.get("/readyz").status, 503);
    assert!(!hosts.site.read("host.out").contains("ready"));
    fs::remove_file(hosts.site.path(super::BLOCKS_START)).unwrap();
    eventually("readiness", || (http.get("/readyz").status == 200).then_some(()));
}
