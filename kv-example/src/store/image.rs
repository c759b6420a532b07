//! The format of the store in a snapshot.
//!
//! ```text
//! image = "KVSTORE" format:u8 revision:u64 time:u64 leases:u64 lease* keys:u64 entry* [repeats hidden [forgotten]]
//! lease = id:u64 ttl:u64 ends_at:u64                                  (times in nanoseconds; ids ascending)
//! entry = key_bytes:u32 value_bytes:u32 version:u64 created:u64 modified:u64 lease:u64 key value
//!                                                       (lease 0: none; numbers little-endian, keys ascending)
//! repeats = recovered:u64 overflowed:u64 deletions:u64 deletion*
//! deletion = hash:u64 revision:u64
//! hidden = oldest:u64 changes:u64 change*                  (recent changes that `entry` lacks; revisions ascending)
//! change = revision:u64 key_bytes:u32 key
//! forgotten = deleted:u64 lost:u64 repeats_ended:u64
//! ```
//!
//! The format is one more than the version of the state machine that is in force. Format 3 adds `repeats` and
//! `hidden`, and format 4 adds `forgotten`.
//!
//! Entries are written and read one at a time, so memory holds only one entry in addition to the
//! map. The storage layer verifies checksums. This module only checks that the image is consistent.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::leases::Leases;
use super::recent::HiddenChanges;
use super::repeats::Repeats;
use super::versions::Forgotten;
use super::{Key, LeaseId, Map, Revision, State, Version, Versioned};

const MAGIC: &[u8; 7] = b"KVSTORE";
const FORMAT: u8 = 4;
const FORMAT_OF_VERSION_2: u8 = 3;
const FORMAT_OF_VERSION_1: u8 = 2;

pub(super) fn write(state: &State, image: &mut dyn Write) -> io::Result<()> {
    let State { map, leases, revision, time, repeats, hidden, forgotten } = state;
    let mut image = io::BufWriter::new(image);
    image.write_all(MAGIC)?;
    let format = match (hidden, forgotten) {
        (None, _) => FORMAT_OF_VERSION_1,
        (Some(_), None) => FORMAT_OF_VERSION_2,
        (Some(_), Some(_)) => FORMAT,
    };
    image.write_all(&[format])?;
    for number in [revision.0, nanos(*time), leases.len() as u64] {
        image.write_all(&number.to_le_bytes())?;
    }
    for (id, lease) in leases.iter() {
        for number in [id.0, nanos(lease.ttl), nanos(lease.ends_at)] {
            image.write_all(&number.to_le_bytes())?;
        }
    }
    image.write_all(&(map.len() as u64).to_le_bytes())?;
    for (key, versioned) in map {
        let Versioned { version, value, created, modified, lease } = &**versioned;
        image.write_all(&length(key.len())?)?;
        image.write_all(&length(value.len())?)?;
        for number in [version.0, created.0, modified.0, lease.map_or(0, |lease| lease.0)] {
            image.write_all(&number.to_le_bytes())?;
        }
        image.write_all(key.as_bytes())?;
        image.write_all(value)?;
    }
    if let Some(hidden) = hidden {
        write_repeats(repeats, &mut image)?;
        write_hidden(hidden, &mut image)?;
    }
    if let Some(Forgotten { deleted, lost }) = forgotten {
        for number in [deleted.0, lost.0, repeats.ended.unwrap_or_default().0] {
            image.write_all(&number.to_le_bytes())?;
        }
    }
    image.flush()
}

fn write_repeats(repeats: &Repeats, image: &mut impl Write) -> io::Result<()> {
    let Repeats { deletions, overflowed, recovered, ended: _ } = repeats;
    image.write_all(&recovered.0.to_le_bytes())?;
    image.write_all(&overflowed.0.to_le_bytes())?;
    image.write_all(&(deletions.len() as u64).to_le_bytes())?;
    for (hash, revision) in deletions {
        image.write_all(&hash.to_le_bytes())?;
        image.write_all(&revision.0.to_le_bytes())?;
    }
    Ok(())
}

fn write_hidden(hidden: &HiddenChanges, image: &mut impl Write) -> io::Result<()> {
    image.write_all(&hidden.oldest.0.to_le_bytes())?;
    image.write_all(&(hidden.changes.len() as u64).to_le_bytes())?;
    for (revision, key) in &hidden.changes {
        image.write_all(&revision.0.to_le_bytes())?;
        image.write_all(&length(key.len())?)?;
        image.write_all(key.as_bytes())?;
    }
    Ok(())
}

