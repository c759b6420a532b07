//! The image of the rows in a snapshot. It has the rows in ascending order, and does not depend on the engine.
//!
//! ```text
//! image = row* [0: u32]
//! row   = [length of key, or u32::MAX if it is empty: u32 LE][key][length of value: u32 LE][value]
//! ```

use std::io::{self, Read, Write};
use std::sync::Arc;

use super::table::is_group;
use super::{Row, Rows};
use crate::SnapshotView;

const END: u32 = 0;
const EMPTY_KEY: u32 = u32::MAX;
const LENGTH_BYTES: usize = size_of::<u32>();

/// A length may be wrong, so it reserves at most this much memory in advance.
const RESERVED_BYTES_MAX: usize = 4 * 1024 * 1024;

pub(super) struct Image(pub(super) Arc<Rows>);

impl SnapshotView for Image {
    fn write_to(&self, image: &mut dyn Write) -> io::Result<()> {
        let checked = &self.0.checked;
        let mut scan = checked.scan(&[], None);
        while let Some((key, value)) = scan.next()? {
            match is_group(&key) {
                true => image.write_all(&value)?,
                false => write_row(image, &key, &value)?,
            }
        }
        // Without its end, no node can restore the image.
        scan.check_sum(checked.totals)?;
        image.write_all(&END.to_le_bytes())
    }

    fn known_image_bytes(&self) -> Option<u64> {
        self.0.checked.totals.image_bytes.checked_add(LENGTH_BYTES as u64)
    }
}

/// Returns the size in an image of a row as it is stored.
pub(super) fn bytes_of(key: &[u8], value: &[u8]) -> usize {
    if is_group(key) { value.len() } else { 2 * LENGTH_BYTES + key.len() + value.len() }
}

pub(super) fn write_row(image: &mut dyn Write, key: &[u8], value: &[u8]) -> io::Result<()> {
    let length = |field: &[u8]| u32::try_from(field.len()).map_err(io::Error::other);
    image.write_all(&if key.is_empty() { EMPTY_KEY } else { length(key)? }.to_le_bytes())?;
    image.write_all(key)?;
    image.write_all(&length(value)?.to_le_bytes())?;
    image.write_all(value)
}

/// Returns `None` at the end of the image.
pub(super) fn read_row(image: &mut dyn Read) -> io::Result<Option<Row>> {
    let key = match read_length(image)? {
        END if image.read(&mut [0])? == 0 => return Ok(None),
        END => return Err(io::Error::other("it is not an image of rows")),
        EMPTY_KEY => Vec::new(),
        length => read_field(image, length)?,
    };
    let length = read_length(image)?;
    Ok(Some((key, read_field(image, length)?)))
}

fn read_length(image: &mut dyn Read) -> io::Result<u32> {
    let mut length = [0; LENGTH_BYTES];
    image.read_exact(&mut length).map(|()| u32::from_le_bytes(length))
}

fn read_field(image: &mut dyn Read, length: u32) -> io::Result<Vec<u8>> {
    let mut field = Vec::with_capacity(RESERVED_BYTES_MAX.min(length as usize));
    match image.take(length.into()).read_to_end(&mut field)? == length as usize {
        true => Ok(field),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
