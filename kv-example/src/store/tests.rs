mod leases;
mod model;
mod quota;
mod repeats;
mod transactions;
mod versions;
mod watching;

use std::time::Duration;

use raft_rsm::raft_core::{LogIndex, Term};

use super::*;

const CONTEXT: Context = context(1, 0);

/// Returns a context under the rules of the newest version.
const fn context(index: u64, seconds: u64) -> Context {
    let time = Duration::from_secs(seconds);
    Context { index: LogIndex(index), term: Term(1), time, version: u32::MAX, date: None }
}

/// Applies a committed command as a replica does.
fn apply(store: &mut Store, context: &Context, command: Command) -> Response {
    store.advance(context);
    store.apply(context, command)
}

fn put(store: &mut Store, key: &str, value: &[u8], version: u64) -> Response {
    let value = Bytes::copy_from_slice(value);
    let command = Command::Put { key: key.to_owned(), value, version: Version(version) };
    store.apply(&CONTEXT, command)
}

fn delete(store: &mut Store, key: &str, version: Option<u64>) -> Response {
    let command = Command::Delete { key: key.to_owned(), version: version.map(Version) };
    store.apply(&CONTEXT, command)
}

fn scan(store: &Store, prefix: &str, after: Option<&str>, limit: u32) -> Page {
    let prefix = prefix.to_owned();
    let after = after.map(str::to_owned);
    let Answer::Page(page) = store.query(Query::Scan { prefix, after, limit }) else {
        panic!("a scan returns a page")
    };
    page
}

fn keys(page: &Page) -> Vec<&str> {
    page.entries.iter().map(|(key, _)| key.as_str()).collect()
}

fn store_of(keys: &[&str]) -> Store {
    let mut store = Store::default();
    for key in keys {
        put(&mut store, key, b"v", 0);
    }
    store
}

fn image_of(store: &Store) -> Vec<u8> {
    let mut image = Vec::new();
    store.snapshot().write_to(&mut image).unwrap();
    image
}

fn restored(image: &[u8]) -> io::Result<Store> {
    let mut store = store_of(&["before"]);
    store.restore(&mut { image })?;
    Ok(store)
}

const fn written(version: u64) -> Response {
    Response::Written { version: Version(version) }
}

const fn mismatch(current: u64) -> Response {
    Response::VersionMismatch { current: Version(current) }
}

#[test]
fn put_creates_key_and_increments_its_version() {
    let mut store = Store::default();
    assert_eq!(put(&mut store, "k", b"a", 0), written(1));
    assert_eq!(put(&mut store, "k", b"b", 1), written(2));
    let expected = Versioned::first(Version(2), Bytes::from_static(b"b"));
    assert_eq!(store.query(Query::Get { key: "k".to_owned() }), Answer::Value(Some(expected)));
    assert_eq!(store.query(Query::Get { key: "other".to_owned() }), Answer::Value(None));
}

#[test]
fn put_with_wrong_version_returns_current_version() {
    let mut store = Store::default();
    put(&mut store, "k", b"a", 0);
    put(&mut store, "k", b"b", 1);
    for version in [0, 1, 3, u64::MAX] {
        assert_eq!(put(&mut store, "k", b"x", version), mismatch(2));
    }
    assert_eq!(store.get("k").unwrap().value, Bytes::from_static(b"b"));
}

#[test]
fn put_with_version_of_absent_key_returns_no_key() {
    let mut store = Store::default();
    assert_eq!(put(&mut store, "k", b"a", 1), Response::NoKey);
    assert!(store.state.map.is_empty());
}

#[test]
fn delete_checks_version_only_if_given() {
    let mut store = Store::default();
    put(&mut store, "k", b"a", 0);
    assert_eq!(delete(&mut store, "k", Some(2)), mismatch(1));
    assert_eq!(delete(&mut store, "k", Some(1)), Response::Deleted { version: Version(1) });
    assert_eq!(delete(&mut store, "k", Some(1)), Response::NoKey);
    put(&mut store, "k", b"a", 0);
    assert_eq!(delete(&mut store, "k", None), Response::Deleted { version: Version(1) });
    assert!(store.state.map.is_empty());
}

#[test]
fn limits_apply_to_admission_but_not_to_log_entries() {
    let mut store =
        Store::new(Limits { key_bytes_max: 1, value_bytes_max: 1, ..Limits::default() });
    let value = Bytes::from_static(b"vv");
    let command = Command::Put { key: "k".to_owned(), value, version: Version(0) };
    let problem = store.admission()(&command).unwrap_err();
    assert_eq!(problem, "the value has 2 bytes, the limit is 1");
    assert_eq!(store.apply(&CONTEXT, command), written(1));
}

#[test]
fn scan_returns_sorted_keys_with_prefix_up_to_limit() {
    let store = store_of(&["b2", "a", "b", "b1", "c", "bä"]);
    assert_eq!(keys(&scan(&store, "b", None, 10)), ["b", "b1", "b2", "bä"]);
    assert!(!scan(&store, "b", None, 4).more, "nothing follows");
    let page = scan(&store, "b", None, 3);
    assert_eq!((keys(&page), page.more), (vec!["b", "b1", "b2"], true));
    assert_eq!(keys(&scan(&store, "b", Some("b2"), 3)), ["bä"]);
    assert_eq!(keys(&scan(&store, "", None, 10)).len(), 6);
    assert_eq!(keys(&scan(&store, "d", None, 10)), Vec::<&str>::new());
}

