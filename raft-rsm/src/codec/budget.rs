//! Limits the nesting depth and the memory use of a value while it is decoded, for any type and any format.
//!
//! A limit on a request's length is not enough. A recursive type needs only one byte per level, so a short
//! request could overflow the stack, which aborts the process. And an item that takes one byte in the request
//! may take hundreds of bytes in memory.
//!
//! [`Budget::limit`] wraps a deserializer. The wrapper in turn wraps every visitor and every accessor (such as
//! a `SeqAccess`), so the limits apply at each level of the value.

use std::cell::{Cell, OnceCell, RefCell};
use std::fmt;
use std::sync::{Mutex, MutexGuard};

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use crate::sync::lock;

const MIB: usize = 1024 * 1024;

/// The maximum nesting depth. Each struct, enum, option and collection counts as one level.
const DEPTH_MAX: usize = 1024;

/// The maximum stack space that decoding may use: half of a thread's default stack. In a debug build, a large
/// type reaches this limit before [`DEPTH_MAX`].
const STACK_BYTES_MAX: usize = MIB;

/// The memory limit for a decoded request is its encoded length plus this many bytes.
const VALUE_BYTES_MAX: usize = 32 * MIB;

/// A value that needs more memory than this is *large*. The process decodes only one large value at a time.
/// Otherwise short requests could make every thread allocate [`VALUE_BYTES_MAX`] at the same time.
const LARGE_BYTES: usize = MIB;
static TURN: Mutex<()> = Mutex::new(());

/// The minimum size of a heap allocation.
const ALLOCATION_BYTES: usize = 16;

/// How many items fit into the first allocation of a `Vec`, and into that of a `BTreeMap`.
const SEQUENCE_ITEMS_MIN: u8 = 4;
const MAP_ITEMS_MIN: u8 = 11;

/// How many names of ignored fields a budget records, and the maximum length of each name in bytes.
const IGNORED_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 200;

/// Collections that are nested deeper than this get no `size_hint`. A collection reserves memory for as many
/// items as the hint announces. With hints at every depth, each level of a nested value could reserve memory
/// for the whole input again.
const HINTS_DEPTH_MAX: usize = 8;

/// The limit that a value has exceeded.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    /// The value is nested too deeply.
    #[error(
        "the value is nested too deeply; the limits are {DEPTH_MAX} levels, and {STACK_BYTES_MAX} bytes of the stack"
    )]
    Depth,
    /// The value needs more than this many bytes.
    #[error(
        "the decoded value needs more memory than the limit of {0} bytes; send fewer items at once"
    )]
    Memory(usize),
}

/// The limits for decoding one value. A thread must drop one budget before it uses the next, because the
/// budget of a large value holds a process-wide lock, and a second budget on the same thread could wait for
/// that lock forever.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    /// The estimated memory use of the value so far. A string adds only [`ALLOCATION_BYTES`], and not its
    /// length, because the input's length already limits that.
    bytes: Cell<usize>,
    /// Holds the lock on [`TURN`] once the value has exceeded [`LARGE_BYTES`].
    turn: OnceCell<MutexGuard<'static, ()>>,
    depth: Cell<usize>,
    /// The `size_of` the type of the field or item that is being decoded. A larger value cannot be stored
    /// inline there. So if the decoder produces a larger value, that value must be on the heap, for example
    /// in a `Box`, and its size is charged to the budget.
    place_bytes: Cell<usize>,
    /// The stack address at which the budget was created. Stack use is measured from there.
    stack_start: usize,
    exceeded: Cell<Option<Exceeded>>,
    /// The most recent field name, if the format includes field names.
    field: RefCell<String>,
    ignored: RefCell<Vec<String>>,
    has_map: Cell<bool>,
}

impl Budget {
    /// Returns the limits for a command or a query whose postcard encoding is `bytes` long.
    #[must_use]
    pub fn for_request(bytes: usize) -> Budget {
        Budget::new(VALUE_BYTES_MAX.saturating_add(bytes))
    }

    /// Returns the limits for an answer whose postcard encoding is `bytes` long. They are higher than those for
    /// a request, because an answer can be as large as the whole state.
    pub(crate) fn for_answer(bytes: usize) -> Budget {
        Budget::new(VALUE_BYTES_MAX.saturating_add(bytes.saturating_mul(64)))
    }

