//! Backups of data directories, and the clusters that are restored from them.

use std::assert_matches;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::executor::block_on;
use raft_rsm::raft_core::{Configuration, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection, Recovery, StorageError};
use raft_rsm::{Begin, Cluster, ClusterId, Context, Raft, ServeOptions, StateMachine};
use test_cluster::{InlineRuntime, assert_fails, patient, snapshots_of};

use crate::fakes::Hooked;

/// Answers each command with its index, and a query with the index of the last recovery.
#[derive(Default)]
pub(crate) struct Tokens {
    recovered: u64,
    /// If set, the machine stands for one with a database. Tests keep the bookmark across restarts.
    bookmark: Option<Arc<std::sync::Mutex<Vec<u8>>>>,
}

impl Tokens {
    pub(crate) fn with_database() -> Tokens {
        Tokens { bookmark: Some(Arc::default()), ..Tokens::default() }
    }
}

impl StateMachine for Tokens {
    type Command = ();
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, context: &Context, (): ()) -> u64 {
        context.index.0
    }

    fn recovered(&mut self, context: &Context) {
        self.recovered = context.index.0;
    }

    fn query(&self, (): ()) -> u64 {
        self.recovered
    }

    snapshots_of!(self.recovered);

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(self.bookmark.as_ref()?.lock().unwrap().clone())
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        *self.bookmark.as_ref().unwrap().lock().unwrap() = bookmark.to_vec();
        Ok(())
    }
}

const TODAY: u64 = 1_800_000_000;

fn alone(id: u64) -> Cluster {
    format!("{id}=127.0.0.1:0").parse().unwrap()
}

fn start(dir: &Path, id: u64, begin: Begin, machine: Tokens) -> Raft<Tokens> {
    block_on(patient(ServeOptions::new(&alone(id), NodeId(id), dir, begin)).serve(machine)).unwrap()
}

fn token(node: &Raft<Tokens>) -> u64 {
    block_on(node.forwarding().propose(())).unwrap()
}

/// Runs the node for two commands, with a snapshot between them if `snapshots`. Returns the last token.
fn run(dir: &Path, id: u64, begin: Begin, snapshots: bool) -> u64 {
    let node = start(dir, id, begin, Tokens::default());
    let first = token(&node);
    if begin == Begin::Again {
        assert!((first - 10..first).contains(&block_on(node.query(())).unwrap()));
    }
    if snapshots {
        block_on(node.snapshot()).unwrap();
    }
    let last = token(&node);
    block_on(node.shutdown());
    last
}

fn recover(dir: &Path, id: u64, seconds: u64) -> Result<(), StorageError> {
    let date = UNIX_EPOCH + Duration::from_secs(seconds);
    let runtime = Arc::new(Hooked::new(Arc::new(ThreadRuntime::new())).with_wall_time(date));
    let recovery = block_on(Recovery::open(dir, Arc::new(StdFileSystem), runtime))?;
    block_on(recovery.begin_cluster_as(NodeId(id), &alone(id))).map(drop)
}

/// A folder with the data directory `data` of a stopped node, and its backup `backup`.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        run(&folder.at("data"), 1, Begin::Anew, true);
        folder.copy("data", "backup").unwrap();
        folder
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn copy(&self, from: &str, to: &str) -> Result<Inspection, StorageError> {
        Inspection::back_up(&self.at(from), &self.at(to))
    }

    /// Asserts that `inspect`, a restore and a recovery in place all find damage.
    #[track_caller]
    fn refuses_backup(&self, case: &str) {
        let found = Inspection::of(&self.at("backup")).map_or_else(Some, |found| found.damage);
        let copied = self.copy("backup", "restored").err();
        for error in [found, copied, recover(&self.at("backup"), 1, TODAY).err()] {
            assert_matches!(error, Some(StorageError::Damaged { .. }), "{case}: {error:?}");
        }
    }
}

