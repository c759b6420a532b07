//! Nodes with real files and sockets.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::{join, join_all};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovered, Recovery, StorageError};
use raft_rsm::{
    Begin, Client, Cluster, Consistency, NodeId, Raft, ServeError, ServeOptions, StopReason,
    block_on, connect,
};
use raft_sqlite::rusqlite::{Connection, OpenFlags};
use test_support::{Ran, eventually, free_members, skip};

use crate::{Machine, REPORT, rows};

const COUNT: &str = "SELECT count(*) FROM notes";

pub(crate) struct Nodes {
    pub(crate) dir: PathBuf,
    pub(crate) cluster: Cluster,
    pub(crate) client: Client<Machine>,
    _temporary: tempfile::TempDir,
}

impl Nodes {
    pub(crate) fn new(count: usize) -> Nodes {
        let cluster = free_members(count).parse().unwrap();
        let temporary = tempfile::tempdir().unwrap();
        Nodes {
            dir: temporary.path().into(),
            client: connect(&cluster),
            cluster,
            _temporary: temporary,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn serve<const V: usize>(
        &self,
        id: u64,
        begin: Begin,
    ) -> Result<Raft<Machine<V>>, ServeError> {
        let options =
            ServeOptions::new(&self.cluster, NodeId(id), self.path(&id.to_string()), begin);
        let options = options.options(|options| {
            options.snapshot_log_bytes = 10_000;
            options.snapshot_chunk_bytes = 4096;
            options.core.limits.kept_entries_max = 2;
            options.divergence_check_entries = 4;
        });
        block_on(options.serve(Machine::<V>::default()))
    }

    pub(crate) fn start(&self, id: u64, begin: Begin) -> Raft<Machine> {
        self.serve(id, begin).unwrap()
    }

    /// Adds these notes. A note that was added before keeps its id.
    pub(crate) fn add(&self, ids: std::ops::RangeInclusive<u64>) {
        for id in ids {
            let sql = format!("INSERT INTO notes (text) VALUES ('{id:200}') RETURNING id");
            let add = || block_on(self.client.propose_once(&id.to_le_bytes(), &sql)).ok();
            assert_eq!(eventually("a response", add), Ok(id.to_string()));
        }
    }

    /// Reads the file of a node with another connection.
    pub(crate) fn read(&self, id: u64, sql: &str) -> Option<String> {
        let path = self.path(&format!("{id}/state/state.db"));
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
        rows(&Connection::open_with_flags(path, flags).ok()?, sql).ok()
    }

    #[track_caller]
    pub(crate) fn wait_for_file(&self, id: u64, sql: &str, expected: &str) {
        eventually(expected, || self.read(id, sql).filter(|found| found == expected));
    }
}

#[track_caller]
pub(crate) fn wait_for_stub(raft: &Raft<Machine>) {
    eventually("a stub", || (raft.status().snapshot_bytes == 1).then_some(()));
}

pub(crate) fn stop<const N: usize>(nodes: [Raft<Machine>; N]) {
    block_on(join_all(nodes.iter().map(Raft::shutdown)));
}

#[test]
fn panic_in_a_query_leaves_the_database_usable() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    let query = format!("{COUNT}\n-- panic");
    // There are more rounds than read views. A subscription uses the connection of the commands.
    for id in 1..=10 {
        nodes.add(id..=id);
        let error = block_on(nodes.client.query(&query)).unwrap_err();
        assert!(error.to_string().contains("planted"), "{error}");
        let error = block_on(raft.subscribe(&query).next()).unwrap().unwrap_err();
        assert!(error.to_string().contains("planted"), "{error}");
    }
    assert_eq!(block_on(nodes.client.query(&COUNT.to_owned())), Ok(Ok("10".to_owned())));
    stop([raft]);
}

#[test]
fn other_programs_see_acknowledged_writes() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=200);
    nodes.wait_for_file(1, COUNT, "200");
    // If the backup released the node's locks, the shell would remove the WAL at its exit.
    block_on(nodes.client.back_up(NodeId(1), &nodes.path("backup"), |_, _| {})).unwrap();
    if Command::new("sqlite3").arg("-version").output().is_ok() {
        let mut shell = Command::new("sqlite3");
        assert_eq!(
            Ran::of(shell.arg(nodes.path("1/state/state.db")).arg(COUNT)).ok().text(),
            "200\n"
        );
        assert!(nodes.path("1/state/state.db-wal").exists());
    } else {
        skip("the shell sqlite3 is not installed");
    }
    nodes.add(201..=203);
    stop([raft]);
    let mut names: Vec<_> =
        fs::read_dir(nodes.path("1/state")).unwrap().map(|it| it.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["checksums", "migrations", "state.db"]);
    assert_eq!(nodes.read(1, COUNT).unwrap(), "203");

    // The commits have the names of the commands, so the node repeats none.
    let raft = nodes.start(1, Begin::Again);
    nodes.add(1..=205);
    stop([raft]);
}

