//! The encoding of keys and values on disk, in the postcard format.

use crc32fast::Hasher;
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format::format_key;
use crate::task::TaskError;

/// The greatest encoded size of a key, and of a value, in bytes. It is limited because a merge of
/// sorted runs holds one key and one value of each run in memory.
pub(crate) const ENCODED_BYTES_MAX: usize = 4 << 20;

/// The maximum size of a combined value, in bytes. A job's combiner merges the values of one key into a
/// combined value. When a combined value reaches this size, the task starts another one for the same key. So
/// `ENCODED_BYTES_MAX` does not limit the total size of a key's values. This size equals the block size of a
/// sorted run, so that reading a run needs little memory.
pub(crate) const COMBINED_BYTES_MAX: usize = 64 << 10;

/// Appends `key` and `value` to `out`.
pub(crate) fn encode_pair<K: Serialize, V: Serialize>(
    key: &K,
    value: &V,
    out: &mut Vec<u8>,
) -> Result<(), TaskError> {
    let key_bytes = encode(key, out)?;
    let value_bytes = encode(value, out)?;
    if key_bytes + value_bytes == 0 {
        return Err(TaskError::Failed(
            "the key and the value are both empty: one of them must hold data".to_owned(),
        ));
    }
    if key_bytes > ENCODED_BYTES_MAX {
        return Err(long_key(key, key_bytes));
    }
    if value_bytes > ENCODED_BYTES_MAX {
        return Err(TaskError::Failed(format!(
            "a value of {value_bytes} bytes for the key {}: the limit is {ENCODED_BYTES_MAX}",
            format_key(key)
        )));
    }
    Ok(())
}

/// The error for a key that exceeds [`ENCODED_BYTES_MAX`].
pub(crate) fn long_key<K: Serialize>(key: &K, bytes: usize) -> TaskError {
    TaskError::Failed(format!(
        "a key of {bytes} bytes, {}: the limit is {ENCODED_BYTES_MAX}",
        format_key(key)
    ))
}

/// The encoded size of `value`, in bytes.
pub(crate) fn encoded_bytes<T: Serialize>(value: &T) -> Result<usize, TaskError> {
    postcard::serialize_with_flavor(value, Length(0)).map_err(unwritable)
}

/// A hash of the encoded `value`. The hash is the same on all machines and in all releases of this crate.
pub(crate) fn stable_hash<T: Serialize>(value: &T) -> u32 {
    // The hash does not matter if `value` cannot be encoded, because such a value is refused when
    // the job emits it.
    postcard::serialize_with_flavor(value, Checksum(Hasher::new())).unwrap_or_default()
}

/// Decodes a value from the start of `bytes`, and returns it with its encoded length. The caller
/// has verified the checksum of the bytes, so `None` means that the job's type cannot decode its
/// own encoding.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    Some((value, bytes.len() - rest.len()))
}

fn encode<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<usize, TaskError> {
    let before = out.len();
    postcard::serialize_with_flavor(value, Append(out)).map_err(unwritable)?;
    Ok(out.len() - before)
}

fn unwritable(error: postcard::Error) -> TaskError {
    TaskError::Failed(format!("a key or value cannot be encoded: {error}"))
}

struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

struct Length(usize);

impl Flavor for Length {
    type Output = usize;

    fn try_push(&mut self, _byte: u8) -> postcard::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0 += bytes.len();
        Ok(())
    }

    fn finalize(self) -> postcard::Result<usize> {
        Ok(self.0)
    }
}

struct Checksum(Hasher);

impl Flavor for Checksum {
    type Output = u32;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.update(&[byte]);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.update(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<u32> {
        Ok(self.0.finalize())
    }
}
