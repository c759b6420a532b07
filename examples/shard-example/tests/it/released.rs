//! Hosts open the data of earlier releases, and work with the hosts and clients of the previous one.
//!
//! Each archive in `stored` has the directories of three hosts, their keys and values in `keys.txt`,
//! and a backup of group 2. Group 1 was destroyed. Since 0.1.3, `backup-all` is a backup of all groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{Cluster, ConnectOptions, NodeId, block_on};
use shard_example::{Clerk, Store};
use test_support::{Ran, ServiceCluster, TIME_LIMIT, released, wait_until};

use crate::{PROGRAM, hosts, run};

const IDS: [usize; 3] = [1, 2, 3];

const ARCHIVES: [&[u8]; 6] = [
    include_bytes!("stored/0.1.2.tar.gz"),
    include_bytes!("stored/0.1.3.tar.gz"),
    include_bytes!("stored/0.1.4.tar.gz"),
    include_bytes!("stored/0.1.5.tar.gz"),
    include_bytes!("stored/0.1.6.tar.gz"),
    include_bytes!("stored/0.2.0.tar.gz"),
];

/// The data of the previous release.
const PREVIOUS: &[u8] = ARCHIVES[ARCHIVES.len() - 1];

/// Keeps the way back open. An old host with this option also holds its new groups at library version 3.
const HOLD: [&str; 2] = ["--version-max", "2"];

/// The keys and values that the store must have.
type Keys = BTreeMap<String, String>;

/// Starts three hosts on the stored data, at new addresses.
fn start(archive: &[u8], program: &str) -> (ServiceCluster, Keys) {
    let mut hosts = hosts(program, 3);
    released::unpack(archive, hosts.dir());
    hosts.options = vec!["--cluster-id".to_owned(), hosts.read("cluster-id").trim().to_owned()];
    for id in IDS {
        hosts.rename(&format!("n{id}"), &format!("node{id}"));
        hosts.restart(id);
    }
    let text = hosts.read("keys.txt");
    let pairs = text.lines().map(|line| line.split_once(' ').unwrap());
    let keys: Keys = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    assert_eq!(keys.len(), 30);
    (hosts, keys)
}

/// Restarts all hosts with empty directories.
fn wipe_all(hosts: &mut ServiceCluster) {
    IDS.into_iter().for_each(|id| hosts.wipe(id));
    IDS.into_iter().for_each(|id| hosts.restart(id));
}

/// Lets the hosts and the commands that start afterwards use `program`.
fn with<'h>(hosts: &'h mut ServiceCluster, program: &str) -> &'h mut ServiceCluster {
    program.clone_into(&mut hosts.program);
    hosts
}

fn wait_until_healthy(hosts: &ServiceCluster) {
    wait_until("no host needs attention", || run(hosts, "hosts --check").code == Some(0));
}

fn append(hosts: &ServiceCluster, keys: &mut Keys, key: &str) {
    hosts.run(&["append", key, "more"]).ok();
    keys.get_mut(key).unwrap().push_str("more");
}

fn connect(hosts: &ServiceCluster) -> HostClient {
    let options = ConnectOptions::new(hosts.members.parse::<Cluster>().unwrap());
    options.deadline(TIME_LIMIT).call_timeout(TIME_LIMIT).connect_hosts()
}

#[track_caller]
fn assert_is_complete(hosts: &ServiceCluster, keys: &Keys) {
    let mut clerk = Clerk::new(Store::new(connect(hosts)), Arc::new(ThreadRuntime::new()));
    for (key, value) in keys {
        assert_eq!(block_on(clerk.get(key)).unwrap().as_ref(), Some(value));
    }
}

/// Starts the program once for each key.
#[track_caller]
fn assert_program_gets(hosts: &ServiceCluster, keys: &Keys) {
    for (key, value) in keys {
        assert_eq!(hosts.run(&["get", key]).ok().text().trim_end(), value);
    }
}

#[test]
fn hosts_open_complete_data_of_each_release() {
    for archive in ARCHIVES {
        let (mut hosts, mut keys) = start(archive, PROGRAM);
        wait_until_healthy(&hosts);
        assert_is_complete(&hosts, &keys);
        run(&hosts, "group create 1 --machine shards --on 1,2,3").fails_last(1, &["destroyed"]);

        // The log now has records of both programs.
        append(&hosts, &mut keys, "key1");
        IDS.into_iter().for_each(|id| hosts.restart(id));
        wait_until_healthy(&hosts);
        assert_is_complete(&hosts, &keys);
    }
}

