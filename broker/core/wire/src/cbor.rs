//! Encodes and decodes *messages*: the structured payloads of frames, such as a request or a
//! response.
//!
//! A message is one CBOR item (RFC 8949), usually a map with stable keys. Serde recurses as deep
//! and reserves as much memory as the sender claims, and the sender may be hostile. So
//! [`check_shape`] validates the nesting and all lengths before serde sees the bytes.

use std::fmt::Display;

use bytes::Bytes;
use logmill_model::newer::tolerating;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, Impact, Request, Response, limits};

// The major types of CBOR items (RFC 8949, section 3.1). Type 6 is a tag, which no message has.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTE_STRING: u8 = 2;
const TEXT_STRING: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
/// The major type of floats, booleans, null and the *break* that ends an array or map of
/// indefinite length.
const SIMPLE: u8 = 7;

/// A value that is sent as CBOR in the body of a frame, and has a size limit.
pub trait Message: Serialize + DeserializeOwned {
    /// The name by which errors refer to the message, such as `request`.
    const NAME: &'static str;
    /// The maximum size of the encoded message, in bytes.
    const BYTES_MAX: usize;

    /// Encodes the message as CBOR.
    ///
    /// # Errors
    /// [`Error::MessageTooLong`] if the result exceeds the message's size limit.
    fn to_bytes(&self) -> Result<Bytes, Error> {
        encode(self)
    }

    /// Decodes a message that fills all of `bytes`. Unknown keys are ignored, so that later
    /// versions can add some, except among the parameters of a request.
    ///
    /// # Errors
    /// [`Error::Message`] if the bytes are malformed, and [`Error::MessageTooLong`] if they exceed
    /// the message's size limit.
    fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        decode(bytes)
    }

    /// Checks that an encoded length of `bytes` is within [`BYTES_MAX`](Self::BYTES_MAX).
    ///
    /// # Errors
    /// [`Error::MessageTooLong`] if it is not.
    fn check_length(bytes: usize) -> Result<(), Error> {
        if bytes <= Self::BYTES_MAX {
            return Ok(());
        }
        Err(Error::MessageTooLong { message: Self::NAME, bytes, max: Self::BYTES_MAX })
    }
}

/// Implements [`Message`] for each row: the type, its name in errors, and its limit in [`limits`].
macro_rules! messages {
    ($($message:ident $name:literal $max:ident;)*) => {$(
        impl Message for crate::$message {
            const NAME: &'static str = $name;
            const BYTES_MAX: usize = limits::$max;

            // `inline(never)` compiles the serde code once, here, and not again in each calling
            // crate. That takes seconds for a large message.
            #[inline(never)]
            fn to_bytes(&self) -> Result<Bytes, Error> {
                encode(self)
            }

            #[inline(never)]
            fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
                decode(bytes)
            }
        }
    )*};
}

messages! {
    Hello "hello" HELLO_BYTES_MAX;
    Welcome "welcome" HELLO_BYTES_MAX;
    ProduceOpen "produce open" OPEN_BYTES_MAX;
    ProduceOpened "produce opened" OPEN_BYTES_MAX;
    SubscribeOpen "subscribe open" OPEN_BYTES_MAX;
    SubscribeOpened "subscribe opened" OPEN_BYTES_MAX;
    Upload "upload" REQUEST_BYTES_MAX;
}

impl Message for Response {
    const NAME: &'static str = "response";
    const BYTES_MAX: usize = limits::RESPONSE_BYTES_MAX;

    #[inline(never)]
    fn to_bytes(&self) -> Result<Bytes, Error> {
        encode(self)
    }

    /// Also accepts the fields and enum cases that a newer broker has added.
    #[inline(never)]
    fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        tolerating(|| decode(bytes))
    }
}

impl Message for Request {
    const NAME: &'static str = "request";
    const BYTES_MAX: usize = limits::APPLY_BYTES_MAX;

    #[inline(never)]
    fn to_bytes(&self) -> Result<Bytes, Error> {
        let bytes = encode(self)?;
        check_request_length(self, bytes.len())?;
        Ok(bytes)
    }

    #[inline(never)]
    fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let request = decode(bytes)?;
        check_request_length(&request, bytes.len())?;
        Ok(request)
    }
}

/// Applies the lower size limit of all requests other than `catalog.apply`. `bytes` is the
/// request's encoded length.
fn check_request_length(request: &Request, bytes: usize) -> Result<(), Error> {
    let max = limits::REQUEST_BYTES_MAX;
    if bytes <= max || matches!(request, Request::CatalogApply(_)) {
        return Ok(());
    }
    Err(Error::MessageTooLong { message: Request::NAME, bytes, max })
}

impl Message for Vec<Impact> {
    const NAME: &'static str = "impacts";
    const BYTES_MAX: usize = limits::FAULT_IMPACTS_BYTES_MAX;