    fn new(bytes_max: usize) -> Budget {
        Budget {
            bytes_max,
            bytes: Cell::new(0),
            turn: OnceCell::new(),
            depth: Cell::new(0),
            place_bytes: Cell::new(usize::MAX),
            stack_start: stack_position(),
            exceeded: Cell::new(None),
            field: RefCell::default(),
            ignored: RefCell::default(),
            has_map: Cell::new(false),
        }
    }

    /// Wraps `inner` in a deserializer that fails as soon as a limit is exceeded.
    pub fn limit<'de, D: Deserializer<'de>>(
        &self,
        inner: D,
    ) -> impl Deserializer<'de, Error = D::Error> {
        self.wrap(inner, Items::Inline)
    }

    /// Returns the limit that made decoding fail, if any. The error itself may not show the limit, because some
    /// formats, such as postcard, discard error messages.
    #[must_use]
    pub fn exceeded(&self) -> Option<Exceeded> {
        self.exceeded.get()
    }

    /// Returns the estimated heap memory of the value, not counting the contents of its strings.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Returns whether the input contains a map with more than one entry. Only such a map can have duplicate
    /// keys.
    #[must_use]
    pub fn has_map(&self) -> bool {
        self.has_map.get()
    }

    /// Returns the names of the first few unknown fields that were skipped during decoding.
    #[must_use]
    pub fn into_ignored(self) -> Vec<String> {
        self.ignored.into_inner()
    }

    fn ignore_field(&self) {
        let mut ignored = self.ignored.borrow_mut();
        if ignored.len() < IGNORED_MAX {
            ignored.push(self.field.take());
        }
    }

    #[inline]
    fn take_text<E: Error>(&self, text: &str, items: Items) -> Result<(), E> {
        if items != Items::Name {
            return self.take(ALLOCATION_BYTES);
        }
        let end = (0..=text.len().min(NAME_BYTES_MAX)).rfind(|end| text.is_char_boundary(*end));
        text[..end.unwrap_or(0)].clone_into(&mut self.field.borrow_mut());
        Ok(())
    }

    fn wrap<T>(&self, inner: T, items: Items) -> Limited<'_, T> {
        Limited { inner, budget: self, items }
    }

    #[cold]
    fn fail<E: Error>(&self, limit: Exceeded) -> E {
        self.exceeded.set(Some(limit));
        E::custom(limit)
    }

    #[inline]
    fn take<E: Error>(&self, bytes: usize) -> Result<(), E> {
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        if self.bytes.get() <= LARGE_BYTES {
            return Ok(());
        }
        self.turn.get_or_init(|| lock(&TURN));
        match self.bytes.get() > self.bytes_max {
            true => Err(self.fail(Exceeded::Memory(self.bytes_max))),
            false => Ok(()),
        }
    }

    /// Enters one level of nesting: a struct, enum, option or collection whose own size is `value_bytes`.
    #[inline]
    fn enter<E: Error>(&self, value_bytes: usize) -> Result<(), E> {
        let stack_bytes = self.stack_start.abs_diff(stack_position());
        if self.depth.get() >= DEPTH_MAX || stack_bytes > STACK_BYTES_MAX {
            return Err(self.fail(Exceeded::Depth));
        }
        self.depth.set(self.depth.get() + 1);
        if value_bytes > self.place_bytes.get() {
            self.place_bytes.set(value_bytes);
            return self.take(value_bytes);
        }
        Ok(())
    }

    #[inline]
    fn leave(&self) {
        self.depth.set(self.depth.get() - 1);
    }
}

#[inline(always)]
fn stack_position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

/// Where the items of a sequence or a map are stored.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Items {
    /// Within their struct or tuple, whose size includes them.
    Inline,
    /// In a growable heap allocation, as in a `Vec`.
    Collected,
    /// The first item of a `Collected` collection. It is charged for the collection's whole first allocation.
    /// The number says how many items fit into that allocation.
    First(u8),
    /// Nowhere: the value is the name of a field.
    Name,
}

