//! Writes a command as JSON for a person to read. The form is that of `serde_json`, with these differences:
//!
//! - A map key that is no string becomes a string with the key's JSON.
//! - Bytes become a string if they are UTF-8.
//! - `NaN` and the infinities become strings.
//! - All characters that could control a terminal or reorder the line are escaped.

use serde::ser::{self, Serialize, Serializer};

use crate::quoted::disturbs_line;
use crate::user_types::encode::SerdeError;

/// The maximum nesting of keys within keys. Each level doubles the number of backslashes.
const KEY_DEPTH_MAX: u8 = 4;

type Text = Result<String, SerdeError>;
type Begun = Result<Parts, SerdeError>;

pub(super) fn write(value: &impl Serialize) -> Text {
    value.serialize(Json { key_depth: 0 })
}

pub(super) fn string(text: &str) -> String {
    let mut json = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => json.extend(c.escape_default()),
            _ if disturbs_line(c) => json += &format!("\\u{:04x}", u32::from(c)),
            _ => json.push(c),
        }
    }
    json + "\""
}

pub(super) fn bytes(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| format!("{bytes:?}").replace(' ', ""), string)
}

#[derive(Copy, Clone)]
struct Json {
    key_depth: u8,
}

impl Json {
    fn begin(self, text: impl Into<String>, end: &'static str) -> Begun {
        Ok(Parts { json: self, text: text.into(), separator: "", end })
    }
}

macro_rules! scalars {
    (|$value:ident| $text:expr; $($method:ident($type:ty))*) => {
        $(
            fn $method(self, $value: $type) -> Text {
                Ok($text)
            }
        )*
    };
}

impl Serializer for Json {
    type Ok = String;
    type Error = SerdeError;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    scalars! { |value| value.to_string();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool)
    }
    scalars! { |value| if value.is_finite() { format!("{value:?}") } else { format!("\"{value}\"") };
        serialize_f32(f32) serialize_f64(f64)
    }
    scalars! { |value| string(&value.to_string()); serialize_char(char) }
    scalars! { |value| string(value); serialize_str(&str) }
    scalars! { |value| bytes(value); serialize_bytes(&[u8]) }

    fn serialize_unit(self) -> Text {
        Ok("null".to_owned())
    }

    fn serialize_none(self) -> Text {
        self.serialize_unit()
    }

    fn serialize_unit_struct(self, _: &str) -> Text {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Text {
        Ok(string(variant))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Text {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Text {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Text {
        Ok(format!("{{{}:{}}}", string(variant), value.serialize(self)?))
    }

    fn serialize_seq(self, _: Option<usize>) -> Begun {
        self.begin("[", "]")
    }

    fn serialize_tuple(self, _: usize) -> Begun {
        self.begin("[", "]")
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Begun {
        self.begin("[", "]")
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Begun {
        self.begin(format!("{{{}:[", string(variant)), "]}")
    }

    fn serialize_map(self, _: Option<usize>) -> Begun {
        self.begin("{", "}")
    }

    fn serialize_struct(self, _: &str, _: usize) -> Begun {
        self.begin("{", "}")
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Begun {
        self.begin(format!("{{{}:{{", string(variant)), "}}")
    }
}

/// An array or an object that is not closed yet.
struct Parts {
    json: Json,
    text: String,
    /// The text that precedes the next part.
    separator: &'static str,
    end: &'static str,
}

impl Parts {
    fn push(&mut self, part: &str, next_separator: &'static str) {
        self.text.extend([self.separator, part]);
        self.separator = next_separator;
    }
}

macro_rules! parts {
    ($($trait:ident: $method:ident($($key:ident)?) { $($more:item)? })*) => {
        $(
            impl ser::$trait for Parts {
                type Ok = String;
                type Error = SerdeError;

                fn $method<T: Serialize + ?Sized>(
                    &mut self,
                    $($key: &'static str,)?
                    part: &T,
                ) -> Result<(), SerdeError> {
                    $(self.push(&string($key), ":");)?
                    self.push(&part.serialize(self.json)?, ",");
                    Ok(())
                }

                fn end(self) -> Text {
                    Ok(self.text + self.end)
                }

                $($more)?
            }
        )*
    };
}

parts! {
    SerializeSeq: serialize_element() {}
    SerializeTuple: serialize_element() {}
    SerializeTupleStruct: serialize_field() {}
    SerializeTupleVariant: serialize_field() {}
    SerializeStruct: serialize_field(key) {}
    SerializeStructVariant: serialize_field(key) {}
    SerializeMap: serialize_value() {
        fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), SerdeError> {
            if self.json.key_depth == KEY_DEPTH_MAX {
                return Err(SerdeError::new("its map keys are nested too deeply for JSON"));
            }
            let key = key.serialize(Json { key_depth: self.json.key_depth + 1 })?;
            self.push(&if key.starts_with('"') { key } else { string(&key) }, ":");
            Ok(())
        }
    }
}
