//! Tests of the state machine without a node.

use std::io;
use std::path::Path;

use raft_rsm::Database;
use raft_rsm::testing::check_database;

use crate::store::Store;
use crate::table::Table;

fn open(store: &mut Store, folder: &Path) -> io::Result<Vec<u8>> {
    Database::<(), ()>::open(store, Some(folder))
}

fn save_row(store: &mut Store, key: &[u8]) {
    store.pending.insert(key.to_vec(), Some(key.to_vec()));
    Database::<(), ()>::save(store, b"bookmark").unwrap();
}

#[test]
fn glue_has_at_most_150_lines() {
    assert!(include_str!("../../src/store.rs").lines().count() <= 150);
}

#[test]
fn machine_passes_the_conformance_test() {
    let command = |number: u64| {
        let value = (number != 7).then(|| number.to_string().into());
        vec![("last".into(), value.clone()), (number.to_string().into(), value)]
    };
    let dir = tempfile::tempdir().unwrap();
    check_database(dir.path(), |_| Table::default(), command, || "last".into());
}

/// The conformance test cannot see this, because a query shows only one key.
#[test]
fn restore_deletes_the_old_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::default();
    open(&mut store, dir.path()).unwrap();
    save_row(&mut store, b"b");
    let mut image = Vec::new();
    store.snapshot().unwrap().write_to(&mut image).unwrap();
    save_row(&mut store, b"a");
    save_row(&mut store, b"c");
    store.restore(&mut &image[..]).unwrap();
    let values = [b"a", b"b", b"c"].map(|key| store.get(key).unwrap());
    assert_eq!(values, [None, Some(b"b".to_vec()), None]);
}

#[test]
fn interrupted_creation_counts_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let version = dir.path().join("version");
    open(&mut Store::default(), dir.path()).unwrap();
    std::fs::write(&version, []).unwrap();
    assert_eq!(
        open(&mut Store::default(), dir.path()).unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
    std::fs::remove_file(&version).unwrap();
    assert_eq!(
        open(&mut Store::default(), dir.path()).unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
}
