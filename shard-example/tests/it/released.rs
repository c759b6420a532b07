//! Hosts open the data of earlier releases, and work together with their hosts and clients.
//!
//! Each archive in `stored` has the directories of three hosts, their keys and values in `keys.txt`,
//! and a backup of group 2. Group 1 was destroyed. Since 0.1.3, `backup-all` is a backup of all groups.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{Cluster, ConnectOptions, block_on};
use shard_example::{Clerk, Store};
use test_support::{Process, Ran, TIME_LIMIT, eventually, free_members, released};

use crate::PROGRAM;

const IDS: [u64; 3] = [1, 2, 3];

/// The name of each release, and its data.
const RELEASES: [(&str, &[u8]); 3] = [
    ("0.1.2", include_bytes!("stored/0.1.2.tar.gz")),
    ("0.1.3", include_bytes!("stored/0.1.3.tar.gz")),
    ("0.1.4", include_bytes!("stored/0.1.4.tar.gz")),
];

/// Three hosts on the stored data, at new addresses.
struct Hosts {
    running: BTreeMap<u64, Process>,
    dir: tempfile::TempDir,
    members: String,
    /// The keys and values that the store must have.
    expected: BTreeMap<String, String>,
    /// Further options for each start of a host.
    options: &'static str,
}

impl Hosts {
    fn start(archive: &[u8], program: &Path) -> Hosts {
        let dir = tempfile::tempdir().unwrap();
        released::unpack(archive, dir.path());
        let keys = fs::read_to_string(dir.path().join("keys.txt")).unwrap();
        let pairs = keys.lines().map(|line| line.split_once(' ').unwrap());
        let expected = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let mut hosts = Hosts {
            running: BTreeMap::new(),
            dir,
            members: free_members(3),
            expected,
            options: "",
        };
        assert_eq!(hosts.expected.len(), 30);
        IDS.into_iter().for_each(|id| hosts.restart(id, program));
        hosts
    }

    fn command(&self, program: &Path, line: &str) -> Command {
        let cluster_id = fs::read_to_string(self.dir.path().join("cluster-id")).unwrap();
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(self.dir.path());
        command.env("RAFT_CLUSTER", &self.members).env("RAFT_CLUSTER_ID", cluster_id.trim());
        command
    }

    /// Kills a host if it runs, and starts it with `program`.
    fn restart(&mut self, id: u64, program: &Path) {
        self.running.remove(&id);
        let line = format!("host --id {id} --data n{id}{}", self.options);
        let host = Process::start(&mut self.command(program, &line));
        assert!(host.becomes_ready(), "{:?}", host.end());
        self.running.insert(id, host);
    }

    /// Restarts all hosts with empty directories.
    fn wipe(&mut self, program: &Path) {
        self.running.clear();
        for id in IDS {
            let data = self.dir.path().join(format!("n{id}"));
            fs::remove_dir_all(&data).unwrap();
            fs::create_dir(data).unwrap();
            self.restart(id, program);
        }
    }

    #[track_caller]
    fn run(&self, program: &Path, line: &str) -> Ran {
        Ran::of(&mut self.command(program, line))
    }

    fn wait_until_healthy(&self, program: &Path) {
        let is_healthy = || self.run(program, "hosts --check").code == Some(0);
        eventually("no host needs attention", || is_healthy().then_some(()));
    }

    fn append(&mut self, program: &Path, key: &str) {
        self.run(program, &format!("append {key} more")).ok();
        self.expected.get_mut(key).unwrap().push_str("more");
    }

    #[track_caller]
    fn assert_is_complete(&self) {
        let options = ConnectOptions::new(self.members.parse::<Cluster>().unwrap());
        let store = Store::new(options.deadline(TIME_LIMIT).connect_hosts());
        let mut clerk = Clerk::new(store, Arc::new(ThreadRuntime::new()));
        for (key, value) in &self.expected {
            assert_eq!(block_on(clerk.get(key)).unwrap().as_ref(), Some(value));
        }
    }

    /// Starts `program` once for each key.
    #[track_caller]
    fn assert_is_complete_for(&self, program: &Path) {
        for (key, value) in &self.expected {
            assert_eq!(self.run(program, &format!("get {key}")).ok().text().trim_end(), value);
        }
    }
}

