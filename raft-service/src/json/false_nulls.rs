//! Finds `NaN`, the infinities and `Some(None)`. `serde_json` writes all of them as `null`, so a client would
//! not get the original value back.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::Error;

type Done = Result<(), Error>;

/// Fails if `value` contains a `NaN`, an infinity or `Some(None)`.
pub(super) fn check(value: &(impl Serialize + ?Sized)) -> Done {
    value.serialize(Check { is_in_option: false })
}

/// A serializer that writes nothing.
struct Check {
    /// Whether the value is directly within a `Some`.
    is_in_option: bool,
}

/// Defines `Serializer` methods that always succeed: those for scalars that JSON represents exactly, and
/// those that begin a compound value, such as a sequence or a struct.
macro_rules! accept {
    ($result:ty = $value:expr; $($method:ident($($type:ty),*))*) => {
        $(
            fn $method(self $(, _: $type)*) -> Result<$result, Error> {
                Ok($value)
            }
        )*
    };
}

impl Serializer for Check {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    accept! { () = ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_unit() serialize_unit_struct(&str) serialize_unit_variant(&str, u32, &str)
    }

    accept! { Parts = Parts;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&str, usize) serialize_tuple_variant(&str, u32, &str, usize)
        serialize_struct(&str, usize) serialize_struct_variant(&str, u32, &str, usize)
    }

    fn serialize_f32(self, value: f32) -> Done {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Done {
        match value.is_finite() {
            true => Ok(()),
            false => Err(Error::custom(format!("JSON has no number {value}"))),
        }
    }

    fn serialize_none(self) -> Done {
        match self.is_in_option {
            true => Err(Error::custom("JSON cannot tell `Some(None)` from `None`")),
            false => Ok(()),
        }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        value.serialize(Check { is_in_option: true })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Done {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        _: &str,
        value: &T,
    ) -> Done {
        check(value)
    }
}

/// Checks each part of a value.
struct Parts;

macro_rules! check_parts {
    ($($trait:ident: $($method:ident($($key:ty)?))*,)*) => {
        $(
            impl ser::$trait for Parts {
                type Ok = ();
                type Error = Error;

                $(
                    fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? part: &T) -> Done {
                        check(part)
                    }
                )*

                fn end(self) -> Done {
                    Ok(())
                }
            }
        )*
    };
}

check_parts! {
    SerializeSeq: serialize_element(),
    SerializeTuple: serialize_element(),
    SerializeTupleStruct: serialize_field(),
    SerializeTupleVariant: serialize_field(),
    SerializeMap: serialize_key() serialize_value(),
    SerializeStruct: serialize_field(&'static str),
    SerializeStructVariant: serialize_field(&'static str),
}
