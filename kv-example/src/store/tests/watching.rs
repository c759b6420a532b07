//! A watch gets every event exactly once.

use std::assert_matches;

use super::*;

fn from(revision: u64) -> Cursor {
    Cursor::from(Revision(revision))
}

fn changes(store: &Store, prefix: &str, from: Cursor) -> Changes {
    let answer = store.query(Query::Changes { prefix: prefix.to_owned(), from });
    let Answer::Changes(changes) = answer else { panic!("{answer:?}") };
    changes
}

/// Returns the keys and revisions of the events, and the position after them.
fn events(store: &Store, prefix: &str, from: Cursor) -> (Vec<(String, u64)>, Cursor) {
    match changes(store, prefix, from) {
        Changes::Events { events, next } => {
            let told = events.iter().map(|event| ((*event.key).to_owned(), event.revision.0));
            (told.collect(), next)
        }
        Changes::Compacted { oldest } => panic!("compacted up to {oldest}"),
    }
}

fn is_ready(store: &Store, prefix: &str, from: Cursor, since: u64) -> bool {
    let query = Query::Changes { prefix: prefix.to_owned(), from };
    store.is_ready(&query, LogIndex(since))
}

fn put_at(store: &mut Store, index: u64, key: &str) {
    let version = store.version(key);
    let command = Command::Put { key: key.to_owned(), value: Bytes::from_static(b"v"), version };
    assert_eq!(apply(store, &context(index, 0), command), written(store.version(key).0));
}

/// Applies a transaction without conditions.
fn write_at(store: &mut Store, index: u64, writes: Vec<Write>) {
    apply(store, &context(index, 0), Command::Transact(Transaction { conditions: vec![], writes }));
}

fn empty_put(key: &str) -> Write {
    Write::Put { key: key.to_owned(), value: Bytes::new(), lease: None }
}

fn told(of: &[(&str, u64)]) -> Vec<(String, u64)> {
    of.iter().map(|(key, revision)| ((*key).to_owned(), *revision)).collect()
}

#[test]
fn changes_returns_events_of_prefix_from_cursor() {
    let mut store = Store::default();
    for (index, key) in [(1, "a/1"), (3, "b"), (4, "a/2"), (9, "a/1")] {
        put_at(&mut store, index, key);
    }
    let all = told(&[("a/1", 1), ("a/2", 4), ("a/1", 9)]);
    assert_eq!(events(&store, "a/", from(1)), (all.clone(), from(10)));
    assert_eq!(events(&store, "a/", from(2)), (all[1..].to_vec(), from(10)));
    assert_eq!(events(&store, "a/", from(10)), (vec![], from(10)));
    // This node has not reached revision 50 yet. It must not move the watch back.
    assert_eq!(events(&store, "a/", from(50)), (vec![], from(50)));
}

/// The events of a transaction, or of the end of a lease, may exceed the size limit of the history.
/// A watch that has kept up until then must still get all of them.
#[test]
fn history_keeps_last_revision_beyond_size_limit() {
    let limits = Limits { history_bytes_max: 1_000, ..Limits::default() };
    let mut store = Store::new(limits);
    put_at(&mut store, 1, "a");
    let put = |key: usize| Write::Put {
        key: format!("k{key:02}"),
        value: Bytes::from(vec![0; 100]),
        lease: None,
    };
    write_at(&mut store, 2, (0..20).map(put).collect());
    assert_eq!(events(&store, "", from(2)).0.len(), 20);
    assert_matches!(changes(&store, "", from(1)), Changes::Compacted { .. });
    put_at(&mut store, 3, "a");
    assert_matches!(changes(&store, "", from(2)), Changes::Compacted { .. });
    assert_eq!(events(&store, "", from(3)).0, told(&[("a", 3)]));
}

#[test]
fn event_has_new_value_or_deleted_version() {
    let mut store = Store::default();
    put_at(&mut store, 1, "k");
    apply(&mut store, &context(2, 0), Command::Delete { key: "k".to_owned(), version: None });
    let Changes::Events { events, .. } = changes(&store, "k", from(1)) else { panic!() };
    let [written, deleted] = &events[..] else { panic!("{events:?}") };
    let value = Bytes::from_static(b"v");
    assert_eq!(written.change, Change::Put(Versioned::first(Version(1), value)));
    assert_eq!(deleted.change, Change::Deleted { version: Version(1) });
}

#[test]
fn long_answer_continues_within_same_revision() {
    let mut store = Store::default();
    let long = Bytes::from(vec![0; 300 * 1024]);
    let write = |number: u64| Write::Put {
        key: format!("{}/{number}", ["x", "y"][usize::try_from(number % 2).unwrap()]),
        value: long.clone(),
        lease: None,
    };
    for index in 1..=3 {
        write_at(&mut store, index, (0..8).map(write).collect());
    }
    let mut all = Vec::new();
    let mut cursor = from(1);
    let mut answers = 0;
    loop {
        let (told, next) = events(&store, "x/", cursor);
        if told.is_empty() {
            break;
        }
        all.extend(told);
        cursor = next;
        answers += 1;
    }
    assert_eq!((all.len(), answers), (12, 4));
    all.dedup();
    assert_eq!(all.len(), 12);
    assert_eq!(cursor, from(4));
}

