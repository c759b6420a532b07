//! Reads the CBOR that `encoder.rs` writes. The caller's budget limits the nesting and the memory.

use std::convert::Infallible;

use cbor4ii::core::dec::{self, Decode, Reference};
use cbor4ii::core::utils::SliceReader;
use cbor4ii::core::{major, marker, types};
use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::SOME;
use crate::user_types::encode::SerdeError;
use crate::user_types::shape::skipped;

/// The first byte of a positive number with more than 64 bits.
const BIG_NUMBER: u8 = 0xc2;

/// `serde_json::value::RawValue` writes itself as a struct, but asks for a newtype struct with this name.
const RAW_JSON: &str = "$serde_json::private::RawValue";

pub(super) struct Decoder<'de> {
    pub(super) rest: &'de [u8],
}

impl<'de> dec::Read<'de> for Decoder<'de> {
    type Error = Infallible;

    fn fill<'s>(&'s mut self, _: usize) -> Result<Reference<'de, 's>, Infallible> {
        Ok(Reference::Long(self.rest))
    }

    fn advance(&mut self, bytes: usize) {
        self.rest = self.rest.get(bytes..).unwrap_or_default();
    }
}

impl<'de> Decoder<'de> {
    pub(super) fn end(&self) -> Result<(), SerdeError> {
        match self.rest {
            [] => Ok(()),
            _ => Err(SerdeError::new("more bytes follow the value")),
        }
    }

    fn peek(&self) -> Result<u8, SerdeError> {
        self.rest.first().copied().ok_or_else(|| SerdeError::new("the value ends too early"))
    }

    fn take<T: Decode<'de>>(&mut self) -> Result<T, SerdeError> {
        T::decode(self).map_err(SerdeError::new)
    }

    /// Skips `bytes` if they come next, and returns whether they did.
    fn skip(&mut self, bytes: &[u8]) -> bool {
        self.rest.strip_prefix(bytes).map(|rest| self.rest = rest).is_some()
    }

    fn skip_item(&mut self) -> Result<(), SerdeError> {
        // Unlike `self`, this reader limits the depth of the item.
        let mut reader = SliceReader::new(self.rest);
        dec::IgnoredAny::decode(&mut reader).map_err(SerdeError::new)?;
        let rest = dec::Read::fill(&mut reader, usize::MAX).map_err(SerdeError::new)?;
        self.rest = &self.rest[self.rest.len() - rest.as_ref().len()..];
        Ok(())
    }

    /// Lets `visit` read an array or a map, and checks that it has read all items.
    fn collection<T>(
        &mut self,
        visit: impl FnOnce(&mut Collection<'_, 'de>) -> Result<T, SerdeError>,
    ) -> Result<T, SerdeError> {
        let len = match dec::if_major(self.peek()?) {
            major::ARRAY => types::Array::len(self),
            _ => types::Map::len(self),
        };
        let mut items = Collection { left: len.map_err(SerdeError::new)?, key: &[], decoder: self };
        let value = visit(&mut items)?;
        match items.advance() {
            true => Err(SerdeError::new("a collection has more items than its type")),
            false => Ok(value),
        }
    }
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = SerdeError;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SerdeError> {
        let first = self.peek()?;
        match dec::if_major(first) {
            major::UNSIGNED => visitor.visit_u64(self.take()?),
            major::TAG if self.skip(SOME) => visitor.visit_some(self),
            major::TAG if first == BIG_NUMBER => visitor.visit_u128(self.take()?),
            major::NEGATIVE | major::TAG => {
                let number: i128 = self.take()?;
                match i64::try_from(number) {
                    Ok(number) => visitor.visit_i64(number),
                    Err(_) => visitor.visit_i128(number),
                }
            }
            major::BYTES => visitor.visit_borrowed_bytes(self.take::<types::Bytes<_>>()?.0),
            major::STRING => visitor.visit_borrowed_str(self.take()?),
            major::ARRAY => self.collection(|items| visitor.visit_seq(items)),
            major::MAP => self.collection(|items| visitor.visit_map(items)),
            _ if self.skip(&[marker::NULL]) => visitor.visit_unit(),
            _ if first == marker::F32 => visitor.visit_f32(self.take()?),
            _ if first == marker::F64 => visitor.visit_f64(self.take()?),
            _ => visitor.visit_bool(self.take()?),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SerdeError> {
        if self.skip(&[marker::NULL]) {
            return visitor.visit_none();
        }
        self.skip(SOME);
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &str,
        visitor: V,
    ) -> Result<V::Value, SerdeError> {
        match name {
            RAW_JSON => self.collection(|items| visitor.visit_map(items)),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, SerdeError> {
        match dec::if_major(self.peek()?) {
            major::MAP => {
                self.collection(|entry| visitor.visit_enum(MapAccessDeserializer::new(entry)))
            }
            _ => visitor.visit_enum(BorrowedStrDeserializer::new(self.take()?)),
        }
    }
}

struct Collection<'d, 'de> {
    decoder: &'d mut Decoder<'de>,
    /// The number of unread items, or `None` if a break marks their end.
    left: Option<usize>,
    /// The input from the latest key of a map on.
    key: &'de [u8],
}

impl Collection<'_, '_> {
    /// Moves to the next item, and returns whether there is one.
    fn advance(&mut self) -> bool {
        if self.left.is_none() && self.decoder.skip(&[marker::BREAK]) {
            self.left = Some(0);
        }
        let has_next = self.left != Some(0);
        self.left = self.left.map(|left| left.saturating_sub(1));
        has_next
    }
}

impl<'de> SeqAccess<'de> for Collection<'_, 'de> {
    type Error = SerdeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, SerdeError> {
        if self.advance() { seed.deserialize(&mut *self.decoder).map(Some) } else { Ok(None) }
    }
}

impl<'de> MapAccess<'de> for Collection<'_, 'de> {
    type Error = SerdeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, SerdeError> {
        self.key = self.decoder.rest;
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, SerdeError> {
        let unread_bytes = self.decoder.rest.len();
        let value = seed.deserialize(&mut *self.decoder)?;
        // A field of a later version reads nothing. But the writer may have had an unknown key of that name.
        if self.left.is_none() && self.decoder.rest.len() == unread_bytes {
            skipped::note(Decoder { rest: self.key }.take().unwrap_or_default());
            self.decoder.skip_item()?;
        }
        Ok(value)
    }
}
