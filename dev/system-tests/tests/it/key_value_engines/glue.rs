//! A state machine on the [`Engine`]. It restores in several batches, and its `open(None)` only closes.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use raft_rsm::{Context, Database, Reader, SnapshotView, StateMachine};

use super::engine::{Batch, Engine, Rows, change};

/// How the glue differs from the plain one, which users have copied from the manual of an earlier release.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub(super) enum Variant {
    #[default]
    Plain,
    EmptyCommit,
    ReaderOfLastCommit,
    InterruptionIsDamage,
    LateUnlock,

    // The remaining variants are mistakes.
    LittleEndianPieces,
    DecimalPieces,
    SaveKeepsPieces,
    CounterRestarts,
    CommitReplacesBookmark,
    CommitNeedsChanges,
    ShortPieces,
    BatchForEachCommand,
    FlushWhenLarge,
    QueryMissesChanges,
    QueryMissesDeletions,
    CommandMissesChanges,
    ViewMissesChanges,
    LiveView,
    SingleUseView,
    RestoreKeepsKeys,
    RestoreKeepsChanges,
    RestoreDropsBookmarkLast,
    OpenKeepsRemains,
    ReaderOfEngine,
    ReaderSeesChanges,
    ReaderWithEmptyCommit,
    NoneKeepsFiles,
}

use Variant::*;

/// The prefixes of the keys.
const PIECE: u8 = b'p';
const ROW: u8 = b'r';

const ROWS_PER_BATCH: usize = 100;

/// The command `n` adds the row `n`, and each third command also deletes the row before.
#[derive(Default)]
pub(super) struct Numbers {
    variant: Variant,
    /// If set, the next restore resets it, and fails after it has written ten rows.
    interrupts: Arc<AtomicBool>,
    engine: Arc<Mutex<Option<Engine>>>,
    pending: Batch,
    pieces: u64,
    published: Arc<Mutex<Rows>>,
}

impl Numbers {
    pub(super) fn new(variant: Variant, interrupts: &Arc<AtomicBool>) -> Numbers {
        Numbers { variant, interrupts: Arc::clone(interrupts), ..Numbers::default() }
    }

    fn write(&self, batch: Batch) {
        lock(&self.engine).as_mut().expect("no data directory").write(batch);
    }

    fn write_durably(&self, batch: Batch) -> io::Result<()> {
        self.write(batch);
        lock(&self.engine).as_mut().unwrap().sync()
    }

    fn deletion_of(&self, prefix: u8) -> Batch {
        stored(&self.engine, prefix).into_keys().map(|key| (key, None)).collect()
    }

    fn rows(&self) -> Rows {
        let mut rows = stored(&self.engine, ROW);
        change(&mut rows, self.pending.clone());
        rows
    }

    fn add_piece(&mut self, piece: &[u8]) {
        let number = if self.variant == LittleEndianPieces {
            self.pieces.to_le_bytes().to_vec()
        } else if self.variant == DecimalPieces {
            self.pieces.to_string().into_bytes()
        } else {
            self.pieces.to_be_bytes().to_vec()
        };
        let bytes = if self.variant == ShortPieces { piece.len() % (1 << 16) } else { piece.len() };
        self.pending.insert([&[PIECE], &number[..]].concat(), Some(piece[..bytes].to_vec()));
        self.pieces += 1;
    }

    fn publish(&self) {
        if [ReaderOfLastCommit, ReaderSeesChanges, ReaderWithEmptyCommit].contains(&self.variant) {
            *lock(&self.published) = self.rows();
        }
    }
}

impl StateMachine for Numbers {
    type Command = u32;
    /// Whether the row before has existed.
    type Response = bool;
    type Query = ();
    type Answer = Vec<u32>;