/// Wraps a deserializer, a visitor, a seed or an accessor, and enforces a budget on it.
struct Limited<'b, T> {
    inner: T,
    budget: &'b Budget,
    items: Items,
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
        deserialize_any() deserialize_seq() deserialize_map()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
    }

    with_limited_visitor! { Inline:
        deserialize_option()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    with_limited_visitor! { Name: deserialize_identifier() }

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
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8]) visit_byte_buf(value: Vec<u8>)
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
        // A zero-sized item counts as one byte. Otherwise the input could announce 2^64 such items at no cost.
        let bytes = size_of::<S::Value>().max(1);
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
        self.hint(self.inner.size_hint())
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
        let (name, variant) = self.inner.variant_seed(seed)?;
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::codec::payload::{PayloadError, decode_limited};

    #[derive(Deserialize)]
    enum Rule {
        Yes,
        Not(#[allow(dead_code, reason = "only its decoding counts")] Box<Rule>),
    }

    fn limit_of<T: DeserializeOwned>(input: &[u8]) -> Option<Exceeded> {
        match decode_limited::<T>(1, input, &Budget::for_request(input.len())) {
            Ok(_) => None,
            Err(PayloadError::Exceeded(limit)) => Some(limit),
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns a sequence of `count` zeroes.
    fn zeroes(count: usize) -> Vec<u8> {
        [postcard::to_stdvec(&count).unwrap(), vec![0; count]].concat()
    }

    #[test]
    fn deep_value_is_refused_before_the_stack_overflows() {
        #[derive(Deserialize)]
        struct Chain(#[allow(dead_code, reason = "only its decoding counts")] Option<Box<Chain>>);
        let nested = |levels| [vec![1; levels], vec![0]].concat();
        assert_eq!(limit_of::<Rule>(&nested(200)), None);
        assert_eq!(limit_of::<Rule>(&nested(1_000_000)), Some(Exceeded::Depth));
        assert_eq!(limit_of::<Chain>(&nested(1_000_000)), Some(Exceeded::Depth));
    }

    #[test]
    fn short_items_count_with_their_size_in_memory() {
        type Large = Option<[[u64; 32]; 4]>;
        #[derive(Deserialize)]
        struct Boxed(#[allow(dead_code, reason = "only its decoding counts")] Large);
        assert_eq!(limit_of::<Vec<Large>>(&zeroes(1000)), None);
        let many = zeroes(40_000);
        assert!(matches!(limit_of::<Vec<Large>>(&many), Some(Exceeded::Memory(_))));
        assert!(matches!(limit_of::<Vec<Box<Boxed>>>(&many), Some(Exceeded::Memory(_))));
    }

    #[test]
    fn collection_that_cannot_fit_is_refused_before_most_items_are_decoded() {
        fn used_bytes<T: DeserializeOwned>() -> usize {
            let many = zeroes(4_000_000);
            let budget = Budget::for_request(many.len());
            assert!(decode_limited::<T>(1, &many, &budget).is_err());
            assert!(matches!(budget.exceeded(), Some(Exceeded::Memory(_))));
            budget.used_bytes()
        }
        assert!(used_bytes::<Vec<Option<String>>>() < 2 * LARGE_BYTES);
        assert!(used_bytes::<BTreeMap<String, ()>>() < 2 * LARGE_BYTES);
        assert!(used_bytes::<BTreeMap<u8, String>>() < 2 * LARGE_BYTES);
    }

    #[test]
    fn short_maps_count_with_their_first_allocation() {
        type Maps = Vec<BTreeMap<String, String>>;
        let maps =
            |count: usize| [postcard::to_stdvec(&count).unwrap(), [1, 0, 0].repeat(count)].concat();
        assert_eq!(limit_of::<Maps>(&maps(10_000)), None);
        assert!(matches!(limit_of::<Maps>(&maps(100_000)), Some(Exceeded::Memory(_))));
    }

    #[test]
    fn items_without_a_size_are_counted() {
        let endless = postcard::to_stdvec(&u32::MAX).unwrap();
        let error = decode_limited::<Vec<()>>(1, &endless, &Budget::new(2 * MIB)).unwrap_err();
        assert_eq!(error, PayloadError::Exceeded(Exceeded::Memory(2 * MIB)));
    }
}
