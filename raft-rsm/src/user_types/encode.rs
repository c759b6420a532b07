//! Serializes values by appending them to a buffer.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::BufMut;
use postcard::ser_flavors::Flavor;
use serde::Serialize;

use super::canonical;

/// Appends the postcard encoding of a value to a buffer.
pub(crate) trait Encode {
    /// # Errors
    /// The value cannot be serialized, or its `Serialize` implementation has panicked. The buffer may then end
    /// with a partly written value.
    fn append_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<()>;
}

/// A value that the replicas compare.
pub(crate) trait Compared: Encode {
    /// Like [`Encode::append_to`], but appends the [`canonical`] form. Returns whether that form has ignored an order.
    fn append_canonical_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<bool>;
}

impl<T: Serialize> Compared for T {
    fn append_canonical_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<bool> {
        let serialize = || canonical::append(self, buffer);
        catch_unwind(AssertUnwindSafe(serialize)).unwrap_or(Err(postcard::Error::SerdeSerCustom))
    }
}

/// Returns the bytes by which the nodes compare a response. They do not depend on the order within maps and sets, and
/// cannot be decoded.
///
/// # Errors
/// The `Serialize` implementation of the value has failed.
#[cfg(feature = "testing")]
pub fn canonical_bytes<T: Serialize>(value: &T) -> Result<Vec<u8>, crate::CodecError> {
    let write = |_| {
        let mut bytes = Vec::new();
        canonical::append(value, &mut bytes).map(|_| bytes)
    };
    crate::versions::write_in_lowest(write).0.map_err(crate::error::CodecError)
}

/// Returns the value by which the nodes compare the state of `machine`: its digest, or else a hash of the state that
/// it gives to [`checked_snapshot_of`](crate::checked_snapshot_of).
#[cfg(feature = "testing")]
pub fn state_hash(machine: &impl crate::StateMachine, context: &crate::Context) -> Option<u64> {
    let hash = || super::state::CheckedParts::created_by(|| machine.snapshot()).1.hash();
    machine.digest(context).or_else(|| hash().map(u64::from))
}

impl<T: Serialize> Encode for T {
    fn append_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<()> {
        let serialize = || postcard::serialize_with_flavor(self, Append(buffer));
        catch_unwind(AssertUnwindSafe(serialize)).unwrap_or(Err(postcard::Error::SerdeSerCustom))
    }
}

/// The error of our own serializers and deserializers. Unlike postcard's error, it keeps its message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SerdeError(Box<str>);

impl SerdeError {
    #[cold]
    pub(crate) fn new(message: impl Display) -> SerdeError {
        SerdeError(message.to_string().into())
    }
}

impl serde::ser::Error for SerdeError {
    fn custom<T: Display>(message: T) -> SerdeError {
        SerdeError::new(message)
    }
}

impl serde::de::Error for SerdeError {
    fn custom<T: Display>(message: T) -> SerdeError {
        SerdeError::new(message)
    }
}

pub(crate) struct Append<'b, B>(pub(crate) &'b mut B);

impl<B: BufMut> Flavor for Append<'_, B> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.put_u8(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.put_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
