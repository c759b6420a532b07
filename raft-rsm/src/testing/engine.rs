//! The conformance test for a key/value engine.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io, thread};

use super::check_database;
use super::database::{RELEASE_WAIT, files};
use super::rules::{PATIENCE, broken, ends_within, holds_within, judge};
use crate::Context;
use crate::rows::{Batch, Engine, RowMachine, RowStore, Rows, View};
use crate::sync::lock;

type Open<'a> = dyn Fn(&Path) -> io::Result<Arc<dyn Engine>> + Sync + 'a;
type Content = BTreeMap<Vec<u8>, Vec<u8>>;

/// Keys that sort differently as signed bytes, as numbers, as text, or by their length.
const KEYS: [&[u8]; 11] =
    [b"\0\0", b"\0\x01", b"\x01", b"10", b"9", b"B", b"a", b"a\0b", b"\x80", b"\xff", b"\xff\xff"];
/// This range has all keys that the check writes.
const ALL: Range<&[u8]> = b"\0"..b"\xff\xff\xff";

/// Checks that an engine follows the rules of [`Engine`] and [`View`], and that a [`RowStore`] works on it.
///
/// `open` is the function that you pass to [`RowStore::new`]. It gets folders within the empty directory `dir`.
///
/// To simulate a killed process, the check copies the files of an open engine, and opens the copy. It cannot
/// interrupt a write, or show that a sync survives a power failure. So make sure yourself that `write` is one atomic
/// batch of your engine, and that `sync` reaches the disk.
///
/// # Panics
/// The engine violates a rule. The message names the rule and the usual remedy.
pub fn check_engine<E: Engine>(dir: &Path, open: impl Fn(&Path) -> io::Result<E> + Send + 'static) {
    let shared = Arc::new(Mutex::new(open));
    let open = move |folder: &Path| lock(&shared)(folder);
    check_rules(dir, &|folder| Ok(Arc::new(open(folder)?)));
    rule("a `RowStore` must work on the engine", || {
        let store = |_: &Path| RowStore::new(Numbers, open.clone());
        check_database(&dir.join("stores"), store, |number| number, || ());
    });
}

fn check_rules(dir: &Path, open: &Open<'_>) {
    let checks: [(_, fn(&mut Subject<'_>)); _] = [
        ("reads", reads),
        ("snapshots", snapshots),
        ("threads", threads),
        ("sizes", sizes),
        ("batches", batches),
    ];
    for (name, check) in checks {
        let folder = dir.join(name);
        let engine = open_in(open, &folder, "`open` must create an engine in an empty folder");
        let mut subject = Subject { engine, content: Content::new(), open, folder: &folder };
        rule("a new engine must be empty; keep all of its data in the folder", || subject.expect());
        check(&mut subject);
        subject.sync_and_reopen();
    }
}

/// An open engine, and the content that it must have.
struct Subject<'a> {
    engine: Arc<dyn Engine>,
    content: Content,
    open: &'a Open<'a>,
    folder: &'a Path,
}

impl Subject<'_> {
    fn write<K: AsRef<[u8]>>(&mut self, changes: impl IntoIterator<Item = (K, Option<Vec<u8>>)>) {
        let batch = Batch::from_iter(changes.into_iter().map(|it| (it.0.as_ref().to_vec(), it.1)));
        self.engine.write(&batch).expect("`write` has failed");
        for (key, change) in batch {
            match change {
                Some(value) => self.content.insert(key, value),
                None => self.content.remove(&key),
            };
        }
    }

    /// Calls `check` with the engine, and with its snapshot.
    fn views(&self, check: impl Fn(&dyn View)) {
        check(&*self.engine);
        self.engine.snapshot().expect("`snapshot` has failed").inspect(|view| check(&**view));
    }

    fn expect(&self) {
        self.views(|view| expect(view, &self.content));
    }

    /// Returns the content that a killed process would leave. Each copy has its own `name`, because the threads of a
    /// dropped engine may still work in the previous one.
    fn after_kill(&self, name: &str) -> Content {
        let copy = self.folder.with_extension(name);
        files::copy(self.folder, &copy);
        let rule = "an engine must open after a crash, also beside an engine in another folder";
        Content::from_iter(scan(&*open_in(self.open, &copy, rule), ALL, usize::MAX))
    }

    fn sync_and_reopen(self) {
        rule("`sync` must make all batches durable; flush and sync the engine's journal", || {
            self.engine.sync().expect("`sync` has failed");
            assert!(self.after_kill("synced") == self.content, "a copy of the files differs");
        });
        drop(self.engine);
        let release = "dropping an engine must release its files; keep no other handle of it";
        let engine = open_in(self.open, self.folder, release);
        rule("`open` must keep the content of its folder", || expect(&*engine, &self.content));
    }
}

