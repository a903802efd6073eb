//! Converts typed values to the bytes of a stream module's state entries, and back.
//!
//! A *part* is a field of a tuple or an item of a list. It is followed by a separator, and any such
//! separator or backslash within it is escaped with a backslash. The last field of a tuple is
//! written as it is.

use std::borrow::Cow;
use std::io::Write as _;

use super::decimal;
use super::layout::{Layout, WAYS_OUT};
use crate::{Context, Error, Result};

/// The separator after each field of a tuple but the last.
pub(super) const FIELD_END: u8 = b'|';
/// The separator after each item of a list.
const ITEM_END: u8 = b';';
const ESCAPE: u8 = b'\\';

/// A type that can be stored in an entry, or read from a table.
///
/// The provided encodings are text, so that `logmill module state` shows readable values. They are
/// stable across versions of this crate.
///
/// | type | encoding |
/// |---|---|
/// | numbers, `bool` | as by `Display` |
/// | `String`, `Vec<u8>` | the bytes |
/// | `()` | no bytes |
/// | tuples | the fields, separated by `\|` |
/// | `Vec<T>` | the items, each followed by `;` |
/// | `Json<T>` | JSON, for any type with serde's traits; needs the feature `json` |
///
/// In items, and in fields other than the last, a backslash precedes each separator and backslash.
///
/// ```
/// use logmill_module::stream::Codec;
///
/// let top = vec![(70_u64, "ada".to_owned()), (65, "grace".to_owned())];
/// assert_eq!(top.to_bytes()?, b"70|ada;65|grace;");
/// assert_eq!(<(u64, f64)>::decode(b"3|0.5")?, (3, 0.5));
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[diagnostic::on_unimplemented(
    note = "to store a type of your own, wrap it in `Json`, which needs the feature `json` of `logmill-module`"
)]
pub trait Codec: Sized {
    /// Appends the value's encoding to `out`.
    ///
    /// # Errors
    /// If the value has no encoding.
    fn encode(&self, out: &mut Vec<u8>) -> Result<()>;

    /// Decodes a value from all of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not the encoding of a value of this type.
    fn decode(bytes: &[u8]) -> Result<Self>;

    /// Returns the value's bytes.
    ///
    /// # Errors
    /// If the value has no encoding.
    fn to_bytes(&self) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(64);
        self.encode(&mut bytes)?;
        Ok(bytes)
    }

    /// Appends the value as a field of a tuple or an item of a list: escaped, and followed by the
    /// separator `end`.
    #[doc(hidden)]
    fn encode_part(&self, out: &mut Vec<u8>, end: u8) -> Result<()> {
        put_part(out, self, end)
    }

    /// Decodes a field of a tuple or an item of a list from the start of `bytes`, and advances
    /// `bytes` past the separator `end`.
    #[doc(hidden)]
    fn decode_part(bytes: &mut &[u8], end: u8) -> Result<Self> {
        take_part(bytes, end)
    }

    /// Adds the type of the value at `path` to a layout. A type that adds nothing is not compared
    /// between versions, so its `decode` decides what it can read.
    #[doc(hidden)]
    fn describe(_layout: &mut Layout, _path: &str) {}
}

/// Implements [`Codec::describe`] for a type without parts.
macro_rules! described_as {
    ($word:literal) => {
        fn describe(layout: &mut Layout, path: &str) {
            layout.add_type(path, $word);
        }
    };
}

/// Implements [`Codec`] with a type's `Display` and `FromStr`.
macro_rules! as_text {
    ($($type:ty: $word:literal),+) => {$(
        impl Codec for $type {
            described_as!($word);

            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                Ok(write!(out, "{self}")?)
            }

            fn decode(bytes: &[u8]) -> Result<Self> {
                Ok(str::from_utf8(bytes)?.parse()?)
            }
        }
    )+};
}

as_text!(f32: "number", f64: "number", bool: "boolean", String: "text");

/// Implements [`Codec`] for integer types. The encoding is that of `Display`, with a fast path for
/// numbers that fit a `u64`. Digits need no escapes.
macro_rules! integer {
    ($($type:ty),+) => {$(
        impl Codec for $type {
            described_as!("number");

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                match u64::try_from(*self).ok() {
                    Some(number) => decimal::put(out, number),
                    None => write!(out, "{self}")?,
                }
                Ok(())
            }

            fn decode(bytes: &[u8]) -> Result<Self> {
                match take_integer(bytes) {
                    Some((number, [])) => Ok(number),
                    _ => Ok(str::from_utf8(bytes)?.parse()?),
                }
            }

            #[inline]
            fn encode_part(&self, out: &mut Vec<u8>, end: u8) -> Result<()> {
                self.encode(out)?;
                out.push(end);
                Ok(())
            }

            fn decode_part(bytes: &mut &[u8], end: u8) -> Result<Self> {
                match take_integer(bytes) {
                    Some((number, [next, rest @ ..])) if *next == end => {
                        *bytes = rest;
                        Ok(number)
                    }
                    _ => take_part(bytes, end),
                }
            }
        }
    )+};
}

integer!(u16, u32, u64, u128, i16, i32, i64, i128);

/// Parses the leading digits of `bytes`, and returns the number with the remaining bytes. Returns
/// `None` if there are no digits, or the number does not fit a `T`.
#[inline]
fn take_integer<T: TryFrom<u64>>(bytes: &[u8]) -> Option<(T, &[u8])> {
    let (number, rest) = decimal::take(bytes)?;
    Some((number.try_into().ok()?, rest))
}

