//! A [`Store`] keeps the state of a built-in machine in a real [`RowStore`], on the engine of `engine.rs`.
//!
//! The rows hold the machine's image in pieces. Each command and each query first restores the machine from them, so
//! every response depends on the rows. The image has a digest of its own, which shows damage that the library has
//! missed. Two further kinds of rows may vanish without a wrong answer: see [`rows_of`].

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use raft_rsm::rows::{Engine, MemoryEngine, RowMachine, RowStore, Rows};
use raft_rsm::{Context, Database, SnapshotView, StateMachine};

use super::Observer;
use super::engine::{FileEngine, Journal, Mark};
use super::folder::FILE;
use crate::disk::Disk;
use crate::event::Digest;
use crate::random::Random;
use crate::recorder::UNNOTICED;

// The first bytes of the keys.
const PIECE: u8 = 0;
pub(super) const UNREAD: u8 = 1;
pub(super) const OVERWRITTEN: u8 = 2;

/// A state is its digest, the number of unread rows, and the machine's image.
const DIGEST_BYTES: usize = 8;
const HEAD_BYTES: usize = DIGEST_BYTES + 2;

type Row = (Vec<u8>, Vec<u8>);

/// The number of unread rows in each state of a run.
#[derive(Copy, Clone, Debug)]
pub(crate) struct RowLayout(u16);

impl RowLayout {
    pub(crate) const SMALL: RowLayout = RowLayout(3);
    /// A start checks only a part of these rows, and the scan needs two steps.
    const LARGE: RowLayout = RowLayout(1100);

    /// Returns `None` if the seed has no rows.
    pub(crate) fn draw(seed: u64) -> Option<RowLayout> {
        let mut random = Random::new(seed).fork("key/value engine");
        let has_rows = random.chance(0.25);
        has_rows.then_some(if random.chance(0.2) { RowLayout::LARGE } else { RowLayout::SMALL })
    }
}

/// Returns the rows of a state: its pieces, rows that only the first command touches, and one that each command writes.
fn rows_of(state: &[u8]) -> impl Iterator<Item = Row> {
    let unread = u16::from_le_bytes([state[DIGEST_BYTES], state[DIGEST_BYTES + 1]]);
    let pieces = (0..).zip(state.chunks((state.len() / 8).next_power_of_two()));
    let pieces = pieces.map(|(number, piece)| (vec![PIECE, number], piece.to_vec()));
    let unread = (0..unread).map(|it| ([&[UNREAD][..], &it.to_be_bytes()].concat(), vec![1]));
    pieces.chain(unread).chain([(vec![OVERWRITTEN], state[..DIGEST_BYTES].to_vec())])
}

/// Returns `None` if the pieces are damaged or missing.
fn state_of(rows: &[Row]) -> Option<Vec<u8>> {
    let pieces = rows.iter().filter(|(key, _)| key[0] == PIECE);
    let state = Vec::from_iter(pieces.map(|(_, piece)| &piece[..])).concat();
    let (digest, rest) = state.split_first_chunk()?;
    (Digest::of(rest).0.to_le_bytes() == *digest).then_some(state)
}

pub(super) struct Pieces;

impl RowMachine for Pieces {
    /// The new state.
    type Command = Vec<u8>;
    /// Whether the row [`OVERWRITTEN`] was lost.
    type Response = bool;
    /// The prefix of the wanted keys.
    type Query = Vec<u8>;
    type Answer = Vec<Row>;

    fn apply(&self, rows: &mut Rows, _: &Context, state: Vec<u8>) -> bool {
        let mut old = Vec::from_iter(rows.range([PIECE]..[UNREAD]).map(|(key, _)| key));
        let is_first = old.is_empty();
        let is_lost = !is_first && rows.get([OVERWRITTEN]).is_none();
        for (key, value) in rows_of(&state).filter(|(key, _)| is_first || key[0] != UNREAD) {
            old.retain(|it| *it != key);
            rows.insert(key, value);
        }
        old.into_iter().for_each(|key| _ = rows.remove(key));
        is_lost
    }

    fn query(&self, rows: &Rows, prefix: Vec<u8>) -> Vec<Row> {
        rows.with_prefix(prefix).collect()
    }
}

fn on(engine: MemoryEngine) -> RowStore<Pieces> {
    RowStore::new(Pieces, move |_| Ok(engine.clone()))
}