fn reads(subject: &mut Subject<'_>) {
    rule("reads must see each batch, in the order of unsigned bytes; compare plain bytes", || {
        subject.write(KEYS.map(|key| (key, Some(key.to_vec()))));
        subject.expect();
    });
    rule("a scan must include its start and exclude its end; pass both to the engine", || {
        let bounds = [&KEYS[..], &[b"\0\0\0", b"1", b"a\0", b"\x7f", ALL.end]].concat();
        subject.views(|view| expect_ranges(view, &subject.content, &bounds));
    });
    rule("a scan must stop as soon as `visit` returns `false`; leave the loop then", || {
        for rows in [1, 2, KEYS.len()] {
            subject.views(|view| assert_eq!(scan(view, ALL, rows).len(), rows));
        }
    });
    rule("an empty value must replace the old one, and keep its key; only `None` deletes", || {
        subject.write([(KEYS[0], Some(Vec::new())), (b"empty", Some(Vec::new()))]);
        subject.expect();
    });
    rule("`None` must delete its key, which need not exist; store no value for it", || {
        subject.write([(KEYS[1], None), (KEYS[6], None), (b"absent", None)]);
        subject.expect();
    });
    rule("engines in two folders must be separate; keep all data in the folder", || {
        let folder = subject.folder.with_extension("other");
        let other = open_in(subject.open, &folder, "engines in two folders must open together");
        other
            .write(&Batch::from([(b"other".to_vec(), Some(vec![1]))]))
            .expect("`write` has failed");
        subject.expect();
    });
}

fn snapshots(subject: &mut Subject<'_>) {
    rule("a snapshot must ignore later batches; return `None` if the engine has none", || {
        let mut frozen = Vec::new();
        for round in 0..4 {
            // Each round inserts, overwrites and deletes keys.
            let value = |at: u8| (!(at + round).is_multiple_of(3)).then(|| vec![round]);
            subject.write((0..).zip(KEYS).map(|(at, key)| (key, value(at))));
            let Some(view) = subject.engine.snapshot().expect("`snapshot` has failed") else {
                return;
            };
            frozen.push((view, subject.content.clone()));
            let engine = Arc::clone(&subject.engine);
            let deletion = Batch::from([(b"absent".to_vec(), None)]);
            ends_within(PATIENCE, move || engine.write(&deletion).and_then(|()| engine.sync()))
                .expect("a snapshot blocks a write or a sync")
                .expect("a write or a sync has failed while a snapshot lives");
        }
        frozen.iter().for_each(|(view, content)| expect(&**view, content));
    });
}

fn threads(subject: &mut Subject<'_>) {
    const RULE: &str = "other threads must read during a write, and see all earlier batches; \
        wait for a lock instead of failing, and overwrite a key without deleting it first";
    let batch = |round| (0..=200).map(move |key: u8| ([key], Some(vec![round; 100])));
    let engine = Arc::clone(&subject.engine);
    let written = AtomicU8::new(0);
    let write = || {
        for round in 1..=40 {
            subject.write(batch(round));
            if round % 16 == 0 {
                subject.engine.sync().expect("`sync` has failed");
            }
            written.store(round, Ordering::SeqCst);
        }
    };
    let read = || {
        let round @ 1.. = written.load(Ordering::SeqCst) else { return };
        let is_current = |value: &[u8]| value.first() >= Some(&round) && value == [value[0]; 100];
        let rows = scan(&*engine, ALL, usize::MAX);
        assert!(rows.len() == 201 && rows.iter().all(|row| is_current(&row.1)), "a wrong scan");
        assert!(get(&*engine, &[round]).is_some_and(|it| is_current(&it)), "a wrong value");
    };
    rule(RULE, || {
        thread::scope(|scope| {
            let writer = scope.spawn(write);
            while !writer.is_finished() {
                read();
                thread::yield_now();
            }
            writer.join().unwrap_or_else(|panic| resume_unwind(panic));
            read();
        });
    });
}

