//! The rows behave like a map, and each view of them shows one fixed state.

use std::thread;

use raft_rsm::Rules;
use test_cluster::mix;
use test_support::{seed, short_or_long};

use super::*;

struct Chance(u64);

impl Chance {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0 = mix(self.0);
        choices[usize::try_from(self.0 % choices.len() as u64).unwrap()]
    }

    /// The long keys are around the length from which rows are stored in groups.
    fn key(&mut self) -> Vec<u8> {
        let mut key = vec![self.pick(&[1, u8::MAX]); self.pick(&[0, 0, 0, 0, 65_532, 65_533])];
        key.extend((0..self.pick(&[0, 1, 1, 2, 3])).map(|_| self.pick(&[0, 1, u8::MAX])));
        key
    }

    fn bound(&mut self) -> Bound<Vec<u8>> {
        let kind = self.pick(&[Bound::Included(()), Bound::Excluded(()), Bound::Unbounded]);
        kind.map(|()| self.key())
    }

    fn query(&mut self) -> Query {
        match self.pick(&[0, 1, 2, 2]) {
            0 => Query::Get(self.key()),
            1 => Query::Prefix(self.key()),
            _ => Query::Range(self.bound(), self.bound()),
        }
    }
}

#[test]
fn rows_match_a_map_through_random_steps() {
    let first = mix(seed());
    (0..short_or_long(4, 100)).for_each(|run| random_steps(first ^ run, run % 2 == 0));
}

fn random_steps(seed: u64, has_snapshots: bool) {
    let mut chance = Chance(seed);
    let engine = TestEngine { has_snapshots, ..TestEngine::default() };
    let (mut store, mut bookmark) = engine.open().unwrap();
    let mut content = Content::new();
    let mut committed = Content::new();
    let mut views = Vec::new();
    for step in 0..=u8::MAX {
        for _ in 0..chance.pick(&[0, 1, 1, 5]) {
            let key = chance.key();
            let bytes = chance.pick(&[None, None, Some(0), Some(1), Some(9)]);
            let change = bytes.map(|bytes| vec![step; bytes]);
            let previous = match change.clone() {
                Some(value) => content.insert(key.clone(), value),
                None => content.remove(&key),
            };
            assert_eq!(store.apply(&CONTEXT, (key, change)), previous, "step {step}");
        }
        match chance.pick(&[0, 0, 0, 1, 2, 3, 4, 5, 6, 7]) {
            0 => {
                store.commit(&[step]).unwrap();
                bookmark.push(step);
                committed.clone_from(&content);
            }
            1 => {
                store.save(&[step]).unwrap();
                bookmark = vec![step];
                committed.clone_from(&content);
            }
            2 => {
                engine.fail_once(Fault::DiskFull);
                let failed = if step % 2 == 0 { store.commit(b"no") } else { store.save(b"no") };
                assert_eq!(failed.unwrap_err().kind(), ErrorKind::StorageFull);
            }
            3 if step % 2 == 0 => {
                // A real engine does not open again while a view of it lives.
                views.clear();
                store = engine.expect(&committed, &bookmark);
                content.clone_from(&committed);
            }
            4 => views.push((store.snapshot(), content.clone())),
            5 if !views.is_empty() => {
                let (view, frozen) = views.remove(0);
                let image = written(&*view);
                assert!(image == image_of(&frozen), "step {step}");
                let digest = store.digest(&CONTEXT);
                store.restore(&mut &image[..]).unwrap();
                assert_eq!(store.digest(&CONTEXT) == digest, frozen == content);
                assert!(store.reader().unwrap()(ALL, Duration::ZERO) == answer(&committed, &ALL));
                store.save(&[step]).unwrap();
                bookmark = vec![step];
                content.clone_from(&frozen);
                committed = frozen;
            }
            _ => drop(store.scrub().unwrap()),
        }
        let query = chance.query();
        assert!(store.query(query.clone()) == answer(&content, &query), "step {step}");
        let read = store.reader().unwrap()(query.clone(), Duration::ZERO);
        assert!(read == answer(&committed, &query), "step {step}");
    }
    store.verify().unwrap();
    assert_eq!(store.digest(&CONTEXT), TestEngine::default().fill(&content).digest(&CONTEXT));
}

