//! SQLite in the groups of hosts.

use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use raft_rsm::host::{GroupId, HostOptions};
use raft_rsm::{ClusterId, ConnectOptions, NodeId, block_on};

use crate::Machine;

#[test]
fn group_keeps_its_rows_in_a_backup_a_move_and_a_restart() {
    let list = test_support::free_members(2).parse().unwrap();
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let ids = [1, 2].map(NodeId);
    let [old, new] = [1, 2].map(GroupId);
    let backup = dirs[2].path().join("backup");
    let start = |at: usize| {
        HostOptions::new(ClusterId(1), &list, ids[at], dirs[at].path())
            .machine(|_| <Machine>::default())
            .serve()
    };
    let client = ConnectOptions::new(&list)
        .deadline(Duration::from_secs(60))
        .call_timeout(Duration::from_secs(20))
        .connect_hosts();
    let insert = async |group, text: &str| {
        let sql = format!(
            "INSERT INTO notes (text) VALUES ('{text}')\nSELECT text FROM notes ORDER BY id"
        );
        client.group::<Machine>(group).session().propose(&sql).await.unwrap().unwrap()
    };
    block_on(async {
        let first = start(0).await.unwrap();
        let second = start(1).await.unwrap();
        client.create::<Machine>(old, &ids[..1]).await.unwrap();
        insert(old, "a").await;
        client.group::<Machine>(old).snapshot(ids[0], Duration::from_secs(60)).await.unwrap();
        insert(old, "b").await;
        client.group::<Machine>(old).back_up(ids[0], &backup, |_, _| ()).await.unwrap();
        client.restore(new, "texts", ids[0], &backup, |_, _| ()).await.unwrap();
        assert_eq!(insert(new, "c").await, "a b c");
        client.place(new, &ids[1..]).await.unwrap();
        second.shutdown().await;
        let second = start(1).await.unwrap();
        assert_eq!([insert(old, "d").await, insert(new, "d").await], ["a b d", "a b c d"]);
        first.shutdown().await;
        second.shutdown().await;
    });
}

#[test]
fn running_host_rebuilds_a_damaged_database() {
    let list = test_support::free_members(1).parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let options = HostOptions::new(ClusterId(1), &list, NodeId(1), dir.path())
        .machine(|_| <Machine>::default());
    let host = block_on(options.clone().serve()).unwrap();
    let client = ConnectOptions::new(&list).deadline(Duration::from_secs(60)).connect_hosts();
    block_on(client.create::<Machine>(GroupId(1), &[NodeId(1)])).unwrap();
    let group = client.group::<Machine>(GroupId(1));
    let read = |sql: &str| {
        test_support::eventually(sql, || block_on(group.query(&sql.to_owned())).ok()?.ok())
    };
    let insert = "INSERT INTO notes (text) VALUES ('kept')".to_owned();
    block_on(group.propose_once(b"a", &insert)).unwrap().unwrap();
    assert_eq!(read("SELECT text FROM notes"), "kept");
    // The restart moves all pages into the main file, and empties the cache.
    block_on(host.shutdown());
    let host = block_on(options.serve()).unwrap();
    let page: u64 =
        read("SELECT rootpage FROM sqlite_schema WHERE name = 'notes'").parse().unwrap();
    let first = host.group::<Machine>(GroupId(1)).unwrap();
    let path = dir.path().join("groups/1/state/state.db");
    let mut file = std::fs::File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start((page - 1) * 4096)).unwrap();
    file.write_all(&[0x55; 4096]).unwrap();
    drop(file);
    assert_eq!(read("SELECT text FROM notes NOT INDEXED"), "kept");
    assert!(!first.status().running);
    block_on(host.shutdown());
}

/// Returns the number of this process's descriptors for files of databases below `dir`.
#[cfg(target_os = "linux")]
fn open_databases(dir: &std::path::Path) -> usize {
    let targets = std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .filter_map(|it| it.ok()?.path().read_link().ok());
    targets
        .filter(|path| path.starts_with(dir) && path.to_string_lossy().contains("state.db"))
        .count()
}

#[cfg(target_os = "linux")]
#[test]
fn idle_group_closes_its_files_and_opens_them_again() {
    let list = test_support::free_members(1).parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let options = HostOptions::new(ClusterId(1), &list, NodeId(1), dir.path());
    let host = block_on(options.machine(|_| <Machine>::default()).serve()).unwrap();
    let client = ConnectOptions::new(&list).deadline(Duration::from_secs(60)).connect_hosts();
    block_on(client.create::<Machine>(GroupId(1), &[NodeId(1)])).unwrap();
    let group = client.group::<Machine>(GroupId(1));
    let rest = || {
        test_support::eventually("closed files", || (open_databases(dir.path()) == 0).then_some(()))
    };
    for count in ["1", "2"] {
        let insert = "INSERT INTO notes DEFAULT VALUES".to_owned();
        block_on(group.propose_once(count.as_bytes(), &insert)).unwrap().unwrap();
        rest();
    }
    assert_eq!(
        block_on(group.query(&"SELECT count(*) FROM notes".to_owned())).unwrap().unwrap(),
        "2"
    );
    block_on(host.shutdown());
}

#[cfg(target_os = "linux")]
mod many {
    use std::process::Command;
    use std::{env, fs};

    use futures::{StreamExt, stream};
    use test_support::{eventually, is_long, short_or_long};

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
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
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
        let list = test_support::free_members(1).parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let options = HostOptions::new(ClusterId(1), &list, NodeId(1), dir.path());
        let host = block_on(options.machine(|_| <Machine>::default()).serve()).unwrap();
        let client = ConnectOptions::new(&list).deadline(Duration::from_secs(60)).connect_hosts();
        let fill = async |id| {
            client.create::<Machine>(GroupId(id), &[NodeId(1)]).await.unwrap();
            let insert = "INSERT INTO notes DEFAULT VALUES\nSELECT count(*) FROM notes".to_owned();
            let group = client.group::<Machine>(GroupId(id));
            assert_eq!(group.propose_once(b"first", &insert).await.unwrap().unwrap(), "1");
        };
        let count = short_or_long(300, 10_000);
        let before_kib = resident_kib();
        block_on(stream::iter(0..count).for_each_concurrent(16, fill));
        eventually("closed files", || (open_databases(dir.path()) == 0).then_some(()));
        let replica_kib = resident_kib().saturating_sub(before_kib) / count;
        println!("{count} groups sleep with {replica_kib} KiB each");
        // With few groups, the memory that they share hides that of each one.
        assert!(!is_long() || replica_kib <= REPLICA_KIB_MAX);
        block_on(host.shutdown());
    }

    fn resident_kib() -> u64 {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }
}
