//! A serializer that writes nothing, and only lists a value's variants and left-out fields.

use std::any::{TypeId, type_name};
use std::fmt::Display;

use serde::Serialize;
use serde::ser::{self, Serializer};

use super::{Unfit, verified};
use crate::user_types::encode::SerdeError;
use crate::user_types::self_describing;

type Done = Result<(), SerdeError>;
type Name = &'static str;

#[derive(Default)]
pub(crate) struct Survey {
    /// The first occurrence of each variant that is not verified, in the order of the bytes.
    pub(super) variants: Vec<Variant>,
    pub(super) left_out_count: u64,
    /// The names of the first left-out field's type and of that field.
    first_left_out: Option<(Name, Name)>,
    /// The hash of the whole value's type, under which variants are verified. Nothing is verified under zero.
    root: u64,
    enum_count: u64,
}

#[derive(Copy, Clone, Debug)]
pub(super) struct Variant {
    /// The name of the enum, as serde gives it.
    pub(super) owner: Name,
    /// The Rust type of the field or item that holds the enum. It tells enums with equal names apart.
    pub(super) place: Name,
    pub(super) name: Name,
    pub(super) number: u32,
    /// The number of enums that precede this one in the value.
    pub(super) position: u64,
    /// The key in the cache of verified variants.
    pub(super) key: u64,
}

impl Variant {
    pub(super) fn changed(&self) -> Unfit {
        Unfit::ChangedVariant { owner: self.owner, variant: self.name }
    }
}

impl Survey {
    /// Returns the survey of `value`, with all its variants.
    pub(super) fn of<T: Serialize>(value: &T) -> Result<Survey, Unfit> {
        let mut survey = Survey::default();
        survey.add(value).map(|()| survey)
    }

    #[inline]
    pub(super) fn without_verified(root: TypeId) -> Survey {
        Survey { root: verified::key(root), ..Survey::default() }
    }

    #[inline]
    pub(super) fn add<T: Serialize>(&mut self, value: &T) -> Result<(), Unfit> {
        self.visit(value).map_err(|error| Unfit::Failed(error.to_string()))
    }

    #[inline]
    pub(super) fn left_out(&self) -> Option<Unfit> {
        self.first_left_out.map(|(owner, field)| Unfit::LeftOut { owner, field })
    }

    #[inline]
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) -> Done {
        value.serialize(Part { survey: self, place: type_name::<T>() })
    }

    fn add_variant(&mut self, place: Name, owner: Name, number: u32, name: Name) {
        let position = self.enum_count;
        self.enum_count += 1;
        let address = |name: Name| name.as_ptr().addr() as u64;
        let key = verified::key((self.root, address(place), address(name), u64::from(number)));
        if !verified::contains(key) && self.variants.iter().all(|it| it.key != key) {
            self.variants.push(Variant { owner, place, name, number, position, key });
        }
    }
}

/// The serializer for one field or item, whose Rust type is `place`.
struct Part<'s> {
    survey: &'s mut Survey,
    place: Name,
}

impl Part<'_> {
    #[inline]
    fn variant(self, owner: Name, number: u32, name: Name) -> Self {
        self.survey.add_variant(self.place, owner, number, name);
        self
    }

    #[inline]
    fn with_len(self, len: Option<usize>) -> Result<Self, SerdeError> {
        if len.is_some() { Ok(self) } else { Err(self.lacks_len()) }
    }

    #[cold]
    fn lacks_len(&self) -> SerdeError {
        let place = self.place.trim_start_matches('&');
        SerdeError::new(format!(
            "`{place}` does not announce its length, as with `#[serde(flatten)]`"
        ))
    }

    fn leave_out(&mut self, field: Name) -> Done {
        self.survey.left_out_count += 1;
        self.survey.first_left_out.get_or_insert((self.place.trim_start_matches('&'), field));
        Ok(())
    }
}

macro_rules! scalars {
    ($($method:ident($($type:ty)?))*) => {
        $(
            #[inline]
            fn $method(self $(, _: $type)?) -> Done {
                Ok(())
            }
        )*
    };
}

impl Serializer for Part<'_> {
    type Ok = ();
    type Error = SerdeError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit() serialize_unit_struct(Name)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Done {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        self.survey.visit(value)
    }

    #[inline]
    fn serialize_unit_variant(self, owner: Name, number: u32, name: Name) -> Done {
        self.variant(owner, number, name).serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Done {
        // The wrapper's content is only bytes, which would be expensive to compute.
        if name == self_describing::NAME { Ok(()) } else { self.survey.visit(value) }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        owner: Name,
        number: u32,
        name: Name,
        value: &T,
    ) -> Done {
        self.variant(owner, number, name).survey.visit(value)
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Result<Self, SerdeError> {
        self.with_len(len)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self, SerdeError> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, SerdeError> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        owner: Name,
        number: u32,
        name: Name,
        _: usize,
    ) -> Result<Self, SerdeError> {
        Ok(self.variant(owner, number, name))
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Self, SerdeError> {
        self.with_len(len)
    }

    #[inline]
    fn serialize_struct(self, _: Name, _: usize) -> Result<Self, SerdeError> {
        Ok(self)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        owner: Name,
        number: u32,
        name: Name,
        _: usize,
    ) -> Result<Self, SerdeError> {
        Ok(self.variant(owner, number, name))
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! compounds {
    ($($trait:ident { $($method:ident($($name:ty)?)),* $(; $skip:ident)? })*) => {
        $(
            impl ser::$trait for Part<'_> {
                type Ok = ();
                type Error = SerdeError;

                $(
                    #[inline]
                    fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Done {
                        self.survey.visit(part)
                    }
                )*

                $(
                    fn $skip(&mut self, field: Name) -> Done {
                        self.leave_out(field)
                    }
                )?

                #[inline]
                fn end(self) -> Done {
                    Ok(())
                }
            }
        )*
    };
}

compounds! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(Name); skip_field }
    SerializeStructVariant { serialize_field(Name); skip_field }
}
