//! The *canonical form* of a value: bytes that do not depend on the order within its maps and sets.
//!
//! Two equal hash tables usually list their items in different orders. The replicas compare responses, and recognize
//! repeated commands, so they need a form in which equal values have equal bytes. That form is postcard's, except that
//! a sum of hashes replaces the items of each map or set with more than one item. It cannot be decoded.
//!
//! A stored row must stay readable, so [`sorted`] only sorts the items of hash tables.
//!
//! Invariants:
//!
//! - The form never changes, because nodes of different releases compare it, and logs store its checksums.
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
use serde::ser::{self, SerializeMap, Serializer};

use super::containers::{is_hash_table, is_list, is_set};
use super::encode::Append;
use super::self_describing::{self, sorting_all_sets, sorting_hash_tables};

/// The values of the parameter `FORM`.
const CANONICAL: u8 = 0;
const SORTED: u8 = 1;
/// Like [`CANONICAL`], but a hash also replaces the first items of a long list.
const FOLDED: u8 = 2;

/// The items of a collection are replaced by their hash once they have this many bytes.
const FOLD_BYTES: usize = 16 * 1024;

/// Returns a hash of `state` that does not depend on the order within its maps and sets. It needs little memory.
pub(super) fn hash_of<T: Serialize>(state: &T) -> Result<u32> {
    let mut bytes = Vec::new();
    Writer::<FOLDED> { bytes: &mut bytes, ignores_order: &Cell::new(false), type_name: "" }
        .part(state)?;
    Ok(crc32fast::hash(&bytes))
}

/// Appends the canonical form of `value`. Returns whether the form has ignored an order.
#[inline]
pub(super) fn append<T: Serialize>(value: &T, bytes: &mut Vec<u8>) -> Result<bool> {
    let ignores_order = Cell::new(false);
    Writer::<CANONICAL> { bytes, ignores_order: &ignores_order, type_name: "" }.part(value)?;
    Ok(ignores_order.get())
}

/// Returns postcard's bytes for `value`, in which the items of each hash table are sorted by their bytes.
#[inline]
pub(crate) fn sorted<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    Writer::<SORTED> { bytes: &mut bytes, ignores_order: &Cell::new(false), type_name: "" }
        .part(value)?;
    Ok(bytes)
}

struct Writer<'a, const FORM: u8> {
    bytes: &'a mut Vec<u8>,
    ignores_order: &'a Cell<bool>,
    /// The type whose `Serialize` has got this writer.
    type_name: &'static str,
}

impl<'a, const FORM: u8> Writer<'a, FORM> {
    #[inline]
    fn part<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<()> {
        let ignores_order = self.ignores_order;
        part.serialize(Writer::<FORM> {
            bytes: self.bytes,
            ignores_order,
            type_name: type_name::<T>(),
        })
    }

    #[inline]
    fn postcard(&mut self) -> postcard::Serializer<Append<'_, Vec<u8>>> {
        postcard::Serializer { output: Append(self.bytes) }
    }

    /// Begins a variant with content.
    #[inline]
    fn variant(mut self, index: u32) -> Result<Self> {
        self.postcard().serialize_u32(index).map(|()| self)
    }

    #[inline]
    fn collection(
        mut self,
        len: Option<usize>,
        name: &str,
        is_unordered: impl FnOnce(&str) -> bool,
    ) -> Result<Collection<'a, FORM>> {
        let len = len.ok_or(Error::SerializeSeqLengthUnknown)?;
        self.postcard().serialize_u64(len as u64)?;
        let is_unordered =
            len > 1 && if FORM == SORTED { is_hash_table(name) } else { is_unordered(name) };
        let sum = is_unordered.then_some(0);
        let start = self.bytes.len();
        Ok(Collection { start, sum, count: 0, last: start..start, items: Vec::new(), writer: self })
    }
}