    fn service_name() -> Option<&'static str> {
        Some("numbers")
    }

    fn apply(&mut self, _: &Context, number: u32) -> bool {
        let before = key_of(number - 1);
        let change = self.pending.get(&before).filter(|_| self.variant != CommandMissesChanges);
        let is_stored =
            lock(&self.engine).as_ref().expect("no data directory").rows.contains_key(&before);
        let existed = change.map_or(is_stored, Option::is_some);
        self.pending.insert(key_of(number), Some(Vec::new()));
        if number.is_multiple_of(3) {
            self.pending.insert(before, None);
        }
        let is_large = self.variant == FlushWhenLarge && self.pending.len() >= 10_000;
        if is_large || self.variant == BatchForEachCommand {
            let batch = std::mem::take(&mut self.pending);
            self.write(batch);
        } else if self.variant == ReaderSeesChanges {
            self.publish();
        }
        existed
    }

    fn query(&self, (): ()) -> Vec<u32> {
        let mut rows = self.rows();
        if self.variant == QueryMissesChanges {
            rows = stored(&self.engine, ROW);
        } else if self.variant == QueryMissesDeletions {
            rows.extend(stored(&self.engine, ROW));
        }
        numbers(&rows)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let variant = self.variant;
        let engine = Arc::clone(&self.engine);
        let rows = if variant == ViewMissesChanges { stored(&engine, ROW) } else { self.rows() };
        let rows = Mutex::new(rows);
        Box::new(move |image: &mut dyn Write| {
            let mut rows = lock(&rows);
            if variant == LiveView {
                *rows = stored(&engine, ROW);
            }
            // The number 0 ends the image.
            for number in numbers(&rows).into_iter().chain([0]) {
                image.write_all(&number.to_be_bytes())?;
            }
            if variant == SingleUseView {
                rows.clear();
            }
            Ok(())
        })
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        if self.variant != RestoreKeepsChanges {
            self.pending.clear();
        }
        if self.variant != RestoreDropsBookmarkLast {
            self.write_durably(self.deletion_of(PIECE))?;
        }
        let mut batch =
            if self.variant == RestoreKeepsKeys { Batch::new() } else { self.deletion_of(ROW) };
        for count in 1.. {
            let mut number = [0; 4];
            image.read_exact(&mut number)?;
            let number @ 1.. = u32::from_be_bytes(number) else { break };
            batch.insert(key_of(number), Some(Vec::new()));
            if count == 10 && self.interrupts.swap(false, Ordering::Relaxed) {
                return self.write_durably(batch).and(Err(io::Error::other("interrupted")));
            } else if count % ROWS_PER_BATCH == 0 {
                self.write(std::mem::take(&mut batch));
            }
        }
        batch.extend(self.deletion_of(PIECE));
        self.write(batch);
        Ok(())
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), Vec<u32>>> {
        Some(self)
    }
}

impl Database<(), Vec<u32>> for Numbers {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.pending.clear();
        if self.variant == LateUnlock {
            lock(&self.engine).take().into_iter().for_each(Engine::close_slowly);
        } else if self.variant != NoneKeepsFiles {
            *lock(&self.engine) = None;
        }
        let Some(folder) = folder else { return Ok(Vec::new()) };
        *lock(&self.engine) = Some(Engine::open(folder)?);
        let pieces = stored(&self.engine, PIECE);
        let has_remains = pieces.is_empty() && !self.rows().is_empty();
        if has_remains && self.variant == InterruptionIsDamage {
            return Err(ErrorKind::InvalidData.into());
        } else if has_remains && self.variant != OpenKeepsRemains {
            self.write(self.deletion_of(ROW));
        }
        self.pieces = if self.variant == CounterRestarts { 1 } else { pieces.len() as u64 };
        self.publish();
        Ok(pieces.into_values().flatten().collect())
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        let is_empty =
            [EmptyCommit, ViewMissesChanges, ReaderWithEmptyCommit].contains(&self.variant);
        if is_empty || (self.variant == CommitNeedsChanges && self.pending.is_empty()) {
            return Ok(());
        } else if self.variant == CommitReplacesBookmark {
            return self.save(addition);
        }
        self.add_piece(addition);
        let batch = std::mem::take(&mut self.pending);
        self.write(batch);
        self.publish();
        Ok(())
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        if self.variant != SaveKeepsPieces {
            self.pending.extend(self.deletion_of(PIECE));
        }
        self.pieces = 0;
        self.add_piece(bookmark);
        let batch = std::mem::take(&mut self.pending);
        self.write_durably(batch).map(|()| self.publish())
    }

    fn reader(&self) -> Option<Reader<(), Vec<u32>>> {
        let engine = Arc::clone(&self.engine);
        let published = Arc::clone(&self.published);
        if self.variant == ReaderOfEngine {
            return Some(Arc::new(move |(), _| numbers(&stored(&engine, ROW))));
        }
        let has_reader =
            [ReaderOfLastCommit, ReaderSeesChanges, ReaderWithEmptyCommit].contains(&self.variant);
        has_reader.then(|| Arc::new(move |(), _| numbers(&lock(&published))) as _)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

fn stored(engine: &Mutex<Option<Engine>>, prefix: u8) -> Rows {
    let engine = lock(engine);
    let rows =
        engine.as_ref().expect("no data directory").rows.range(vec![prefix]..vec![prefix + 1]);
    rows.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn key_of(number: u32) -> Vec<u8> {
    [&[ROW], &number.to_be_bytes()[..]].concat()
}

fn numbers(rows: &Rows) -> Vec<u32> {
    rows.keys().map(|key| u32::from_be_bytes(key[1..].try_into().unwrap())).collect()
}
