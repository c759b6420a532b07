//! Nodes with real files and sockets.

use std::fs;
use std::ops::RangeInclusive;
use std::process::Command;
use std::sync::Arc;

use futures::StreamExt;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovered, Recovery, StorageError};
use raft_rsm::{Begin, Consistency, NodeId, block_on};
use raft_sqlite::rusqlite::{Connection, OpenFlags};
use test_cluster::{Kind, Site};
use test_support::{Ran, assert_contains, eventually, skip, wait_until};

use crate::{Machine, REPORT, rows};

const COUNT: &str = "SELECT count(*) FROM notes";

/// Returns nodes that soon take snapshots, and starts none of them.
pub(crate) fn stopped_site(count: usize) -> Site<Machine> {
    let mut site = Site::stopped(Kind::Files, count, |_| Machine::default());
    site.set_options(|options| {
        options.snapshot_log_bytes = 10_000;
        options.snapshot_chunk_bytes = 4096;
        options.core.limits.kept_entries_max = 2;
        options.divergence_check_entries = 4;
    });
    site
}

pub(crate) fn new_cluster(count: usize) -> Site<Machine> {
    let mut site = stopped_site(count);
    site.ids().into_iter().for_each(|id| site.begin(id, Begin::Anew));
    site
}

/// Returns a running node that has 100 notes, and a stub in place of its snapshot.
fn node_with_stub() -> Site<Machine> {
    let site = new_cluster(1);
    site.add(1..=100);
    site.wait_for_stubs(&[1]);
    site
}

pub(crate) trait Notes {
    /// Adds these notes. A note that was added before keeps its id.
    fn add(&self, ids: RangeInclusive<u64>);

    /// Reads the file of a node with another connection.
    fn read(&self, id: u64, sql: &str) -> Option<String>;

    #[track_caller]
    fn wait_for_file(&self, id: u64, sql: &str, expected: &str) {
        eventually(expected, || self.read(id, sql).filter(|found| found == expected));
    }

    #[track_caller]
    fn wait_for_stubs(&self, ids: &[u64]);

    /// Returns the error with which node 1 refuses to start again.
    #[track_caller]
    fn refusal(&mut self) -> String;
}

impl Notes for Site<Machine> {
    fn add(&self, ids: RangeInclusive<u64>) {
        for id in ids {
            let sql = format!("INSERT INTO notes (text) VALUES ('{id:200}') RETURNING id");
            let response = block_on(self.client.propose_once(&id.to_le_bytes(), &sql));
            assert_eq!(response, Ok(Ok(id.to_string())));
        }
    }

    fn read(&self, id: u64, sql: &str) -> Option<String> {
        let path = self.path(id).join("state/state.db");
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
        rows(&Connection::open_with_flags(path, flags).ok()?, sql).ok()
    }

    fn wait_for_stubs(&self, ids: &[u64]) {
        self.wait_for(ids, |status| status.snapshot_bytes == 1);
    }

    fn refusal(&mut self) -> String {
        self.try_begin(1, Begin::Again).unwrap_err().to_string()
    }
}

#[test]
fn panic_in_a_query_leaves_the_database_usable() {
    let site = new_cluster(1);
    let query = format!("{COUNT}\n-- panic");
    // There are more rounds than read views. A subscription uses the connection of the commands.
    for id in 1..=10 {
        site.add(id..=id);
        assert_contains(&block_on(site.client.query(&query)).unwrap_err(), &["planted"]);
        let error = block_on(site.nodes[&1].subscribe(&query).next()).unwrap().unwrap_err();
        assert_contains(&error, &["planted"]);
    }
    assert_eq!(block_on(site.client.query(&COUNT.to_owned())), Ok(Ok("10".to_owned())));
}

#[test]
fn witness_has_no_database_and_passes_its_log_on() {
    let mut site = stopped_site(3);
    site.set_options(|options| {
        options.snapshot_log_bytes = 10_000;
        options.core.limits.kept_entries_max = 2;
        options.witness = options.core.id == NodeId(3);
    });
    site.found(&[1, 2, 3]);
    site.add(1..=100);
    site.wait_for_stubs(&[1, 2, 3]);
    site.stop(2);
    site.add(101..=300);
    site.wipe(1);
    site.restart(3);
    [2, 1].into_iter().for_each(|id| site.start(id));
    site.add(301..=301);
    [1, 2].into_iter().for_each(|id| site.wait_for_file(id, COUNT, "301"));
    assert!(!site.path("3/state").exists());
}

