//! A checksum of a command that ignores the order within its maps and hash sets.
//!
//! The replicas refuse a command whose name (idempotency key) was already used for a different command. To
//! detect this, they compare the checksums of the serialized commands. But two equal `HashMap`s can serialize
//! in different orders. A retry of a command with such a map would then look like a different command, and be
//! refused although its first copy was applied. So the entry of such a command has a *fingerprint*, which the
//! replicas compare instead.
//!
//! Nodes of different releases must compute the same fingerprints, so the algorithm must not change.

use std::any::type_name;
use std::fmt;

use serde::Serialize;
use serde::ser::{self, Serializer};

use crate::versions;

/// Returns the fingerprint of `command`. Returns `None` if no map or hash set in the command has more than
/// one item, or if the command cannot be serialized.
pub(crate) fn fingerprint(command: &impl Serialize) -> Option<u32> {
    let sum = |_| {
        let mut sum = Sum::default();
        command.serialize(&mut sum).ok().map(|()| sum)
    };
    let (summed, _) = versions::write_in_lowest(sum);
    let Sum { hasher, is_unordered } = summed?;
    is_unordered.then(|| hasher.finalize())
}

/// Serde serializes a set in the same way as a list, so only the type name tells them apart. A hash set whose
/// type name does not end in `HashSet` is treated as a list.
/// The `HashSet` of `imbl` counts as a list too, because it does not call `collect_seq`.
pub(super) fn is_hash_set<I>() -> bool {
    type_name::<I>().split('<').next().is_some_and(|name| name.ends_with("HashSet"))
}

/// A serializer that only computes a checksum.
#[derive(Default)]
struct Sum {
    hasher: crc32fast::Hasher,
    /// Whether the value so far contains a map or a hash set with several items.
    is_unordered: bool,
}

/// The items of a map or a hash set.
struct Unordered<'s> {
    whole: &'s mut Sum,
    item: Sum,
    checksums: Vec<u32>,
}

#[derive(Debug, thiserror::Error)]
#[error("the command cannot be serialized")]
struct Failed;

type Done = Result<(), Failed>;

impl ser::Error for Failed {
    fn custom<T: fmt::Display>(_: T) -> Failed {
        Failed
    }
}

impl Sum {
    fn add(&mut self, bytes: &[u8]) -> &mut Sum {
        self.hasher.update(bytes);
        self
    }

    fn add_len(&mut self, len: usize) -> &mut Sum {
        self.add(&(len as u64).to_le_bytes())
    }

    fn unordered(&mut self) -> Unordered<'_> {
        Unordered { whole: self, item: Sum::default(), checksums: Vec::new() }
    }
}

impl Unordered<'_> {
    /// Completes the current item with `part`, which is the value of a map entry or the whole item of a set.
    fn end_item(&mut self, part: &(impl Serialize + ?Sized)) -> Done {
        part.serialize(&mut self.item)?;
        let Sum { hasher, is_unordered } = std::mem::take(&mut self.item);
        self.whole.is_unordered |= is_unordered;
        self.checksums.push(hasher.finalize());
        Ok(())
    }

    fn finish(mut self) {
        self.checksums.sort_unstable();
        self.whole.is_unordered |= self.checksums.len() > 1;
        self.whole.add_len(self.checksums.len());
        for checksum in self.checksums {
            self.whole.add(&checksum.to_le_bytes());
        }
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty,)*) => {
        $(
            fn $method(self, value: $type) -> Done {
                self.add(&value.to_le_bytes());
                Ok(())
            }
        )*
    };
}

