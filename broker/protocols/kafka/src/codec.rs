//! The Kafka wire encoding: fields in order, some present only in certain versions.
//!
//! In *flexible* versions, lengths are varints and each structure ends with optional tagged fields.
//! Lengths are checked against the remaining input before anything is allocated.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A request that does not match the schema of its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed request: {0}")]
pub struct Malformed(pub(crate) &'static str);

/// The maximum total number of elements in the arrays of a request. A decoded element can take a
/// hundred times more memory than its encoding.
const ELEMENTS_MAX: usize = 65_536;
/// An upper bound for the encoded size of a length prefix, in bytes.
const LENGTH_BYTES_MAX: usize = 5;

const TRUNCATED: Malformed = Malformed("unexpected end of input");

/// Decodes a message of a given version.
#[derive(Debug, Clone)]
pub(crate) struct Reader {
    pub(crate) bytes: Bytes,
    /// The number of array elements that have been decoded so far.
    pub(crate) elements: usize,
    pub(crate) version: i16,
    pub(crate) is_flexible: bool,
}

/// Encodes a message of a given version.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) bytes: BytesMut,
    pub(crate) version: i16,
    pub(crate) is_flexible: bool,
}

/// A value in a Kafka message, which can be decoded and encoded.
pub(crate) trait Field: Sized {
    fn read(from: &mut Reader) -> Result<Self, Malformed>;
    fn write(&self, to: &mut Writer);
    /// An upper bound for the value's encoded size in any version, in bytes.
    fn encoded_max(&self) -> usize {
        size_of::<Self>()
    }
}

/// The width of a length prefix in non-flexible versions.
#[derive(Debug, Clone, Copy)]
enum LengthWidth {
    /// 16 bits, for strings.
    Short,
    /// 32 bits, for byte strings and arrays.
    Long,
}

/// Defines message structs. A version range in brackets limits a field to those versions; in others
/// it has its default value.
macro_rules! messages {
    ($($(#[doc = $doc:literal])* $name:ident { $($field:ident $([$($versions:tt)+])?: $type:ty,)* })*) => {$(
        $(#[doc = $doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub(crate) struct $name { $(pub(crate) $field: $type,)* }

        impl $crate::codec::Field for $name {
            fn read(from: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                let read = Self {
                    $($field: $(if !($($versions)+).contains(&from.version) { Default::default() } else)? {
                        $crate::codec::Field::read(from)?
                    },)*
                };
                from.skip_tags()?;
                Ok(read)
            }

            fn write(&self, to: &mut $crate::codec::Writer) {
                $($(if ($($versions)+).contains(&to.version))? {
                    $crate::codec::Field::write(&self.$field, to);
                })*
                to.end_tags();
            }

            fn encoded_max(&self) -> usize {
                1 $(+ $crate::codec::Field::encoded_max(&self.$field))*
            }
        }
    )*};
}
pub(crate) use messages;

impl Reader {
    fn varint(&mut self) -> Result<u32, Malformed> {
        let mut value = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.bytes.try_get_u8().map_err(|_| TRUNCATED)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| Malformed("a length is too large"));
            }
        }
        Err(Malformed("a length has too many bytes"))
    }

    /// Reads the length of a string, byte string or array. Returns `None` for null.
    fn length(&mut self, width: LengthWidth) -> Result<Option<usize>, Malformed> {
        if self.is_flexible {
            return Ok(self.varint()?.checked_sub(1).map(|length| length as usize));
        }
        let length = match width {
            LengthWidth::Short => self.bytes.try_get_i16().map(i32::from),
            LengthWidth::Long => self.bytes.try_get_i32(),
        };
        match length.map_err(|_| TRUNCATED)? {
            -1 => Ok(None),
            length => {
                usize::try_from(length).map(Some).map_err(|_| Malformed("a length is negative"))
            }
        }
    }

    fn take(&mut self, length: usize) -> Result<Bytes, Malformed> {
        if length > self.bytes.len() { Err(TRUNCATED) } else { Ok(self.bytes.split_to(length)) }
    }

    /// Skips the tagged fields at the end of a structure, in flexible versions.
    pub(crate) fn skip_tags(&mut self) -> Result<(), Malformed> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                self.varint()?;
                let length = self.varint()? as usize;
                self.take(length)?;
            }
        }
        Ok(())
    }
}