    /// Also accepts the kinds of impacts that a newer broker has added.
    fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        tolerating(|| decode(bytes))
    }
}

fn encode<M: Message>(message: &M) -> Result<Bytes, Error> {
    let bytes = minicbor_serde::to_vec(message).map_err(|error| malformed(M::NAME, error))?;
    M::check_length(bytes.len())?;
    Ok(bytes.into())
}

fn decode<M: Message>(bytes: &[u8]) -> Result<M, Error> {
    M::check_length(bytes.len())?;
    check_shape(bytes).map_err(|error| malformed(M::NAME, error))?;
    minicbor_serde::from_slice(bytes).map_err(|error| malformed(M::NAME, error))
}

fn malformed(message: &'static str, what: impl Display) -> Error {
    Error::Message { message, what: what.to_string() }
}

/// The reason why [`check_shape`] rejects some bytes, regardless of the message that they should
/// be.
#[derive(Debug, thiserror::Error)]
enum ShapeError {
    #[error("unexpected end of input")]
    Truncated,
    #[error("not CBOR")]
    NotCbor,
    #[error("invalid length")]
    Length,
    #[error("invalid item count")]
    ItemCount,
    #[error("unexpected break, tag or chunked string")]
    Unsupported,
    #[error("nested too deeply")]
    TooDeep,
    #[error("trailing bytes")]
    TrailingBytes,
}

/// Checks that `bytes` are exactly one CBOR item that is safe to deserialize, without recursing
/// or allocating.
///
/// Rejects deep nesting, lengths and counts that exceed the input, tags, chunked strings and
/// trailing bytes. No valid message has any of these.
fn check_shape(bytes: &[u8]) -> Result<(), ShapeError> {
    let mut rest = bytes;
    // A stack of the arrays and maps that enclose the current item, each with the number of items
    // that it still needs. `None` is one of indefinite length, which ends with a break.
    let mut open = [Some(0); limits::NESTING_MAX];
    let mut depth = 0;

    loop {
        let Head { major_type, argument } = read_head(&mut rest)?;
        let nested_items = match (major_type, argument) {
            (UNSIGNED | NEGATIVE | SIMPLE, Some(_)) => 0,
            (BYTE_STRING | TEXT_STRING, Some(length)) => {
                let length = usize::try_from(length).map_err(|_| ShapeError::Length)?;
                rest = rest.get(length..).ok_or(ShapeError::Length)?;
                0
            }
            (ARRAY, Some(count)) => count,
            (MAP, Some(pairs)) => pairs.saturating_mul(2),
            (ARRAY | MAP, None) => u64::MAX,
            // A break completes the innermost container, if that has an indefinite length.
            (SIMPLE, None) if depth > 0 && open[depth - 1].is_none() => {
                depth -= 1;
                0
            }
            _ => return Err(ShapeError::Unsupported),
        };

        if nested_items > 0 {
            let is_definite = argument.is_some();
            // Each item takes at least one byte.
            if is_definite && nested_items > rest.len() as u64 {
                return Err(ShapeError::ItemCount);
            }
            let slot = open.get_mut(depth).ok_or(ShapeError::TooDeep)?;
            *slot = is_definite.then_some(nested_items);
            depth += 1;
            continue;
        }

        // An item is complete, which may in turn complete the containers around it.
        while depth > 0 {
            let Some(missing) = &mut open[depth - 1] else { break };
            *missing -= 1;
            if *missing > 0 {
                break;
            }
            depth -= 1;
        }
        if depth == 0 {
            return if rest.is_empty() { Ok(()) } else { Err(ShapeError::TrailingBytes) };
        }
    }
}

/// The first bytes of a CBOR item, which give its type and its value or length.
struct Head {
    major_type: u8,
    /// An integer's value, a string's length in bytes, or the number of an array's items or a
    /// map's pairs. `None` for an indefinite length or a break.
    argument: Option<u64>,
}

/// Reads the head of the next CBOR item, and advances `rest` past it.
fn read_head(rest: &mut &[u8]) -> Result<Head, ShapeError> {
    let (&first, tail) = rest.split_first().ok_or(ShapeError::Truncated)?;
    let major_type = first >> 5;
    // The low five bits are the argument itself, or give its width, or mean "indefinite" (31).
    let info = first & 0x1f;
    let width = match info {
        0..=23 | 31 => 0,
        24..=27 => 1 << (info - 24),
        _ => return Err(ShapeError::NotCbor),
    };
    let (big_endian, tail) = tail.split_at_checked(width).ok_or(ShapeError::Truncated)?;
    *rest = tail;

    let argument = match info {
        0..=23 => Some(u64::from(info)),
        31 => None,
        _ => Some(big_endian.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))),
    };
    Ok(Head { major_type, argument })
}

#[cfg(test)]
mod tests;