#[test]
fn commands_and_queries_go_on_during_a_report() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=5);
    std::thread::scope(|scope| {
        let report = scope.spawn(|| block_on(raft.query(format!("{COUNT}\n-- wait\n{COUNT}"))));
        eventually("the report", || (*REPORT.0.lock().unwrap() == 1).then_some(()));
        for count in 6..=60 {
            nodes.add(count..=count);
            for consistency in [Consistency::Stale, Consistency::Lease, Consistency::Linearizable] {
                let answer = block_on(raft.query_with(COUNT.to_owned(), consistency));
                assert_eq!(answer, Ok(Ok(count.to_string())));
            }
        }
        *REPORT.0.lock().unwrap() = 2;
        REPORT.1.notify_all();
        assert_eq!(report.join().unwrap(), Ok(Ok("5".to_owned())));
    });
    stop([raft]);
}

#[test]
fn database_of_another_cluster_is_refused() {
    let own = Nodes::new(1);
    let other = Nodes::new(1);
    // The same list of members gives the same cluster id.
    let twin =
        Nodes { cluster: own.cluster.clone(), client: connect(&own.cluster), ..Nodes::new(1) };
    for (nodes, count) in [(&own, 20), (&other, 5), (&twin, 5)] {
        let raft = nodes.start(1, Begin::Anew);
        nodes.add(1..=count);
        stop([raft]);
    }
    for (foreign, words) in [(&other, "belongs to cluster"), (&twin, "belongs to another cluster")]
    {
        fs::copy(foreign.path("1/state/state.db"), own.path("1/state/state.db")).unwrap();
        let error = own.serve::<1>(1, Begin::Again).unwrap_err().to_string();
        assert!(error.contains(words) && error.contains("1/state away"), "{error}");
    }
    fs::remove_dir_all(own.path("1/state")).unwrap();
    let raft = own.start(1, Begin::Again);
    own.wait_for_file(1, COUNT, "20");
    stop([raft]);
}

#[test]
fn migration_runs_when_all_members_have_it() {
    let nodes = Nodes::new(2);
    let [one, two] = [1, 2].map(|id| nodes.start(id, Begin::Anew));
    nodes.add(1..=3);
    stop([one]);
    let one = nodes.serve::<2>(1, Begin::Again).unwrap();
    nodes.add(4..=5);
    nodes.wait_for_file(1, "SELECT count(*), user_version FROM notes, pragma_user_version", "5|1");
    stop([two]);
    let two = nodes.serve::<2>(2, Begin::Again).unwrap();
    [1, 2]
        .into_iter()
        .for_each(|id| nodes.wait_for_file(id, "SELECT sum(length) FROM notes", "1000"));
    block_on(join(one.shutdown(), two.shutdown()));
    let error = nodes.serve::<1>(1, Begin::Again).unwrap_err().to_string();
    assert!(error.contains("version 2"), "{error}");
    assert_eq!(nodes.read(1, "PRAGMA user_version").unwrap(), "2");
}

