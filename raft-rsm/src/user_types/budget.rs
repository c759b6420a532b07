//! Limits the nesting depth and the memory use of a value while it is decoded, for any type and any format.
//!
//! A limit on a request's length is not enough. A recursive type needs only one byte per level, so a short
//! request could overflow the stack, which aborts the process. And an item that takes one byte in the request
//! may take hundreds of bytes in memory.
//!
//! [`Budget::limit`] wraps a deserializer. The wrapper in turn wraps every visitor and every accessor (such as
//! a `SeqAccess`), so the limits apply at each level of the value.

mod limited;

use std::cell::{Cell, RefCell};
use std::mem::DropGuard;
use std::sync::{Mutex, MutexGuard};

use serde::de::{DeserializeOwned, Deserializer, Error};

use self::limited::Limited;
use super::check::Probe;
use super::encode::SerdeError;
use super::shape::skipped;
use crate::sync::lock;
use crate::versions;

const MIB: usize = 1024 * 1024;

/// The maximum nesting depth. Each struct, enum, option and collection counts as one level.
const DEPTH_MAX: usize = 1024;

/// The maximum stack space that decoding may use: half of a thread's default stack. In a debug build, a large
/// type reaches this limit before [`DEPTH_MAX`].
const STACK_BYTES_MAX: usize = MIB;
const IMAGE_STACK_BYTES_MAX: usize = 3 * MIB / 2;

/// The maximum nesting depth within a [`SelfDescribing`](crate::SelfDescribing). It is lower than [`DEPTH_MAX`],
/// because serde decodes a tagged enum a second time, and no budget sees the stack of that pass.
const WRAPPED_DEPTH_MAX: usize = 256;
const LEVELS_PER_COPY: usize = 8;

/// The memory limit for a decoded request is its encoded length plus this many bytes.
const VALUE_BYTES_MAX: usize = 32 * MIB;

/// A value that needs more memory than this is *large*. The process decodes only one large value at a time.
/// Otherwise short requests could make every thread allocate [`VALUE_BYTES_MAX`] at the same time.
const LARGE_BYTES: usize = MIB;
static TURN: Mutex<()> = Mutex::new(());

/// The minimum size of a heap allocation.
const ALLOCATION_BYTES: usize = 16;

/// How many names of ignored fields a budget records, and the maximum length of each name in bytes.
const IGNORED_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 200;

thread_local! {
    /// The rest of a budget, while a [`SelfDescribing`](crate::SelfDescribing) is decoded. The wrapper has its
    /// own deserializer, and serde has no other way to pass the budget to it.
    static LENT: Cell<Option<Budget>> = const { Cell::new(None) };
}

