//! A deserializer that follows one path into a type, notes what the type asks for there, and then fails.
//!
//! A probe enters a derived struct as a map with one key, so a field that rejects its input hides no other field.
//! Only the earlier items of a tuple need made-up values, which are called *samples*.
//!
//! The generic methods are compiled for each of the user's types, so they leave all decisions to plain functions.

use std::any::type_name;
use std::cell::Cell;
use std::fmt::{self, Display};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::discriminant;

use serde::de::{self, DeserializeSeed, Deserializer, Visitor};

use super::graph::Kind;
use crate::user_types::budget::stack_position;
use crate::user_types::self_describing;
use crate::versions;

const DEPTH_MAX: usize = 64;
const STACK_BYTES_MAX: usize = 512 * 1024;
const REQUESTS_MAX: usize = 10_000;

/// Each sample has a number below this one, which selects its texts, numbers and variants.
pub(super) const SAMPLES: u8 = 12;
const TEXTS: [&str; SAMPLES as usize] = [
    "1",
    "a",
    "2025-01-01T00:00:00Z",
    "2025-01-01T00:00:00",
    "2025-01-01",
    "00:00:00",
    "https://example.com/",
    "a@example.com",
    "1.0.0",
    "127.0.0.1",
    "EUR",
    "00000000-0000-4000-8000-000000000000",
];

/// The types that get a sample.
#[derive(Copy, Clone, PartialEq)]
pub(super) enum Sampled {
    All,
    /// Only numbers, `bool`, `char`, `String` and `Vec<u8>`. Another type may panic at a value that its
    /// `Serialize` never writes, for example if it copies bytes into an array of 32.
    Primitives,
}

impl Sampled {
    fn includes(self, rust_type: &str) -> bool {
        macro_rules! names {
            ($($type:ty)*) => { [$(type_name::<$type>()),*] };
        }
        let primitives = names!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize f32 f64 bool char String Vec<u8>);
        self == Sampled::All || primitives.contains(&rust_type)
    }
}

pub(super) type Names = &'static [&'static str];

/// Ends a probe. It must have no size, because [`Since`](crate::Since) looks for a tracer only then.
#[derive(thiserror::Error)]
#[error(
    "raft-rsm has called `Deserialize` only to find the shape of the type; let `Deserialize` return this \
     error, or set NO_RAFT_SHAPES=1, which switches off the checks of types"
)]
pub(super) struct Stop;

/// Users see this text if their `Deserialize` unwraps the error.
impl fmt::Debug for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl de::Error for Stop {
    fn custom<T: Display>(_: T) -> Stop {
        Stop
    }
}

#[derive(Clone)]
pub(super) enum Step {
    /// Enters a field, a variant, or the content of an option, a newtype or a collection.
    Part(u32),
    /// Enters the item of a tuple that follows these samples.
    After(Vec<u8>),
    /// Enters a `SelfDescribing`, which passes a human-readable deserializer on to its content.
    Unwrap,
    /// Finds out which field or variant a key selects.
    Identify(Key),
}

#[derive(Copy, Clone)]
pub(super) enum Key {
    Index(u32),
    Name(&'static str),
}

/// A call that a type has made to the deserializer.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) len: usize,
    pub(super) name: &'static str,
    pub(super) names: Names,
    /// The Rust type of the visitor and its value. It is `None` if it would not identify the parts, as in a variant.
    pub(super) rust_type: Option<RustType>,
}

#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RustType {
    pub(super) value: &'static str,
    visitor: &'static str,
}

fn rust_type<'de, V: Visitor<'de>>() -> Option<RustType> {
    Some(RustType { value: type_name::<V::Value>(), visitor: type_name::<V>() })
}

impl Request {
    pub(super) const fn plain(kind: Kind) -> Request {
        Request { kind, len: 0, name: "", names: &[], rust_type: None }
    }
}

#[derive(Copy, Clone)]
pub(super) enum Finding {
    Request {
        request: Request,
        since: u32,
    },
    /// A number that is equal for keys of the same field or variant, or `None` if the key was rejected.
    Identity(Option<u64>),
}

/// A call of a type's `Deserialize`.
#[derive(Copy, Clone, Default, PartialEq)]
pub(super) struct Call {
    rust_type: &'static str,
    is_sample: bool,
}

