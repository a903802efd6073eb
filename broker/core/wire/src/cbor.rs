//! Messages: CBOR maps (RFC 8949) with stable keys.

use std::fmt::Display;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, Impact, Request, limits};

/// A message of the protocol.
pub trait Message: Serialize + DeserializeOwned {
    /// The message name, for errors.
    const NAME: &'static str;
    /// Maximum size, in bytes.
    const BYTES_MAX: usize;

    /// Encodes the message.
    ///
    /// # Errors
    /// [`Error::MessageTooLong`].
    fn to_bytes(&self) -> Result<Bytes, Error> {
        encode(self)
    }

    /// Decodes the message from all of these bytes. Ignores unknown keys, so later versions can add
    /// some.
    ///
    /// # Errors
    /// [`Error::Message`], [`Error::MessageTooLong`].
    fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        decode(bytes)
    }

    /// Rejects a message that is too long.
    ///
    /// # Errors
    /// [`Error::MessageTooLong`].
    fn check_length(bytes: usize) -> Result<(), Error> {
        if bytes <= Self::BYTES_MAX {
            return Ok(());
        }
        Err(Error::MessageTooLong { message: Self::NAME, bytes, max: Self::BYTES_MAX })
    }
}

macro_rules! messages {
    ($($message:ident $name:literal $max:ident;)*) => {$(
        impl Message for crate::$message {
            const NAME: &'static str = $name;
            const BYTES_MAX: usize = limits::$max;

            // Compiled here, and not again in each crate that calls it: large messages take seconds.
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
    Response "response" RESPONSE_BYTES_MAX;
    ProduceOpen "produce open" OPEN_BYTES_MAX;
    ProduceOpened "produce opened" OPEN_BYTES_MAX;
    SubscribeOpen "subscribe open" OPEN_BYTES_MAX;
    SubscribeOpened "subscribe opened" OPEN_BYTES_MAX;
    Upload "upload" REQUEST_BYTES_MAX;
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

/// Why bytes are not the CBOR of any message.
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

/// Walks over one item without recursion, because serde would recurse as deep and reserve as much
/// as the sender claims. Rejects what no message contains: deep nesting, wrong counts, tags,
/// chunked strings, trailing bytes.
fn check_shape(bytes: &[u8]) -> Result<(), ShapeError> {
    let mut rest = bytes;
    // How many items each open array or map still needs; None: until a break.
    let mut open = [Some(0); limits::NESTING_MAX];
    let mut depth = 0;
    loop {
        let (major, argument) = head(&mut rest)?;
        let items = match (major, argument) {
            (0 | 1, Some(_)) => 0,
            (2 | 3, Some(length)) => {
                let length = usize::try_from(length).map_err(|_| ShapeError::Length)?;
                rest = rest.get(length..).ok_or(ShapeError::Length)?;
                0
            }
            (4 | 5, Some(count)) => count.saturating_mul(if major == 5 { 2 } else { 1 }),
            (4 | 5, None) => u64::MAX,
            (7, Some(_)) => 0,
            (7, None) if depth > 0 && open[depth - 1].is_none() => {
                depth -= 1;
                0
            }
            _ => return Err(ShapeError::Unsupported),
        };
        if items > 0 {
            if argument.is_some() && items > rest.len() as u64 {
                return Err(ShapeError::ItemCount);
            }
            *open.get_mut(depth).ok_or(ShapeError::TooDeep)? = argument.map(|_| items);
            depth += 1;
            continue;
        }
        while depth > 0 {
            let Some(left) = &mut open[depth - 1] else { break };
            *left -= 1;
            if *left > 0 {
                break;
            }
            depth -= 1;
        }
        if depth == 0 {
            return if rest.is_empty() { Ok(()) } else { Err(ShapeError::TrailingBytes) };
        }
    }
}

/// The major type of the next item, and its argument; None for an indefinite length or a break.
fn head(rest: &mut &[u8]) -> Result<(u8, Option<u64>), ShapeError> {
    let (&first, tail) = rest.split_first().ok_or(ShapeError::Truncated)?;
    let major = first >> 5;
    let info = first & 0x1f;
    let width = match info {
        0..=23 | 31 => 0,
        24..=27 => 1 << (info - 24),
        _ => return Err(ShapeError::NotCbor),
    };
    let (argument, tail) = tail.split_at_checked(width).ok_or(ShapeError::Truncated)?;
    *rest = tail;
    Ok(match info {
        0..=23 => (major, Some(u64::from(info))),
        31 => (major, None),
        _ => (major, Some(argument.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)))),
    })
}

#[cfg(test)]
mod tests;
