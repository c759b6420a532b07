//! The deserializer that enforces a [`Budget`] at each level of a value.

use std::any::type_name;
use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::{ALLOCATION_BYTES, Budget, Exceeded, Items, LARGE_BYTES};
use crate::user_types::self_describing;

/// How many items fit into the first allocation of a `Vec`, and into that of a `BTreeMap`.
const SEQUENCE_ITEMS_MIN: u8 = 4;
const MAP_ITEMS_MIN: u8 = 11;

/// Collections that are nested deeper than this get no `size_hint`. A collection reserves memory for as many
/// items as the hint announces. With hints at every depth, each level of a nested value could reserve memory
/// for the whole input again.
const HINTS_DEPTH_MAX: usize = 8;

/// A longer map gets no `size_hint`. postcard does not compare a map's length with that of the input, and the
/// maps of `imbl` reserve memory for any hint, so a wrong length would abort the process.
const MAP_HINT_MAX: usize = 65_536;

/// Wraps a deserializer, a visitor, a seed or an accessor, and enforces a budget on it.
pub(super) struct Limited<'b, T> {
    pub(super) inner: T,
    pub(super) budget: &'b Budget,
    pub(super) items: Items,
}

/// Defines methods that wrap their visitor in [`Limited`], and then call the same method on `inner`.
macro_rules! with_limited_visitor {
    ($items:ident: $($method:ident($($argument:ident: $type:ty),*))*) => {
        $(
            #[inline]
            fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
                self.inner.$method($($argument,)* self.budget.wrap(visitor, Items::$items))
            }
        )*
    };
}