fn sizes(subject: &mut Subject<'_>) {
    rule("keys and bounds may have 65,535 bytes; add no prefix to them, and cut nothing", || {
        let keys = [0, 1, 2, 3].map(|last| [&vec![7; 65_534][..], &[last]].concat());
        subject.write([&keys[1][..], &keys[2], &keys[0][1..]].map(|key| (key, Some(vec![1]))));
        subject.expect();
        let bounds = keys.each_ref().map(Vec::as_slice);
        subject.views(|view| expect_ranges(view, &subject.content, &bounds));
    });
    rule("a value may have many megabytes; raise the engine's limit", || {
        subject.write([(b"large", Some(Vec::from_iter(0..=250).repeat(36_000)))]);
        subject.expect();
    });
}

fn batches(subject: &mut Subject<'_>) {
    const RULE: &str = "a crash must leave all batches up to some point, and no part of a later one; \
        write each batch as one atomic batch or transaction of the engine, however large it is";
    let mut points = vec![Content::new()];
    for (round, keys) in [(1, 10_u16), (2, 12_000), (3, 20)] {
        rule(RULE, || {
            let value = |key| (key != u16::from(round)).then(|| vec![round; 400]);
            subject.write((0..keys).map(|key| (key.to_be_bytes(), value(key))));
        });
        rule("a scan must go on until `visit` returns `false`; set no limit", || {
            assert_eq!(scan(&*subject.engine, ALL, usize::MAX).len(), subject.content.len());
        });
        points.push(subject.content.clone());
        rule(RULE, || {
            let found = subject.after_kill(&round.to_string());
            assert!(points.contains(&found), "a copy of the files has a part of a batch");
        });
    }
}

/// Runs `check`, and quotes the rule if the check or the engine panics.
fn rule(text: &str, check: impl FnOnce()) {
    judge(&format!(" {text}"), Box::new(check));
}

/// Tries again for a while, because the threads of a dropped engine may still hold its lock.
fn open_in(open: &Open<'_>, folder: &Path, rule: &str) -> Arc<dyn Engine> {
    fs::create_dir_all(folder).expect("the folder can be created");
    let mut opened = open(folder);
    holds_within(RELEASE_WAIT, || {
        if opened.is_err() {
            opened = open(folder);
        }
        opened.is_ok()
    });
    opened.unwrap_or_else(|error| broken(rule, format!("`open` has failed: {error}")))
}

fn get(view: &dyn View, key: &[u8]) -> Option<Vec<u8>> {
    view.get(key).expect("`get` has failed")
}

fn scan(view: &dyn View, keys: Range<&[u8]>, rows_max: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < rows_max
    };
    view.scan(keys, &mut visit).expect("`scan` has failed");
    rows
}

fn expect(view: &dyn View, content: &Content) {
    for key in content.keys().map(Vec::as_slice).chain(KEYS) {
        assert!(get(view, key).as_ref() == content.get(key), "`get` is wrong for {}", name(key));
    }
    let rows = scan(view, ALL, usize::MAX);
    assert!(rows.iter().map(|(key, value)| (key, value)).eq(content), "a scan has other rows");
}

/// Scans between each two of `bounds`.
fn expect_ranges(view: &dyn View, content: &Content, bounds: &[&[u8]]) {
    for start in bounds {
        for end in bounds.iter().filter(|end| start < *end) {
            let expected = content.range(start.to_vec()..end.to_vec());
            let rows = scan(view, *start..*end, usize::MAX);
            let is_right = rows.iter().map(|(key, value)| (key, value)).eq(expected);
            assert!(is_right, "the scan from {} to {} is wrong", name(start), name(end));
        }
    }
}

fn name(key: &[u8]) -> String {
    if key.len() > 8 { format!("a key of {} bytes", key.len()) } else { format!("{key:?}") }
}

/// A command inserts or overwrites one row, and each third command also deletes a row.
struct Numbers;

impl RowMachine for Numbers {
    type Command = u64;
    type Response = bool;
    type Query = ();
    type Answer = Vec<(Vec<u8>, Vec<u8>)>;

    fn apply(&self, rows: &mut Rows, _: &Context, number: u64) -> bool {
        let key = |number: u64| (number % 20).to_be_bytes();
        if number.is_multiple_of(3) {
            rows.remove(key(number - 1));
        }
        rows.insert(key(number), number.to_be_bytes())
    }

    fn query(&self, rows: &Rows, (): ()) -> Self::Answer {
        rows.with_prefix([]).collect()
    }
}