#[test]
fn sum_stays_right_when_the_checksums_exceed_the_cache() {
    let engine = TestEngine::default();
    let mut store = engine.fill(&numbered(0..5000, b"old"));
    // The cache of a replica on a host is small. It fills, becomes complete, and then overflows.
    store.share_process();
    store.open(Some(Path::new("unused"))).unwrap();
    let mut content = numbered(0..5000, b"old");
    for step in 0..10_000_u16 {
        let key = (mix(step.into()) % 15_000).to_be_bytes()[6..].to_vec();
        let change = (step % 8 != 0).then(|| step.to_be_bytes().to_vec());
        assert_eq!(store.apply(&CONTEXT, (key.clone(), change.clone())), content.remove(&key));
        content.extend(change.map(|value| (key, value)));
        if step % 400 == 0 {
            store.commit(b"next").unwrap();
            store.scrub().unwrap();
        }
    }
    assert!(written(&*store.snapshot()) == image_of(&content));
}

#[test]
fn digest_waits_for_the_versions_that_have_it() {
    let store = TestEngine::default().fill(&numbered(0..3, b"value"));
    let has_digest = |library, version| {
        let rules = Rules { library, ..Rules::current() };
        rules.apply_to(|| store.digest(&Context { version, ..CONTEXT })).is_some()
    };
    assert_eq!([has_digest(3, 2), has_digest(4, 1), has_digest(4, 2)], [false, false, true]);
}

#[test]
fn slow_query_outlives_commits_and_restores() {
    for has_snapshots in [false, true] {
        let content = numbered(10..50, b"old");
        let mut store = TestEngine { has_snapshots, ..TestEngine::default() }.fill(&content);
        let reader = store.reader().unwrap();
        let query = thread::spawn(move || reader(Query::Paused, Duration::ZERO));
        PAUSE.wait();
        for (key, change) in [(20, None), (30, Some(vec![1])), (60, Some(vec![2]))] {
            store.apply(&CONTEXT, (vec![0, key], change));
            store.commit(b"next").unwrap();
        }
        // The second restore deletes and reuses the generation that the query reads.
        restore_and_save(&mut store, &numbered(0..20, b"new"));
        restore_and_save(&mut store, &numbered(30..70, b"newer"));
        PAUSE.wait();
        assert_eq!(query.join().unwrap(), answer(&content, &ALL));
    }
}

#[test]
fn readers_on_other_threads_see_whole_commits() {
    // Each round deletes a row, adds one, and overwrites all others.
    let state = |round: u8| numbered(round.into()..u16::from(round) + 40, &[round]);
    for has_snapshots in [false, true] {
        let mut store = TestEngine { has_snapshots, ..TestEngine::default() }.fill(&state(0));
        let reader = store.reader().unwrap();
        let write = move || {
            for round in 1..=200 {
                store.apply(&CONTEXT, (vec![0, round - 1], None));
                for (key, value) in state(round) {
                    store.apply(&CONTEXT, (key, Some(value)));
                }
                match round % 10 {
                    0 => restore_and_save(&mut store, &state(round)),
                    _ => store.commit(b"next").unwrap(),
                }
                store.scrub().unwrap();
            }
        };
        thread::scope(|scope| {
            let writer = Arc::new(scope.spawn(write));
            for _ in 0..2 {
                let (writer, reader) = (Arc::clone(&writer), &reader);
                scope.spawn(move || {
                    while !writer.is_finished() {
                        let rows = reader(ALL, Duration::ZERO);
                        assert_eq!(rows, answer(&state(rows[0].1[0]), &ALL));
                    }
                });
            }
        });
    }
}

#[test]
fn queries_go_to_readers_after_a_long_one() {
    let store = TestEngine::default().fill(&numbered(0..300, b"value"));
    assert_eq!(store.query_with_time(Query::Prefix(vec![1]), Duration::ZERO).len(), 44);
    assert!(!store.wants_reader());
    store.query_with_time(ALL, Duration::ZERO);
    assert!(store.wants_reader());
}