/// Compares the rows with those of their state, and so does not rely on the library's checks.
fn is_whole(store: &RowStore<Pieces>) -> bool {
    let Ok(rows) = catch_unwind(AssertUnwindSafe(|| store.query(Vec::new()))) else { return false };
    rows.is_empty() || state_of(&rows).is_some_and(|state| rows_of(&state).eq(rows))
}

/// Returns the bookmark in the file of an engine, unless the file is damaged.
pub(crate) fn bookmark_if_whole(content: &[u8]) -> Option<Vec<u8>> {
    let engine = MemoryEngine::default();
    engine.write(&Journal::decode(content.to_vec())?.entries.to_batch()).ok()?;
    let mut store = on(engine);
    let bookmark = store.open(Some(Path::new(""))).ok()?;
    store.snapshot().write_to(&mut io::sink()).ok()?;
    is_whole(&store).then_some(bookmark)
}

pub(super) struct Store {
    pub(super) inner: RowStore<Pieces>,
    layout: RowLayout,
    disk: Disk,
    observer: Observer,
}

impl Store {
    pub(super) fn new(
        layout: RowLayout,
        disk: Disk,
        observer: Observer,
        has_snapshots: bool,
    ) -> Store {
        let own = disk.clone();
        let open = move |folder: &Path| FileEngine::open(&own, &folder.join(FILE), has_snapshots);
        Store { inner: RowStore::new(Pieces, open), layout, disk, observer }
    }

    pub(super) fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        let content = folder.and_then(|folder| self.disk.read_file(&folder.join(FILE)));
        let opened = self.inner.open(folder);
        match (content.and_then(Journal::decode).map(|it| it.mark), &opened) {
            (Some(Mark::Intact), Err(error)) => {
                report(&self.observer, &format!("refuses an intact engine: {error}"))
            }
            (Some(Mark::Bookmark), Ok(_)) => {
                report(&self.observer, "opens an engine that has lost a batch or its bookmark")
            }
            (Some(Mark::Rows | Mark::Bookmark), Err(_)) => {
                self.observer.ledger.count("damaged engines at a start")
            }
            (Some(Mark::Intact | Mark::Rows), Ok(_)) | (None, _) => {}
        }
        opened
    }

    /// Returns the machine's image, or `None` before the first command.
    pub(super) fn image(&self) -> Option<Vec<u8>> {
        image_of(&self.inner.query(vec![PIECE]), &self.observer)
    }

    /// Returns a function like [`Store::image`], for the latest commit.
    pub(super) fn reader(&self) -> Option<impl Fn() -> Option<Vec<u8>> + use<>> {
        let reader = self.inner.reader()?;
        let observer = self.observer.clone();
        Some(move || image_of(&reader(vec![PIECE], Duration::ZERO), &observer))
    }

    pub(super) fn write(&mut self, context: &Context, image: &[u8]) {
        let rest = [&self.layout.0.to_le_bytes(), image].concat();
        let state = [&Digest::of(&rest).0.to_le_bytes()[..], &rest].concat();
        if self.inner.apply(context, state.clone()) {
            let mut intact = on(MemoryEngine::default());
            intact.apply(context, state);
            if intact.digest(context) == self.inner.digest(context) {
                report(&self.observer, "has missed a row, but has the digest of an intact node");
            }
        }
    }

    pub(super) fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(CheckedView(self.inner.snapshot(), self.observer.clone()))
    }
}

fn image_of(pieces: &[Row], observer: &Observer) -> Option<Vec<u8>> {
    let state = state_of(pieces);
    if state.is_none() && !pieces.is_empty() {
        report(observer, "reads damaged rows");
    }
    Some(state?.split_off(HEAD_BYTES))
}

/// Checks each image that the library completes, for a snapshot, a transfer or a backup.
struct CheckedView(Box<dyn SnapshotView>, Observer);

impl SnapshotView for CheckedView {
    fn write_to(&self, target: &mut dyn io::Write) -> io::Result<()> {
        let CheckedView(view, observer) = self;
        let mut image = Vec::new();
        let written = view.write_to(&mut image);
        let mut copy = on(MemoryEngine::default());
        if written.is_err() {
            observer.ledger.count("images that damage has ended");
        }
        if copy.restore(&mut &image[..]).is_ok() && !is_whole(&copy) {
            report(observer, "completes an image of damaged rows");
        }
        target.write_all(&image).and(written)
    }

    fn known_image_bytes(&self) -> Option<u64> {
        self.0.known_image_bytes()
    }
}

fn report(observer: &Observer, what: &str) {
    observer.emit_fault(UNNOTICED, format!("node {} {what}", observer.node));
}
