//! Decides where [`crate::Context::index`] continues in a recovered cluster.
//!
//! The indexes after the end of the survivor's log may be in use already, for example as client session ids,
//! revisions or fencing tokens. They may have been handed out by the lost nodes, or by a cluster that was
//! restored earlier from the same data. The survivor's data does not show how many were used. So each
//! recovered cluster continues at the number of microseconds since 1970. No earlier cluster has reached this
//! number, because a cluster uses fewer than a million indexes a second on average.

use std::ops::Range;
use std::path::Path;
use std::time::UNIX_EPOCH;

use raft_core::{EntryId, LogIndex, Payload};

use super::super::data_dir::SNAPSHOTS;
use super::super::fs::FileSystem;
use super::super::wal::LogReader;
use super::super::{StorageError, snapshots};
use crate::codec::image::ImageHeader;
use crate::codec::payload::{self, Content, Draft};
use crate::runtime::Runtime;

/// The range of plausible clock readings, in microseconds since 1970: the years 2005 to 2255. An `f64`
/// represents each of these numbers exactly, so they survive JSON parsers that read all numbers as floats.
const PLAUSIBLE_MICROS: Range<u64> = 1 << 50..1 << 53;

const READ_BYTES_MAX: usize = 1024 * 1024;

/// Returns the microseconds since 1970, or the reason why a recovery cannot use this clock.
pub(super) fn clock_micros(runtime: &dyn Runtime) -> Result<u64, &'static str> {
    let since_1970 = runtime.wall_time().duration_since(UNIX_EPOCH).ok();
    let micros = since_1970.and_then(|time| u64::try_from(time.as_micros()).ok());
    micros.filter(|micros| PLAUSIBLE_MICROS.contains(micros)).ok_or(
        "the date of this machine is not between 2005 and 2255, but the new cluster's revisions and fencing \
         tokens continue at that date; set the clock, and try again",
    )
}

/// Returns the payload that makes the new cluster skip indexes. `at` is the log index of the entry that will
/// hold the payload. `skipped` is how many indexes earlier recoveries have skipped, if known ([`so_far`]).
/// `used` is the highest index of the entries that a restore has left out, which may include a recovery.
pub(super) fn payload(
    at: LogIndex,
    skipped: Option<u64>,
    used: Option<u64>,
    runtime: &dyn Runtime,
) -> Draft {
    let to = clock_micros(runtime).unwrap_or(0);
    let index = at.0.saturating_add(skipped.unwrap_or(0));
    let highest = used.map_or(index, |used| used.max(index));
    if to <= highest {
        tracing::warn!(
            "the clock of this machine is behind that of an earlier recovery; indexes may repeat \
             those of another cluster that was restored from the same data"
        );
        // The skip has a random part, so that two clusters that are restored from the same data are unlikely
        // to continue at the same index.
        let margin = (1 << 32) + (runtime.random() >> 32);
        return Draft::recovered((highest - index).saturating_add(margin));
    }
    Draft::recovered_to(to)
}

/// Returns how many indexes earlier recoveries have skipped up to the entry `last`. Returns `None` if this
/// number is stored only in the state machine's own database.
pub(in super::super) fn so_far(
    fs: &dyn FileSystem,
    dir: &Path,
    snapshot: Option<EntryId>,
    log: &LogReader,
    last: LogIndex,
) -> Result<Option<u64>, StorageError> {
    let mut skipped = 0;
    let mut next = LogIndex::ZERO.next();
    if let Some(id) = snapshot {
        let mut image = snapshots::read(fs, dir.join(SNAPSHOTS).join(snapshots::name(id)), id)?;
        let Ok(header) = ImageHeader::read_from(&mut image) else { return Ok(None) };
        skipped = header.skipped;
        next = id.index.next();
    }
    while let Some(entries) = log.read(next, last, READ_BYTES_MAX)? {
        for entry in entries {
            next = entry.id.index.next();
            if let Payload::Command(bytes) = &entry.payload
                && let Ok(decoded) = payload::Payload::decode(bytes)
                && let Content::Recovered(skip) = decoded.content
            {
                let index = entry.id.index.0.saturating_add(skipped);
                skipped = skipped.saturating_add(skip.count(index));
            }
        }
    }
    Ok(Some(skipped))
}