#[test]
fn other_programs_see_acknowledged_writes() {
    let mut site = new_cluster(1);
    site.add(1..=200);
    site.wait_for_file(1, COUNT, "200");
    // If the backup released the node's locks, the shell would remove the WAL at its exit.
    block_on(site.client.back_up(NodeId(1), &site.path("backup"), |_, _| {})).unwrap();
    if Command::new("sqlite3").arg("-version").output().is_ok() {
        let mut shell = Command::new("sqlite3");
        shell.arg(site.path("1/state/state.db")).arg(COUNT);
        assert_eq!(Ran::of(&mut shell).ok().text(), "200\n");
        assert!(site.path("1/state/state.db-wal").exists());
    } else {
        skip("the shell sqlite3 is not installed");
    }
    site.add(201..=203);
    site.stop(1);
    let mut names: Vec<_> =
        fs::read_dir(site.path("1/state")).unwrap().map(|it| it.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["checksums", "migrations", "state.db"]);
    assert_eq!(site.read(1, COUNT).unwrap(), "203");

    // The commits have the names of the commands, so the node repeats none.
    site.begin(1, Begin::Again);
    site.add(1..=205);
}

#[test]
fn commands_and_queries_go_on_during_a_report() {
    let site = new_cluster(1);
    site.add(1..=5);
    std::thread::scope(|scope| {
        let report =
            scope.spawn(|| block_on(site.nodes[&1].query(format!("{COUNT}\n-- wait\n{COUNT}"))));
        wait_until("the report", || *REPORT.0.lock().unwrap() == 1);
        for count in 6..=60 {
            site.add(count..=count);
            for consistency in [Consistency::Stale, Consistency::Lease, Consistency::Linearizable] {
                let answer = block_on(site.nodes[&1].query_with(COUNT.to_owned(), consistency));
                assert_eq!(answer, Ok(Ok(count.to_string())));
            }
        }
        *REPORT.0.lock().unwrap() = 2;
        REPORT.1.notify_all();
        assert_eq!(report.join().unwrap(), Ok(Ok("5".to_owned())));
    });
}

#[test]
fn database_of_another_cluster_is_refused() {
    let [mut own, mut other, mut twin] = [1; 3].map(stopped_site);
    for (site, id, count) in [(&mut own, 7, 8), (&mut other, 9, 5), (&mut twin, 7, 5)] {
        site.begin_by_hand(1, raft_rsm::ClusterId(id));
        site.add(1..=count);
        site.stop(1);
    }
    for (foreign, words) in [(&other, "belongs to cluster"), (&twin, "belongs to another cluster")]
    {
        fs::copy(foreign.path("1/state/state.db"), own.path("1/state/state.db")).unwrap();
        assert_contains(&own.refusal(), &[words, "1/state away"]);
    }
    fs::remove_dir_all(own.path("1/state")).unwrap();
    own.begin(1, Begin::Again);
    own.wait_for_file(1, COUNT, "8");
}

#[test]
fn migration_runs_when_all_members_have_it() {
    let mut site = new_cluster(2);
    site.add(1..=3);
    site.stop(1);
    let mut upgraded = site.for_program(|_| Machine::<2>::default());
    upgraded.begin(1, Begin::Again);
    site.add(4..=5);
    site.wait_for_file(1, "SELECT count(*), user_version FROM notes, pragma_user_version", "5|1");
    site.stop(2);
    upgraded.begin(2, Begin::Again);
    (1..=2).for_each(|id| site.wait_for_file(id, "SELECT sum(length) FROM notes", "1000"));
    upgraded.stop_all();
    assert_contains(&site.refusal(), &["version 2"]);
    assert_eq!(site.read(1, "PRAGMA user_version").unwrap(), "2");
}