/// Defines the methods for scalar values, whose visitor needs no wrapper.
macro_rules! with_same_visitor {
    ($($method:ident)*) => {
        $(
            #[inline]
            fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
                self.inner.$method(visitor)
            }
        )*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Limited<'_, D> {
    type Error = D::Error;

    with_same_visitor! {
        deserialize_bool deserialize_char deserialize_f32 deserialize_f64 deserialize_unit
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    with_limited_visitor! { Collected:
        deserialize_seq() deserialize_map()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
    }

    with_limited_visitor! { Inline:
        deserialize_unit_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
    }

    with_limited_visitor! { Name: deserialize_identifier() }

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.budget.has_untyped.set(true);
        self.inner.deserialize_any(self.budget.wrap(visitor, Items::Collected))
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.budget.place_type.set(Some(type_name::<V::Value>()));
        self.inner.deserialize_option(self.budget.wrap(visitor, Items::Inline))
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.budget.is_in_wrapper.set(name == self_describing::NAME);
        self.inner.deserialize_newtype_struct(name, self.budget.wrap(visitor, Items::Inline))
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        if let Some(probe) = &self.budget.probe {
            probe.begin_enum(name, variants);
        }
        self.inner.deserialize_enum(name, variants, self.budget.wrap(visitor, Items::Inline))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.budget.ignore_field();
        self.inner.deserialize_ignored_any(self.budget.wrap(visitor, Items::Inline))
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Defines the visitor methods for values that contain no other values. Each call charges `$bytes` to the
/// budget.
macro_rules! visit_plain {
    ($bytes:expr; $($method:ident($($value:ident: $type:ty)?))*) => {
        $(
            #[inline]
            fn $method<E: Error>(self $(, $value: $type)?) -> Result<V::Value, E> {
                self.budget.take($bytes)?;
                self.inner.$method($($value)?)
            }
        )*
    };
}

/// Defines the visitor methods for values that contain other values.
macro_rules! visit_nested {
    ($($method:ident: $access:ident, $items_min:expr;)*) => {
        $(
            #[inline]
            fn $method<A: $access<'de>>(self, access: A) -> Result<V::Value, A::Error> {
                let Limited { inner, budget, items } = self;
                let items = if items == Items::Collected { Items::First($items_min) } else { items };
                budget.enter(size_of::<V::Value>())?;
                let value = inner.$method(budget.wrap(access, items));
                budget.leave();
                value
            }
        )*
    };
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Limited<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visit_plain! { 0;
        visit_none() visit_unit() visit_bool(value: bool) visit_char(value: char)
        visit_f32(value: f32) visit_f64(value: f64)
        visit_i64(value: i64) visit_i128(value: i128) visit_u64(value: u64) visit_u128(value: u128)
    }

    visit_plain! { ALLOCATION_BYTES;
        visit_string(value: String)
        visit_byte_buf(value: Vec<u8>)
    }

    #[inline]
    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<V::Value, E> {
        let _lent = self.budget.take_bytes()?;
        self.inner.visit_bytes(value)
    }

    #[inline]
    fn visit_borrowed_bytes<E: Error>(self, value: &'de [u8]) -> Result<V::Value, E> {
        let _lent = self.budget.take_bytes()?;
        self.inner.visit_borrowed_bytes(value)
    }

    #[inline]
    fn visit_str<E: Error>(self, value: &str) -> Result<V::Value, E> {
        self.budget.take_text(value, self.items)?;
        self.inner.visit_str(value)
    }

    #[inline]
    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<V::Value, E> {
        self.budget.take_text(value, self.items)?;
        self.inner.visit_borrowed_str(value)
    }

    visit_nested! {
        visit_some: Deserializer, 1;
        visit_newtype_struct: Deserializer, 1;
        visit_enum: EnumAccess, 1;
        visit_seq: SeqAccess, SEQUENCE_ITEMS_MIN;
        visit_map: MapAccess, MAP_ITEMS_MIN;
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Limited<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.budget.place_bytes.set(size_of::<S::Value>());
        self.budget.place_type.set(Some(type_name::<S::Value>()));
        // A zero-sized item counts as one byte. Otherwise the input could announce 2^64 such items at no cost.
        let bytes = size_of::<S::Value>().max(1).saturating_mul(self.budget.copies());
        match self.items {
            Items::First(count) => self.budget.take(bytes.saturating_mul(count.into()))?,
            Items::Collected => self.budget.take(bytes)?,
            Items::Inline | Items::Name => {}
        }
        self.inner.deserialize(self.budget.wrap(deserializer, Items::Inline))
    }
}

impl<T> Limited<'_, T> {
    /// Returns how the next item is charged to the budget, and advances to the item after it.
    #[inline]
    fn next_item(&mut self) -> Items {
        match self.items {
            Items::First(_) => std::mem::replace(&mut self.items, Items::Collected),
            items @ (Items::Inline | Items::Collected | Items::Name) => items,
        }
    }

    /// Fails at once if the `count` remaining items of a collection would exceed the budget, so that no time
    /// is spent on decoding them. The check runs only once the value has exceeded [`LARGE_BYTES`]. The
    /// estimate assumes that all items have the type `Item`.
    #[inline]
    fn check_rest<Item, E: Error>(&self, count: impl FnOnce() -> Option<usize>) -> Result<(), E> {
        let Budget { bytes, bytes_max, .. } = self.budget;
        if bytes.get() <= LARGE_BYTES || self.items != Items::Collected {
            return Ok(());
        }
        let rest_bytes = count().unwrap_or(0).saturating_mul(size_of::<Item>());
        match bytes.get().saturating_add(rest_bytes) > *bytes_max {
            true => Err(self.budget.fail(Exceeded::Memory(*bytes_max))),
            false => Ok(()),
        }
    }

    fn hint(&self, len: Option<usize>) -> Option<usize> {
        len.filter(|_| self.budget.depth.get() <= HINTS_DEPTH_MAX)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.check_rest::<S::Value, _>(|| self.inner.size_hint())?;
        let items = self.next_item();
        self.inner.next_element_seed(self.budget.wrap(seed, items))
    }

    fn size_hint(&self) -> Option<usize> {
        self.hint(self.inner.size_hint())
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.check_rest::<S::Value, _>(|| self.inner.size_hint())?;
        self.inner.next_key_seed(self.budget.wrap(seed, self.items))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.check_rest::<S::Value, _>(|| self.inner.size_hint())?;
        let items = self.next_item();
        if items == Items::Collected {
            self.budget.has_map.set(true);
        }
        self.inner.next_value_seed(self.budget.wrap(seed, items))
    }

    fn size_hint(&self) -> Option<usize> {
        self.hint(self.inner.size_hint()).filter(|len| *len <= MAP_HINT_MAX)
    }
}

impl<'b, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Limited<'b, A> {
    type Error = A::Error;
    type Variant = Limited<'b, A::Variant>;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, variant) = match &self.budget.probe {
            None => self.inner.variant_seed(seed)?,
            Some(probe) => probe.variant_seed(self.inner, seed)?,
        };
        Ok((name, self.budget.wrap(variant, Items::Inline)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.budget.wrap(seed, Items::Inline))
    }

    with_limited_visitor! { Inline:
        tuple_variant(len: usize) struct_variant(fields: &'static [&'static str])
    }
}