impl<'s> Serializer for &'s mut Sum {
    type Ok = ();
    type Error = Failed;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Unordered<'s>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_f32: f32, serialize_f64: f64,
    }

    fn serialize_bool(self, value: bool) -> Done {
        self.serialize_u8(value.into())
    }

    fn serialize_char(self, value: char) -> Done {
        self.serialize_u32(value.into())
    }

    fn serialize_str(self, value: &str) -> Done {
        self.serialize_bytes(value.as_bytes())
    }

    fn serialize_bytes(self, value: &[u8]) -> Done {
        self.add_len(value.len()).add(value);
        Ok(())
    }

    fn serialize_none(self) -> Done {
        self.serialize_bool(false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        value.serialize(self.add(&[1]))
    }

    fn serialize_unit(self) -> Done {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Done {
        Ok(())
    }

    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Done {
        self.serialize_u32(index)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Done {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Done {
        value.serialize(self.add(&index.to_le_bytes()))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self, Failed> {
        Ok(self.add_len(len.ok_or(Failed)?))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Done {
        let mut items = items.into_iter();
        if is_hash_set::<I>() {
            let mut set = self.unordered();
            items.try_for_each(|item| set.end_item(&item))?;
            set.finish();
            return Ok(());
        }
        self.add_len(items.size_hint().0);
        items.try_for_each(|item| item.serialize(&mut *self))
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Failed> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, Failed> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Self, Failed> {
        Ok(self.add(&index.to_le_bytes()))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Unordered<'s>, Failed> {
        Ok(self.unordered())
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, Failed> {
        Ok(self)
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Self, Failed> {
        Ok(self.add(&index.to_le_bytes()))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for values whose parts have a fixed order.
macro_rules! in_order {
    ($($trait:ident::$method:ident($($key:ty)?),)*) => {
        $(
            impl ser::$trait for &mut Sum {
                type Ok = ();
                type Error = Failed;

                fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? part: &T) -> Done {
                    part.serialize(&mut **self)
                }

                fn end(self) -> Done {
                    Ok(())
                }
            }
        )*
    };
}

in_order! {
    SerializeSeq::serialize_element(),
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(&'static str),
    SerializeStructVariant::serialize_field(&'static str),
}

impl ser::SerializeMap for Unordered<'_> {
    type Ok = ();
    type Error = Failed;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Done {
        key.serialize(&mut self.item)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Done {
        self.end_item(value)
    }

    fn end(self) -> Done {
        self.finish();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::fingerprint;

    fn command(list: [u8; 2], last: u32) -> (Vec<u8>, Vec<HashMap<u32, HashSet<u32>>>) {
        let map = (0..20).map(|key| (key, (key..20).chain([last]).collect())).collect();
        (list.into(), vec![map])
    }

    #[test]
    fn equal_commands_have_one_fingerprint_in_any_order() {
        let all: HashSet<_> = (0..20).map(|_| fingerprint(&command([1, 2], 99))).collect();
        assert_eq!(all.len(), 1);
        assert!(!all.contains(&None));
    }

    /// The manual names this exception, because stored bytes and fingerprints must not change.
    #[test]
    fn of_imbl_only_the_hash_set_keeps_its_random_order() {
        fn is_steady<T: serde::Serialize>(make: fn() -> T) -> [bool; 2] {
            let wrapped = || postcard::to_stdvec(&crate::SelfDescribing::new(make())).unwrap();
            let retried = || fingerprint(&make()).ok_or(postcard::to_stdvec(&make()).unwrap());
            [wrapped() == wrapped(), retried() == retried()]
        }

        assert_eq!(is_steady(|| imbl::HashSet::<u32>::from_iter(0..99_u32)), [false; 2]);
        assert_eq!(is_steady(|| imbl::OrdSet::<u32>::from_iter(0..99_u32)), [true; 2]);
        let map = || imbl::HashMap::<u32, u32>::from_iter((0..99_u32).zip(0_u32..));
        assert_eq!(is_steady(map), [true; 2]);
    }

    #[test]
    fn other_item_or_order_of_a_list_changes_the_fingerprint() {
        let first = fingerprint(&command([1, 2], 99));
        assert_ne!(fingerprint(&command([2, 1], 99)), first);
        assert_ne!(fingerprint(&command([1, 2], 98)), first);
    }

    #[test]
    fn command_with_a_fixed_order_needs_no_fingerprint() {
        assert_eq!(fingerprint(&("text", vec![1, 2], HashMap::from([(1, 2)]))), None);
    }
}
