//! Writes a value as CBOR. The bytes are stored and compared, so they must not change: see `docs/internals/formats.md`.

use std::any::type_name;
use std::convert::Infallible;

use cbor4ii::core::enc::{self, Encode};
use cbor4ii::core::{marker, types};
use serde::Serialize;
use serde::ser::{self, Serializer};

use super::SOME;
use crate::user_types::containers::{container, is_hash_table, is_list, is_set};
use crate::user_types::encode::SerdeError;
use crate::versions::ABSENT;

type Done = Result<(), SerdeError>;

/// Which collections are sorted by the bytes of their keys.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Sorting {
    Nothing,
    /// Maps, and the sets whose name is certain and ends in `HashSet`.
    Stored,
    /// Like `Stored`, and all other known hash sets.
    Row,
    /// Maps and all sets. These bytes are only compared, so it does no harm if a list is taken for a set.
    Canonical {
        has_sorted_more: bool,
    },
}

pub(super) struct Encoder {
    pub(super) bytes: Vec<u8>,
    pub(super) sorting: Sorting,
    /// The type whose `Serialize` has got this encoder last.
    type_name: &'static str,
}

impl enc::Write for Encoder {
    type Error = Infallible;

    fn push(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

impl Encoder {
    pub(super) fn new(sorting: Sorting) -> Encoder {
        Encoder { bytes: Vec::new(), sorting, type_name: "" }
    }

    pub(super) fn part<T: Serialize + ?Sized>(&mut self, part: &T) -> Done {
        self.type_name = type_name::<T>();
        part.serialize(self)
    }

    fn put(&mut self, item: impl Encode) -> Done {
        item.encode(self).map_err(SerdeError::new)
    }

    /// Begins a variant with content, which is a map with one entry.
    fn variant(&mut self, name: &str) -> Result<&mut Encoder, SerdeError> {
        types::Map::bounded(1, self).map_err(SerdeError::new)?;
        self.put(name).map(|()| self)
    }

    fn array(&mut self) -> Result<Collection<'_>, SerdeError> {
        types::Array::unbounded(self).map_err(SerdeError::new)?;
        Ok(Collection { encoder: self, key_start: 0, to_sort: None })
    }

    fn map(&mut self) -> Result<Collection<'_>, SerdeError> {
        types::Map::unbounded(self).map_err(SerdeError::new)?;
        Ok(Collection { encoder: self, key_start: 0, to_sort: None })
    }
}

/// An array or a map that has not ended yet.
pub(super) struct Collection<'e> {
    encoder: &'e mut Encoder,
    key_start: usize,
    to_sort: Option<Vec<Item>>,
}

/// The offsets of an entry of a map, or of an element of a set.
struct Item {
    start: usize,
    key_end: usize,
    end: usize,
}

impl Collection<'_> {
    fn unordered(self) -> Self {
        Collection { to_sort: (self.encoder.sorting != Sorting::Nothing).then(Vec::new), ..self }
    }

    /// Sorts a set that is stored unsorted, if the encoder writes the canonical form or a row.
    fn sorted_if(self, name: &str, is_set: fn(&str) -> bool) -> Self {
        match &mut self.encoder.sorting {
            Sorting::Canonical { has_sorted_more } if is_set(name) => {
                *has_sorted_more = true;
                self.unordered()
            }
            Sorting::Row if is_hash_table(name) => self.unordered(),
            Sorting::Canonical { .. } | Sorting::Row | Sorting::Stored | Sorting::Nothing => self,
        }
    }

    fn key(&mut self, key: &(impl Serialize + ?Sized)) -> Done {
        self.key_start = self.encoder.bytes.len();
        self.encoder.part(key)
    }

    fn value(&mut self, value: &(impl Serialize + ?Sized)) -> Done {
        let key_end = self.encoder.bytes.len();
        self.encoder.part(value)?;
        match self.encoder.bytes.len() == key_end {
            // The field is from a later version. The bytes must equal those of a program that lacks it.
            true => self.encoder.bytes.truncate(self.key_start),
            false => self.end_item(key_end),
        }
        Ok(())
    }

    fn field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) -> Done {
        self.key(name)?;
        self.value(value)
    }

    fn element(&mut self, element: &(impl Serialize + ?Sized)) -> Done {
        self.key(element)?;
        self.end_item(self.encoder.bytes.len());
        Ok(())
    }

    fn end_item(&mut self, key_end: usize) {
        if let Some(items) = &mut self.to_sort {
            items.push(Item { start: self.key_start, key_end, end: self.encoder.bytes.len() });
        }
    }

    fn finish(self) -> Done {
        let bytes = &mut self.encoder.bytes;
        if let Some(mut items) = self.to_sort
            && let [Item { start: first, .. }, _, ..] = items[..]
        {
            items.sort_by_key(|item| &bytes[item.start..item.key_end]);
            let unsorted = bytes.split_off(first);
            for item in items {
                bytes.extend_from_slice(&unsorted[item.start - first..item.end - first]);
            }
        }
        bytes.push(marker::BREAK);
        Ok(())
    }
}

