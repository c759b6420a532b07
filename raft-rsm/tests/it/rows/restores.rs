//! A restore replaces the rows with its save, and leaves the earlier rows until then.

use raft_rsm::rows::adopt;

use super::*;

#[test]
fn crash_at_any_batch_of_a_restore_leaves_one_state() {
    let engine = TestEngine::default();
    let old = numbered(3..8, b"old");
    let new = numbered(0..6, &vec![7; 1_500_000]);
    // The rows from before the first restore are still there, so the second one begins with their deletion.
    let mut store = engine.fill(&numbered(5..20, b"oldest"));
    restore_and_save(&mut store, &old);
    let before = engine.batches().len();
    store.restore(&mut &image_of(&new)[..]).unwrap();
    store.save(b"new").unwrap();

    let batches = engine.batches();
    assert!(batches.len() >= before + 4);
    for count in before..=batches.len() {
        let crashed = TestEngine::with(&batches[..count]);
        let (content, bookmark) =
            if count < batches.len() { (&old, "restored") } else { (&new, "new") };
        let mut store = crashed.expect(content, bookmark.as_bytes());
        // Each row has two keys, and all other keys begin with a zero.
        let has_remains = || crashed.content().split_off(&vec![1]).len() > 2 * content.len();
        assert!((0..100).any(|_| store.scrub().is_ok() && !has_remains()), "{count} batches");
        crashed.expect(content, bookmark.as_bytes());
    }
}

#[test]
fn restore_refuses_an_image_of_another_format() {
    let content = numbered(0..3, b"value");
    let image = image_of(&content);
    let mut other_format = Vec::new();
    raft_rsm::checked_snapshot_of(&content).write_to(&mut other_format).unwrap();
    let repeated = image_of(content.iter().take(1).chain(&content));
    let wrong =
        [other_format, repeated, image_of(content.iter().rev()), [&image[..], &[0]].concat()];
    for image in (0..image.len()).map(|length| image[..length].to_vec()).chain(wrong) {
        let engine = TestEngine::default();
        assert!(engine.fill(&content).restore(&mut &image[..]).is_err(), "{image:?}");
        engine.expect(&content, b"first");
    }
}

#[test]
fn adoption_replaces_rows_and_bookmark_or_nothing() {
    let engine = TestEngine::default();
    let content = numbered(0..5, b"value");
    let rows = || content.clone().into_iter().map(Ok);
    adopt(engine.clone(), rows().skip(2), b"earlier attempt").unwrap();
    adopt(engine.clone(), rows(), b"adopted").unwrap();
    assert!(adopt(engine.clone(), rows().rev(), b"unsorted").is_err());
    let failing = rows().take(2).chain([Err(ErrorKind::Other.into())]);
    assert!(adopt(engine.clone(), failing, b"incomplete").is_err());
    let digest = engine.expect(&content, b"adopted").digest(&CONTEXT);
    assert_eq!(digest, TestEngine::default().fill(&content).digest(&CONTEXT));
}

#[test]
fn long_view_spills_old_values_into_the_engine() {
    let engine = TestEngine::default();
    let content = numbered(100..400, &[1; 60_000]);
    let mut store = engine.fill(&content);
    store.scrub().unwrap();
    let view = store.snapshot();
    for (round, change) in [Some(vec![2]), None, Some(Vec::new())].into_iter().enumerate() {
        for key in (0..500_u16).rev().filter(|key| usize::from(*key) % 5 != round) {
            store.apply(&CONTEXT, (key.to_be_bytes().to_vec(), change.clone()));
            if key.is_multiple_of(10) {
                store.commit(&[]).unwrap();
            }
        }
    }
    store.save(b"last").unwrap();
    let has_spilled = || engine.content().keys().any(|key| key[0] >= 5);
    store.scrub().unwrap();
    assert!(has_spilled());
    assert!(written(&*view) == image_of(&content));
    drop(view);
    assert!((0..100).any(|_| store.scrub().is_ok() && !has_spilled()));
    assert_eq!(engine.open().unwrap().1, b"last");
}