/// The keys of group 2 can be read only together with the other groups, which get new backups.
#[test]
fn group_backup_of_each_release_is_restored_completely() {
    for archive in ARCHIVES {
        let (mut hosts, keys) = start(archive, PROGRAM);
        wait_until_healthy(&hosts);
        run(&hosts, "group backup 0 --to backup0").ok();
        run(&hosts, "group backup 3 --to backup3").ok();
        wipe_all(&mut hosts);
        for (group, backup, machine) in [
            ("0", "backup0", "shard controller"),
            ("2", "backup", "shards"),
            ("3", "backup3", "shards"),
        ] {
            let mut restore = hosts.command(&["group", "restore", group, "--on", "1,2,3"]);
            Ran::of(restore.args(["--from", backup, "--machine", machine])).ok();
        }
        assert_is_complete(&hosts, &keys);
    }
}

#[test]
fn released_backup_of_all_groups_is_restored_completely() {
    for archive in &ARCHIVES[1..] {
        let (mut hosts, keys) = start(archive, PROGRAM);
        hosts.options = vec!["--cluster-id=0123456789abcdef".to_owned()];
        wipe_all(&mut hosts);
        run(&hosts, "group restore --all --from backup-all").ok();
        assert_is_complete(&hosts, &keys);
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_hosts_and_return_serve_both_clients() {
    let old = &*released::program("shard-example");
    let new = PROGRAM;
    let (mut hosts, mut keys) = start(PREVIOUS, old);
    let hosts = &mut hosts;
    let mut group = 10;
    for program in [new, old, new] {
        for id in IDS {
            with(hosts, program).restart_with(id, &HOLD);
            for (writer, reader) in [(old, new), (new, old)] {
                wait_until_healthy(with(hosts, writer));
                append(hosts, &mut keys, &format!("key{group}"));
                // A group is created, moved and destroyed on hosts of both programs.
                run(hosts, &format!("join {group} --on {id}")).ok();
                run(with(hosts, reader), &format!("group place {group} --on 1,2,3")).ok();
                assert_program_gets(hosts, &keys);
                run(hosts, &format!("leave {group}")).ok();
                group += 1;
            }
        }
    }
    for id in IDS {
        with(hosts, new).restart(id);
        wait_until_healthy(with(hosts, old));
    }
    assert_program_gets(with(hosts, new), &keys);
    assert_program_gets(with(hosts, old), &keys);
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_hosts_and_return_under_load_lose_no_write() {
    let old = released::program("shard-example");
    let (mut hosts, mut keys) = start(PREVIOUS, &old);
    IDS.into_iter().for_each(|id| hosts.restart_with(id, &HOLD));
    wait_until_healthy(with(&mut hosts, PROGRAM));
    run(&hosts, "join 4 --on 1,2,3").ok();
    let client = connect(&hosts);
    let wait_for_library = |version| {
        let group = client.group::<()>(GroupId(4));
        let has_it =
            |id| block_on(group.status(NodeId(id))).is_ok_and(|it| it.library_version == version);
        wait_until("the version is in force", || (1..=3).all(has_it));
    };
    wait_for_library(3);
    let is_over = Arc::new(AtomicBool::new(false));
    let write = |number: u32| {
        let mut clerk = Clerk::new(Store::new(client.clone()), Arc::new(ThreadRuntime::new()));
        let is_over = Arc::clone(&is_over);
        thread::spawn(move || {
            let key = format!("load{number}");
            let mut value = String::new();
            while !is_over.load(Ordering::Relaxed) && value.len() < 60_000 {
                value.push('x');
                assert_eq!(block_on(clerk.append(&key, "x")).unwrap(), value.len());
            }
            (key, value)
        })
    };
    let writers = [1, 2, 3, 4, 5, 6].map(write);
    for (program, flags, library) in [(PROGRAM, &HOLD[..], 4), (&old, &[], 4), (PROGRAM, &[], 5)] {
        for id in IDS {
            with(&mut hosts, program).restart_with(id, flags);
            wait_until_healthy(&hosts);
        }
        wait_for_library(library);
    }
    is_over.store(true, Ordering::Relaxed);
    keys.extend(writers.map(|writer| writer.join().unwrap()));
    // The tombstone that the old program has written must heal too.
    for id in IDS {
        hosts.wipe(id);
        hosts.restart(id);
        wait_until_healthy(&hosts);
    }
    run(&hosts, "group create 1 --machine shards --on 1,2,3").fails(1, &["destroyed"]);
    assert_program_gets(&hosts, &keys);
}