#[test]
fn scan_continues_after_deleted_or_earlier_key() {
    let store = store_of(&["b1", "b3", "c"]);
    assert_eq!(keys(&scan(&store, "b", Some("b2"), 10)), ["b3"]);
    assert_eq!(keys(&scan(&store, "b", Some("a"), 10)), ["b1", "b3"]);
    assert_eq!(keys(&scan(&store, "b", Some("c"), 10)), Vec::<&str>::new());
}

#[test]
fn page_size_is_limited_but_page_has_an_entry() {
    let mut store = Store::default();
    put(&mut store, "a", &vec![0; 2 * SCAN_BYTES_MAX], 0);
    put(&mut store, "b", &vec![0; SCAN_BYTES_MAX / 2], 0);
    put(&mut store, "c", &vec![0; SCAN_BYTES_MAX / 2], 0);
    let page = scan(&store, "", None, 10);
    assert_eq!((keys(&page), page.more), (vec!["a"], true));
    let page = scan(&store, "", Some("a"), 10);
    assert_eq!((keys(&page), page.more), (vec!["b"], true));
    let page = scan(&store, "", Some("b"), 10);
    assert_eq!((keys(&page), page.more), (vec!["c"], false));
}

#[test]
fn scan_with_limit_0_reports_whether_keys_exist() {
    let page = scan(&store_of(&["a"]), "", None, 0);
    assert_eq!((page.entries.len(), page.more), (0, true));
}

#[test]
fn snapshot_restores_same_state() {
    for keys in [&[][..], &["a"], &["", "a", "ä", "b"]] {
        let store = store_of(keys);
        assert_eq!(restored(&image_of(&store)).unwrap().state, store.state);
    }
}

/// jgroups-raft had this bug (#301): a restore merged the snapshot into the old state, which
/// brought back deleted keys.
#[test]
fn restore_does_not_bring_back_deleted_keys() {
    let image = image_of(&store_of(&["a", "b"]));
    let mut store = store_of(&["b", "c"]);
    put(&mut store, "b", b"newer", 1);
    store.restore(&mut image.as_slice()).unwrap();
    assert_eq!(store.state, store_of(&["a", "b"]).state);
}

#[test]
fn snapshot_excludes_later_commands() {
    let mut store = store_of(&["a", "b", "c"]);
    let before = image_of(&store);
    let view = store.snapshot();
    put(&mut store, "a", b"changed", 1);
    put(&mut store, "d", b"new", 0);
    delete(&mut store, "b", None);
    let mut image = Vec::new();
    view.write_to(&mut image).unwrap();
    assert_eq!(image, before);
}

#[test]
fn restore_rejects_truncated_or_extended_image() {
    let mut image = image_of(&store_of(&["a", "b"]));
    for len in 0..image.len() {
        assert!(restored(&image[..len]).is_err(), "cut at {len}");
    }
    image.push(0);
    assert!(restored(&image).unwrap_err().to_string().contains("goes on"));
}

#[test]
fn restore_error_names_both_formats() {
    let mut image = image_of(&store_of(&["a"]));
    image[7] = 9;
    let error = restored(&image).unwrap_err().to_string();
    assert!(error.contains("format 9") && error.contains("format 2"), "{error}");
    image[0] = b'X';
    assert!(restored(&image).is_err());
}

#[test]
fn restore_survives_random_and_oversized_images() {
    fn random_bytes(bytes: Vec<u8>, leases: u8, keys: u8) -> bool {
        let mut image = b"KVSTORE\x02".to_vec();
        for number in [7, 9, u64::from(leases)] {
            image.extend_from_slice(&number.to_le_bytes());
        }
        if leases == 0 {
            image.extend_from_slice(&u64::from(keys).to_le_bytes());
        }
        image.extend_from_slice(&bytes);
        restored(&image).is_err() || (leases == 0 && keys == 0 && bytes.is_empty())
    }
    test_support::quickcheck().quickcheck(random_bytes as fn(Vec<u8>, u8, u8) -> bool);
    let mut huge = b"KVSTORE\x02".to_vec();
    huge.extend_from_slice(&[0; 24]);
    huge.extend_from_slice(&u64::MAX.to_le_bytes());
    huge.extend_from_slice(&[0xff; 8]);
    huge.extend_from_slice(&[1; 32]);
    assert!(restored(&huge).is_err());
}

#[test]
fn set_checks_version_only_if_given() {
    let mut store = Store::default();
    let mut set = |version: Option<u64>, lease: Option<u64>| {
        let key = "k".to_owned();
        let value = Bytes::from_static(b"v");
        let version = version.map(Version);
        let lease = lease.map(LeaseId);
        store.apply(&CONTEXT, Command::Set { key, value, version, lease })
    };
    assert_eq!(set(Some(1), None), Response::NoKey);
    assert_eq!(set(None, None), written(1));
    assert_eq!(set(None, None), written(2));
    assert_eq!(set(Some(2), None), written(3));
    assert_eq!(set(Some(2), None), mismatch(3));
    assert_eq!(set(Some(0), None), mismatch(3));
    assert_eq!(set(None, Some(9)), Response::NoLease);
}