impl Writer {
    /// Writes the length of a string, byte string or array. `None` stands for null.
    fn length(&mut self, length: Option<usize>, width: LengthWidth) {
        if self.is_flexible {
            let mut value = length.map_or(0, |length| length + 1);
            while value >= 0x80 {
                self.bytes.put_u8(0x80 | (value & 0x7f) as u8);
                value >>= 7;
            }
            self.bytes.put_u8(value as u8);
            return;
        }
        match width {
            LengthWidth::Short => {
                let length = length.map_or(-1, |length| i16::try_from(length).unwrap_or(i16::MAX));
                self.bytes.put_i16(length);
            }
            LengthWidth::Long => {
                let length = length.map_or(-1, |length| i32::try_from(length).unwrap_or(i32::MAX));
                self.bytes.put_i32(length);
            }
        }
    }

    /// Ends a structure with an empty set of tagged fields, in flexible versions.
    pub(crate) fn end_tags(&mut self) {
        if self.is_flexible {
            self.bytes.put_u8(0);
        }
    }
}

/// Implements [`Field`] for big-endian integer types, given each type with its `Buf` and `BufMut`
/// methods.
macro_rules! numbers {
    ($($type:ident $get:ident $put:ident)*) => {$(
        impl Field for $type {
            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                from.bytes.$get().map_err(|_| TRUNCATED)
            }

            fn write(&self, to: &mut Writer) {
                to.bytes.$put(*self);
            }
        }
    )*};
}
numbers! {
    i8 try_get_i8 put_i8
    i16 try_get_i16 put_i16
    i32 try_get_i32 put_i32
    i64 try_get_i64 put_i64
    u128 try_get_u128 put_u128
}

impl Field for bool {
    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        Ok(i8::read(from)? != 0)
    }

    fn write(&self, to: &mut Writer) {
        i8::from(*self).write(to);
    }
}

impl Field for Option<String> {
    fn encoded_max(&self) -> usize {
        self.as_ref().map_or(LENGTH_BYTES_MAX, Field::encoded_max)
    }

    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        let Some(length) = from.length(LengthWidth::Short)? else { return Ok(None) };
        let text = String::from_utf8(from.take(length)?.into());
        text.map(Some).map_err(|_| Malformed("a string is not valid UTF-8"))
    }

    fn write(&self, to: &mut Writer) {
        match self {
            Some(text) => text.write(to),
            None => to.length(None, LengthWidth::Short),
        }
    }
}

impl Field for Option<Bytes> {
    fn encoded_max(&self) -> usize {
        self.as_ref().map_or(LENGTH_BYTES_MAX, Field::encoded_max)
    }

    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        from.length(LengthWidth::Long)?.map(|length| from.take(length)).transpose()
    }

    fn write(&self, to: &mut Writer) {
        to.length(self.as_ref().map(Bytes::len), LengthWidth::Long);
        to.bytes.put_slice(self.as_deref().unwrap_or_default());
    }
}

impl<T: Field> Field for Option<Vec<T>> {
    fn encoded_max(&self) -> usize {
        self.as_ref().map_or(LENGTH_BYTES_MAX, Field::encoded_max)
    }

    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        let Some(count) = from.length(LengthWidth::Long)? else { return Ok(None) };
        // Each element takes at least one byte.
        if count > from.bytes.len() {
            return Err(TRUNCATED);
        }
        from.elements += count;
        if from.elements > ELEMENTS_MAX {
            return Err(Malformed("more than 65,536 elements in arrays"));
        }
        (0..count).map(|_| T::read(from)).collect::<Result<_, _>>().map(Some)
    }

    fn write(&self, to: &mut Writer) {
        to.length(self.as_ref().map(Vec::len), LengthWidth::Long);
        self.iter().flatten().for_each(|element| element.write(to));
    }
}