/// The state of one probe.
pub(super) struct Run<'r> {
    pub(super) finding: Cell<Option<Finding>>,
    pub(super) requests: Cell<usize>,
    /// The innermost call that has not returned.
    pub(super) call: Cell<Call>,
    /// The calls that have panicked before. They are not repeated, because each panic prints a message.
    panicked: &'r [Call],
    sampled: Sampled,
    stack_start: usize,
}

impl<'r> Run<'r> {
    pub(super) fn new(panicked: &'r [Call], sampled: Sampled) -> Run<'r> {
        Run {
            finding: Cell::new(None),
            requests: Cell::new(0),
            call: Cell::default(),
            panicked,
            sampled,
            stack_start: stack_position(),
        }
    }

    pub(super) fn probe(&'r self, path: &'r [Step]) -> Probe<'r> {
        Probe { run: self, goal: Goal::Follow(path), depth: 0, is_wrapped: false }
    }
}

#[derive(Copy, Clone)]
enum Goal<'r> {
    Follow(&'r [Step]),
    Sample(u8),
}

#[derive(Copy, Clone)]
pub(super) struct Probe<'r> {
    run: &'r Run<'r>,
    goal: Goal<'r>,
    depth: usize,
    is_wrapped: bool,
}

impl<'r> Probe<'r> {
    /// Notes `request` at the end of the path. Before the end, returns the access to the parts of the value.
    fn ask(mut self, request: Request) -> Result<Parts<'r>, Stop> {
        let run = self.run;
        let since = versions::take_traced_mark();
        run.requests.set(run.requests.get() + 1);
        let is_over_limit = self.depth >= DEPTH_MAX
            || run.requests.get() > REQUESTS_MAX
            || run.stack_start.abs_diff(stack_position()) > STACK_BYTES_MAX;
        if is_over_limit || run.finding.get().is_some() {
            return Err(Stop);
        }
        self.depth += 1;
        if let Goal::Follow([Step::Unwrap, rest @ ..]) = self.goal {
            self.goal = Goal::Follow(rest);
            self.is_wrapped = true;
        }
        let mut parts = Parts { probe: self, step: None, len: request.len, taken: 0 };
        match self.goal {
            Goal::Follow([]) => {
                run.finding.set(Some(Finding::Request { request, since }));
                return Err(Stop);
            }
            Goal::Follow([step, rest @ ..]) => {
                if matches!(step, Step::Identify(_)) {
                    run.finding.set(Some(Finding::Identity(None)));
                }
                parts.step = Some(step);
                parts.probe.goal = Goal::Follow(rest);
            }
            Goal::Sample(sample) if request.kind == Kind::List => parts.len = (sample % 2).into(),
            Goal::Sample(_) => {}
        }
        Ok(parts)
    }

    /// Asks for a value without parts, and returns the number of its sample.
    fn leaf(self, kind: Kind) -> Result<usize, Stop> {
        self.ask(Request::plain(kind))?.probe.sample().map(usize::from).ok_or(Stop)
    }

    fn number(self, kind: Kind) -> Result<u8, Stop> {
        self.leaf(kind).map(|sample| [1, 0, 100][sample % 3])
    }

    fn unnamed(
        self,
        kind: Kind,
        name: &'static str,
        len: usize,
        rust_type: Option<RustType>,
    ) -> Result<Parts<'r>, Stop> {
        let kind = if name == self_describing::NAME { Kind::SelfDescribing } else { kind };
        self.ask(Request { kind, len, name, names: &[], rust_type })
    }

    fn named(
        self,
        kind: Kind,
        name: &'static str,
        names: Names,
        rust_type: Option<RustType>,
    ) -> Result<Parts<'r>, Stop> {
        self.ask(Request { kind, len: names.len(), name, names, rust_type })
    }

    fn sample(self) -> Option<u8> {
        match self.goal {
            Goal::Follow(_) => None,
            Goal::Sample(sample) => Some(sample),
        }
    }

    /// Returns the surrounding call.
    fn begin_call(self, rust_type: &'static str) -> Result<Call, Stop> {
        let call = Call { rust_type, is_sample: self.sample().is_some() };
        versions::take_traced_mark();
        let may_panic = self.run.panicked.contains(&call)
            || (call.is_sample && !self.run.sampled.includes(rust_type));
        if may_panic { Err(Stop) } else { Ok(self.run.call.replace(call)) }
    }

    pub(super) fn enter<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        let Ok(outer) = self.begin_call(type_name::<S::Value>()) else { return Err(Stop) };
        let value = seed.deserialize(self);
        self.run.call.set(outer);
        value
    }
}