/// A sequence or a map that has not ended yet.
struct Collection<'a, const FORM: u8> {
    writer: Writer<'a, FORM>,
    /// The offset of the first item.
    start: usize,
    /// The sum of the items' hashes. `None` if the items keep their order.
    sum: Option<u64>,
    /// With [`FOLDED`], the number of items so far.
    count: usize,
    /// The latest item, which `sum` lacks. The processor would stall if it read bytes right after writing them. At
    /// first the range is empty, and so has the hash 0.
    last: Range<usize>,
    /// The items to sort, with offsets from `start`. With [`SORTED`], they take the place of the sum.
    items: Vec<Range<usize>>,
}

impl<const FORM: u8> Collection<'_, FORM> {
    /// Completes an item with `part`, which is the value of a map's entry or a whole element.
    #[inline]
    fn end_item<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<()> {
        self.writer.part(part)?;
        if let Some(sum) = &mut self.sum {
            let item = self.last.end..self.writer.bytes.len();
            let previous = mem::replace(&mut self.last, item);
            match FORM == SORTED {
                true => self.items.push(self.last.start - self.start..self.last.end - self.start),
                false => *sum = sum.wrapping_add(hash(&self.writer.bytes[previous])),
            }
        }
        if FORM == FOLDED {
            self.count += 1;
            let bytes = self.writer.bytes.len() - self.start;
            // A `Vec<u8>` must have the hash of `Bytes`, because a program may replace one by the other.
            if bytes >= FOLD_BYTES && bytes != self.count {
                self.fold();
            }
        }
        Ok(())
    }

    #[cold]
    fn fold(&mut self) {
        let bytes = &mut *self.writer.bytes;
        let last = mem::replace(&mut self.last, self.start..self.start);
        let of_items =
            hash(&bytes[if self.sum.is_some() { last } else { self.start..bytes.len() }]);
        bytes.truncate(self.start);
        match &mut self.sum {
            Some(sum) => *sum = sum.wrapping_add(of_items),
            None => bytes.extend(of_items.to_le_bytes()),
        }
    }

    #[inline]
    fn finish(mut self) -> Result<()> {
        if FORM == SORTED && self.sum.is_some() {
            let unsorted = self.writer.bytes.split_off(self.start);
            self.items.sort_unstable_by_key(|item| &unsorted[item.clone()]);
            for item in self.items {
                self.writer.bytes.extend_from_slice(&unsorted[item]);
            }
        } else if let Some(sum) = self.sum {
            let sum = sum.wrapping_add(hash(&self.writer.bytes[self.last]));
            self.writer.ignores_order.set(true);
            self.writer.bytes.truncate(self.start);
            self.writer.bytes.extend_from_slice(&sum.to_le_bytes());
        }
        Ok(())
    }
}

fn exact_len(items: &impl Iterator) -> Option<usize> {
    let (least, most) = items.size_hint();
    most.filter(|most| *most == least)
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

impl<'a, const FORM: u8> Serializer for Writer<'a, FORM> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a, FORM>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Collection<'a, FORM>;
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
        if FORM == SORTED {
            return sorting_hash_tables(|| self.part(value));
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
    fn serialize_seq(self, len: Option<usize>) -> Result<Collection<'a, FORM>> {
        let name = self.type_name;
        self.collection(len, name, |name| !is_list(name))
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<()> {
        let mut items = items.into_iter();
        let mut collection = self.collection(exact_len(&items), type_name::<I>(), is_set)?;
        match collection.sum.is_none() && FORM != FOLDED {
            true => items.try_for_each(|item| collection.writer.part(&item))?,
            false => items.try_for_each(|item| collection.end_item(&item))?,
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
    fn serialize_map(self, len: Option<usize>) -> Result<Collection<'a, FORM>> {
        let name = self.type_name;
        self.collection(len, name, |_| true)
    }

    #[inline]
    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<()> {
        let mut entries = entries.into_iter();
        let mut map = self.collection(exact_len(&entries), type_name::<I>(), |_| true)?;
        entries.try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.finish()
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
            impl<const FORM: u8> ser::$trait for Writer<'_, FORM> {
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

impl<const FORM: u8> ser::SerializeSeq for Collection<'_, FORM> {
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

impl<const FORM: u8> SerializeMap for Collection<'_, FORM> {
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
