//! Finds out whether a type reads a field of a JSON value, even from one of serde's buffers.
//!
//! The probe parses the value again, but replaces the field's content by a *trap*. The trap is a nest of newtype
//! structs, which JSON never has. serde's buffer stores it, and a type that skips the field drops it. A type that
//! reads it creates an error, even `serde_json::Value`. The probe notices that error when it is created, because an
//! untagged enum would discard it, and go on with its next variant.

use std::cell::Cell;
use std::fmt;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{
    self, DeserializeOwned, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor,
};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value};

/// The trap has more levels than any nest of a user's newtypes, each of which removes one.
const TRAP_LEVELS: u8 = 16;

/// The key of [`Place::Added`].
const ADDED_KEY: &str = "\0probe";

thread_local! {
    static IS_SPRUNG: Cell<bool> = const { Cell::new(false) };
}

/// Where the traps are. The lists hold the [`address`] of each object, and are sorted.
#[derive(Copy, Clone)]
pub(super) enum Place<'a> {
    /// In this field of these objects.
    Field(&'a str, &'a [usize]),
    /// In a further field of these objects. Only a map reads it.
    Added(&'a [usize]),
}

pub(super) fn address(object: &Map<String, Value>) -> usize {
    std::ptr::from_ref(object).addr()
}

/// Returns whether a type accepts the input of a probe.
pub(super) type Parses = fn(Input<'_>) -> bool;

pub(super) fn parses<T: DeserializeOwned>(input: Input<'_>) -> bool {
    T::deserialize(input).is_ok()
}

/// Returns whether the type skips all traps. Any error gives `false`, so a doubt refuses no request.
pub(super) fn is_skipped(json: &Value, traps: Place<'_>, parses: Parses) -> bool {
    IS_SPRUNG.set(false);
    parses(Input::Json(json, traps)) && !IS_SPRUNG.get()
}

#[derive(Debug, thiserror::Error)]
#[error("the probe has failed")]
pub(super) struct Error;

impl de::Error for Error {
    fn custom<T: fmt::Display>(_: T) -> Error {
        Error
    }

    fn invalid_type(found: Unexpected<'_>, _: &dyn Expected) -> Error {
        if found == Unexpected::NewtypeStruct {
            IS_SPRUNG.set(true);
        }
        Error
    }
}

#[derive(Copy, Clone)]
pub(super) enum Input<'a> {
    Json(&'a Value, Place<'a>),
    Key(&'a str),
    /// Holds the number of remaining levels.
    Trap(u8),
}

fn entries<'a>(
    object: &'a Map<String, Value>,
    traps: Place<'a>,
) -> MapDeserializer<'a, impl Iterator<Item = (Input<'a>, Input<'a>)>, Error> {
    let is_among = |objects: &[usize]| objects.binary_search(&address(object)).is_ok();
    let (trapped, is_added) = match traps {
        Place::Field(name, objects) => (is_among(objects).then_some(name), false),
        Place::Added(objects) => (None, is_among(objects)),
    };
    let own = object.iter().map(move |(key, value)| match trapped == Some(key) {
        true => (Input::Key(key), Input::Trap(TRAP_LEVELS)),
        false => (Input::Key(key), Input::Json(value, traps)),
    });
    let added = is_added.then_some((Input::Key(ADDED_KEY), Input::Trap(TRAP_LEVELS)));
    MapDeserializer::new(own.chain(added))
}

/// Defines the methods for integers, which JSON quotes if they are keys.
macro_rules! integers {
    ($($method:ident)*) => {
        $(
            fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
                match self {
                    Input::Key(key) => {
                        let number: serde_json::Number = key.parse().map_err(|_| Error)?;
                        number.deserialize_any(visitor).map_err(|_| Error)
                    }
                    Input::Json(..) | Input::Trap(_) => self.deserialize_any(visitor),
                }
            }
        )*
    };
}

impl<'de> Deserializer<'de> for Input<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Input::Trap(0) => visitor.visit_unit(),
            Input::Trap(levels) => visitor.visit_newtype_struct(Input::Trap(levels - 1)),
            Input::Key(key) => visitor.visit_borrowed_str(key),
            Input::Json(Value::Array(items), traps) => {
                let items = items.iter().map(|item| Input::Json(item, traps));
                visitor.visit_seq(SeqDeserializer::new(items))
            }
            Input::Json(Value::Object(object), traps) => visitor.visit_map(entries(object, traps)),
            Input::Json(scalar, _) => scalar.deserialize_any(visitor).map_err(|_| Error),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Input::Json(Value::Null, _) => visitor.visit_none(),
            Input::Json(..) | Input::Key(_) | Input::Trap(_) => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Input::Trap(_) => self.deserialize_any(visitor),
            Input::Json(..) | Input::Key(_) => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Input::Key(name) => visitor.visit_enum(name.into_deserializer()),
            Input::Json(Value::String(name), _) => {
                visitor.visit_enum(name.as_str().into_deserializer())
            }
            Input::Json(Value::Object(object), traps) => {
                visitor.visit_enum(MapAccessDeserializer::new(entries(object, traps)))
            }
            Input::Json(..) | Input::Trap(_) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    forward_to_deserialize_any! {
        bool f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map struct identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for Input<'de> {
    type Deserializer = Input<'de>;

    fn into_deserializer(self) -> Input<'de> {
        self
    }
}
