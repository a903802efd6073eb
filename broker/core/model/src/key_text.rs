//! The notation in which people read and enter record keys.
//!
//! A key that is plain text is written as it is. Any other key is written as a *bytes literal*, as
//! in a CEL expression: `b"\xff\x00"`. Hexadecimal digits alone would be ambiguous, since many text
//! keys look like that.

use std::borrow::Cow;

use bytes::Bytes;

use crate::text::is_unsafe_to_display;

/// Why a text cannot be parsed as a record key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKey {
    /// A bytes literal has an unknown or incomplete escape sequence.
    #[error(r"invalid escape sequence in the key; write a byte as \xff")]
    Escape,
    /// A bytes literal is required, and the text is not one.
    #[error(
        r#"the key is not a bytes literal; write it as b"\xff\x00", in single quotes in a shell"#
    )]
    NotLiteral,
}

/// Returns the text between the quotes if `text` is a bytes literal, such as `b"\xff"`.
fn literal(text: &str) -> Option<&str> {
    text.strip_prefix("b\"")?.strip_suffix('"')
}

/// Formats a key as one line of visible characters, from which [`parse_key`] restores it.
pub fn format_key(key: &[u8]) -> Cow<'_, str> {
    let is_plain = |text: &str| {
        !text.is_empty()
            && text.trim() == text
            && !text.contains(is_unsafe_to_display)
            && literal(text).is_none()
    };
    match std::str::from_utf8(key) {
        Ok(text) if is_plain(text) => Cow::Borrowed(text),
        _ => Cow::Owned(format!("b\"{}\"", key.escape_ascii())),
    }
}

/// Parses a key: plain text, or a bytes literal.
///
/// # Errors
///
/// [`InvalidKey::Escape`] if a literal has an invalid escape sequence.
pub fn parse_key(text: &str) -> Result<Bytes, InvalidKey> {
    match literal(text) {
        Some(_) => parse_binary_key(text),
        None => Ok(Bytes::copy_from_slice(text.as_bytes())),
    }
}

/// Parses a key that must be a bytes literal.
///
/// # Errors
///
/// [`InvalidKey`] if the text is not a literal, or has an invalid escape sequence.
pub fn parse_binary_key(text: &str) -> Result<Bytes, InvalidKey> {
    let escaped = literal(text).ok_or(InvalidKey::NotLiteral)?;
    let mut bytes = escaped.bytes();
    let mut key = Vec::new();
    while let Some(byte) = bytes.next() {
        key.push(if byte == b'\\' {
            unescape(&mut bytes).ok_or(InvalidKey::Escape)?
        } else {
            byte
        });
    }
    Ok(Bytes::from(key))
}

/// Reads the rest of an escape sequence after its backslash, and returns the byte that it stands
/// for. Returns `None` if the sequence is invalid.
fn unescape(bytes: &mut impl Iterator<Item = u8>) -> Option<u8> {
    match bytes.next()? {
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        byte @ (b'\\' | b'\'' | b'"') => Some(byte),
        b'x' => {
            let high = char::from(bytes.next()?).to_digit(16)?;
            let low = char::from(bytes.next()?).to_digit(16)?;
            u8::try_from(high * 16 + low).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_can_be_entered_as_it_is_shown() {
        assert_eq!(format_key(b"\xff\xfe\x00a"), r#"b"\xff\xfe\x00a""#);
        for plain in ["0xff", r"a\xff", "é b"] {
            assert_eq!(format_key(plain.as_bytes()), plain);
        }
        let texts = ["", " a", "a\nb", "a\u{202e}", r#"b"a""#, "b\"", r"a\xff"];
        let mut keys: Vec<Vec<u8>> = texts.iter().map(|text| text.as_bytes().to_vec()).collect();
        keys.push((0..=u8::MAX).collect());
        for key in keys {
            let shown = format_key(&key);
            assert!(!shown.is_empty() && !shown.contains(is_unsafe_to_display), "{shown}");
            assert_eq!(parse_key(&shown).unwrap().to_vec(), key);
        }
        for invalid in [r#"b"\xf""#, r#"b"\q""#, r#"b"\""#] {
            assert_eq!(parse_key(invalid), Err(InvalidKey::Escape), "{invalid}");
        }
    }
}