#[test]
fn lost_or_damaged_database_is_rebuilt_from_a_stream() {
    let mut site = new_cluster(3);
    let folder = site.path("3/state");
    let file = folder.join("state.db");
    let damages: [&dyn Fn(); 3] = [
        &|| fs::remove_dir_all(&folder).unwrap(),
        &|| fs::write(&file, [7; 5000]).unwrap(),
        &|| {
            Connection::open(&file)
                .unwrap()
                .execute_batch("UPDATE _raft_bookmark SET frame = x'01'")
                .unwrap()
        },
    ];
    for (damage, count) in damages.into_iter().zip([100, 200, 300]) {
        site.add(count - 99..=count);
        site.wait_for_file(3, COUNT, &count.to_string());
        // A node that lags would get a snapshot of its own later.
        let commit = site.nodes[&3].status().commit;
        site.wait_for(&[1, 2], |status| status.applied >= commit);
        site.wait_for_stubs(&[1, 2, 3]);
        site.stop(3);
        damage();
        site.begin(3, Begin::Again);
        site.wait_for_file(3, COUNT, &count.to_string());
        let sizes = [1, 2].map(|id| site.nodes[&id].status().snapshot_bytes);
        assert_eq!(sizes, [1, 1], "no second copy");
    }
}

/// Returns the file of the stopped node 1 with damage that only a read of this table or index finds.
fn with_damage_in(name: &str, site: &Site<Machine>) -> Vec<u8> {
    let page = site.read(1, &format!("SELECT rootpage FROM sqlite_schema WHERE name = '{name}'"));
    let page: usize = page.unwrap().parse().unwrap();
    let mut bytes = fs::read(site.path("1/state/state.db")).unwrap();
    bytes[(page - 1) * 4096..page * 4096].fill(0x55);
    bytes
}

#[test]
fn backup_refuses_a_database_that_cannot_be_restored() {
    let mut site = stopped_site(1);
    let mut other = stopped_site(1);
    let file_after = |site: &mut Site<Machine>, begin, count| {
        site.begin(1, begin);
        site.add(1..=count);
        if count > 1 {
            for sql in [
                "CREATE TABLE past (at CHECK (at <= log_time()))",
                "INSERT INTO past VALUES (log_time())",
            ] {
                block_on(site.nodes[&1].propose(sql.to_owned())).unwrap().unwrap();
            }
            site.wait_for_stubs(&[1]);
        }
        site.stop(1);
        fs::read(site.path("1/state/state.db")).unwrap()
    };
    let old = file_after(&mut site, Begin::Anew, 1);
    let intact = file_after(&mut site, Begin::Again, 100);
    let file = Connection::open(site.path("1/state/state.db")).unwrap();
    file.execute_batch("CREATE INDEX by_text ON notes (text)").unwrap();
    drop(file);
    // Without checksums, as in the directory of release 0.1.2, only SQLite can find the damage.
    fs::remove_file(site.path("1/state/checksums")).unwrap();
    let back_up = |bytes: &[u8]| {
        fs::write(site.path("1/state/state.db"), bytes).unwrap();
        let machine = &mut Machine::<1>::default();
        let copy = Inspection::back_up_with(machine, &site.path(1), &site.path("backup"));
        assert!(fs::read(site.path("1/state/state.db")).unwrap() == bytes);
        assert_eq!(Inspection::of(&site.path("backup")).is_ok(), copy.is_ok());
        copy
    };
    for (bytes, words) in [
        (with_damage_in("notes", &site), "cannot be read"),
        (with_damage_in("by_text", &site), "cannot be read"),
        (vec![7; 5000], "it is damaged"),
        (Vec::new(), "it is empty"),
        (old, "an old copy"),
        (file_after(&mut other, Begin::Anew, 200), "belongs to cluster"),
    ] {
        let error = back_up(&bytes).unwrap_err().to_string();
        assert!(error.contains(words) && error.contains("1/state: "), "{words}: {error}");
    }
    assert!(back_up(&intact).unwrap().damage.is_none());
}

#[test]
fn damaged_page_stops_the_node_and_the_restart_repairs_it() {
    let mut site = new_cluster(1);
    site.add(1..=5);
    site.stop(1);
    let damaged = with_damage_in("notes", &site);
    site.begin(1, Begin::Again);
    fs::write(site.path("1/state/state.db"), damaged).unwrap();
    let all = "SELECT * FROM notes".to_owned();
    assert!(block_on(site.nodes[&1].query_with(all, Consistency::Stale)).is_err());
    assert_contains(&site.problem(1), &["checksum", "restart the node"]);
    site.begin(1, Begin::Again);
    site.add(1..=6);
}