/// Like `?`, which would compile a conversion for each of the user's types.
macro_rules! or_stop {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(Stop) => return Err(Stop),
        }
    };
}

/// Defines methods of the deserializer. Each has the arguments in parentheses, and then a visitor.
macro_rules! methods {
    ($probe:ident, $visitor:ident: $V:ident; $($method:ident($($name:tt: $type:ty),*) => $body:expr;)*) => {$(
        fn $method<$V: Visitor<'de>>(self, $($name: $type,)* $visitor: $V) -> Result<$V::Value, Stop> {
            let $probe = self;
            $body
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    serde::forward_to_deserialize_any! { identifier ignored_any }

    methods! { probe, visitor: V;
        deserialize_any() => visitor.visit_u64(probe.number(Kind::Any)?.into());
        deserialize_bool() => visitor.visit_bool(probe.number(Kind::Bool)? == 1);
        deserialize_u8() => visitor.visit_u8(probe.number(Kind::Unsigned { bits: 8 })?);
        deserialize_u16() => visitor.visit_u16(probe.number(Kind::Unsigned { bits: 16 })?.into());
        deserialize_u32() => visitor.visit_u32(probe.number(Kind::Unsigned { bits: 32 })?.into());
        deserialize_u64() => visitor.visit_u64(probe.number(Kind::Unsigned { bits: 64 })?.into());
        deserialize_u128() => visitor.visit_u128(probe.number(Kind::Unsigned { bits: 128 })?.into());
        deserialize_i8() => visitor.visit_i8(probe.number(Kind::Signed { bits: 8 })?.cast_signed());
        deserialize_i16() => visitor.visit_i16(probe.number(Kind::Signed { bits: 16 })?.into());
        deserialize_i32() => visitor.visit_i32(probe.number(Kind::Signed { bits: 32 })?.into());
        deserialize_i64() => visitor.visit_i64(probe.number(Kind::Signed { bits: 64 })?.into());
        deserialize_i128() => visitor.visit_i128(probe.number(Kind::Signed { bits: 128 })?.into());
        deserialize_f32() => visitor.visit_f32(probe.number(Kind::Float { bits: 32 })?.into());
        deserialize_f64() => visitor.visit_f64(probe.number(Kind::Float { bits: 64 })?.into());
        deserialize_char() => visitor.visit_char(['1', 'a', 'A'][probe.leaf(Kind::Char)? % 3]);
        deserialize_str() => visitor.visit_borrowed_str(TEXTS[probe.leaf(Kind::String)?]);
        deserialize_string() => probe.deserialize_str(visitor);
        deserialize_bytes() => {
            let len = [16, 32, 1, 20, 64][probe.leaf(Kind::Bytes)? % 5];
            visitor.visit_borrowed_bytes(&[1; 64][..len])
        };
        deserialize_byte_buf() => probe.deserialize_bytes(visitor);
        deserialize_unit() => probe.leaf(Kind::Group).and_then(|_| visitor.visit_unit());
        deserialize_unit_struct(_: &'static str) => probe.deserialize_unit(visitor);
        deserialize_option() => {
            let parts = or_stop!(probe.unnamed(Kind::Option, "", 1, rust_type::<V>()));
            if parts.step.is_some() { visitor.visit_some(parts.probe) } else { visitor.visit_none() }
        };
        deserialize_newtype_struct(name: &'static str) => {
            let parts = or_stop!(probe.unnamed(Kind::Group, name, 1, rust_type::<V>()));
            visitor.visit_newtype_struct(parts.probe)
        };
        deserialize_seq() =>
            visitor.visit_seq(or_stop!(probe.unnamed(Kind::List, "", 1, rust_type::<V>())));
        deserialize_tuple(len: usize) => probe.deserialize_tuple_struct("", len, visitor);
        deserialize_tuple_struct(name: &'static str, len: usize) =>
            visitor.visit_seq(or_stop!(probe.unnamed(Kind::Group, name, len, rust_type::<V>())));
        deserialize_map() =>
            visitor.visit_map(Entry(or_stop!(probe.unnamed(Kind::Map, "", 2, rust_type::<V>()))));
        deserialize_struct(name: &'static str, names: Names) =>
            or_stop!(probe.named(Kind::Group, name, names, rust_type::<V>())).visit_struct(visitor);
        deserialize_enum(name: &'static str, names: Names) =>
            visitor.visit_enum(or_stop!(probe.named(Kind::Enum, name, names, rust_type::<V>())));
    }

    fn is_human_readable(&self) -> bool {
        // The last sample is readable, because a `SelfDescribing` accepts no made-up bytes.
        self.is_wrapped
            || matches!(self.goal, Goal::Follow([Step::Unwrap, ..]))
            || self.sample() == Some(SAMPLES - 1)
    }
}

impl<'de> de::VariantAccess<'de> for Probe<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.leaf(Kind::Group).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        self.enter(seed)
    }

    methods! { probe, visitor: V;
        tuple_variant(len: usize) =>
            visitor.visit_seq(or_stop!(probe.unnamed(Kind::Group, "", len, None)));
        struct_variant(names: Names) =>
            or_stop!(probe.named(Kind::Group, "", names, None)).visit_struct(visitor);
    }
}

/// Gives a visitor the part that the path leads to, or samples of all parts.
struct Parts<'r> {
    probe: Probe<'r>,
    /// `None` within a sample.
    step: Option<&'r Step>,
    len: usize,
    taken: usize,
}

impl<'r> Parts<'r> {
    fn visit_struct<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.step {
            Some(Step::Part(_) | Step::Identify(_)) => visitor.visit_map(self),
            Some(Step::After(_) | Step::Unwrap) | None => visitor.visit_seq(self),
        }
    }

    fn next_item(&mut self) -> Option<Probe<'r>> {
        let at = self.taken;
        self.taken += 1;
        match self.step {
            None => (at < self.len).then_some(self.probe),
            Some(Step::After(samples)) => match samples.get(at) {
                Some(sample) => Some(Probe { goal: Goal::Sample(*sample), ..self.probe }),
                None => (at == samples.len()).then_some(self.probe),
            },
            Some(Step::Part(_) | Step::Unwrap | Step::Identify(_)) => {
                (at == 0).then_some(self.probe)
            }
        }
    }

    fn only_key(&mut self) -> Result<Key, Stop> {
        self.taken += 1;
        match self.step {
            _ if self.taken > 1 => Err(Stop),
            Some(Step::Part(index)) => Ok(Key::Index(*index)),
            Some(Step::Identify(key)) => Ok(*key),
            Some(Step::After(_) | Step::Unwrap) => Err(Stop),
            None => {
                let variants = u32::try_from(self.len.max(1)).map_err(|_| Stop)?;
                Ok(Key::Index(self.probe.sample().map_or(0, u32::from) % variants))
            }
        }
    }

    fn select<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        let selected = or_stop!(seed.deserialize(or_stop!(self.only_key())));
        if !matches!(self.step, Some(Step::Identify(_))) {
            return Ok(selected);
        }
        // A derived `Deserialize` reads each key into an enum with one variant for each field or variant.
        let identity = BuildHasherDefault::<DefaultHasher>::new().hash_one(discriminant(&selected));
        self.probe.run.finding.set(Some(Finding::Identity(Some(identity))));
        Err(Stop)
    }
}