#[test]
fn backup_with_any_changed_file_is_refused() {
    let folder = Folder::new();
    let found = Inspection::of(&folder.at("backup")).unwrap();
    assert!(found.has_file_list && found.is_member() && found.damage.is_none());
    let data = found.segments.iter().chain(&found.snapshot).map(|file| file.path.clone());
    for path in data.chain(["backup/synced", "backup/files"].map(|name| folder.at(name))) {
        let whole = fs::read(&path).unwrap();
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        let longer = [&whole[..], &[0]].concat();
        for changed in [&whole[..whole.len() - 1], &[], &flipped, &longer] {
            fs::write(&path, changed).unwrap();
            folder.refuses_backup(&format!("{path:?} with {} bytes", changed.len()));
        }
        fs::remove_file(&path).unwrap();
        folder.refuses_backup(&format!("no {path:?}"));
        fs::write(&path, whole).unwrap();
    }
    let further = folder.at("backup/snapshots/00000000000000000001-00000000000000000001.snapshot");
    fs::write(&further, "of another backup").unwrap();
    folder.refuses_backup("a further snapshot");
    fs::remove_file(further).unwrap();
    recover(&folder.at("backup"), 1, TODAY).unwrap();
    assert!(!folder.at("backup/files").exists());
}

#[test]
fn backup_without_list_is_whole_only_with_its_mark() {
    let folder = Folder::new();
    let identity = fs::read_to_string(folder.at("data/identity")).unwrap();
    let lines = format!("{}recovery unfinished\n", identity.split_once("checksum").unwrap().0);
    let older = format!("{lines}checksum {:08x}\n", crc32fast::hash(lines.as_bytes()));
    fs::write(folder.at("backup/identity"), older).unwrap();
    fs::remove_file(folder.at("backup/files")).unwrap();
    assert!(!Inspection::of(&folder.at("backup")).unwrap().has_file_list);
    assert!(folder.copy("backup", "whole").unwrap().has_file_list);
    fs::remove_file(folder.at("backup/synced")).unwrap();
    folder.refuses_backup("no mark");
}

#[test]
fn backup_refuses_target_inside_a_data_directory() {
    let folder = Folder::new();
    #[cfg_attr(not(unix), expect(unused_mut))]
    let mut targets = vec!["data/new", "data/log/new", "absent/../data/a/b", "backup/new"];
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(folder.at("data/snapshots"), folder.at("link")).unwrap();
        targets.extend(["link", "link/new"]);
    }
    for to in targets {
        let error = folder.copy("data", to).unwrap_err().to_string();
        assert!(error.contains("lies inside"), "{to}: {error}");
    }
    folder.copy("data", "data/../beside").unwrap();
}

#[test]
fn backup_refuses_node_without_data() {
    for configuration in [Configuration::default(), alone(1).configuration()] {
        let folder = Folder(tempfile::tempdir().unwrap());
        let options = FileStorageOptions::new(folder.at("data"), ClusterId(1), NodeId(1));
        let fs = Arc::new(StdFileSystem);
        let runtime = Arc::new(InlineRuntime::default());
        block_on(FileStorage::create(options, configuration, fs, runtime)).unwrap();
        let error = folder.copy("data", "backup").unwrap_err().to_string();
        assert!(error.contains("has not received the data"), "{error}");
        assert!(!folder.at("backup").exists());
    }
}

#[cfg(unix)]
#[test]
fn backup_and_restore_of_an_open_source_are_private() {
    use test_support::{open_to_all, readable_by_others};

    let folder = Folder::new();
    fs::create_dir(folder.at("existing")).unwrap();
    open_to_all(&folder.at(""));
    let source = readable_by_others(&folder.at("data"));
    folder.copy("data", "new").unwrap();
    folder.copy("data", "existing").unwrap();
    let restore = raft_rsm::storage::Restore::begin(&folder.at("restored")).unwrap();
    restore.copy(&folder.at("backup")).unwrap();
    recover(&folder.at("restored"), 1, TODAY).unwrap();
    for name in ["new", "existing", "restored"] {
        assert_eq!(readable_by_others(&folder.at(name)), [""; 0], "{name}");
    }
    assert_eq!(readable_by_others(&folder.at("data")), source);
}