impl Codec for Vec<u8> {
    described_as!("bytes");

    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(self);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        Ok(bytes.to_vec())
    }
}

impl Codec for () {
    described_as!("nothing");

    fn encode(&self, _out: &mut Vec<u8>) -> Result<()> {
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        if !bytes.is_empty() {
            return Err(Error::new("expected no bytes"));
        }
        Ok(())
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        self.iter().try_for_each(|item| item.encode_part(out, ITEM_END))
    }

    fn decode(mut bytes: &[u8]) -> Result<Self> {
        let mut items = Self::new();
        while !bytes.is_empty() {
            items.push(T::decode_part(&mut bytes, ITEM_END)?);
        }
        Ok(items)
    }

    fn describe(layout: &mut Layout, path: &str) {
        layout.add_type(path, "list");
        T::describe(layout, &format!("{path}[]"));
    }
}

macro_rules! tuple {
    ($($field:ident $index:tt),+; $last:ident $last_index:tt) => {
        impl<$($field: Codec,)+ $last: Codec> Codec for ($($field,)+ $last) {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                $(self.$index.encode_part(out, FIELD_END)?;)+
                self.$last_index.encode(out)
            }

            fn decode(mut bytes: &[u8]) -> Result<Self> {
                Ok(($($field::decode_part(&mut bytes, FIELD_END)?,)+ $last::decode(bytes)?))
            }

            fn describe(layout: &mut Layout, path: &str) {
                layout.add_type(path, &format!("tuple of {}", $last_index + 1));
                $($field::describe(layout, &format!("{path}.{}", $index));)+
                $last::describe(layout, &format!("{path}.{}", $last_index));
            }
        }
    };
}

tuple!(A 0; B 1);
tuple!(A 0, B 1; C 2);
tuple!(A 0, B 1, C 2; D 3);
tuple!(A 0, B 1, C 2, D 3; E 4);
tuple!(A 0, B 1, C 2, D 3, E 4; F 5);

/// Appends a value as a part: with its separators and backslashes escaped, and followed by the
/// separator `end`.
fn put_part(out: &mut Vec<u8>, value: &impl Codec, end: u8) -> Result<()> {
    let start = out.len();
    value.encode(out)?;

    let is_special = |byte: &u8| *byte == end || *byte == ESCAPE;
    if out[start..].iter().any(is_special) {
        for byte in out.split_off(start) {
            if is_special(&byte) {
                out.push(ESCAPE);
            }
            out.push(byte);
        }
    }
    out.push(end);
    Ok(())
}

/// Decodes a part that [`put_part`] wrote, and advances `bytes` past its separator `end`. Copies
/// the part only if it has escapes.
fn take_part<T: Codec>(bytes: &mut &[u8], end: u8) -> Result<T> {
    let mut part = Cow::Borrowed(&[][..]);
    loop {
        let special = bytes.iter().position(|byte| *byte == end || *byte == ESCAPE);
        let (plain, rest) = bytes.split_at(special.unwrap_or(bytes.len()));
        if part.is_empty() {
            part = Cow::Borrowed(plain);
        } else {
            part.to_mut().extend_from_slice(plain);
        }

        match rest {
            [ESCAPE, escaped, rest @ ..] => {
                part.to_mut().push(*escaped);
                *bytes = rest;
            }
            [first, rest @ ..] if *first == end => {
                *bytes = rest;
                return T::decode(&part);
            }
            _ => return Err(format!("expected `{}`", char::from(end)).into()),
        }
    }
}

/// Returns the index at which the last item of an encoded list starts, or 0 if the list is empty.
pub(super) fn last_item_start(list: &[u8]) -> usize {
    let escapes = |end: usize| list[..end].iter().rev().take_while(|byte| **byte == ESCAPE).count();
    (1..list.len())
        .rfind(|start| list[start - 1] == ITEM_END && escapes(start - 1) % 2 == 0)
        .unwrap_or(0)
}

/// Decodes the value of a state entry. `name` is the entry's name, for the error message.
#[track_caller]
pub(super) fn decode_entry<T: Codec>(name: &str, value: &[u8]) -> Result<T> {
    let decoded = T::decode(value).map_err(|error| error.with_line(WAYS_OUT));
    decoded.context(format_args!("invalid value in entry {name}"))
}

/// Encodes the value of a state entry. `name` is the entry's name, for the error message.
#[track_caller]
pub(super) fn encode_entry(name: &str, value: &impl Codec) -> Result<Vec<u8>> {
    value.to_bytes().context(format_args!("cannot encode entry {name}"))
}

/// Reads and decodes an entry of the current record key. Returns `None` if there is no such entry.
#[track_caller]
pub(super) fn load<T: Codec>(name: &str) -> Result<Option<T>> {
    let Some(value) = super::keyed::get(name) else { return Ok(None) };
    decode_entry(name, &value).map(Some)
}

/// Encodes and writes an entry of the current record key. With `due`, the entry expires or fires as
/// a timer at that time.
#[track_caller]
pub(super) fn store(name: &str, value: &impl Codec, due: Option<super::Due>) -> Result<()> {
    super::keyed::set(name, encode_entry(name, value)?, due);
    Ok(())
}
