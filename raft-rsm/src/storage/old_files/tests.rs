use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::sync::Arc;

use raft_core::{Configuration, NodeId};
use test_support::{open_to_all, readable_by_others};

use super::*;
use crate::runtime::ThreadRuntime;
use crate::storage::fs::StdFileSystem;
use crate::storage::{Env, FileStorage, FileStorageOptions};
use crate::{ClusterId, block_on};

fn env(dir: &Path) -> Env {
    let options = FileStorageOptions::new(dir, ClusterId(7), NodeId(1));
    Env::new(options, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()))
}

fn create_node(dir: &Path) {
    block_on(FileStorage::create_as(&env(dir), None, Configuration::default())).unwrap();
}

fn start_node(dir: &Path) {
    let Env { options, fs, runtime, .. } = env(dir);
    block_on(FileStorage::open(options, fs, runtime)).unwrap();
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

fn write(dir: &Path, name: &str) {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "data").unwrap();
}

#[test]
fn new_node_has_private_files() {
    let temporary = tempfile::tempdir().unwrap();
    open_to_all(temporary.path());
    let dir = temporary.path().join("data");
    create_node(&dir);
    assert_eq!(readable_by_others(&dir), [""; 0]);
    assert_eq!(["", LOG].map(|name| mode(&dir.join(name))), [0o700; 2]);
    assert_eq!([IDENTITY, LOCK].map(|name| mode(&dir.join(name))), [0o600; 2]);
}

/// All threads share the umask, so each case needs its own process.
#[test]
fn modes_of_new_files_do_not_depend_on_the_umask() {
    for umask in ["000", "277"] {
        let test = "storage::old_files::tests::new_node_has_private_files";
        let mut command = Command::new("sh");
        command.args(["-c", &format!("umask {umask}; exec \"$0\" --exact {test}")]);
        let output = command.arg(std::env::current_exe().unwrap()).output().unwrap();
        test_support::assert_contains(&String::from_utf8_lossy(&output.stdout), &["ok. 1 passed"]);
    }
}

#[test]
fn start_protects_only_the_files_of_the_node() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    create_node(dir);
    for name in ["state/tables/1.sst", BASELINE, SERVICE, "notes", "storage/notes"] {
        write(dir, name);
    }
    open_to_all(dir);
    start_node(dir);
    assert_eq!(readable_by_others(dir), ["notes", "storage", "storage/notes"]);
}

#[test]
fn start_follows_no_symbolic_link() {
    let [dir, foreign] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    create_node(dir.path());
    write(dir.path(), "state/table");
    write(foreign.path(), "notes");
    open_to_all(dir.path());
    open_to_all(foreign.path());
    symlink(foreign.path(), dir.path().join(DAMAGED)).unwrap();
    symlink(foreign.path(), dir.path().join("state/folder")).unwrap();
    symlink(foreign.path().join("notes"), dir.path().join("state/file")).unwrap();
    start_node(dir.path());
    assert_eq!(readable_by_others(foreign.path()), ["", "notes"]);
}

/// This keeps the start of a host short.
#[test]
fn start_does_not_read_a_private_folder() {
    let dir = tempfile::tempdir().unwrap();
    create_node(dir.path());
    StdFileSystem.create_dir(&dir.path().join(STATE)).unwrap();
    write(dir.path(), "state/table");
    open_to_all(&dir.path().join("state/table"));
    start_node(dir.path());
    assert_eq!(readable_by_others(&dir.path().join(STATE)), ["table"]);
}

#[test]
fn start_limits_its_work_in_a_large_folder() {
    let dir = tempfile::tempdir().unwrap();
    create_node(dir.path());
    write(dir.path(), "state/table");
    let state = dir.path().join(STATE);
    (0..VISITS_MAX).for_each(|name| drop(fs::File::create(state.join(name.to_string())).unwrap()));
    open_to_all(&state);
    start_node(dir.path());
    assert_eq!(mode(&state), 0o700);
    assert_eq!(readable_by_others(&state).len(), 1);
}

#[cfg(feature = "redb")]
#[test]
fn own_storage_is_private_when_new_and_after_a_start() {
    use crate::storage::RedbStorage;
    use crate::storage::own::Found;

    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("data");
    let env = env(&dir);
    let open = |is_first| block_on(Found::open(&env, Arc::new(RedbStorage::factory()), is_first));
    let Ok(Found::Empty(empty)) = open(true) else { panic!("the directory is new") };
    let incarnation = env.new_incarnation();
    let identity = crate::Identity { cluster: ClusterId(7), node: NodeId(1), incarnation };
    drop(block_on(empty.create(identity, Configuration::default(), false)).unwrap());
    assert_eq!(readable_by_others(&dir), [""; 0]);

    write(&dir, "state/table");
    open_to_all(&dir);
    drop(open(false).unwrap());
    assert_eq!(readable_by_others(&dir), [""; 0]);

    let file = dir.join("storage/raft.redb");
    open_to_all(&file);
    block_on(RedbStorage::open(&file, NodeId(1), Arc::clone(&env.runtime))).unwrap();
    assert_eq!(mode(&file), 0o600);
}
