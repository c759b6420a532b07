//! The bytes of a stored response.

use std::ops::Deref;
use std::sync::Arc;

const SHORT_BYTES_MAX: usize = 22;

/// The bytes of a response. A short response is stored inline, because in a large table, each separate
/// allocation costs a cache miss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResponseBytes {
    Short { len: u8, bytes: [u8; SHORT_BYTES_MAX] },
    Long(Arc<[u8]>),
}

impl From<&[u8]> for ResponseBytes {
    fn from(response: &[u8]) -> ResponseBytes {
        let mut bytes = [0; SHORT_BYTES_MAX];
        let (Some(used), Ok(len)) = (bytes.get_mut(..response.len()), response.len().try_into())
        else {
            return ResponseBytes::Long(response.into());
        };
        used.copy_from_slice(response);
        ResponseBytes::Short { len, bytes }
    }
}

impl Deref for ResponseBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            ResponseBytes::Short { len, bytes } => &bytes[..usize::from(*len)],
            ResponseBytes::Long(bytes) => bytes,
        }
    }
}