#[test]
fn waiting_watch_is_ready_after_event_of_its_keys() {
    let mut store = Store::default();
    put_at(&mut store, 1, "a");
    assert!(is_ready(&store, "a", from(1), 0));
    assert!(!is_ready(&store, "a", from(2), 0));
    put_at(&mut store, 2, "b");
    assert!(!is_ready(&store, "a", from(2), 1));
    put_at(&mut store, 3, "a");
    assert!(is_ready(&store, "a", from(2), 2));
    // The last argument is `since`: events up to this revision are not checked again.
    assert!(!is_ready(&store, "a", from(2), 3));
    // The watch already has the only event of this revision.
    assert!(!is_ready(&store, "a", Cursor { revision: Revision(3), skip: 1 }, 2));
}

#[test]
fn history_forgets_whole_revisions() {
    let limits = Limits { history_bytes_max: 2000, ..Limits::default() };
    let mut store = Store::new(limits);
    for index in 1..=20 {
        write_at(&mut store, index, vec![empty_put("a"), empty_put("b")]);
    }
    let Changes::Compacted { oldest } = changes(&store, "", from(1)) else { panic!() };
    assert!(is_ready(&store, "", from(1), 20), "it need not wait to hear that");
    let (told, _) = events(&store, "", Cursor::from(oldest));
    assert_eq!(told.first(), Some(&("a".to_owned(), oldest.0)));
    assert_eq!(told.len() as u64, 2 * (20 - oldest.0 + 1));
    assert_matches!(changes(&store, "", from(oldest.0 - 1)), Changes::Compacted { .. });
    // The history discards whole revisions until it takes at most 2,000 bytes. Each revision takes
    // `of_moment` bytes, so the final size is within `of_moment` bytes of the limit.
    let of_moment = 2 * (128 + 1);
    assert!((2000 - of_moment + 1..=2000).contains(&store.history.bytes()));
}

#[test]
fn history_after_restore_starts_at_snapshot() {
    let mut store = Store::default();
    put_at(&mut store, 5, "a");
    let mut restored = restored(&image_of(&store)).unwrap();
    assert_eq!(changes(&restored, "", from(5)), Changes::Compacted { oldest: Revision(6) });
    put_at(&mut restored, 8, "b");
    assert_eq!(events(&restored, "", from(6)), (told(&[("b", 8)]), from(9)));
}

/// A snapshot has only the last change of each key, however often a key changes.
#[test]
fn snapshot_does_not_grow_with_number_of_writes() {
    let mut store = Store::default();
    put_at(&mut store, 1, "a");
    let before = image_of(&store).len();
    (2..1000).for_each(|index| put_at(&mut store, index, "a"));
    assert_eq!(image_of(&store).len(), before);
}

#[test]
fn position_can_count_only_watched_events() {
    let mut store = Store::default();
    write_at(&mut store, 3, ["x1", "a1", "x2", "a2", "x3", "a3", "x4"].map(empty_put).into());
    for (seen, rest) in [(0, 3), (1, 2), (2, 1), (3, 0), (9, 0)] {
        let cursor = Cursor::after_watched(Revision(3), seen);
        let (told, next) = events(&store, "a", cursor);
        assert_eq!((told.len(), next), (rest, from(4)), "{seen}");
        assert_eq!(is_ready(&store, "a", cursor, 0), rest > 0, "{seen}");
    }
    // This node has not reached revision 50 yet, so it must return the position unchanged. Also, a position
    // that skips no event must equal the plain revision. The client of an idle watch gets that revision as
    // its event id.
    let future = Cursor::after_watched(Revision(50), 1);
    assert_eq!(events(&store, "a", future), (vec![], future));
    assert_eq!(Cursor::after_watched(Revision(50), 0), from(50));
}

/// When a node is killed, a watch that the node served may have a position that is some seconds old. If no
/// watched key has changed since, the watch has missed nothing.
#[test]
fn idle_watch_continues_after_restore() {
    let mut store = Store::default();
    for (index, key) in [(1, "a"), (3, "b"), (4, "b"), (6, "c")] {
        put_at(&mut store, index, key);
    }
    let restored = restored(&image_of(&store)).unwrap();
    assert_eq!(events(&restored, "a", from(2)), (vec![], from(7)));
    assert_eq!(events(&restored, "b", from(5)), (vec![], from(7)));
    for (prefix, cursor) in [("a", from(1)), ("b", from(4)), ("", from(6))] {
        let lost = Changes::Compacted { oldest: Revision(7) };
        assert_eq!(changes(&restored, prefix, cursor), lost, "{prefix}");
        assert!(is_ready(&restored, prefix, cursor, 0), "it need not wait to hear that");
    }
    // An HTTP client has received the last event, but no later position yet.
    let seen = Cursor::after_watched(Revision(4), 1);
    assert_eq!(events(&restored, "b", seen), (vec![], from(7)));
    // A second snapshot and restore lose no more of the history.
    let again = self::restored(&image_of(&restored)).unwrap();
    assert_eq!(events(&again, "a", from(2)), (vec![], from(7)));
    let Answer::NodeInfo(info) = again.query(Query::NodeInfo) else { panic!() };
    assert_eq!((info.usage.history_from, info.usage.history_age), (Revision(7), None));
}

