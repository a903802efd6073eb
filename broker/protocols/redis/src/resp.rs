//! Parses requests and encodes replies in the [Redis serialization
//! protocol](https://redis.io/docs/latest/develop/reference/protocol-spec/) (RESP).
//!
//! A request is a flat array of *bulk strings*, each of which has its length before its bytes. An
//! *inline* request is a line of words instead. Nothing nests, so parsing needs no recursion.

use std::io::Write as _;

use bytes::{Buf as _, Bytes, BytesMut};

use crate::error::{Error, Result};
use crate::limits::{ARGUMENTS_MAX, INLINE_BYTES_MAX};

/// The maximum size of a line that announces a length, in bytes: its type character, a sign, 20
/// digits and CRLF.
const LENGTH_BYTES_MAX: usize = 24;

/// A command with its arguments.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Request {
    /// The name of the command, followed by its arguments. Never empty in a complete request.
    pub(crate) arguments: Vec<Bytes>,
    /// The memory that the request occupies, in bytes.
    pub(crate) bytes: usize,
}

/// Splits a byte stream into requests. It examines each argument once, however the bytes arrive.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    /// The arguments of the current request that have arrived so far.
    partial: Request,
    /// The number of arguments that `partial` still lacks.
    missing: usize,
    /// The length of the next argument in bytes, once the line that announces it was consumed.
    length: Option<usize>,
}

/// Returns the error for a request that violates the protocol.
fn invalid(what: &str) -> Error {
    Error::new(format_args!("Protocol error: {what}"))
}

impl Parser {
    /// Consumes the next request from `buffer`, or as much of it as has arrived, and then returns
    /// `None`. Fails if the request is malformed or exceeds `max` bytes. After an error, the stream
    /// cannot be continued.
    pub(crate) fn next(&mut self, buffer: &mut BytesMut, max: usize) -> Result<Option<Request>> {
        while self.missing == 0 {
            if buffer.first() != Some(&b'*') {
                match take_inline(buffer, max.min(INLINE_BYTES_MAX))? {
                    Some(request) if request.arguments.is_empty() => continue,
                    request => return Ok(request),
                }
            }
            let Some(count) = take_length(buffer, "invalid multibulk length")? else {
                return Ok(None);
            };
            if count > ARGUMENTS_MAX {
                return Err(invalid(&format!("a request has at most {ARGUMENTS_MAX} arguments")));
            }
            self.missing = count;
            self.partial.arguments.reserve(count.min(16));
        }

        while self.missing > 0 {
            if self.length.is_none() {
                if buffer.first().is_some_and(|first| *first != b'$') {
                    return Err(invalid("expected '$'"));
                }
                self.length = take_length(buffer, "invalid bulk length")?;
            }
            let Some(length) = self.length else { return Ok(None) };
            if length > max.saturating_sub(self.partial.bytes) || self.partial.bytes > max {
                return Err(invalid(&format!("the request exceeds {max} bytes")));
            }
            match buffer.get(length..length + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err(invalid("a bulk string is longer than its length")),
            }
            self.partial.arguments.push(buffer.split_to(length).freeze());
            buffer.advance(2);
            self.partial.bytes += length + 2 * size_of::<Bytes>();
            self.length = None;
            self.missing -= 1;
        }
        Ok(Some(std::mem::take(&mut self.partial)))
    }

    /// Returns the memory of the incomplete request in bytes, apart from what is still in the
    /// buffer.
    pub(crate) fn held_bytes(&self) -> usize {
        self.partial.bytes
    }

    /// Returns how many more bytes than `buffer` has are known to be needed for the current
    /// request. That is at least 1.
    pub(crate) fn missing_bytes(&self, buffer: &[u8]) -> usize {
        self.length.unwrap_or(0).saturating_sub(buffer.len()) + 1
    }
}

