//! The layer reports an engine that has lost or changed something, and gives no wrong answer.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;

/// Fails on any error except damage.
fn is_damaged<T>(result: io::Result<T>) -> bool {
    result.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}")).is_err()
}

/// The keys of the head, the bookmark and the batch numbers begin with a zero.
fn is_row(key: &[u8]) -> bool {
    key[0] != 0
}

/// Returns the changes of one key each that damage the content of `engine`.
fn damages(engine: &TestEngine) -> Vec<Batch> {
    let content = engine.content();
    let mut damages = Vec::new();
    for (key, value) in content.clone() {
        let changed = |bytes: &[u8]| match bytes.split_last() {
            Some((last, rest)) => [rest, &[last ^ 0x40]].concat(),
            None => vec![0],
        };
        damages.push(Batch::from([(key.clone(), None)]));
        damages.push(Batch::from([(key.clone(), value.as_deref().map(changed))]));
        for moved in [changed(&key), [&key[..], &[0]].concat()] {
            damages.push(Batch::from([(key.clone(), None), (moved, value.clone())]));
        }
    }
    // Deleted rows return too. A deleted piece of the bookmark would do no harm.
    let is_outdated = |(key, value): &(Vec<u8>, Option<Vec<u8>>)| {
        content.get(key).map_or(is_row(key) && value.is_some(), |current| current != value)
    };
    let outdated = engine.batches().into_iter().flatten().filter(is_outdated);
    damages.into_iter().chain(outdated.map(|entry| Batch::from([entry]))).collect()
}

#[test]
fn damage_of_any_one_key_is_reported_and_never_read() {
    let intact = TestEngine::default();
    let mut content = numbered(0..4, b"old");
    content.extend([(Vec::new(), vec![1]), (vec![9], Vec::new())]);
    let mut store = intact.fill(&content);
    store.commit(b"a piece").unwrap();
    store.apply(&CONTEXT, (vec![0, 1], Some(b"new".to_vec())));
    store.save(b"second").unwrap();
    store.apply(&CONTEXT, (vec![0, 2], None));
    store.commit(b"another piece").unwrap();
    let keys = Vec::from_iter(content.keys().cloned());
    content.insert(vec![0, 1], b"new".to_vec());
    content.remove(&vec![0, 2]);

    let from = |key| Query::Range(Bound::Included(key), Bound::Unbounded);
    let below = |key| Query::Range(Bound::Unbounded, Bound::Excluded(key));
    let queries =
        keys.into_iter().map(|key| [Query::Get(key.clone()), from(key.clone()), below(key)]);
    let queries = Vec::from_iter(queries.flatten());
    for damage in damages(&intact) {
        let engine = TestEngine::with(&[intact.content()]);
        let (mut store, _) = engine.open().unwrap();
        engine.write(&damage).unwrap();
        for query in &queries {
            let read = catch_unwind(AssertUnwindSafe(|| store.query(query.clone())));
            let read = read.map_err(|panic| *panic.downcast::<io::Error>().unwrap());
            let is_right = read.as_ref().is_ok_and(|rows| *rows == answer(&content, query));
            assert!(is_right || is_damaged(read), "{damage:?}");
        }
        if damage.keys().any(|key| is_row(key)) {
            assert!((0..100).any(|_| is_damaged(store.scrub())), "{damage:?}");
            assert!(is_damaged(store.verify()), "{damage:?}");
        }
        assert!(is_damaged(engine.open()), "{damage:?}");
    }
}

#[test]
fn row_lost_with_its_checksum_fails_image_and_scrub() {
    let engine = TestEngine::default();
    let mut store = engine.fill(&numbered(0..3000, b"value"));
    // A pass has several steps, and must follow the changes before and after its position.
    for step in 0..10 {
        for key in [[0, step], [5, step], [11, step]] {
            store.apply(&CONTEXT, (key.to_vec(), (step % 2 == 0).then(|| vec![step])));
        }
        store.scrub().unwrap();
    }
    store.commit(b"next").unwrap();

    let lost = engine.content().into_keys().filter(|key| is_row(key) && key[1..] == [7, 7]);
    engine.write(&lost.map(|key| (key, None)).collect()).unwrap();
    let mut image = Vec::new();
    assert!(is_damaged(store.snapshot().write_to(&mut image)));
    assert!(TestEngine::default().open().unwrap().0.restore(&mut &image[..]).is_err());
    assert!(is_damaged(store.verify()));
    assert!((0..100).any(|_| is_damaged(store.scrub())));
}

#[test]
fn lost_batch_before_a_later_one_fails_the_opening() {
    // The numbers of the batches are stored modulo 65,536.
    for earlier in [0, 3, 65_540] {
        let engine = TestEngine::default();
        let (mut store, _) = engine.open().unwrap();
        (0..earlier).for_each(|_| store.save(b"earlier").unwrap());
        let (mut store, _) = engine.open().unwrap();
        engine.fail_once(Fault::LostBatch);
        store.save(b"lost").unwrap();
        store.save(b"later").unwrap();
        assert!(is_damaged(engine.open()), "after {earlier} batches");
    }
}