/// The transaction has five events but only two keys, and a snapshot does not record the order of
/// these events. So a watch that has seen only some of them cannot continue.
#[test]
fn watch_between_changes_of_one_revision_is_lost_at_restore() {
    let mut store = Store::default();
    let delete = Write::Delete { key: "b".to_owned() };
    let writes = vec![empty_put("a"), empty_put("a"), empty_put("b"), delete, empty_put("b")];
    write_at(&mut store, 1, writes);
    let restored = restored(&image_of(&store)).unwrap();
    for seen in 0..=5 {
        let changes = changes(&restored, "", Cursor::after_watched(Revision(1), seen));
        let is_lost = changes == Changes::Compacted { oldest: Revision(2) };
        assert_eq!(is_lost, seen < 5, "{seen}: {changes:?}");
    }
}

#[test]
fn snapshot_has_limited_number_of_deletions() {
    let mut store = Store::default();
    let long = "k".repeat(100_000);
    for index in 1..=100 {
        let key = format!("{long}{index}");
        put_at(&mut store, 2 * index - 1, &key);
        apply(&mut store, &context(2 * index, 0), Command::Delete { key, version: None });
    }
    let image = image_of(&store);
    assert!((8_000_000..8_400_000).contains(&image.len()), "{}", image.len());
    let restored = restored(&image).unwrap();
    assert_eq!(events(&restored, "", from(201)), (vec![], from(201)));
    assert_matches!(changes(&restored, "other", from(1)), Changes::Compacted { .. });
    assert_eq!(events(&restored, "other", from(100)), (vec![], from(201)));
}

#[test]
fn watch_gets_deletion_at_revision_of_lease_end() {
    let mut store = Store::default();
    apply(&mut store, &context(1, 0), Command::Grant { ttl: Duration::from_secs(5) });
    let lease = Some(LeaseId(1));
    let write = Write::Put { key: "k".to_owned(), value: Bytes::new(), lease };
    write_at(&mut store, 2, vec![write]);
    store.advance(&context(7, 5));
    assert_eq!(events(&store, "k", from(3)), (told(&[("k", 7)]), from(8)));
}

/// A waiting watch gets an answer before the history discards its position, even if only other keys
/// change.
#[test]
fn idle_watch_advances_before_its_position_is_forgotten() {
    let limits = Limits { history_bytes_max: 2000, ..Limits::default() };
    let mut store = Store::new(limits);
    put_at(&mut store, 1, "a");
    let mut cursor = from(2);
    let mut answers = 0;
    for index in 2..=100 {
        let key = format!("b/{index}");
        put_at(&mut store, index, &key);
        if is_ready(&store, "a", cursor, index - 1) {
            let (told, next) = events(&store, "a", cursor);
            assert_eq!((told.len(), next), (0, from(index + 1)));
            assert!(!is_ready(&store, "a", next, index), "it waits again");
            cursor = next;
            answers += 1;
        }
    }
    // The watch gets an answer each time that new events fill half of the history, and at no other
    // time.
    let of_one = u64::try_from(128 + "b/10".len() + 1).unwrap();
    assert!((99 * of_one / 2000..=99 * of_one / 1000).contains(&answers), "{answers}");
}

/// Asserts that the store refuses watches from all earlier positions, and that a watch can start
/// after a new scan.
#[track_caller]
fn ends_watches_until(store: &Store, revision: u64) {
    for position in [1, 2, 3, 900, revision] {
        let oldest = Revision(revision + 1);
        assert_eq!(changes(store, "idle", from(position)), Changes::Compacted { oldest });
        assert!(is_ready(store, "idle", from(position), revision));
    }
    let next = scan(store, "", None, 0).revision.next();
    assert_eq!(events(store, "idle", Cursor::from(next)).0, []);
}

#[test]
fn recovery_ends_earlier_watches_also_after_snapshot() {
    let mut store = Store::default();
    put_at(&mut store, 1, "a");
    put_at(&mut store, 2, "b");
    store.recovered(&context(1000, 0));
    ends_watches_until(&store, 1000);
    ends_watches_until(&restored(&image_of(&store)).unwrap(), 1000);
    put_at(&mut store, 1001, "a");
    let store = restored(&image_of(&store)).unwrap();
    assert_matches!(changes(&store, "idle", from(900)), Changes::Compacted { .. });
    assert_eq!(events(&store, "idle", from(1001)).0, []);
}

#[test]
fn skip_of_revisions_ends_earlier_watches() {
    let mut store = Store::default();
    put_at(&mut store, 1, "a");
    let mut store = restored(&image_of(&store)).unwrap();
    store.advance(&context(1 << 40, 0));
    ends_watches_until(&store, (1 << 40) - 1);
}
