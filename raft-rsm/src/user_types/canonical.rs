//! The *canonical form* of a value: bytes that do not depend on the order within its maps and sets.
//!
//! Two equal hash tables usually list their items in different orders. The replicas compare responses, and recognize
//! repeated commands, so they need a form in which equal values have equal bytes. That form is postcard's, except that
//! a sum of hashes replaces the items of each map or set with more than one item. It cannot be decoded.
//!
//! Invariants:
//!
//! - The form never changes, because nodes of different releases compare it, and baselines store its checksums.
//! - A value without such a map or set has exactly postcard's bytes. The checksum under version 3 of the library
//!   relies on this.

#[cfg(test)]
mod tests;

use std::any::type_name;
use std::cell::Cell;
use std::fmt::Display;
use std::mem;
use std::ops::Range;

use postcard::{Error, Result};
use serde::Serialize;
use serde::ser::{self, Serializer};

use super::containers::{is_list, is_set};
use super::encode::Append;
use super::self_describing::{self, sorting_all_sets};

/// Appends the canonical form of `value`. Returns whether the form has ignored an order.
#[inline]
pub(super) fn append<T: Serialize>(value: &T, bytes: &mut Vec<u8>) -> Result<bool> {
    let ignores_order = Cell::new(false);
    Writer { bytes, ignores_order: &ignores_order, type_name: "" }.part(value)?;
    Ok(ignores_order.get())
}

struct Writer<'a> {
    bytes: &'a mut Vec<u8>,
    ignores_order: &'a Cell<bool>,
    /// The type whose `Serialize` has got this writer.
    type_name: &'static str,
}

impl<'a> Writer<'a> {
    #[inline]
    fn part<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<()> {
        let ignores_order = self.ignores_order;
        part.serialize(Writer { bytes: self.bytes, ignores_order, type_name: type_name::<T>() })
    }

    #[inline]
    fn postcard(&mut self) -> postcard::Serializer<Append<'_, Vec<u8>>> {
        postcard::Serializer { output: Append(self.bytes) }
    }

    /// Begins a variant with content.
    #[inline]
    fn variant(mut self, index: u32) -> Result<Writer<'a>> {
        self.postcard().serialize_u32(index).map(|()| self)
    }

    #[inline]
    fn collection(
        mut self,
        len: Option<usize>,
        is_unordered: impl FnOnce() -> bool,
    ) -> Result<Collection<'a>> {
        let len = len.ok_or(Error::SerializeSeqLengthUnknown)?;
        self.postcard().serialize_u64(len as u64)?;
        let sum = (len > 1 && is_unordered()).then_some(0);
        let start = self.bytes.len();
        Ok(Collection { start, sum, last: start..start, writer: self })
    }
}

/// A sequence or a map that has not ended yet.
struct Collection<'a> {
    writer: Writer<'a>,
    /// The offset of the first item.
    start: usize,
    /// The sum of the items' hashes. `None` if the items keep their order.
    sum: Option<u64>,
    /// The latest item, which `sum` lacks. The processor would stall if it read bytes right after writing them. At
    /// first the range is empty, and so has the hash 0.
    last: Range<usize>,
}

impl Collection<'_> {
    /// Completes an item with `part`, which is the value of a map's entry or a whole element.
    #[inline]
    fn end_item<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<()> {
        self.writer.part(part)?;
        if let Some(sum) = &mut self.sum {
            let item = self.last.end..self.writer.bytes.len();
            let previous = mem::replace(&mut self.last, item);
            *sum = sum.wrapping_add(hash(&self.writer.bytes[previous]));
        }
        Ok(())
    }

    #[inline]
    fn finish(self) -> Result<()> {
        if let Some(sum) = self.sum {
            let sum = sum.wrapping_add(hash(&self.writer.bytes[self.last]));
            self.writer.ignores_order.set(true);
            self.writer.bytes.truncate(self.start);
            self.writer.bytes.extend_from_slice(&sum.to_le_bytes());
        }
        Ok(())
    }
}

/// Hashes one item. A CRC would not do, because it is linear: two entries that swap their values could keep their sum.
fn hash(item: &[u8]) -> u64 {
    let mix = |hash: u64, word: u64| {
        let product = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        product ^ (product >> 32)
    };
    let (words, rest) = item.as_chunks();
    let last = rest.iter().fold(0, |last, byte| (last << 8) | u64::from(*byte));
    let words = words.iter().copied().map(u64::from_le_bytes);
    words.chain([last, 0]).fold(mix(0, item.len() as u64), mix)
}

macro_rules! like_postcard {
    ($($method:ident: $type:ty,)*) => {
        $(
            #[inline]
            fn $method(mut self, value: $type) -> Result<()> {
                self.postcard().$method(value)
            }
        )*
    };
}

impl<'a> Serializer for Writer<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Collection<'a>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    like_postcard! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_f32: f32, serialize_f64: f64, serialize_bool: bool, serialize_char: char,
        serialize_str: &str, serialize_bytes: &[u8], serialize_unit_struct: &'static str,
    }

    #[inline]
    fn collect_str<T: Display + ?Sized>(mut self, value: &T) -> Result<()> {
        self.postcard().collect_str(value)
    }

    #[inline]
    fn serialize_none(mut self) -> Result<()> {
        self.postcard().serialize_none()
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.variant(1)?.part(value)
    }

    #[inline]
    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result<()> {
        self.variant(index).map(drop)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        mut self,
        name: &str,
        value: &T,
    ) -> Result<()> {
        if name != self_describing::NAME {
            return self.part(value);
        }
        let (written, has_sorted_more) = sorting_all_sets(|| self.part(value));
        self.ignores_order.update(|ignores| ignores || has_sorted_more);
        written
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Result<()> {
        self.variant(index)?.part(value)
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Result<Collection<'a>> {
        let name = self.type_name;
        self.collection(len, || !is_list(name))
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<()> {
        let mut items = items.into_iter();
        let (least, most) = items.size_hint();
        let len = most.filter(|most| *most == least);
        let mut collection = self.collection(len, || is_set(type_name::<I>()))?;
        match collection.sum {
            None => items.try_for_each(|item| collection.writer.part(&item))?,
            Some(_) => items.try_for_each(|item| collection.end_item(&item))?,
        }
        collection.finish()
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.variant(index)
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Collection<'a>> {
        self.collection(len, || true)
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_struct_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.variant(index)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for values whose parts have a fixed order.
macro_rules! in_order {
    ($($trait:ident::$method:ident($($key:ty)?),)*) => {
        $(
            impl ser::$trait for Writer<'_> {
                type Ok = ();
                type Error = Error;

                #[inline]
                fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? part: &T) -> Result<()> {
                    self.part(part)
                }

                #[inline]
                fn end(self) -> Result<()> {
                    Ok(())
                }
            }
        )*
    };
}

in_order! {
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(&'static str),
    SerializeStructVariant::serialize_field(&'static str),
}

impl ser::SerializeSeq for Collection<'_> {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<()> {
        self.end_item(element)
    }

    #[inline]
    fn end(self) -> Result<()> {
        self.finish()
    }
}

impl ser::SerializeMap for Collection<'_> {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.writer.part(key)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.end_item(value)
    }

    #[inline]
    fn end(self) -> Result<()> {
        self.finish()
    }
}