/// Implements [`Field`] for length-prefixed types that are never written as null. A null in the
/// input is read as an empty value.
macro_rules! not_null {
    ($([$($parameter:tt)*] $type:ty)*) => {$(
        impl$($parameter)* Field for $type {
            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                Ok(Option::<Self>::read(from)?.unwrap_or_default())
            }

            fn write(&self, to: &mut Writer) {
                // Avoids copying the content into an `Option`.
                write_present(self, to);
            }

            fn encoded_max(&self) -> usize {
                LENGTH_BYTES_MAX + self.content_max()
            }
        }
    )*};
}
not_null! { [] String [] Bytes [<T: Field>] Vec<T> }

/// A non-null, length-prefixed value.
trait Present {
    const WIDTH: LengthWidth;

    /// The value of the length prefix: a number of bytes, or of array elements.
    fn length(&self) -> usize;

    /// Writes the content that follows the length prefix.
    fn content(&self, to: &mut Writer);

    /// An upper bound for the encoded size of the content, in bytes.
    fn content_max(&self) -> usize {
        self.length()
    }
}

fn write_present<T: Present>(value: &T, to: &mut Writer) {
    to.length(Some(value.length()), T::WIDTH);
    value.content(to);
}

/// The length to which strings are truncated, because non-flexible versions have 16-bit lengths.
const TEXT_BYTES_MAX: usize = 0x7fff;

impl Present for String {
    const WIDTH: LengthWidth = LengthWidth::Short;

    fn length(&self) -> usize {
        self.floor_char_boundary(TEXT_BYTES_MAX)
    }

    fn content(&self, to: &mut Writer) {
        to.bytes.put_slice(&self.as_bytes()[..self.floor_char_boundary(TEXT_BYTES_MAX)]);
    }
}

impl Present for Bytes {
    const WIDTH: LengthWidth = LengthWidth::Long;

    fn length(&self) -> usize {
        self.len()
    }

    fn content(&self, to: &mut Writer) {
        to.bytes.put_slice(self);
    }
}

impl<T: Field> Present for Vec<T> {
    const WIDTH: LengthWidth = LengthWidth::Long;

    fn content_max(&self) -> usize {
        self.iter().map(Field::encoded_max).sum()
    }

    fn length(&self) -> usize {
        self.len()
    }

    fn content(&self, to: &mut Writer) {
        self.iter().for_each(|element| element.write(to));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    messages! {
        Inner { name: String, since_two [2..]: Option<String>, }
        Outer { number: i32, until_one [..=1]: i64, inner: Vec<Inner>, bytes: Option<Bytes>, }
    }

    fn written(message: &impl Field, version: i16, is_flexible: bool) -> Bytes {
        let mut writer = Writer { bytes: BytesMut::new(), version, is_flexible };
        message.write(&mut writer);
        assert!(writer.bytes.len() <= message.encoded_max());
        writer.bytes.freeze()
    }

    fn read<T: Field>(bytes: Bytes, version: i16, is_flexible: bool) -> Result<T, Malformed> {
        T::read(&mut Reader { bytes, elements: 0, version, is_flexible })
    }

    #[test]
    fn a_version_has_only_its_fields() {
        let inner = Inner { name: "a".into(), since_two: Some("b".into()) };
        let outer = Outer { number: 1, until_one: 2, inner: vec![inner], bytes: None };
        let old = written(&outer, 1, false);
        let expected = b"\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x01\0\x01a\xff\xff\xff\xff";
        assert_eq!(&old[..], expected);
        assert_eq!(read::<Outer>(old, 1, false).unwrap().inner[0].since_two, None);
        let flexible = written(&outer, 2, true);
        assert_eq!(&flexible[..], b"\0\0\0\x01\x02\x02a\x02b\0\0\0");
        assert_eq!(read::<Outer>(flexible, 2, true).unwrap(), Outer { until_one: 0, ..outer });
    }

    #[test]
    fn oversized_count_allocates_nothing() {
        for bytes in [&b"\0\0\0\x01\x7f\xff\xff\xff"[..], b"\0\0\0\x01\xff\xff\xff\xff\x0f"] {
            for is_flexible in [false, true] {
                assert!(read::<Outer>(Bytes::from_static(bytes), 2, is_flexible).is_err());
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes: Vec<u8>, version in 0..4_i16, is_flexible: bool) {
            let _ = read::<Outer>(bytes.into(), version, is_flexible);
        }
    }
}
