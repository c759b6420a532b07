//! A key never gets the same version twice.

use super::*;

/// The index at which a recovery in the year 2027 continues.
const RECOVERED: u64 = 1_800_000_000_000_000;

/// A store that restores its own snapshot before each entry, so that the image must hold all that matters.
#[derive(Clone, Default)]
struct Replica {
    store: Store,
    index: u64,
    seconds: u64,
    /// The version in force, unless it is the newest.
    held_at: Option<u32>,
}

impl Replica {
    fn context(&self) -> Context {
        Context { version: self.held_at.unwrap_or(u32::MAX), ..context(self.index, self.seconds) }
    }

    fn apply(&mut self, command: Command) -> Response {
        self.store = restored(&image_of(&self.store)).unwrap();
        self.index += 1;
        let context = self.context();
        apply(&mut self.store, &context, command)
    }

    /// Writes a key several times in one entry, and returns its last version.
    fn write(&mut self, key: &str, times: usize) -> u64 {
        let write = Write::Put { key: key.to_owned(), value: Bytes::new(), lease: None };
        self.apply(Command::Transact(Transaction {
            conditions: Vec::new(),
            writes: vec![write; times],
        }));
        self.store.version(key).0
    }

    fn put_if(&mut self, key: &str, version: Version) -> Response {
        self.apply(Command::Put { key: key.to_owned(), value: Bytes::new(), version })
    }

    fn delete(&mut self, key: &str) {
        self.apply(Command::Delete { key: key.to_owned(), version: None });
    }

    fn recover(&mut self, index: u64) {
        self.index += 1;
        self.store.advance(&self.context());
        self.index = index;
        self.store.recovered(&self.context());
    }
}

#[test]
fn new_key_begins_above_every_deleted_version() {
    let mut replica = Replica::default();
    assert_eq!((replica.write("kept", 1), replica.write("k", 100)), (1, 100));
    replica.delete("k");
    assert_eq!((replica.write("kept", 1), replica.write("k", 1)), (2, 101));
    replica.delete("k");
    replica.delete("kept");
    assert_eq!(replica.write("k", 1), 102);
}

#[test]
fn recovery_skips_the_versions_of_lost_writes() {
    let mut backup = Replica::default();
    backup.write("k", 1);
    let mut lost_max = backup.clone().write("k", 128);
    for index in [RECOVERED, RECOVERED + 1_000_000] {
        let mut replica = backup.clone();
        replica.recover(index);
        assert_eq!(replica.put_if("k", Version(1)), written(index + 1));
        assert!(index > lost_max && replica.write("new", 1) > lost_max);
        lost_max = replica.write("k", 128);
        assert_eq!(lost_max, index + 129);
    }
}

#[test]
fn upgrade_without_deletions_lets_versions_count_on() {
    for version in [1, 2] {
        let mut replica = Replica { held_at: Some(version), ..Replica::default() };
        replica.write("k", 3);
        replica.held_at = None;
        assert_eq!(replica.put_if("k", Version(3)), written(4));
        assert_eq!(replica.write("new", 1), 1);
    }
}

#[test]
fn upgrade_skips_the_versions_of_keys_deleted_before() {
    for (version, seconds) in [(1, 3600), (2, 0)] {
        let mut replica = Replica { seconds, held_at: Some(version), ..Replica::default() };
        for key in ["deleted", "recreated"] {
            replica.write(key, 128);
            replica.write(key, 128);
            replica.delete(key);
        }
        assert_eq!(replica.write("recreated", 1), 1);
        assert_eq!(u32::from(image_of(&replica.store)[7]), version + 1);
        replica.held_at = None;
        assert!(replica.write("deleted", 1) > 256);
        replica.put_if("recreated", Version(1));
        let skipped = replica.store.version("recreated");
        assert!(skipped > Version(256));
        assert_eq!(replica.put_if("recreated", skipped.unique()), written(skipped.0 + 1));
    }
}

#[test]
fn upgrade_keeps_counting_a_key_that_was_never_deleted() {
    let mut replica = Replica { seconds: 3600, held_at: Some(2), ..Replica::default() };
    replica.write("k", 1);
    replica.write("recreated", 1);
    replica.delete("recreated");
    replica.write("recreated", 1);
    replica.held_at = None;
    assert_eq!(replica.put_if("k", Version(1).unique()), written(2));
    assert_eq!(replica.put_if("recreated", Version(1).unique()), mismatch(1));
}

#[test]
fn upgrade_after_recovery_skips_lost_versions() {
    let mut replica = Replica { held_at: Some(2), ..Replica::default() };
    replica.write("k", 1);
    replica.recover(RECOVERED);
    replica.held_at = None;
    assert_eq!(replica.put_if("k", Version(1)), written(RECOVERED + 2));
}

#[test]
fn overwrite_reports_a_new_key_with_any_version() {
    let mut replica = Replica::default();
    replica.write("k", 5);
    replica.delete("k");
    let command = Command::Overwrite { key: "k".to_owned(), value: Bytes::new(), lease: None };
    assert_eq!(Store::since(&command), 3);
    assert_eq!(replica.apply(command.clone()), Response::Created { version: Version(6) });
    assert_eq!(replica.apply(command), written(7));
}
