//! A key/value [`Engine`] on the simulated disk, and the damage that it can suffer.
//!
//! Its file is a journal of batches. Each batch has a digest, so the engine itself refuses a flipped bit. The damage
//! in this file keeps the digests valid, and only the library can notice it.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use raft_rsm::rows::{Batch, Engine, View};
use serde::{Deserialize, Serialize};

use super::database::failed;
use super::rows::{OVERWRITTEN, UNREAD};
use crate::disk::{DatabaseFile, Disk};
use crate::event::Digest;
use crate::random::Random;
use crate::sync::lock;

/// The engine merges a journal of this length into one batch.
const BATCHES_MAX: usize = 32;

/// The library's keys of rows begin with a tag from this one on. Lower keys hold the bookmark.
const FIRST_TAG: u8 = 1;

/// The worst damage that a file has ever had.
#[derive(Copy, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Mark {
    #[default]
    Intact,
    Rows,
    /// The library must not open such a file.
    Bookmark,
}

#[derive(Clone, Default)]
pub(super) struct Entries(Arc<BTreeMap<Vec<u8>, Vec<u8>>>);

impl Entries {
    fn of(batches: &[Batch]) -> Entries {
        let mut entries = Entries::default();
        batches.iter().for_each(|batch| entries.apply(batch));
        entries
    }

    fn apply(&mut self, batch: &Batch) {
        let entries = Arc::make_mut(&mut self.0);
        for (key, change) in batch {
            match change {
                Some(value) => entries.insert(key.clone(), value.clone()),
                None => entries.remove(key),
            };
        }
    }

    pub(super) fn to_batch(&self) -> Batch {
        self.0.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect()
    }
}

impl View for Entries {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, keys: Range<&[u8]>, visit: Visit<'_>) -> io::Result<()> {
        let bounds = (Bound::Included(keys.start), Bound::Excluded(keys.end));
        self.0.range::<[u8], _>(bounds).all(|(key, value)| visit(key, value));
        Ok(())
    }
}

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

#[derive(Default)]
pub(super) struct Journal {
    content: Vec<u8>,
    batches: Vec<Batch>,
    pub(super) entries: Entries,
    pub(super) mark: Mark,
}

impl Journal {
    pub(super) fn decode(content: Vec<u8>) -> Option<Journal> {
        let mut mark = Mark::Intact;
        let mut batches = Vec::new();
        let mut rest = &content[..];
        while !rest.is_empty() {
            let ((digest, body), later) = postcard::take_from_bytes::<(u64, &[u8])>(rest).ok()?;
            let batch;
            (mark, batch) =
                postcard::from_bytes(body).ok().filter(|_| Digest::of(body).0 == digest)?;
            batches.push(batch);
            rest = later;
        }
        Some(Journal { entries: Entries::of(&batches), content, batches, mark })
    }
}

fn encode(mark: Mark, batch: &Batch) -> Vec<u8> {
    let body = postcard::to_allocvec(&(mark, batch)).unwrap_or_default();
    let head = postcard::to_allocvec(&(Digest::of(&body).0, body.len())).unwrap_or_default();
    [head, body].concat()
}

pub(super) struct FileEngine {
    file: DatabaseFile,
    has_snapshots: bool,
    journal: Mutex<Journal>,
}

impl FileEngine {
    pub(super) fn open(disk: &Disk, path: &Path, has_snapshots: bool) -> io::Result<FileEngine> {
        let (file, content) = disk.open_database(path)?;
        let journal = Journal::decode(content).ok_or(io::ErrorKind::InvalidData)?.into();
        Ok(FileEngine { file, has_snapshots, journal })
    }

    /// Damage to an open file makes it longer.
    fn journal(&self) -> MutexGuard<'_, Journal> {
        let mut journal = lock(&self.journal);
        if let Some(damaged) = self.file.read_if_longer(journal.content.len()) {
            *journal = Journal::decode(damaged).unwrap_or_default();
        }
        journal
    }
}

impl View for FileEngine {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.journal().entries.get(key)
    }

    fn scan(&self, keys: Range<&[u8]>, visit: Visit<'_>) -> io::Result<()> {
        self.journal().entries.scan(keys, visit)
    }
}

impl Engine for FileEngine {
    fn write(&self, batch: &Batch) -> io::Result<()> {
        let Journal { content, batches, entries, mark } = &mut *self.journal();
        let merged = (batches.len() >= BATCHES_MAX).then(|| entries.to_batch());
        let mut new = merged.as_ref().map_or_else(|| content.clone(), |it| encode(*mark, it));
        new.extend(encode(*mark, batch));
        // Otherwise a power loss could bring back damage that a batch has overwritten.
        let is_synced = *mark != Mark::Intact;
        self.file.write(new.clone(), is_synced).map_err(failed)?;
        *content = new;
        if let Some(merged) = merged {
            *batches = vec![merged];
        }
        batches.push(batch.clone());
        entries.apply(batch);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.write(self.journal().content.clone(), true).map_err(failed)
    }