/// The limit that a value has exceeded.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    /// The value is nested too deeply.
    #[error(
        "the value is nested too deeply; the limits are {DEPTH_MAX} levels, {WRAPPED_DEPTH_MAX} within a `SelfDescribing`, and {STACK_BYTES_MAX} bytes of the stack"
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
    depth_max: usize,
    stack_bytes_max: usize,
    /// Whether this budget is for the content of a [`SelfDescribing`](crate::SelfDescribing).
    is_lent: bool,
    bytes_max: usize,
    /// The estimated memory use of the value so far. A string adds only [`ALLOCATION_BYTES`], and not its
    /// length, because the input's length already limits that.
    bytes: Cell<usize>,
    /// Holds the lock on [`TURN`] once the value has exceeded [`LARGE_BYTES`].
    turn: RefCell<Option<MutexGuard<'static, ()>>>,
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
    has_untyped: Cell<bool>,
    /// The type of the field or item whose decoding has begun last.
    place_type: Cell<Option<&'static str>>,
    /// Whether the next bytes are the content of a [`SelfDescribing`](crate::SelfDescribing).
    is_in_wrapper: Cell<bool>,
    /// The error within a [`SelfDescribing`](crate::SelfDescribing), whose message postcard discards.
    wrapped_error: RefCell<Option<String>>,
    probe: Option<Box<Probe>>,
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

    /// Returns a budget for stored values, which must be read whatever their size.
    fn unlimited() -> Budget {
        Budget { depth_max: usize::MAX, stack_bytes_max: usize::MAX, ..Budget::new(usize::MAX) }
    }

    /// Returns the limits for reading back an image: it must not overflow the stack of a later restore.
    pub(super) fn for_read_back() -> Budget {
        Budget { stack_bytes_max: IMAGE_STACK_BYTES_MAX, ..Budget::unlimited() }
    }

    /// Decodes a value that was encoded in `version`, and returns it with the remaining bytes. The value counts only
    /// if the budget is not [exceeded](Budget::exceeded) afterwards.
    pub(crate) fn decode<'b, T: DeserializeOwned>(
        &self,
        version: u32,
        bytes: &'b [u8],
    ) -> postcard::Result<(T, &'b [u8])> {
        let mut postcard = postcard::Deserializer::from_bytes(bytes);
        let value = versions::read_in(version, || T::deserialize(self.limit(&mut postcard)))?;
        Ok((value, postcard.finalize()?))
    }

    fn limits_size(&self) -> bool {
        self.bytes_max < usize::MAX
    }

    /// Returns how often an item at the current depth is charged. serde copies the content of an untagged enum
    /// once for each level of such enums, where no budget sees it.
    #[inline]
    fn copies(&self) -> usize {
        if self.is_lent { 1 + self.depth.get() / LEVELS_PER_COPY } else { 1 }
    }

    fn new(bytes_max: usize) -> Budget {
        Budget {
            depth_max: DEPTH_MAX,
            stack_bytes_max: STACK_BYTES_MAX,
            is_lent: false,
            bytes_max,
            bytes: Cell::new(0),
            turn: RefCell::new(None),
            depth: Cell::new(0),
            place_bytes: Cell::new(usize::MAX),
            stack_start: stack_position(),
            exceeded: Cell::new(None),
            field: RefCell::default(),
            ignored: RefCell::default(),
            has_map: Cell::new(false),
            has_untyped: Cell::new(false),
            place_type: Cell::new(None),
            is_in_wrapper: Cell::new(false),
            wrapped_error: RefCell::new(None),
            probe: None,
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

    /// Returns whether a part of the input was read without a type. serde buffers a tagged enum in this way, and
    /// [`Budget::into_ignored`] lacks the fields that it drops from its buffer.
    #[must_use]
    pub fn has_untyped(&self) -> bool {
        self.has_untyped.get()
    }

    /// Returns the names of the first few unknown fields that were skipped during decoding.
    #[must_use]
    pub fn into_ignored(self) -> Vec<String> {
        self.ignored.into_inner()
    }

    /// Lets `probe` see the enums of the value. It uses the budget's deserializer, so that a user's type is not
    /// compiled for one more deserializer.
    pub(super) fn with_probe(self, probe: Option<Probe>) -> Budget {
        Budget { probe: probe.map(Box::new), ..self }
    }

    pub(super) fn into_probe(self) -> Option<Probe> {
        self.probe.map(|probe| *probe)
    }

    /// Describes why a value of the type `whole` could not be decoded.
    #[cold]
    pub(crate) fn explain(&self, error: &postcard::Error, whole: &str) -> String {
        if *error == postcard::Error::WontImplement {
            let place = self.place_type.get().unwrap_or(whole);
            // The user will wrap the named type. Wrapping an option would change the bytes of a stored `None`.
            let content =
                place.strip_prefix("core::option::Option<").and_then(|it| it.strip_suffix('>'));
            let place = content.unwrap_or(place);
            return format!("`{place}` needs a self-describing format");
        }
        self.wrapped_error.take().unwrap_or_else(|| error.to_string())
    }

    /// Charges for a string of bytes. If the bytes hold a wrapped value, also lends the budget.
    #[inline]
    fn take_bytes<E: Error>(&self) -> Result<Option<impl Sized + use<'_, E>>, E> {
        self.take(ALLOCATION_BYTES)?;
        Ok(self.is_in_wrapper.take().then(|| self.lend()))
    }

    /// Offers the rest of this budget to [`Budget::with_lent`], until the returned guard is dropped.
    #[cold]
    fn lend(&self) -> impl Sized {
        let rest = Budget {
            depth_max: match self.limits_size() {
                true => self.depth_max.min(self.depth.get() + WRAPPED_DEPTH_MAX),
                false => self.depth_max,
            },
            stack_bytes_max: self.stack_bytes_max,
            is_lent: true,
            depth: self.depth.clone(),
            stack_start: self.stack_start,
            ..Budget::new(self.bytes_max)
        };
        rest.continue_from(self);
        LENT.set(Some(rest));
        DropGuard::new((), |()| LENT.take().iter().for_each(|rest| self.continue_from(rest)))
    }

    fn continue_from(&self, other: &Budget) {
        self.bytes.set(other.bytes.get());
        self.exceeded.set(other.exceeded.get());
        self.turn.swap(&other.turn);
        self.wrapped_error.swap(&other.wrapped_error);
    }

    /// Calls `decode` with the budget of the surrounding value, or without limits if that value has none.
    pub(super) fn with_lent<T>(
        decode: impl FnOnce(&Budget) -> Result<T, SerdeError>,
    ) -> Result<T, SerdeError> {
        let Some(budget) = LENT.take() else { return decode(&Budget::unlimited()) };
        let decoded = decode(&budget);
        budget.wrapped_error.replace(decoded.as_ref().err().map(|error| {
            format!("the wrapped `{}` cannot be read: {error}", std::any::type_name::<T>())
        }));
        LENT.set(Some(budget));
        decoded
    }

    fn ignore_field(&self) {
        skipped::note(&self.field.borrow());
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
        if self.bytes.get() <= LARGE_BYTES || !self.limits_size() {
            return Ok(());
        }
        self.turn.borrow_mut().get_or_insert_with(|| lock(&TURN));
        match self.bytes.get() > self.bytes_max {
            true => Err(self.fail(Exceeded::Memory(self.bytes_max))),
            false => Ok(()),
        }
    }

    /// Enters one level of nesting: a struct, enum, option or collection whose own size is `value_bytes`.
    #[inline]
    fn enter<E: Error>(&self, value_bytes: usize) -> Result<(), E> {
        let stack_bytes = self.stack_start.abs_diff(stack_position());
        if self.depth.get() >= self.depth_max || stack_bytes > self.stack_bytes_max {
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
pub(super) fn stack_position() -> usize {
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

#[cfg(test)]
mod tests {
    use std::assert_matches;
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
        assert_matches!(limit_of::<Vec<Large>>(&many), Some(Exceeded::Memory(_)));
        assert_matches!(limit_of::<Vec<Box<Boxed>>>(&many), Some(Exceeded::Memory(_)));
    }

    #[test]
    fn collection_that_cannot_fit_is_refused_before_most_items_are_decoded() {
        fn used_bytes<T: DeserializeOwned>() -> usize {
            let many = zeroes(4_000_000);
            let budget = Budget::for_request(many.len());
            assert!(decode_limited::<T>(1, &many, &budget).is_err());
            assert_matches!(budget.exceeded(), Some(Exceeded::Memory(_)));
            budget.used_bytes()
        }
        assert!(used_bytes::<Vec<Option<String>>>() < 2 * LARGE_BYTES);
        assert!(used_bytes::<BTreeMap<String, ()>>() < 2 * LARGE_BYTES);
        assert!(used_bytes::<BTreeMap<u8, String>>() < 2 * LARGE_BYTES);
    }

    #[test]
    fn wrong_length_of_a_map_reserves_no_memory() {
        let input = postcard::to_stdvec(&usize::MAX).unwrap();
        let budget = Budget::for_request(input.len());
        assert!(decode_limited::<imbl::OrdMap<u8, u8>>(1, &input, &budget).is_err());
    }

    #[test]
    fn short_maps_count_with_their_first_allocation() {
        type Maps = Vec<BTreeMap<String, String>>;
        let maps =
            |count: usize| [postcard::to_stdvec(&count).unwrap(), [1, 0, 0].repeat(count)].concat();
        assert_eq!(limit_of::<Maps>(&maps(10_000)), None);
        assert_matches!(limit_of::<Maps>(&maps(100_000)), Some(Exceeded::Memory(_)));
    }

    #[test]
    fn items_without_a_size_are_counted() {
        let endless = postcard::to_stdvec(&u32::MAX).unwrap();
        let error = decode_limited::<Vec<()>>(1, &endless, &Budget::new(2 * MIB)).unwrap_err();
        assert_eq!(error, PayloadError::Exceeded(Exceeded::Memory(2 * MIB)));
    }
}