/// Consumes a line such as `*3` or `$5`, and returns its number. Returns `None` if the line is
/// incomplete. `problem` is the text of the error for an invalid one.
fn take_length(buffer: &mut BytesMut, problem: &str) -> Result<Option<usize>> {
    let Some(end) = buffer.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if buffer.len() < LENGTH_BYTES_MAX { Ok(None) } else { Err(invalid(problem)) };
    };
    let digits = buffer[1..end].strip_suffix(b"\r");
    let length = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    buffer.advance(end + 1);
    length.map(Some).ok_or_else(|| invalid(problem))
}

/// Consumes an inline request of at most `max` bytes, which has no arguments if the line is blank.
/// Returns `None` if the line is incomplete.
fn take_inline(buffer: &mut BytesMut, max: usize) -> Result<Option<Request>> {
    let Some(end) = buffer.iter().take(max).position(|byte| *byte == b'\n') else {
        return if buffer.len() < max { Ok(None) } else { Err(invalid("too big inline request")) };
    };
    let line = buffer.split_to(end + 1).freeze();
    if line.iter().any(|byte| matches!(byte, b'"' | b'\'')) {
        return Err(invalid("an inline request cannot have quotes; send an array"));
    }

    let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let arguments = Vec::from_iter(words.map(|word| line.slice_ref(word)));

    // A web page can make a browser send a request to a loopback port, with commands in its body.
    let is_http =
        |word: &Bytes| word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:");
    if arguments.first().is_some_and(is_http) {
        return Err(invalid("this port does not serve HTTP"));
    }
    Ok(Some(Request { bytes: line.len() + size_of_val(&arguments[..]), arguments }))
}

/// The version of RESP that a client has chosen with `HELLO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Version {
    #[default]
    Resp2,
    Resp3,
}

/// A reply, which can be encoded in either version of RESP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A simple string, such as `OK`.
    Status(&'static str),
    Error(Box<Error>),
    Integer(i64),
    Bulk(Vec<u8>),
    /// A missing string.
    Null,
    /// A missing array.
    NullArray,
    Array(Vec<Self>),
    /// A map that RESP2 encodes as a flat array of alternating keys and values.
    Map(Vec<(Self, Self)>),
    /// A map that RESP2 encodes as an array of pairs.
    Pairs(Vec<(Self, Self)>),
    /// A value that is already encoded, and is the same in both versions.
    Encoded(Vec<u8>),
}

impl Reply {
    pub(crate) const OK: Self = Self::Status("OK");

    /// Creates a bulk string with `text`.
    pub(crate) fn text(text: impl ToString) -> Self {
        Self::Bulk(text.to_string().into_bytes())
    }

    /// Creates an integer reply. A `count` that does not fit becomes `i64::MAX`.
    pub(crate) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Creates a [`Map`](Self::Map) with these field names and values.
    pub(crate) fn map<const N: usize>(fields: [(&str, Self); N]) -> Self {
        Self::Map(fields.map(|(name, value)| (Self::text(name), value)).into())
    }

    /// Appends the reply to `out` in this `version` of RESP.
    pub(crate) fn encode(self, version: Version, out: &mut Vec<u8>) {
        match (self, version) {
            (Self::Status(text), _) => put_line(out, '+', text),
            (Self::Error(error), _) => put_line(out, '-', error),
            (Self::Integer(number), _) => put_line(out, ':', number),
            (Self::Bulk(bytes), _) => put_bulk(out, &bytes),
            (Self::Encoded(bytes), _) => out.extend(bytes),
            (Self::Null | Self::NullArray, Version::Resp3) => put_line(out, '_', ""),
            (Self::Null, Version::Resp2) => put_line(out, '$', -1),
            (Self::NullArray, Version::Resp2) => put_line(out, '*', -1),
            (Self::Array(items), _) => {
                put_line(out, '*', items.len());
                for item in items {
                    item.encode(version, out);
                }
            }
            (Self::Map(pairs) | Self::Pairs(pairs), Version::Resp3) => {
                put_line(out, '%', pairs.len());
                for (key, value) in pairs {
                    key.encode(version, out);
                    value.encode(version, out);
                }
            }
            (Self::Map(pairs), Version::Resp2) => {
                put_line(out, '*', 2 * pairs.len());
                for (key, value) in pairs {
                    key.encode(version, out);
                    value.encode(version, out);
                }
            }
            (Self::Pairs(pairs), Version::Resp2) => {
                let pairs = pairs.into_iter().map(|(key, value)| Self::Array(vec![key, value]));
                Self::Array(pairs.collect()).encode(version, out);
            }
        }
    }
}

