//! SQLite in the groups of hosts.

use std::io::{Seek, SeekFrom, Write};

use raft_rsm::host::GroupId;
use raft_rsm::{NodeId, block_on};
use test_cluster::{GROUP, Kind, Site};
use test_support::{TIME_LIMIT, eventually};

use crate::Machine;

#[test]
fn group_keeps_its_rows_in_a_backup_a_move_and_a_restart() {
    let mut site = Site::<Machine>::stopped(Kind::Hosts, 2, |_| Machine::default());
    site.start(2);
    site.found(&[1]);
    let hosts = site.host_client.clone();
    let restored = GroupId(2);
    let backup = site.path("backup");
    let insert = |group, text: &str| {
        let sql = format!(
            "INSERT INTO notes (text) VALUES ('{text}')\nSELECT text FROM notes ORDER BY id"
        );
        block_on(hosts.group::<Machine>(group).session().propose(&sql)).unwrap().unwrap()
    };
    insert(GROUP, "a");
    block_on(site.client.snapshot(NodeId(1), TIME_LIMIT)).unwrap();
    insert(GROUP, "b");
    block_on(site.client.back_up(NodeId(1), &backup, |_, _| ())).unwrap();
    block_on(hosts.restore(restored, "texts", NodeId(1), &backup, |_, _| ())).unwrap();
    assert_eq!(insert(restored, "c"), "a b c");
    block_on(hosts.place(restored, &[NodeId(2)])).unwrap();
    site.restart(2);
    assert_eq!([insert(GROUP, "d"), insert(restored, "d")], ["a b d", "a b c d"]);
}

#[test]
fn running_host_rebuilds_a_damaged_database() {
    let mut site = Site::<Machine>::new(Kind::Hosts, 1);
    let group = site.client.clone();
    let read = |sql: &str| eventually(sql, || block_on(group.query(&sql.to_owned())).ok()?.ok());
    let insert = "INSERT INTO notes (text) VALUES ('kept')".to_owned();
    block_on(group.propose_once(b"a", &insert)).unwrap().unwrap();
    assert_eq!(read("SELECT text FROM notes"), "kept");
    // The restart moves all pages into the main file, and empties the cache.
    site.restart(1);
    let page: u64 =
        read("SELECT rootpage FROM sqlite_schema WHERE name = 'notes'").parse().unwrap();
    let path = site.path("1/groups/1/state/state.db");
    let mut file = std::fs::File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start((page - 1) * 4096)).unwrap();
    file.write_all(&[0x55; 4096]).unwrap();
    drop(file);
    assert_eq!(read("SELECT text FROM notes NOT INDEXED"), "kept");
    assert!(!site.nodes[&1].status().running);
}

/// Waits until this process has no descriptor for a file of a database of host 1.
#[cfg(target_os = "linux")]
fn wait_for_closed_files(site: &Site<Machine>) {
    test_support::wait_until("closed files", || {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
        let mut targets = descriptors.filter_map(|it| it.ok()?.path().read_link().ok());
        !targets.any(|it| it.starts_with(site.path(1)) && it.to_string_lossy().contains("state.db"))
    });
}

#[cfg(target_os = "linux")]
#[test]
fn idle_group_closes_its_files_and_opens_them_again() {
    let site = Site::<Machine>::new(Kind::Hosts, 1);
    let group = &site.client;
    for count in ["1", "2"] {
        let insert = "INSERT INTO notes DEFAULT VALUES".to_owned();
        block_on(group.propose_once(count.as_bytes(), &insert)).unwrap().unwrap();
        wait_for_closed_files(&site);
    }
    assert_eq!(
        block_on(group.query(&"SELECT count(*) FROM notes".to_owned())).unwrap().unwrap(),
        "2"
    );
}

#[cfg(target_os = "linux")]
mod many {
    use std::process::Command;
    use std::{env, fs};

    use futures::{StreamExt, stream};
    use test_support::{is_long, short_or_long};

    use super::*;

    const REPLICA_KIB_MAX: u64 = 32;

    /// Is set for the process that runs [`with_few_descriptors`] alone.
    const ALONE: &str = "FEW_DESCRIPTORS";

    #[test]
    fn more_groups_than_descriptors_work_and_sleep() {
        let script = format!(
            "ulimit -n {} && exec \"$0\" --exact hosts::many::with_few_descriptors --ignored --nocapture",
            short_or_long(256, 1024)
        );
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(env::current_exe().unwrap()).env(ALONE, "1");
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
        println!("{text}");
        assert!(text.contains("groups sleep with") && text.contains("1 passed"));
    }

    #[test]
    #[ignore = "another test runs it as a process"]
    fn with_few_descriptors() {
        // With `--include-ignored`, this test also runs beside others, whose memory it would count.
        if env::var_os(ALONE).is_none() {
            return;
        }
        let mut site = Site::stopped(Kind::Hosts, 1, |_| Machine::default());
        site.start(1);
        let client = &site.host_client;
        let fill = async |id| {
            client.create::<Machine>(GroupId(id), &[NodeId(1)]).await.unwrap();
            let insert = "INSERT INTO notes DEFAULT VALUES\nSELECT count(*) FROM notes".to_owned();
            let group = client.group::<Machine>(GroupId(id));
            assert_eq!(group.propose_once(b"first", &insert).await.unwrap().unwrap(), "1");
        };
        let count = short_or_long(300, 10_000);
        let before_kib = resident_kib();
        block_on(stream::iter(0..count).for_each_concurrent(16, fill));
        wait_for_closed_files(&site);
        let replica_kib = resident_kib().saturating_sub(before_kib) / count;
        println!("{count} groups sleep with {replica_kib} KiB each");
        // With few groups, the memory that they share hides that of each one.
        assert!(!is_long() || replica_kib <= REPLICA_KIB_MAX);
    }

    fn resident_kib() -> u64 {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }
}
