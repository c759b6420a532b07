//! The checksums of a command that ignore the order within its maps and sets.
//!
//! The replicas refuse a command whose name (idempotency key) was already used for a different command. To
//! detect this, they compare the checksums of the serialized commands. But two equal `HashMap`s can serialize
//! in different orders. A retry of a command with such a map would then look like a different command, and be
//! refused although its first copy was applied. So the entry of such a command has *fingerprints*, which the
//! replicas compare too.
//!
//! Nodes of different releases must compute the same fingerprints, so the algorithms must not change.

use std::any::type_name;
use std::fmt;
use std::num::NonZeroU32;

use serde::Serialize;
use serde::ser::{self, Serializer};

use super::canonical;
use crate::versions;

/// The fingerprints of a command. It needs none unless a map or a set in it has more than one item.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    /// The CRC of the [`canonical`] form. An entry has it from version 4 of the library on.
    pub(crate) canonical: Option<NonZeroU32>,
    /// The fingerprint of versions 1 to 3, which knows only maps and std's `HashSet`. Later entries have it too,
    /// because the first copy of their command may be from before the upgrade.
    pub(crate) former: Option<u32>,
}

impl Fingerprints {
    pub(crate) fn of(command: &impl Serialize) -> Fingerprints {
        let sum = |_| {
            let mut bytes = Vec::new();
            let ignores_order = canonical::append(command, &mut bytes).ok()?;
            ignores_order
                .then(|| NonZeroU32::new(crc32fast::hash(&bytes)).unwrap_or(NonZeroU32::MAX))
        };
        let (canonical, _) = versions::write_in_lowest(sum);
        Fingerprints { canonical, former: canonical.and_then(|_| former(command)) }
    }

    /// Returns all checksums under which the table of names may know the serialized `command`. The table stores the
    /// first one.
    pub(crate) fn checksums(self, command: &[u8]) -> [u32; 3] {
        let crc = crc32fast::hash(command);
        let former = self.former.unwrap_or(crc);
        [self.canonical.map_or(former, NonZeroU32::get), former, crc]
    }
}

fn former(command: &impl Serialize) -> Option<u32> {
    let sum = |_| {
        let mut sum = Sum::default();
        command.serialize(&mut sum).ok().map(|()| sum)
    };
    let (summed, _) = versions::write_in_lowest(sum);
    let Sum { hasher, is_unordered } = summed?;
    is_unordered.then(|| hasher.finalize())
}

fn is_hash_set<I>() -> bool {
    type_name::<I>().split('<').next().is_some_and(|name| name.ends_with("HashSet"))
}

/// A serializer that only computes [`Fingerprints::former`].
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

    use super::Fingerprints;

    fn command(list: [u8; 2], last: u32) -> (Vec<u8>, Vec<HashMap<u32, HashSet<u32>>>) {
        let map = (0..20).map(|key| (key, (key..20).chain([last]).collect())).collect();
        (list.into(), vec![map])
    }

    #[test]
    fn equal_commands_have_equal_fingerprints_in_any_order() {
        let first = Fingerprints::of(&command([1, 2], 99));
        assert!(first.canonical.is_some() && first.former.is_some());
        assert!((0..20).all(|_| Fingerprints::of(&command([1, 2], 99)) == first));
    }

    #[test]
    fn other_item_or_order_of_a_list_changes_both_fingerprints() {
        let first = Fingerprints::of(&command([1, 2], 99));
        for other in [command([2, 1], 99), command([1, 2], 98)].iter().map(Fingerprints::of) {
            assert!(other.canonical != first.canonical && other.former != first.former);
        }
    }

    #[test]
    fn command_with_a_fixed_order_needs_no_fingerprint() {
        let command = ("text", vec![1, 2], HashMap::from([(1, 2)]));
        assert_eq!(Fingerprints::of(&command), Fingerprints::default());
    }
}