macro_rules! scalars {
    ($($method:ident: $type:ty,)*) => {
        $(
            fn $method(self, value: $type) -> Done {
                self.put(value)
            }
        )*
    };
}

/// The serializer calls itself human-readable, which is serde's default. serde reads the content of a tagged
/// enum or a flattened field as human-readable in any case, so it could not read a compact `IpAddr` there.
impl<'e> Serializer for &'e mut Encoder {
    type Ok = ();
    type Error = SerdeError;
    type SerializeSeq = Collection<'e>;
    type SerializeTuple = Collection<'e>;
    type SerializeTupleStruct = Collection<'e>;
    type SerializeTupleVariant = Collection<'e>;
    type SerializeMap = Collection<'e>;
    type SerializeStruct = Collection<'e>;
    type SerializeStructVariant = Collection<'e>;

    scalars! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_f32: f32, serialize_f64: f64, serialize_bool: bool, serialize_str: &str,
    }

    fn serialize_char(self, value: char) -> Done {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_bytes(self, value: &[u8]) -> Done {
        self.put(types::Bytes(value))
    }

    fn serialize_none(self) -> Done {
        self.put(types::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        let start = self.bytes.len();
        self.part(value)?;
        let content = &self.bytes[start..];
        if content == [marker::NULL] || content.starts_with(SOME) {
            self.bytes.splice(start..start, SOME.iter().copied());
        }
        Ok(())
    }

    fn serialize_unit(self) -> Done {
        self.put(types::Null)
    }

    fn serialize_unit_struct(self, name: &str) -> Done {
        if name == ABSENT { Ok(()) } else { self.serialize_unit() }
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Done {
        self.put(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Done {
        self.part(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Done {
        self.variant(variant)?.part(value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Collection<'e>, SerdeError> {
        let name = self.type_name;
        Ok(self.array()?.sorted_if(name, |name| !is_list(name)))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Done {
        let array = self.array()?;
        let name = type_name::<I>();
        let mut array = match container(name).ends_with("HashSet") {
            true => array.unordered(),
            false => array.sorted_if(name, is_set),
        };
        items.into_iter().try_for_each(|item| array.element(&item))?;
        array.finish()
    }

    fn serialize_tuple(self, _: usize) -> Result<Collection<'e>, SerdeError> {
        self.array()
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Collection<'e>, SerdeError> {
        self.array()
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Collection<'e>, SerdeError> {
        self.variant(variant)?.array()
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Collection<'e>, SerdeError> {
        self.map().map(Collection::unordered)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Collection<'e>, SerdeError> {
        self.map()
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Collection<'e>, SerdeError> {
        self.variant(variant)?.map()
    }
}

macro_rules! collections {
    ($($trait:ident { $($method:ident($($name:ident)?) => $own:ident),* })*) => {
        $(
            impl ser::$trait for Collection<'_> {
                type Ok = ();
                type Error = SerdeError;

                $(
                    fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? part: &T) -> Done {
                        self.$own($($name,)? part)
                    }
                )*

                fn end(self) -> Done {
                    self.finish()
                }
            }
        )*
    };
}

collections! {
    SerializeSeq { serialize_element() => element }
    SerializeTuple { serialize_element() => element }
    SerializeTupleStruct { serialize_field() => element }
    SerializeTupleVariant { serialize_field() => element }
    SerializeMap { serialize_key() => key, serialize_value() => value }
    SerializeStruct { serialize_field(name) => field }
    SerializeStructVariant { serialize_field(name) => field }
}