#[test]
fn lost_or_damaged_database_is_rebuilt_from_a_stream() {
    let nodes = Nodes::new(3);
    let [one, two, mut three] = [1, 2, 3].map(|id| nodes.start(id, Begin::Anew));
    let file = nodes.path("3/state/state.db");
    let damages: [&dyn Fn(); 3] = [
        &|| fs::remove_dir_all(nodes.path("3/state")).unwrap(),
        &|| fs::write(&file, [7; 5000]).unwrap(),
        &|| {
            Connection::open(&file)
                .unwrap()
                .execute_batch("UPDATE _raft_bookmark SET frame = x'01'")
                .unwrap()
        },
    ];
    for (damage, count) in damages.into_iter().zip([100, 200, 300]) {
        nodes.add(count - 99..=count);
        nodes.wait_for_file(3, COUNT, &count.to_string());
        // A node that lags would get a snapshot of its own later.
        let commit = three.status().commit;
        for node in [&one, &two] {
            eventually("the catch-up", || (node.status().applied >= commit).then_some(()));
        }
        [&one, &two, &three].into_iter().for_each(wait_for_stub);
        stop([three]);
        damage();
        three = nodes.start(3, Begin::Again);
        nodes.wait_for_file(3, COUNT, &count.to_string());
        assert_eq!([&one, &two].map(|node| node.status().snapshot_bytes), [1, 1], "no second copy");
    }
    stop([one, two, three]);
}

/// Returns the file of the stopped node 1 with damage that only a read of this table or index finds.
fn with_damage_in(name: &str, nodes: &Nodes) -> Vec<u8> {
    let page = nodes.read(1, &format!("SELECT rootpage FROM sqlite_schema WHERE name = '{name}'"));
    let page: usize = page.unwrap().parse().unwrap();
    let mut bytes = fs::read(nodes.path("1/state/state.db")).unwrap();
    bytes[(page - 1) * 4096..page * 4096].fill(0x55);
    bytes
}

#[test]
fn backup_refuses_a_database_that_cannot_be_restored() {
    let nodes = Nodes::new(1);
    let other = Nodes::new(1);
    let file_after = |nodes: &Nodes, begin, count| {
        let raft = nodes.start(1, begin);
        nodes.add(1..=count);
        if count > 1 {
            for sql in [
                "CREATE TABLE past (at CHECK (at <= log_time()))",
                "INSERT INTO past VALUES (log_time())",
            ] {
                block_on(raft.propose(sql.to_owned())).unwrap().unwrap();
            }
            wait_for_stub(&raft);
        }
        stop([raft]);
        fs::read(nodes.path("1/state/state.db")).unwrap()
    };
    let old = file_after(&nodes, Begin::Anew, 1);
    let intact = file_after(&nodes, Begin::Again, 100);
    let file = Connection::open(nodes.path("1/state/state.db")).unwrap();
    file.execute_batch("CREATE INDEX by_text ON notes (text)").unwrap();
    drop(file);
    // Without checksums, as in the directory of release 0.1.2, only SQLite can find the damage.
    fs::remove_file(nodes.path("1/state/checksums")).unwrap();
    let back_up = |bytes: &[u8]| {
        fs::write(nodes.path("1/state/state.db"), bytes).unwrap();
        let machine = &mut Machine::<1>::default();
        let copy = Inspection::back_up_with(machine, &nodes.path("1"), &nodes.path("backup"));
        assert!(fs::read(nodes.path("1/state/state.db")).unwrap() == bytes);
        assert_eq!(Inspection::of(&nodes.path("backup")).is_ok(), copy.is_ok());
        copy
    };
    for (bytes, words) in [
        (with_damage_in("notes", &nodes), "cannot be read"),
        (with_damage_in("by_text", &nodes), "cannot be read"),
        (vec![7; 5000], "it is damaged"),
        (Vec::new(), "it is empty"),
        (old, "an old copy"),
        (file_after(&other, Begin::Anew, 200), "belongs to cluster"),
    ] {
        let error = back_up(&bytes).unwrap_err().to_string();
        assert!(error.contains(words) && error.contains("1/state: "), "{words}: {error}");
    }
    assert!(back_up(&intact).unwrap().damage.is_none());
}

#[test]
fn damaged_page_stops_the_node_and_the_restart_repairs_it() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=5);
    stop([raft]);
    let damaged = with_damage_in("notes", &nodes);
    let raft = nodes.start(1, Begin::Again);
    fs::write(nodes.path("1/state/state.db"), damaged).unwrap();
    assert!(
        block_on(raft.query_with("SELECT * FROM notes".to_owned(), Consistency::Stale)).is_err()
    );
    let reason = block_on(raft.stopped()).to_string();
    assert!(reason.contains("checksum") && reason.contains("restart the node"), "{reason}");
    let raft = nodes.start(1, Begin::Again);
    nodes.add(1..=6);
    stop([raft]);
}

