//! The contents that a storage must have. The model does not use `check_write`, so the suite tests that
//! function too.

use std::fmt::Debug;

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, Payload, Restored,
    SnapshotMeta, TermRuns, Write,
};

use crate::{Storage, with_causes};

#[derive(Clone)]
pub(super) struct Model {
    pub(super) incarnation: Incarnation,
    pub(super) hard_state: HardState,
    pub(super) start: SnapshotMeta,
    pub(super) entries: Vec<Entry>,
    pub(super) snapshot: Option<SnapshotMeta>,
    /// The contents of `snapshot`.
    pub(super) image: Bytes,
}

/// How a storage differs from the model.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mismatch {
    /// A call has returned an error, which is right if the disk has failed.
    #[error("{0}")]
    Error(String),
    #[error("{0}")]
    WrongResult(String),
}

pub(super) fn failed<E: std::error::Error + 'static>(call: &str) -> impl FnOnce(E) -> Mismatch {
    move |error| Mismatch::Error(format!("`{call}` fails: {}", with_causes(&error)))
}

impl Model {
    pub(super) fn new(incarnation: Incarnation, configuration: Configuration) -> Model {
        Model {
            incarnation,
            hard_state: HardState::default(),
            start: SnapshotMeta::new(EntryId::ZERO, configuration),
            entries: Vec::new(),
            snapshot: None,
            image: Bytes::new(),
        }
    }

    pub(super) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start.last, |entry| entry.id)
    }

    /// Returns the id at `index`, which may be the start of the log.
    pub(super) fn id(&self, index: u64) -> Option<EntryId> {
        let ids = self.entries.iter().map(|entry| entry.id);
        ids.chain([self.start.last]).find(|id| id.index.0 == index)
    }

    pub(super) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |meta| meta.last.index.0)
    }

    pub(super) fn write(&mut self, write: &Write) {
        if let Some(snapshot) = &write.reset {
            self.start = snapshot.clone();
            self.entries.clear();
        }
        if let Some(snapshot) = &write.compact {
            self.start = snapshot.clone();
            self.entries.retain(|entry| entry.id.index > snapshot.last.index);
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.id.index < first.id.index);
        }
        self.entries.extend_from_slice(&write.entries);
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
    }

    pub(super) fn finish_snapshot(&mut self, meta: &SnapshotMeta, image: &[u8]) {
        if meta.last.index.0 >= self.snapshot_index() {
            self.snapshot = Some(meta.clone());
            self.image = Bytes::copy_from_slice(image);
        }
    }

    pub(super) fn restored(&self) -> Restored {
        let mut terms = TermRuns::new(self.start.last);
        let mut configurations = Vec::new();
        for entry in &self.entries {
            assert!(terms.push(entry.id.term), "the check itself is right");
            if let Payload::Configuration(configuration) = &entry.payload {
                configurations.push((entry.id.index, configuration.clone()));
            }
        }
        Restored {
            incarnation: self.incarnation,
            hard_state: self.hard_state,
            start: self.start.clone(),
            terms,
            configurations,
            snapshot: self.snapshot.clone(),
        }
    }

    /// Compares all contents. `load` comes last, because it may refresh a stale cache.
    pub(super) fn compare(&self, storage: &dyn Storage) -> Result<(), Mismatch> {
        let mut next = self.start.last.index.0 + 1;
        while next <= self.last().index.0 {
            next += self.compare_read(storage, next, self.last().index.0, usize::MAX)?;
        }
        self.compare_snapshot(storage)?;
        self.compare_loaded(&block_on(storage.load()).map_err(failed("load"))?)
    }

    pub(super) fn compare_loaded(&self, found: &Restored) -> Result<(), Mismatch> {
        let Restored { incarnation, hard_state, start, terms, configurations, snapshot } =
            self.restored();
        same("the loaded `incarnation`", &found.incarnation, &incarnation)?;
        same("the loaded `hard_state`", &found.hard_state, &hard_state)?;
        same("the loaded `terms`", &found.terms, &terms)?;
        same("the loaded `start`", &found.start, &start)?;
        same("the loaded `configurations`", &found.configurations, &configurations)?;
        same("the loaded `snapshot`", &found.snapshot, &snapshot)
    }

    /// Compares the result of one `read`, and returns the number of its entries.
    pub(super) fn compare_read(
        &self,
        storage: &dyn Storage,
        first: u64,
        last: u64,
        bytes_max: usize,
    ) -> Result<u64, Mismatch> {
        let wrong = |result: &str| {
            Err(Mismatch::WrongResult(format!(
                "`read({first}, {last}, {bytes_max})` returns {result}; the log starts after {}, \
                 and ends with {}",
                self.start.last,
                self.last()
            )))
        };
        let found = block_on(storage.read(LogIndex(first), LogIndex(last), bytes_max));
        let position = self.entries.iter().position(|entry| entry.id.index.0 == first);
        let (found, mut expected) = match (found.map_err(failed("read"))?, position) {
            (None, None) => return Ok(0),
            (None, Some(_)) => return wrong("`None`"),
            (Some(_), None) => return wrong("`Some`"),
            (Some(found), Some(position)) => (found, self.entries[position..].iter()),
        };
        for entry in &found {
            if entry.id.index.0 > last || Some(entry) != expected.next() {
                return wrong(&format!("an unexpected or changed entry {}", entry.id));
            }
        }
        let bytes: usize = found.iter().map(Entry::cost_bytes).sum();
        if found.is_empty() || (found.len() > 1 && bytes > bytes_max) {
            return wrong(&format!("{} entries that cost {bytes} bytes", found.len()));
        }
        Ok(found.len() as u64)
    }

    fn compare_snapshot(&self, storage: &dyn Storage) -> Result<(), Mismatch> {
        let reader = storage.open_snapshot().map_err(failed("open_snapshot"))?;
        let meta = reader.as_ref().map(|reader| reader.meta());
        same("the opened snapshot", &meta, &self.snapshot.as_ref())?;
        let Some(mut reader) = reader else { return Ok(()) };
        same("the snapshot's `len_bytes`", &reader.len_bytes(), &(self.image.len() as u64))?;
        let mut image = Vec::new();
        reader.read_to_end(&mut image).map_err(failed("SnapshotReader::read"))?;
        if image != self.image {
            return Err(Mismatch::WrongResult("the snapshot's image has changed".to_owned()));
        }
        Ok(())
    }
}

pub(super) fn same<T: PartialEq + Debug>(
    what: &str,
    found: &T,
    expected: &T,
) -> Result<(), Mismatch> {
    if found == expected {
        return Ok(());
    }
    Err(Mismatch::WrongResult(format!("{what} is {found:?} instead of {expected:?}")))
}