impl<'de> de::SeqAccess<'de> for Parts<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        let Some(probe) = self.next_item() else { return Ok(None) };
        Ok(Some(or_stop!(probe.enter(seed))))
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        Ok(Some(or_stop!(self.select(seed))))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        self.probe.enter(seed)
    }
}

impl<'de, 'r> de::EnumAccess<'de> for Parts<'r> {
    type Error = Stop;
    type Variant = Probe<'r>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        mut self,
        seed: S,
    ) -> Result<(S::Value, Probe<'r>), Stop> {
        Ok((or_stop!(self.select(seed)), self.probe))
    }
}

/// The only entry of a map, whose key is part 0. The sample of a map is empty.
struct Entry<'r>(Parts<'r>);

impl<'de> de::MapAccess<'de> for Entry<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        match self.0.step {
            None => Ok(None),
            Some(Step::Part(0)) => self.0.probe.enter(seed).and(Err(Stop)),
            Some(_) => Probe { goal: Goal::Sample(0), ..self.0.probe }.enter(seed).map(Some),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        self.0.probe.enter(seed).and(Err(Stop))
    }

    /// Reaches the value without a sample of the key.
    fn next_entry_seed<K, V>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Stop>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        match self.0.step {
            None => return Ok(None),
            Some(Step::Part(0)) => drop(self.0.probe.enter(key)),
            Some(_) => drop(self.0.probe.enter(value)),
        }
        Err(Stop)
    }
}

impl<'de> Deserializer<'de> for Key {
    type Error = Stop;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self {
            Key::Index(index) => visitor.visit_u32(index),
            Key::Name(name) => visitor.visit_str(name),
        }
    }
}
