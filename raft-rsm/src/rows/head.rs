//! The records that tie the bookmark to the rows. They share the engine's one space of keys with the rows, and each
//! batch updates the head. So an engine that loses its tail loses rows and bookmark together.
//!
//! ```text
//! [0][0]                       -> [checksum of the rest: u64 LE][format: u8][Head: postcard]
//! [0][1][number: u64 BE]       -> a piece of the bookmark: one from the last save, and one from each later commit
//! [0][2][batch mod 2^16: BE]   -> the number of that batch: u64 LE
//! ```
//!
//! The last kind of record reveals a gap. Suppose that an engine has two journals, and silently cuts the older one at a
//! damaged sector. It then has the latest head, but lacks some earlier batches.

use std::io;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::checked::Totals;
use super::overlay::Overlay;
use super::{Batch, damaged};

const FORMAT: u8 = 1;

const HEAD: [u8; 2] = [0, 0];
const PIECES: [u8; 2] = [0, 1];
const BATCHES: [u8; 2] = [0, 2];
/// The keys of the rows begin here.
const END: [u8; 1] = [1];

const LOST_BATCH: &str = "the record of one of its latest batches is lost";

#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) totals: Totals,
    /// The number of batches so far, which is also the number of the latest one.
    batches: u64,
    pieces: u64,
    /// The running checksum of the pieces.
    pieces_checksum: u64,
}

impl Head {
    /// Returns the head of an engine and its bookmark.
    pub(super) fn read(engine: &Overlay) -> io::Result<(Head, Vec<u8>)> {
        let stored = engine.get(&HEAD)?;
        // After an engine has replayed only a part of its journal, a lookup and a scan can find different versions.
        let first = engine.scan(HEAD.to_vec()..vec![u8::MAX]).next()?;
        if first != stored.clone().map(|it| (HEAD.to_vec(), it)) {
            return Err(damaged("its first record is lost or outdated"));
        }
        let head = stored.as_deref().map_or(Ok(Head::default()), Head::decode)?;
        head.check_batches(engine)?;

        let mut bookmark = Vec::new();
        let mut checksum = 0;
        let mut pieces = engine.scan(piece_key(0)..piece_key(head.pieces));
        for number in 0..head.pieces {
            let found = pieces.next()?.filter(|(key, _)| *key == piece_key(number));
            let (_, piece) = found.ok_or_else(|| damaged("a piece of its bookmark is lost"))?;
            checksum = XxHash64::oneshot(checksum, &piece);
            bookmark.extend(piece);
        }
        match checksum == head.pieces_checksum {
            true => Ok((head, bookmark)),
            false => Err(damaged("its bookmark does not match its checksum")),
        }
    }

    fn decode(stored: &[u8]) -> io::Result<Head> {
        let intact = stored
            .split_first_chunk()
            .filter(|(checksum, body)| XxHash64::oneshot(0, body).to_le_bytes() == **checksum);
        match intact.and_then(|(_, body)| body.split_first()) {
            Some((&FORMAT, head)) => postcard::from_bytes(head).map_err(io::Error::other),
            Some((format, _)) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!("its rows have format {format}; use a newer program"),
            )),
            None => Err(damaged("its first record does not match its checksum")),
        }
    }

    fn check_batches(&self, engine: &Overlay) -> io::Result<()> {
        let oldest = self.batches.saturating_sub(u16::MAX.into()).max(1);
        let recent = oldest..=self.batches;
        let mut missing = recent.clone().count();
        let mut records = engine.scan(BATCHES.to_vec()..END.to_vec());
        while let Some((key, number)) = records.next()? {
            let number = number.try_into().map_or(0, u64::from_le_bytes);
            if !recent.contains(&number) || key != batch_key(number) {
                return Err(damaged(LOST_BATCH));
            }
            missing -= 1;
        }
        if missing == 0 { Ok(()) } else { Err(damaged(LOST_BATCH)) }
    }

    /// Adds the deletion of the bookmark to `batch`.
    pub(super) fn clear_bookmark(&mut self, batch: &mut Batch) {
        batch.extend((0..self.pieces).map(|number| (piece_key(number), None)));
        self.pieces = 0;
        self.pieces_checksum = 0;
    }

    pub(super) fn append_to_bookmark(&mut self, batch: &mut Batch, piece: &[u8]) {
        batch.insert(piece_key(self.pieces), Some(piece.to_vec()));
        self.pieces += 1;
        self.pieces_checksum = XxHash64::oneshot(self.pieces_checksum, piece);
    }

    /// Counts `batch`, and adds the head to it.
    pub(super) fn seal(&mut self, batch: &mut Batch) -> io::Result<()> {
        self.batches += 1;
        batch.insert(batch_key(self.batches), Some(self.batches.to_le_bytes().to_vec()));
        let body = postcard::to_allocvec(&(FORMAT, &*self)).map_err(io::Error::other)?;
        let checksum = XxHash64::oneshot(0, &body).to_le_bytes();
        batch.insert(HEAD.to_vec(), Some([&checksum[..], &body].concat()));
        Ok(())
    }
}

/// Removes the records of this file from a batch that has failed.
pub(super) fn keep_only_rows(batch: &mut Batch) {
    *batch = batch.split_off(&END[..]);
}

fn piece_key(number: u64) -> Vec<u8> {
    [&PIECES[..], &number.to_be_bytes()].concat()
}

fn batch_key(number: u64) -> Vec<u8> {
    [&BATCHES[..], &number.to_be_bytes()[6..]].concat()
}
