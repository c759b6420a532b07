//! Tests of the quota, and of the count of bytes that it relies on.

use super::*;

fn set(key: &str, value: &'static str, version: Option<u64>, lease: Option<LeaseId>) -> Command {
    Command::Set { key: key.to_owned(), value: value.into(), version: version.map(Version), lease }
}

fn transaction(write: Write) -> Command {
    Command::Transact(Transaction { conditions: Vec::new(), writes: vec![write] })
}

#[test]
fn count_follows_writes_deletions_leases_and_restores() {
    let mut store = Store::default();
    let commands = [
        Command::Grant { ttl: Duration::from_secs(2) },
        set("tied", "a", None, Some(LeaseId(1))),
        set("key", "a long value", None, None),
        set("key", "short", None, None),
        transaction(Write::Put { key: "other".to_owned(), value: "b".into(), lease: None }),
        Command::Delete { key: "other".to_owned(), version: None },
    ];
    for (index, command) in (1..).zip(commands) {
        apply(&mut store, &context(index, index), command);
        let restored = restored(&image_of(&store)).unwrap();
        assert_eq!(store.quota.used_bytes(), restored.quota.used_bytes(), "after {index}");
    }
    assert_eq!(store.quota.used_bytes(), entry_bytes("key", b"short"));
}

#[test]
fn full_store_refuses_only_commands_that_may_add_data() {
    let mut store = Store::default().with_quota(Arc::new(Quota::new(Some(1))));
    let admission = store.admission();
    assert_eq!(admission(&set("key", "a", None, None)), Ok(()));
    assert_eq!(put(&mut store, "key", b"a", 0), written(1));
    let lease = LeaseId(1);
    for (command, is_admitted) in [
        (set("key", "b", Some(1), None), false),
        (set("new", "", None, None), false),
        (set("new", "", Some(0), None), false),
        (transaction(Write::Put { key: "new".to_owned(), value: "".into(), lease: None }), false),
        (set("key", "", Some(1), None), true),
        (transaction(Write::Delete { key: "key".to_owned() }), true),
        (Command::Delete { key: "key".to_owned(), version: None }, true),
        (Command::Grant { ttl: Duration::from_secs(1) }, true),
        (Command::KeepAlive { lease }, true),
        (Command::Revoke { lease }, true),
    ] {
        assert_eq!(admission(&command).is_ok(), is_admitted, "{command:?}");
    }
    // Another node may have admitted a write.
    assert_eq!(put(&mut store, "key", b"b", 1), written(2));
    delete(&mut store, "key", None);
    assert_eq!(admission(&set("key", "a", None, None)), Ok(()));
}
