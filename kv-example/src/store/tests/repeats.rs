//! Tests of conditions that distinguish two values with the same version, before version 3.

use std::assert_matches;

use super::*;

fn context_in(version: u32, index: u64, seconds: u64) -> Context {
    Context { version, ..context(index, seconds) }
}

fn put_in(in_force: u32, store: &mut Store, index: u64, version: Version) -> Response {
    let key = "k".to_owned();
    let value = Bytes::from_static(b"v");
    let command = Command::Set { key, value, version: Some(version), lease: None };
    apply(store, &context_in(in_force, index, 0), command)
}

fn put_if(store: &mut Store, index: u64, version: Version) -> Response {
    put_in(2, store, index, version)
}

fn delete_in(in_force: u32, store: &mut Store, index: u64) {
    let command = Command::Delete { key: "k".to_owned(), version: None };
    assert_matches!(
        apply(store, &context_in(in_force, index, 0), command),
        Response::Deleted { .. }
    );
}

#[test]
fn recreated_key_fulfils_no_earlier_condition() {
    let mut store = Store::default();
    let first = Version::written_at(Revision(1));
    let unique = Version(1).unique();
    assert_eq!(put_if(&mut store, 1, Version::ABSENT), written(1));
    delete_in(2, &mut store, 2);
    assert_eq!(put_if(&mut store, 3, first), Response::NoKey);
    assert_eq!(put_if(&mut store, 3, Version::ABSENT), written(1));
    // A node that has restored a snapshot must give the same responses.
    for store in [&mut restored(&image_of(&store)).unwrap(), &mut store] {
        assert_eq!(put_if(store, 4, first), mismatch(1));
        assert_eq!(put_if(store, 4, unique), mismatch(1));
        assert_eq!(put_if(store, 4, Version::written_at(Revision(3))), written(2));
    }
}

#[test]
fn key_that_was_never_deleted_has_unique_versions() {
    let mut store = store_of(&["other"]);
    let other = Command::Delete { key: "other".to_owned(), version: None };
    apply(&mut store, &context_in(2, 1, 0), other);
    assert_eq!(put_if(&mut store, 2, Version::ABSENT), written(1));
    assert_eq!(put_if(&mut store, 3, Version(1).unique()), written(2));
    assert_eq!(put_if(&mut store, 4, Version(1).unique()), mismatch(2));
}

#[test]
fn end_of_lease_counts_as_deletion() {
    let mut store = Store::default();
    apply(&mut store, &context_in(2, 1, 0), Command::Grant { ttl: Duration::from_secs(5) });
    let key = "k".to_owned();
    let value = Bytes::new();
    let lease = Some(LeaseId(1));
    apply(&mut store, &context_in(2, 2, 0), Command::Set { key, value, version: None, lease });
    // One log entry both ends the lease and creates the key again.
    let create =
        Command::Put { key: "k".to_owned(), value: Bytes::new(), version: Version::ABSENT };
    assert_eq!(apply(&mut store, &context_in(2, 3, 5), create), written(1));
    assert_eq!(put_if(&mut store, 4, Version(1).unique()), mismatch(1));
}

/// The lost nodes may have acknowledged another write that also gave the key version 2.
#[test]
fn versions_after_recovery_are_not_unique() {
    let mut store = Store::default();
    let after = (1 << 32) + 10;
    assert_eq!(put_if(&mut store, 1, Version::ABSENT), written(1));
    assert_eq!(put_if(&mut store, after, Version(1).unique()), written(2));
    assert_eq!(put_if(&mut store, after + 1, Version(2).unique()), mismatch(2));
    assert_eq!(put_if(&mut store, after + 1, Version::written_at(Revision(after))), written(3));
}

/// A log from before version 2 must give the same results in a replay, and a node that `--version-max`
/// holds back must write the earlier format.
#[test]
fn store_behaves_as_before_until_version_2_is_in_force() {
    let mut store = Store::default();
    assert_eq!(put_in(1, &mut store, 1, Version::ABSENT), written(1));
    delete_in(1, &mut store, 2);
    assert_eq!(put_in(1, &mut store, 3, Version::ABSENT), written(1));
    assert_eq!(put_in(1, &mut store, 4, Version::written_at(Revision(3))), mismatch(1));
    assert_eq!(image_of(&store)[7], 2);
    assert_eq!(restored(&image_of(&store)).unwrap().state, store.state);
    let conditions = |version| Command::Delete { key: "k".to_owned(), version: Some(version) };
    assert_eq!(Store::since(&conditions(Version(3))), 1);
    assert_eq!(Store::since(&conditions(Version::written_at(Revision(3)))), 2);
}
