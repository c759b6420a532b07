//! Tests of nodes on file systems that are small, read-only, or lack locks or syncs. If the machine
//! does not allow `mount` or has no `strace`, the tests are skipped.

use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use test_support::{Ran, eventually, wait_until};

use crate::bad_input::files;
use crate::damage::damage;
use crate::process::{Cluster, PROGRAM, start_cluster};
use crate::witness::{self, WITNESS};

/// Runs a command that needs a tool or a right. Reports a skip if the command fails.
fn works(command: &mut Command) -> bool {
    let why = match command.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy_owned(output.stderr),
        Err(error) => error.to_string(),
    };
    test_support::skip(format!("{} does not work: {why}", command.get_program().display()));
    false
}

/// The file that fills a disk. A new data directory may be created beside a hidden file.
const FILLER: &str = ".filler";

/// A small file system.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Moves a node to a new disk of 8 MiB.
    fn of(cluster: &mut Cluster, id: usize) -> Option<SmallDisk> {
        SmallDisk::mount(cluster, id, &["-t", "tmpfs", "-o", "size=8m", "tmpfs"])
    }

    /// Moves a node to a new btrfs of the smallest size.
    fn btrfs(cluster: &mut Cluster, id: usize) -> Option<SmallDisk> {
        let image = cluster.dir().join("image");
        fs::File::create(&image).unwrap().set_len(120 << 20).unwrap();
        works(Command::new("mkfs.btrfs").arg("-q").arg(&image)).then_some(())?;
        SmallDisk::mount(cluster, id, &["-o", "loop", image.to_str().unwrap()])
    }

    fn mount(cluster: &mut Cluster, id: usize, source: &[&str]) -> Option<SmallDisk> {
        let data = cluster.data(id);
        let moved = cluster.data(id).with_extension("moved");
        cluster.kill(id);
        fs::rename(&data, &moved).unwrap();
        fs::create_dir(&data).unwrap();
        let disk = works(Command::new("mount").args(source).arg(&data)).then(|| SmallDisk(data))?;
        Ran::of(Command::new("cp").arg("-R").arg(moved.join(".")).arg(&disk.0)).ok();
        // The copy of the reserve has one extent, which btrfs can only free as a whole.
        let _ = fs::remove_file(disk.0.join("reserve"));
        cluster.restart(id);
        Some(disk)
    }

    /// Takes all free space, as another program might.
    fn fill(&self) {
        let mut file =
            fs::File::options().append(true).create(true).open(self.0.join(FILLER)).unwrap();
        let error = (0..).find_map(|_| file.write_all(&[1; 4096]).err()).unwrap();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    fn remount(&self, option: &str) {
        Ran::of(Command::new("mount").args(["-o", &format!("remount,{option}")]).arg(&self.0)).ok();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn wait_until_refused(cluster: &Cluster) {
    eventually("a write is refused", || {
        cluster.run(&["put", "probe", "value", "--timeout", "1"]).stderr.find("the disk is full")
    });
}

#[test]
fn node_that_fills_its_disk_refuses_writes_and_recovers() {
    let mut cluster = start_cluster(1, &[]);
    let Some(disk) = SmallDisk::of(&mut cluster, 1) else { return };
    let value = "x".repeat(100_000);
    let is_refused = |key: &String| {
        cluster.run(&["put", key, &value, "--timeout", "1"]).stderr.contains("the disk is full")
    };
    cluster.run(&["put", "1", &value]).ok();
    // These values would fill the disk several times.
    let refused = (2..300).map(|key| key.to_string()).find(is_refused).expect("the disk is full");
    assert_eq!(fs::metadata(disk.0.join("reserve")).unwrap().len(), 1024 * 1024);
    assert!(cluster.run(&["snapshot"]).stderr.contains("no room"));

    cluster.kill(1);
    disk.fill();
    cluster.restart(1);
    assert_eq!(cluster.run(&["get", "1"]).ok().text().trim_end(), value);
    disk.remount("size=32m");
    cluster.run(&["put", &refused, "value", "--version", "0"]).ok();
    cluster.run(&["snapshot"]).ok();
}

#[test]
fn cluster_serves_what_it_can_while_disks_fill_up() {
    let mut cluster = start_cluster(3, &[]);
    let disks: Option<Vec<_>> = (1..=3).map(|id| SmallDisk::of(&mut cluster, id)).collect();
    let Some(disks) = disks else { return };
    let first = cluster.leader();
    disks[first - 1].fill();
    let second =
        eventually("a node with room leads", || Some(cluster.leader()).filter(|id| *id != first));
    // These writes use up the disk space that the first leader has reserved.
    let value = "x".repeat(100_000);
    (0..20).for_each(|key| write(&cluster, key, &value));
    let warning = format!("the disk of node {first} is full");
    wait_until(&warning, || cluster.run(&["status"]).stderr.contains(&warning));

    for id in [6 - first - second, second] {
        disks[id - 1].fill();
        wait_until_refused(&cluster);
        assert_eq!(cluster.run(&["get", "19"]).ok().text().trim_end(), value);
    }
    disks.iter().for_each(|disk| fs::remove_file(disk.0.join(FILLER)).unwrap());
    cluster.kill(second);
    cluster.run(&["put", "key", "value"]).ok();
    wait_until("the disk has room", || cluster.status()[first - 1]["disk_full"] == false);
    assert_eq!(cluster.run(&["get", "19"]).ok().text().trim_end(), value);
}

#[test]
fn voter_that_is_down_does_not_replace_a_full_one() {
    let mut cluster = start_cluster(3, &[]);
    let leader = cluster.leader();
    let full = leader % 3 + 1;
    let Some(disk) = SmallDisk::of(&mut cluster, full) else { return };
    cluster.run(&["put", "key", "value"]).ok();
    cluster.kill(6 - leader - full);
    disk.fill();
    wait_until_refused(&cluster);
    cluster.restart(leader);
    assert_eq!(cluster.run(&["get", "key"]).ok().text(), "value\n");
}

/// Starts two full nodes and a witness, kills node 2, and writes until the witness's disk is full.
fn fill_witness() -> Option<(Cluster, SmallDisk)> {
    let mut cluster = Cluster::new(PROGRAM, 3, &witness::OPTIONS);
    (1..=2).for_each(|id| cluster.restart_with(id, &["--init"]));
    cluster.options.push("--witness".to_owned());
    cluster.restart_with(WITNESS, &["--init"]);
    let disk = SmallDisk::of(&mut cluster, WITNESS)?;
    // A compaction keeps 4 MiB of the log.
    disk.remount("size=16m");
    cluster.run(&["put", "key", "value"]).ok();
    witness::wait_until_safe(&cluster);
    cluster.kill(2);
    let value = "x".repeat(100_000);
    let put = |key: u32| cluster.run(&["put", &key.to_string(), &value, "--timeout", "1"]).stderr;
    // These values would fill the disk several times.
    (0..600).find(|key| put(*key).contains("the disk is full")).expect("the disk is full");
    Some((cluster, disk))
}

/// Writes a key. After an election, the put may be refused because its first attempt has written the value.
fn write(cluster: &Cluster, key: u32, value: &str) {
    let put = cluster.run(&["put", &key.to_string(), value]);
    if put.code == Some(1) {
        put.fails_last(1, &["may have been written"]);
        assert_eq!(cluster.run(&["get", &key.to_string()]).ok().text().trim_end(), value);
    } else {
        put.ok();
    }
}

#[test]
fn full_witness_has_room_again_after_the_dead_node_is_removed() {
    let Some((cluster, _disk)) = fill_witness() else { return };
    cluster.remove(2);
    let value = "x".repeat(100_000);
    (600..800).for_each(|key| write(&cluster, key, &value));
}

#[test]
fn full_witness_has_room_again_after_the_node_returns() {
    let Some((mut cluster, _disk)) = fill_witness() else { return };
    cluster.options.pop();
    cluster.restart(2);
    // These values exceed the witness's reserve, and arrive before it has compacted its log.
    let value = "x".repeat(120_000);
    let put = |key| write(&cluster, key, &value);
    thread::scope(|scope| {
        for key in 600..640 {
            scope.spawn(move || put(key));
        }
    });
    wait_until("the witness has room", || cluster.status()[WITNESS - 1]["disk_full"] == false);
    cluster.kill(1);
    cluster.run(&["put", "key", "value"]).ok();
}

#[test]
fn node_starts_again_and_again_on_a_full_btrfs() {
    let mut cluster = start_cluster(1, &[]);
    let Some(disk) = SmallDisk::btrfs(&mut cluster, 1) else { return };
    cluster.run(&["put", "key", "value"]).ok();
    for _ in 0..2 {
        cluster.kill(1);
        // btrfs returns the space of replaced data only after a sync.
        for _ in 0..3 {
            Ran::of(Command::new("sync").arg("-f").arg(&disk.0)).ok();
            disk.fill();
        }
        cluster.restart(1);
        assert_eq!(cluster.run(&["get", "key"]).ok().text(), "value\n");
    }
    assert!(fs::metadata(disk.0.join("reserve")).unwrap().len() < 1024 * 1024);
}

/// Starts node 1 on its full disk, and frees the disk once the node says that it waits.
fn start_when_room_is_freed(cluster: &mut Cluster, flags: &[&str], disk: &SmallDisk) {
    let mut command = cluster.node_command(1, flags);
    cluster.spawn(1, &mut command);
    let node = cluster.node(1);
    node.logs(&["waits for room on the disk"]);
    assert!(!node.is_ready());
    fs::remove_file(disk.0.join(FILLER)).unwrap();
    assert!(node.becomes_ready());
}

#[test]
fn repair_on_a_full_disk_keeps_no_copies() {
    let mut cluster = start_cluster(2, &[]);
    let Some(disk) = SmallDisk::of(&mut cluster, 1) else { return };
    // The log becomes too long for a copy in the reserve.
    let value = "x".repeat(100_000);
    (0..6).for_each(|key| write(&cluster, key, &value));
    cluster.run(&["put", "key", "acknowledged"]).ok();
    cluster.kill(1);
    damage(&cluster, 1, "log", "acknowledged");
    disk.fill();
    cluster.restart(1);
    cluster.node(1).logs(&["the repair keeps none"]);
    cluster.node(1).logs(&["the log is repaired"]);
}

#[test]
fn first_start_on_a_full_disk_waits_for_room() {
    let mut cluster = start_cluster(1, &[]);
    let Some(disk) = SmallDisk::of(&mut cluster, 1) else { return };
    cluster.kill(1);
    Ran::of(Command::new("find").arg(&disk.0).args(["-mindepth", "1", "-delete"])).ok();
    disk.fill();
    start_when_room_is_freed(&mut cluster, &["--init"], &disk);
    cluster.run(&["put", "key", "value"]).ok();
}

#[test]
fn read_only_disk_is_refused() {
    let mut cluster = start_cluster(1, &[]);
    let Some(disk) = SmallDisk::of(&mut cluster, 1) else { return };
    cluster.kill(1);
    disk.remount("ro");
    cluster.refused_start(1, &[]).fails(2, &["Read-only", "mount it for writing"]);
}

#[test]
fn backup_to_a_file_system_without_locks_names_the_cause() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "value"]).ok();
    cluster.kill(1);
    let options = ["-f", "-o", "/dev/null", "-e", "inject=flock:error=ENOLCK", PROGRAM];
    if works(Command::new("strace").args(options).arg("--help")) {
        let mut backup = Command::new("strace");
        backup.args(options).args(["backup", "--data"]).arg(cluster.data(1));
        Ran::of(backup.arg("--to").arg(cluster.dir().join("copy"))).fails(2, &["network file"]);
    }
}

#[test]
fn file_system_without_locks_or_syncs_is_refused() {
    let mut cluster = start_cluster(1, &[]);
    cluster.kill(1);
    let before = files(&cluster.data(1));
    // The node syncs directories with `fsync` and files with `fdatasync`, so a failing `fsync`
    // affects only directories.
    for (fault, action) in
        [("flock:error=ENOLCK", "cannot lock"), ("fsync:error=EINVAL", "cannot sync")]
    {
        let options = ["-f", "-o", "/dev/null", "-e", &format!("inject={fault}"), PROGRAM];
        if !works(Command::new("strace").args(options).arg("--help")) {
            return;
        }
        Ran::of(Command::new("strace").args(options).args(cluster.node_args(1, &[])))
            .fails(2, &[action, "on a local disk"]);
        assert!(files(&cluster.data(1)) == before);
    }
}
