//! Finds the values that `serde_json` silently writes as `null`, and that would therefore be lost
//! when they are stored as state.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::{Error, Result};

/// Fails if the value contains a float that is not finite, or a `Some` that would be read as `None`.
pub(super) fn check<T: Serialize + ?Sized>(value: &T) -> Result<()> {
    value.serialize(IsNull).map(drop)
}

/// A serializer that writes nothing. It returns whether the JSON of a value would be `null`, and
/// fails for a value that JSON would lose.
struct IsNull;

/// The name of a type, variant or field, as serde passes it to a serializer.
type Name = &'static str;

/// Defines serializer methods that ignore their arguments, and return `Ok($result)` as a
/// `Result<$type>`.
macro_rules! constant {
    ($result:expr, $type:ty: $($method:ident($($argument:ty),*))+) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$type> {
            Ok($result)
        }
    )+};
}

impl Serializer for IsNull {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    constant! { true, bool: serialize_none() serialize_unit() serialize_unit_struct(Name) }
    constant! { false, bool:
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_unit_variant(Name, u32, Name)
    }
    constant! { Self, Self:
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Name, usize) serialize_tuple_variant(Name, u32, Name, usize)
        serialize_struct(Name, usize) serialize_struct_variant(Name, u32, Name, usize)
    }

    fn serialize_f32(self, value: f32) -> Result<bool> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<bool> {
        if !value.is_finite() {
            return Err(Error::custom(format_args!("{value} has no JSON form")));
        }
        Ok(false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool> {
        let is_null = value.serialize(self)?;
        if is_null {
            return Err(Error::custom("`Some` of a null value would be read as `None`"));
        }
        Ok(false)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Result<bool> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        _: Name,
        value: &T,
    ) -> Result<bool> {
        check(value)?;
        Ok(false)
    }
}

/// Implements one of serde's traits for compound values, such as `SerializeSeq`, with methods that
/// [`check`] each element.
macro_rules! container {
    ($trait:ident: $($method:ident($($name:ty)?))+) => {
        impl ser::$trait for IsNull {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result<()> {
                check(value)
            })+

            constant! { false, bool: end() }
        }
    };
}

container!(SerializeSeq: serialize_element());
container!(SerializeTuple: serialize_element());
container!(SerializeTupleStruct: serialize_field());
container!(SerializeTupleVariant: serialize_field());
container!(SerializeMap: serialize_key() serialize_value());
container!(SerializeStruct: serialize_field(Name));
container!(SerializeStructVariant: serialize_field(Name));