#[test]
fn hosts_open_complete_data_of_each_release() {
    for (_, archive) in RELEASES {
        let program = Path::new(PROGRAM);
        let mut hosts = Hosts::start(archive, program);
        hosts.wait_until_healthy(program);
        hosts.assert_is_complete();
        let created = hosts.run(program, "group create 1 --machine shards --on 1,2,3");
        assert!(created.code != Some(0) && created.stderr.contains("destroyed"), "{created:?}");

        // The log now has records of both programs.
        hosts.append(program, "key1");
        IDS.into_iter().for_each(|id| hosts.restart(id, program));
        hosts.wait_until_healthy(program);
        hosts.assert_is_complete();
    }
}

/// The keys of group 2 can be read only together with the other groups, which get new backups.
#[test]
fn group_backup_of_each_release_is_restored_completely() {
    for (_, archive) in RELEASES {
        let program = Path::new(PROGRAM);
        let mut hosts = Hosts::start(archive, program);
        hosts.wait_until_healthy(program);
        hosts.run(program, "group backup 0 --to backup0").ok();
        hosts.run(program, "group backup 3 --to backup3").ok();
        hosts.wipe(program);
        for (group, backup, machine) in
            [(0, "backup0", "shard controller"), (2, "backup", "shards"), (3, "backup3", "shards")]
        {
            let restore = format!("group restore {group} --from {backup} --on 1,2,3 --machine");
            Ran::of(hosts.command(program, &restore).arg(machine)).ok();
        }
        hosts.assert_is_complete();
    }
}

#[test]
fn released_backup_of_all_groups_is_restored_completely() {
    let program = Path::new(PROGRAM);
    for (_, archive) in &RELEASES[1..] {
        let mut hosts = Hosts::start(archive, program);
        fs::write(hosts.dir.path().join("cluster-id"), "0123456789abcdef").unwrap();
        hosts.wipe(program);
        hosts.run(program, "group restore --all --from backup-all").ok();
        hosts.assert_is_complete();
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_hosts_and_return_serve_both_clients() {
    for (release, archive) in RELEASES {
        let old = &*released::program("host", release);
        let new = Path::new(PROGRAM);
        let mut hosts = Hosts::start(archive, old);
        // Otherwise the version of the library would close the way back, for one group after the other.
        // The limit must not be below the controller's version in the stored data.
        hosts.options = if release == "0.1.2" { " --version-max 1" } else { " --version-max 2" };
        let mut group = 10;
        for program in [new, old, new] {
            for id in IDS {
                hosts.restart(id, program);
                for (writer, reader) in [(old, new), (new, old)] {
                    hosts.wait_until_healthy(writer);
                    hosts.append(writer, &format!("key{group}"));
                    // A group is created, moved and destroyed on hosts of both programs.
                    hosts.run(writer, &format!("join {group} --on {id}")).ok();
                    hosts.run(reader, &format!("group place {group} --on 1,2,3")).ok();
                    hosts.assert_is_complete_for(reader);
                    hosts.run(reader, &format!("leave {group}")).ok();
                    group += 1;
                }
            }
        }
        hosts.options = "";
        for id in IDS {
            hosts.restart(id, new);
            hosts.wait_until_healthy(old);
        }
        hosts.assert_is_complete_for(new);
        hosts.assert_is_complete_for(old);
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_hosts_under_load_loses_no_write() {
    for (release, archive) in RELEASES {
        let new = Path::new(PROGRAM);
        let mut hosts = Hosts::start(archive, &released::program("host", release));
        hosts.wait_until_healthy(new);
        let client = ConnectOptions::new(hosts.members.parse::<Cluster>().unwrap()).connect_hosts();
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
        let writers = [1, 2, 3, 4].map(write);
        for id in IDS {
            hosts.restart(id, new);
            hosts.wait_until_healthy(new);
        }
        is_over.store(true, Ordering::Relaxed);
        hosts.expected.extend(writers.map(|writer| writer.join().unwrap()));
        // The tombstone that the old program has written must heal too.
        for id in IDS {
            hosts.running.remove(&id);
            let data = hosts.dir.path().join(format!("n{id}"));
            fs::remove_dir_all(&data).unwrap();
            fs::create_dir(data).unwrap();
            hosts.restart(id, new);
            hosts.wait_until_healthy(new);
        }
        hosts.run(new, "group create 1 --machine shards --on 1,2,3").fails(1, &["destroyed"]);
        hosts.assert_is_complete_for(new);
    }
}