#[test]
fn tokens_grow_with_each_restore_under_any_id() {
    let folder = Folder::new();
    let mut last = 1 << 32;
    // The same backup twice, backups of restored clusters twice each, and the oldest backup again.
    for (number, from) in (0..).zip(["backup", "backup", "b1", "b1", "b2", "b2", "backup"]) {
        let data = format!("d{number}");
        let id = 1 + number % 3;
        folder.copy(from, &data).unwrap();
        recover(&folder.at(&data), id, TODAY + number).unwrap();
        let token = run(&folder.at(&data), id, Begin::Again, number % 2 == 1);
        assert!(last < token && token < 1 << 53, "restore {number}: {token} after {last}");
        last = token;
        folder.copy(&data, &format!("b{number}")).unwrap();
    }
}

#[test]
fn tokens_grow_if_only_a_database_has_the_skip() {
    let folder = Folder(tempfile::tempdir().unwrap());
    let data = folder.at("data");
    let bookmark = Arc::default();
    for number in 0..3 {
        let begin = if number == 0 { Begin::Anew } else { Begin::Again };
        let machine = Tokens { recovered: 0, bookmark: Some(Arc::clone(&bookmark)) };
        let node = start(&data, 1, begin, machine);
        let token = token(&node);
        assert!(number == 0 || token / 1_000_000 == TODAY + number, "{token}");
        block_on(node.snapshot()).unwrap();
        block_on(node.shutdown());
        // As the node does a minute later, the test replaces the snapshot by a stub.
        let options = FileStorageOptions::new(&data, None, NodeId(1));
        let fs = Arc::new(StdFileSystem);
        let runtime = Arc::new(InlineRuntime::default());
        let storage = block_on(FileStorage::open(options, fs, runtime)).unwrap();
        let meta = raft_rsm::Storage::open_snapshot(&storage).unwrap().unwrap().meta().clone();
        let mut stub = raft_rsm::Storage::create_snapshot(&storage, meta).unwrap();
        stub.write_all(&[255]).unwrap();
        stub.finish().unwrap();
        drop(storage);
        assert!(folder.copy("data", "backup").is_err());
        recover(&data, 1, TODAY + number + 1).unwrap();
    }
}

#[test]
fn recovery_with_unset_clock_is_refused_and_changes_nothing() {
    let folder = Folder::new();
    let identity = || Inspection::of(&folder.at("data")).unwrap().identity;
    let before = identity();
    for seconds in [60, TODAY * 9] {
        assert_fails(recover(&folder.at("data"), 1, seconds), "set the clock");
    }
    assert_eq!(identity(), before);
    let node = start(&folder.at("data"), 1, Begin::Again, Tokens::default());
    assert!(token(&node) < 1 << 32);
    block_on(node.shutdown());
}

#[test]
fn recovery_with_clock_behind_the_index_skips_2_to_the_32() {
    let folder = Folder::new();
    let mut last = 0;
    for (seconds, is_right) in [(TODAY, true), (TODAY - 1, false), (TODAY - 1, false)] {
        recover(&folder.at("data"), 1, seconds).unwrap();
        let token = run(&folder.at("data"), 1, Begin::Again, false);
        assert!(is_right || (token - last) >> 32 == 1, "{seconds}: {token} after {last}");
        last = token;
    }
}

#[test]
fn directory_can_be_recovered_any_number_of_times() {
    let folder = Folder::new();
    (0..35).for_each(|number| recover(&folder.at("data"), 1 + number, TODAY + number).unwrap());
    run(&folder.at("data"), 35, Begin::Again, false);
}