    fn snapshot(&self) -> io::Result<Option<Box<dyn View>>> {
        Ok(self.has_snapshots.then(|| Box::new(self.journal().entries.clone()) as _))
    }
}

#[derive(Copy, Clone, Debug)]
pub(crate) enum Damage {
    LostTail,
    LostBatch,
    LostKey,
    ChangedKey,
    ChangedValue,
    OldValue,
    /// A row and its checksum. Only the sum shows this, so it hits a row that no request reads.
    LostRow,
    /// The same for a row that the next command replaces.
    LostOverwrittenRow,
}

impl Damage {
    /// Damages the engine's file at `path`. Returns `None` if the file has too little content.
    pub(crate) fn inflict(
        disk: &Disk,
        path: &Path,
        is_open: bool,
        random: &mut Random,
    ) -> Option<Damage> {
        (0..5).find_map(|_| {
            let damage = Damage::draw(is_open, random);
            disk.overwrite_database(path, damage.of(disk.read_file(path)?, is_open, random)?);
            Some(damage)
        })
    }

    fn draw(is_open: bool, random: &mut Random) -> Damage {
        use Damage::{ChangedKey, ChangedValue, LostKey, LostOverwrittenRow, LostRow, OldValue};
        let of_keys = [LostKey, ChangedKey, ChangedValue, OldValue, LostRow, LostOverwrittenRow];
        // Only a node that has just started lacks the checksum of a lost row in its memory, and so can overwrite it.
        let at_start = [Damage::LostTail, Damage::LostBatch, LostOverwrittenRow];
        let kinds: &[Damage] = if is_open || random.chance(0.5) { &of_keys } else { &at_start };
        *random.choose(kinds)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Damage::LostTail => "engines that lose a synced tail",
            Damage::LostBatch => "engines that lose a batch",
            Damage::LostKey => "engines that lose a key",
            Damage::ChangedKey => "engines that change a key",
            Damage::ChangedValue => "engines that change a value",
            Damage::OldValue => "engines that return an old value",
            Damage::LostRow => "engines that lose a row",
            Damage::LostOverwrittenRow => "engines that lose a row before a write",
        }
    }

    /// Returns the damaged content. The bookmark of an open file stays intact, because the library would read it only
    /// at some later start.
    fn of(self, content: Vec<u8>, is_open: bool, random: &mut Random) -> Option<Vec<u8>> {
        let Journal { mut batches, entries, .. } = Journal::decode(content)?;
        let in_bookmark = !is_open && random.chance(0.5);
        // The second byte tells the kind of a key. Each kind gets the same chance, however many keys it has.
        let kind = *random.choose(&[0, 1, 2]);
        let is_wanted = |key: &&Vec<u8>| (key[0] < FIRST_TAG) == in_bookmark && key[1] == kind;
        let keys = Vec::from_iter(entries.0.keys().filter(is_wanted));
        // The last piece of a bookmark is special: the others make a valid bookmark without it.
        let at =
            if random.chance(0.3) { keys.len().checked_sub(1)? } else { random.index(keys.len()) };
        let key = keys.get(at)?.to_vec();
        let mut value = entries.0[&key].clone();
        let without = |row: &[u8]| {
            let keys = entries.0.keys().filter(|key| key[0] >= FIRST_TAG && key[1..] == *row);
            keys.map(|key| (key.clone(), None)).collect()
        };
        match self {
            Damage::LostTail => batches.truncate(random.index(batches.len())),
            Damage::LostBatch if batches.len() < 2 => return None,
            Damage::LostBatch => drop(batches.remove(random.index(batches.len() - 1))),
            Damage::LostKey => batches.push([(key, None)].into()),
            Damage::ChangedKey => {
                let mut changed = key.clone();
                *changed.last_mut()? ^= 1 << random.index(8);
                batches.push([(key, None), (changed, Some(value))].into());
            }
            Damage::ChangedValue => {
                let at = random.index(value.len());
                *value.get_mut(at)? ^= 1 << random.index(8);
                batches.push([(key, Some(value))].into());
            }
            Damage::OldValue => {
                let mut earlier = batches.iter().rev().filter_map(|it| it.get(&key)?.as_ref());
                let old = earlier.find(|old| **old != value)?.clone();
                batches.push([(key, Some(old))].into());
            }
            Damage::LostRow => batches.push(without(&[UNREAD, 0, 1])),
            Damage::LostOverwrittenRow => batches.push(without(&[OVERWRITTEN])),
        }
        let damaged = Entries::of(&batches);
        let mut bookmark = entries.0.range(..vec![FIRST_TAG]);
        let keeps_bookmark = matches!(self, Damage::LostTail)
            || bookmark.all(|(key, value)| damaged.0.get(key) == Some(value));
        let mark = if keeps_bookmark { Mark::Rows } else { Mark::Bookmark };
        Some(batches.iter().flat_map(|it| encode(mark, it)).collect())
    }
}
