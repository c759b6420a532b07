//! One file of the log, called a segment. [`create`] syncs a new segment.
//!
//! ```text
//! header, 64 bytes, little-endian
//!   0  magic                   8
//!   8  format version          4
//!  12  checksum                4   over everything from byte 16 on
//!  16  number of the segment   8   one more than that of the segment before
//!  24  cluster                 8
//!  32  node                    8
//!  40  incarnation             8
//!  48  sequence of the first record 8
//!  56  salt                    8
//! records, the first of which holds the state after all earlier segments
//! zeroes, written ahead, or the old bytes of a reused file
//! ```
//!
//! Sequence numbers count the records of the whole log. The salt is a random number that is mixed into the
//! checksum of each record header (`record.rs` says why).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Buf;
use raft_core::NodeId;

use super::super::StorageError;
use super::super::advice::JOIN_AGAIN;
use super::super::append::{self, AppendError};
use super::super::data_dir::Owner;
use super::super::fs::unlinked::Unlinked;
use super::super::fs::{File, FileSystem, read_up_to};
use super::super::log_state::LogState;
use super::file_check::LastRecord;
use super::record::encode_state;
use super::spare::Filled;
use crate::error::Cause;
use crate::identity::{ClusterId, Identity, Incarnation};
use crate::runtime::Runtime;

/// The offset of the first record, in bytes.
pub(super) const RECORDS_OFFSET: u64 = HEADER_BYTES as u64;

const HEADER_BYTES: usize = 64;
const MAGIC: [u8; 8] = *b"raft-wal";
const FORMAT_VERSION: u32 = 4;
const SUFFIX: &str = ".log";
const TEMPORARY_SUFFIX: &str = ".tmp";

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) first_sequence: u64,
    pub(super) salt: u64,
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    // All names have the same length, so their alphabetical order is the order of the numbers.
    dir.join(format!("{number:020}{SUFFIX}"))
}

/// Parses a segment's number from its file name. Returns `None` if the file is not a segment.
pub(super) fn number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    let number = digits.parse().ok()?;
    (format!("{number:020}") == digits).then_some(number)
}

/// Whether this is the name of an unfinished segment.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.strip_suffix(TEMPORARY_SUFFIX)
        .is_some_and(|stem| number(&format!("{stem}{SUFFIX}")).is_some())
}