pub(super) fn read(image: &mut dyn Read) -> io::Result<State> {
    let mut image = io::BufReader::new(image);
    if &array::<7>(&mut image)? != MAGIC {
        return Err(inconsistent("this is not an image of a key/value store"));
    }
    let [format] = array(&mut image)?;
    if !(FORMAT_OF_VERSION_1..=FORMAT).contains(&format) {
        return Err(inconsistent(format!(
            "the image has format {format}, but this program reads format {FORMAT_OF_VERSION_1} to {FORMAT}: use the version that wrote the image, or a newer one"
        )));
    }
    let revision = Revision(number(&mut image)?);
    let time = Duration::from_nanos(number(&mut image)?);
    let mut leases = read_leases(&mut image)?;
    let map = read_map(&mut image, &mut leases)?;
    let mut state = State { map, leases, revision, time, ..State::default() };
    if format >= FORMAT_OF_VERSION_2 {
        state.repeats = read_repeats(&mut image)?;
        state.hidden = Some(read_hidden(&mut image, revision)?);
    }
    if format == FORMAT {
        let deleted = Version(number(&mut image)?);
        let lost = Version(number(&mut image)?);
        state.forgotten = Some(Forgotten { deleted, lost });
        state.repeats.ended = Some(Revision(number(&mut image)?));
    }
    if image.read(&mut [0])? != 0 {
        return Err(inconsistent(format!("the image goes on after its {} keys", state.map.len())));
    }
    Ok(state)
}

fn read_repeats(image: &mut impl Read) -> io::Result<Repeats> {
    let recovered = Revision(number(image)?);
    let overflowed = Revision(number(image)?);
    let mut repeats = Repeats { recovered, overflowed, ..Repeats::default() };
    for _ in 0..number(image)? {
        let hash = number(image)?;
        repeats.deletions.insert(hash, Revision(number(image)?));
    }
    Ok(repeats)
}

fn read_hidden(image: &mut impl Read, revision: Revision) -> io::Result<HiddenChanges> {
    let mut last = Revision(number(image)?);
    let mut hidden = HiddenChanges::from(last);
    for at in 0..number(image)? {
        let changed = Revision(number(image)?);
        if changed < last || changed > revision {
            return Err(inconsistent(format!("change {at} of the image is out of order")));
        }
        last = changed;
        let key_bytes = u32::from_le_bytes(array(image)?);
        hidden.push(changed, read_key(image, key_bytes)?);
    }
    Ok(hidden)
}

fn read_key(image: &mut impl Read, key_bytes: u32) -> io::Result<Key> {
    let key = String::from_utf8(bytes(image, key_bytes)?);
    key.map(Key::from).map_err(|_| inconsistent("a key of the image is not UTF-8"))
}

fn read_leases(image: &mut impl Read) -> io::Result<Leases> {
    let mut leases = Leases::default();
    for _ in 0..number(image)? {
        let id = LeaseId(number(image)?);
        let ttl = number(image)?;
        let ends_at = number(image)?;
        if id.0 == 0 || leases.get(id).is_some() {
            return Err(inconsistent(format!("the image has lease {id} twice, or the id is 0")));
        }
        leases.restore(id, Duration::from_nanos(ttl), Duration::from_nanos(ends_at));
    }
    Ok(leases)
}

fn read_map(image: &mut impl Read, leases: &mut Leases) -> io::Result<Map> {
    let keys = number(image)?;
    let mut map = Map::new();
    let mut last: Option<Key> = None;
    for at in 0..keys {
        let key_bytes = u32::from_le_bytes(array(image)?);
        let value_bytes = u32::from_le_bytes(array(image)?);
        let version = Version(number(image)?);
        let created = Revision(number(image)?);
        let modified = Revision(number(image)?);
        let lease = Some(number(image)?).filter(|lease| *lease != 0).map(LeaseId);
        let key = read_key(image, key_bytes)?;
        if last.is_some_and(|last| last >= key) {
            return Err(inconsistent(format!("key {at} of the image is out of order")));
        }
        if version == Version::ABSENT {
            return Err(inconsistent(format!("key {at} of the image has version 0")));
        }
        if let Some(lease) = lease {
            if leases.get(lease).is_none() {
                return Err(inconsistent(format!(
                    "key {at} of the image is tied to a lease that does not exist"
                )));
            }
            leases.tie(&key, lease);
        }
        let value = Bytes::from(bytes(image, value_bytes)?);
        let versioned = Versioned { version, value, created, modified, lease };
        map.insert(key.clone(), Arc::new(versioned));
        last = Some(key);
    }
    Ok(map)
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

fn number(image: &mut impl Read) -> io::Result<u64> {
    array(image).map(u64::from_le_bytes)
}

fn length(bytes: usize) -> io::Result<[u8; 4]> {
    u32::try_from(bytes).map(u32::to_le_bytes).map_err(|_| {
        inconsistent(format!("a key or value of {bytes} bytes does not fit the image"))
    })
}

fn array<const N: usize>(image: &mut impl Read) -> io::Result<[u8; N]> {
    let mut array = [0; N];
    image.read_exact(&mut array)?;
    Ok(array)
}

/// Reads `len` bytes. Beyond a megabyte, the buffer grows only as bytes are read, so a wrong length in a
/// damaged image cannot exhaust the memory.
fn bytes(image: &mut impl Read, len: u32) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(1 << 20) as usize);
    image.take(u64::from(len)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 != u64::from(len) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    // A value can stay in memory for a long time, so release the spare capacity of the buffer.
    bytes.shrink_to_fit();
    Ok(bytes)
}

fn inconsistent(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}