#[test]
fn sole_copy_of_a_damaged_database_is_left_alone() {
    let mut site = node_with_stub();
    site.stop(1);
    let file = site.path("1/state/state.db");
    fs::write(&file, [7; 5000]).unwrap();
    assert_contains(
        &site.refusal(),
        &["the database cannot be opened", "not a database", "a backup"],
    );
    assert_eq!(fs::read(file).unwrap(), [7; 5000]);
}

fn recover(site: &Site<Machine>) -> Result<Recovered, StorageError> {
    let fs = Arc::new(StdFileSystem);
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open_accepting_loss(site.path(1), fs, runtime))?;
    block_on(recovery.begin_cluster(site.list()))
}

#[test]
fn recovery_from_a_damaged_log_keeps_the_whole_database() {
    recover_from_damaged_log(1);
}

#[test]
fn repeated_recovery_keeps_the_whole_database() {
    recover_from_damaged_log(3);
}

#[test]
fn database_from_before_an_earlier_recovery_is_refused() {
    let (mut site, old) = recover_from_damaged_log(1);
    recover(&site).unwrap();
    fs::write(site.path("1/state/state.db"), old).unwrap();
    assert_contains(&site.refusal(), &["the database"]);
}

/// Returns the stopped node, and its database from before the recovery.
fn recover_from_damaged_log(times: usize) -> (Site<Machine>, Vec<u8>) {
    let mut site = node_with_stub();
    let raft = site.nodes[&1].clone();
    let insert = "INSERT INTO notes (text) VALUES ('cut off')";
    block_on(raft.propose(insert.to_owned())).unwrap().unwrap();
    site.stop(1);
    let applied = raft.status().commit;
    let segment = Inspection::of(&site.path(1)).unwrap().segments.pop().unwrap().path;
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(7).position(|it| it == b"cut off").unwrap();
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();
    let old = fs::read(site.path("1/state/state.db")).unwrap();
    let recovered = recover(&site).unwrap();
    assert!(recovered.last.index < applied, "{recovered}");
    for _ in 1..times {
        recover(&site).unwrap();
    }

    // The recovery has begun a new cluster, which needs a new client.
    site.set_list(site.list().clone());
    for next in [102, 103] {
        site.begin(1, Begin::Again);
        site.add(next..=next);
        site.stop(1);
    }
    (site, old)
}

#[test]
fn lost_database_is_neither_backed_up_nor_recovered() {
    let mut site = node_with_stub();
    site.stop(1);
    fs::remove_dir_all(site.path("1/state")).unwrap();
    site.refusal();
    Inspection::back_up(&site.path(1), &site.path("backup")).unwrap_err();
    assert!(recover(&site).unwrap_err().to_string().contains("is lost"));
}

#[test]
fn restart_does_not_read_a_snapshot_that_the_database_covers() {
    let mut site = new_cluster(1);
    site.add(1..=100);
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    // A node that verified the image would find this damage, and would not start.
    let snapshot = Inspection::of(&site.path(1)).unwrap().snapshot.unwrap().path;
    let mut bytes = fs::read(&snapshot).unwrap();
    bytes[1000] ^= 1;
    fs::write(snapshot, bytes).unwrap();
    site.begin(1, Begin::Again);
    site.add(100..=101);
    site.wait_for_stubs(&[1]);
}

#[test]
fn digest_finds_a_row_that_no_response_shows() {
    let mut site = new_cluster(3);
    site.add(1..=3);
    site.wait_for_file(3, COUNT, "3");
    site.stop(3);
    let file = Connection::open(site.path("3/state/state.db")).unwrap();
    file.execute_batch("UPDATE notes SET text = 'changed by hand' WHERE id = 1").unwrap();
    // With its checksums, the node would find the change at its start.
    fs::remove_file(site.path("3/state/checksums")).unwrap();
    site.begin(3, Begin::Again);
    site.add(4..=4);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
}
