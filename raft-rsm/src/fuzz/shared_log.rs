//! The check for the shared log of a host. `docs/internals/formats.md` explains the offsets.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use raft_core::{EntryId, NodeId, Restored};

use super::files::{RUNTIME, checksum, length};
use crate::host::log::SharedLog;
use crate::storage::fs::StdFileSystem;
use crate::storage::{Env, FileStorageOptions};
use crate::{ClusterId, Storage, block_on};

/// Opens a shared log in the empty directory `dir`. The input is the log's only segment. If the log opens,
/// each replica must return all its entries after a repair. The log then moves live data out of old segments
/// and is reopened, which must not change any replica's state.
pub fn shared_log(dir: &Path, input: &[u8]) {
    let options = FileStorageOptions::new(dir, ClusterId(1), NodeId(1));
    let options = FileStorageOptions { segment_bytes: 300, ..options };
    let env = Env::new(options, Arc::new(StdFileSystem), RUNTIME.clone());
    let incarnation = SharedLog::open(&env).unwrap().identity.incarnation;
    let folder = dir.join("shared/log");
    let mut segment = input.to_vec();
    fs::read_dir(&folder).unwrap().for_each(|file| fs::remove_file(file.unwrap().path()).unwrap());
    seal(&mut segment, incarnation.0);
    fs::write(folder.join(format!("{:020}-{:016x}.log", 1, 0)), segment).unwrap();
    let Ok(log) = SharedLog::open(&env) else { return };
    let before = repair_and_read(log);
    assert_eq!(repair_and_read(SharedLog::open(&env).unwrap()), before);
}

fn repair_and_read(log: Arc<SharedLog>) -> Vec<(Restored, Option<EntryId>)> {
    log.start();
    let mut states = Vec::new();
    for (group, _) in log.labels() {
        let storage = log.storage(group).unwrap();
        if block_on(storage.load_partial()).is_err() {
            continue;
        }
        if let Some(damage) = storage.verify(None).unwrap() {
            block_on(storage.repair(damage)).unwrap();
        }
        let (restored, lost) = block_on(storage.load_partial()).unwrap();
        let mut read = restored.start.last.index;
        let last = restored.terms.last().index;
        // Even if a piece has a correct checksum, its entries may not match their description in the record's
        // section. So a failed read does not indicate a bug.
        while read < last
            && let Ok(entries) = block_on(storage.read(read.next(), last, 200))
        {
            for entry in entries.unwrap() {
                assert_eq!(entry.id.index, read.next());
                read = entry.id.index;
            }
        }
        storage.open_snapshot().unwrap();
        states.push((restored, lost));
    }
    block_on(log.close());
    states
}

/// Each record has two headers. Writes the correct sequence number, offset and checksums into the first one.
/// Stops at the first record that does not fit into the segment.
fn seal(segment: &mut [u8], salt: u64) -> Option<()> {
    let mut at = 0;
    for sequence in 1_u64.. {
        let (header, rest) = segment.get_mut(at..)?.split_first_chunk_mut::<32>()?;
        let list_bytes = length(header, 20)?;
        let data_bytes = length(header, 24)?;
        header[8..16].copy_from_slice(&sequence.to_le_bytes());
        header[16..20].copy_from_slice(&u32::try_from(at).ok()?.to_le_bytes());
        header[28..].copy_from_slice(&checksum(&[rest.get(..list_bytes)?]));
        let sum = checksum(&[&salt.to_le_bytes(), &header[8..]]);
        header[4..8].copy_from_slice(&sum);
        at += 2 * (32 + list_bytes) + data_bytes;
    }
    None
}