#[test]
fn sole_copy_of_a_damaged_database_is_left_alone() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=100);
    wait_for_stub(&raft);
    stop([raft]);
    let file = nodes.path("1/state/state.db");
    fs::write(&file, [7; 5000]).unwrap();
    let error = nodes.serve::<1>(1, Begin::Again).unwrap_err().to_string();
    assert!(
        error.contains("the database is lost or damaged") && error.contains("a backup"),
        "{error}"
    );
    assert_eq!(fs::read(file).unwrap(), [7; 5000]);
}

fn recover(nodes: &Nodes) -> Result<Recovered, StorageError> {
    let fs = Arc::new(StdFileSystem);
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open_accepting_loss(nodes.path("1"), fs, runtime))?;
    block_on(recovery.begin_cluster(&nodes.cluster))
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
    let (nodes, old) = recover_from_damaged_log(1);
    recover(&nodes).unwrap();
    fs::write(nodes.path("1/state/state.db"), old).unwrap();
    let error = nodes.serve::<1>(1, Begin::Again).unwrap_err().to_string();
    assert!(error.contains("the database"), "{error}");
}

/// Returns the stopped node, and its database from before the recovery.
fn recover_from_damaged_log(times: usize) -> (Nodes, Vec<u8>) {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=100);
    wait_for_stub(&raft);
    block_on(raft.propose("INSERT INTO notes (text) VALUES ('cut off')".to_owned()))
        .unwrap()
        .unwrap();
    stop([raft.clone()]);
    let applied = raft.status().commit;
    let segment = Inspection::of(&nodes.path("1")).unwrap().segments.pop().unwrap().path;
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(7).position(|it| it == b"cut off").unwrap();
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();
    let old = fs::read(nodes.path("1/state/state.db")).unwrap();
    let recovered = recover(&nodes).unwrap();
    assert!(recovered.last.index < applied, "{recovered}");
    for _ in 1..times {
        recover(&nodes).unwrap();
    }

    let nodes = Nodes { client: connect(&nodes.cluster), ..nodes };
    for next in [102, 103] {
        let raft = nodes.start(1, Begin::Again);
        nodes.add(next..=next);
        stop([raft]);
    }
    (nodes, old)
}

#[test]
fn lost_database_is_neither_backed_up_nor_recovered() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=100);
    wait_for_stub(&raft);
    stop([raft]);
    fs::remove_dir_all(nodes.path("1/state")).unwrap();
    nodes.serve::<1>(1, Begin::Again).unwrap_err();
    Inspection::back_up(&nodes.path("1"), &nodes.path("backup")).unwrap_err();
    assert!(recover(&nodes).unwrap_err().to_string().contains("is lost"));
}

#[test]
fn restart_does_not_read_a_snapshot_that_the_database_covers() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew);
    nodes.add(1..=100);
    block_on(raft.snapshot()).unwrap();
    stop([raft]);
    // A node that verified the image would find this damage, and would not start.
    let snapshot = Inspection::of(&nodes.path("1")).unwrap().snapshot.unwrap().path;
    let mut bytes = fs::read(&snapshot).unwrap();
    bytes[1000] ^= 1;
    fs::write(snapshot, bytes).unwrap();
    let raft = nodes.start(1, Begin::Again);
    nodes.add(100..=101);
    wait_for_stub(&raft);
    stop([raft]);
}

#[test]
fn digest_finds_a_row_that_no_response_shows() {
    let nodes = Nodes::new(3);
    let [one, two, three] = [1, 2, 3].map(|id| nodes.start(id, Begin::Anew));
    nodes.add(1..=3);
    nodes.wait_for_file(3, COUNT, "3");
    stop([three]);
    let file = Connection::open(nodes.path("3/state/state.db")).unwrap();
    file.execute_batch("UPDATE notes SET text = 'changed by hand' WHERE id = 1").unwrap();
    // With its checksums, the node would find the change at its start.
    fs::remove_file(nodes.path("3/state/checksums")).unwrap();
    let three = nodes.start(3, Begin::Again);
    nodes.add(4..=4);
    // Node 3 may notice the divergence before it stores the note.
    eventually("the note or the stop", || {
        (!three.status().running || nodes.read(3, COUNT).as_deref() == Some("4")).then_some(())
    });
    nodes.add(5..=20);
    assert!(matches!(block_on(three.stopped()), StopReason::Diverged { .. }));
    stop([one, two]);
}