impl From<Result<Self>> for Reply {
    fn from(result: Result<Self>) -> Self {
        result.unwrap_or_else(|error| Self::Error(Box::new(error)))
    }
}

/// Appends a line with the RESP type character `kind` and `text` to `out`.
pub(crate) fn put_line(out: &mut Vec<u8>, kind: char, text: impl std::fmt::Display) {
    write!(out, "{kind}{text}\r\n").expect("writing to a vector cannot fail");
}

/// Appends `bytes` to `out` as a bulk string.
pub(crate) fn put_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    put_line(out, '$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(bytes: &[u8], step: usize) -> Result<Vec<Vec<Bytes>>> {
        let (mut parser, mut buffer, mut all) = (Parser::default(), BytesMut::new(), Vec::new());
        for chunk in bytes.chunks(step) {
            buffer.extend_from_slice(chunk);
            while let Some(request) = parser.next(&mut buffer, 4096)? {
                all.push(request.arguments);
            }
        }
        Ok(all)
    }

    proptest! {
        #[test]
        fn requests_do_not_depend_on_how_their_bytes_arrive(
            requests in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..5), 0..5),
            step in 1..50_usize,
        ) {
            let mut bytes = b"*0\r\n\r\n".to_vec();
            for request in &requests {
                let arguments = request.iter().cloned().map(Reply::Bulk);
                Reply::Array(arguments.collect()).encode(Version::Resp2, &mut bytes);
            }
            prop_assert_eq!(parse(&bytes, step).unwrap(), requests);
        }
    }

    #[test]
    fn an_inline_request_is_a_line_of_words() {
        assert_eq!(parse(b"XLEN  s\r\nPING\n", 3).unwrap(), [vec!["XLEN", "s"], vec!["PING"]]);
    }

    #[test]
    fn malformed_and_oversized_requests_are_rejected_before_their_bytes_arrive() {
        let empty_arguments = format!("*60000\r\n{}", "$0\r\n\r\n".repeat(100));
        for request in [
            "*1\r\n*1\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n$1\r\nab\r\n",
            "*1\r\n$4097\r\n",
            "*1\r\n$18446744073709551615\r\n",
            "*65537\r\n",
            "*\n",
            "POST / HTTP/1.1\r\n",
            "ECHO \"a b\"\r\n",
            &"*1".repeat(20),
            &"a".repeat(4096),
            &empty_arguments,
        ] {
            assert!(parse(request.as_bytes(), 7).is_err(), "{request}");
        }
    }

    #[test]
    fn maps_and_nulls_have_the_form_of_each_version() {
        let pair = || vec![(Reply::Integer(1), Reply::NullArray)];
        for (reply, resp2) in [
            (Reply::Map(pair()), "*2\r\n:1\r\n*-1\r\n"),
            (Reply::Pairs(pair()), "*1\r\n*2\r\n:1\r\n*-1\r\n"),
        ] {
            for (version, expected) in
                [(Version::Resp2, resp2), (Version::Resp3, "%1\r\n:1\r\n_\r\n")]
            {
                let mut out = Vec::new();
                reply.clone().encode(version, &mut out);
                assert_eq!(out, expected.as_bytes());
            }
        }
    }
}