/// Removes unfinished segments, and makes the names of the other segments durable.
pub(crate) fn remove_unfinished(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let names = fs.list(dir).map_err(StorageError::io("list", dir))?;
    for path in names.iter().filter(|name| is_temporary(name)).map(|name| dir.join(name)) {
        fs.remove(&path).map_err(StorageError::io("remove", &path))?;
    }
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

/// Removes a segment durably.
pub(super) fn remove(
    fs: &dyn FileSystem,
    dir: &Path,
    number: u64,
) -> Result<Option<Unlinked>, StorageError> {
    let path = path(dir, number);
    let unlinked = fs.unlink_to_free(&path).map_err(StorageError::io("remove", &path))?;
    // If the caller shortened the file before this sync, a crash could bring back a part of the segment.
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(unlinked)
}

pub(crate) fn temporary_path(dir: &Path, number: u64) -> PathBuf {
    path(dir, number).with_extension(&TEMPORARY_SUFFIX[1..])
}

/// Creates a segment whose first record holds `state`. If `spare` is given, that prepared file becomes the
/// segment. If the file is a reused one, `old_blocks` has its checksums. Returns the open file, its path, and the
/// position of its only record.
///
/// The segment and its name are durable when this function returns. A crash leaves a complete
/// segment or none.
///
/// # Errors
/// After an error, a temporary file or the complete segment may remain.
pub(super) fn create(
    fs: &dyn FileSystem,
    runtime: &dyn Runtime,
    dir: &Path,
    identity: &Identity,
    (number, first_sequence): (u64, u64),
    state: &LogState,
    (spare, old_blocks): (Option<Filled>, &[u32]),
) -> Result<(Arc<dyn File>, PathBuf, LastRecord), AppendError> {
    let path = path(dir, number);
    let salt = runtime.random();
    let mut bytes = Vec::new();
    let padding = encode_state(state, first_sequence, salt, HEADER_BYTES, old_blocks, &mut bytes)?;
    let header = encode_header(identity, SegmentHeader { number, first_sequence, salt });
    bytes.splice(..0, header);
    let (file, temporary) = match spare {
        Some(spare) => spare,
        None => {
            let temporary = temporary_path(dir, number);
            let file = append::create_empty(fs, &temporary)?;
            (file, temporary)
        }
    };
    append::write_at(&*file, &bytes, 0, || &temporary)?;
    file.sync().map_err(StorageError::io("sync", &temporary))?;
    append::rename(fs, &temporary, &path)?;
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    let end = bytes.len() as u64;
    Ok((file, path, LastRecord { segment: number, salt, offset: RECORDS_OFFSET, end, padding }))
}

fn encode_header(identity: &Identity, header: SegmentHeader) -> [u8; HEADER_BYTES] {
    let SegmentHeader { number, first_sequence, salt } = header;
    let mut bytes = [0; HEADER_BYTES];
    bytes[0..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    let Identity { cluster, node, incarnation } = identity;
    let fields = [number, cluster.0, node.0, incarnation.0, first_sequence, salt];
    bytes[16..].copy_from_slice(fields.map(u64::to_le_bytes).as_flattened());
    let checksum = crc32fast::hash(&bytes[16..]);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Reads and checks the header of the segment with this number.
///
/// # Errors
/// The segment is damaged, or belongs to another data directory.
pub(super) fn read_header(
    file: &dyn File,
    path: &Path,
    owner: &Owner,
    number: u64,
) -> Result<SegmentHeader, StorageError> {
    let mut bytes = [0; HEADER_BYTES];
    let read = read_up_to(file, &mut bytes, 0).map_err(StorageError::io("read", path))?;
    if read < HEADER_BYTES || !bytes.starts_with(&MAGIC) {
        let problem = "it does not start with the header of a log segment";
        return Err(StorageError::damaged(path, 0, problem));
    }
    let version = (&bytes[8..]).get_u32_le();
    if version != FORMAT_VERSION {
        return Err(StorageError::unknown_format(path, 8, version, FORMAT_VERSION));
    }
    decode_header(&bytes, path, owner, number)
}

/// Like [`read_header`], but tolerates a damaged magic number or format version. The header's checksum does
/// not cover these two fields, so it can still prove that all other fields are intact.
pub(super) fn read_header_fields(
    file: &dyn File,
    path: &Path,
    owner: &Owner,
    number: u64,
) -> Result<SegmentHeader, StorageError> {
    let mut bytes = [0; HEADER_BYTES];
    read_up_to(file, &mut bytes, 0).map_err(StorageError::io("read", path))?;
    decode_header(&bytes, path, owner, number)
}

fn decode_header(
    bytes: &[u8; HEADER_BYTES],
    path: &Path,
    owner: &Owner,
    number: u64,
) -> Result<SegmentHeader, StorageError> {
    let damaged = |offset, problem: &str| StorageError::damaged(path, offset, problem);
    if (&bytes[12..]).get_u32_le() != crc32fast::hash(&bytes[16..]) {
        return Err(damaged(8, "the checksum of the header is wrong"));
    }
    let mut fields = &bytes[16..];
    let mut field = || fields.get_u64_le();
    if field() != number {
        return Err(damaged(16, "the segment's number differs from the number in the file's name"));
    }
    let identity = Identity {
        cluster: ClusterId(field()),
        node: NodeId(field()),
        incarnation: Incarnation(field()),
    };
    if !owner.was(&identity) {
        let problem = format!(
            "it is the log of another data directory; put the log of this one back, or {JOIN_AGAIN}"
        );
        return Err(StorageError::unsuitable(path, Cause::LostData, problem));
    }
    Ok(SegmentHeader { number, first_sequence: field(), salt: field() })
}
