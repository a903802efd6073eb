//! Rewrites the parts of a valid JSON document that `serde_json` rejects, so that a condition
//! can match the rest.

use serde::de::IgnoredAny;

/// The number of nesting levels that a repaired document keeps. The parser accepts one more, for
/// the `[]` that replaces deeper values.
const DEPTH_MAX: usize = 126;

/// Replaces unpaired surrogates with U+FFFD, numbers beyond the range of a double with the nearest
/// double, and arrays and objects that are nested deeper than [`DEPTH_MAX`] with `[]`. `None` if
/// the document is not JSON.
pub(super) fn repair(document: &[u8]) -> Option<Vec<u8>> {
    // This checks only the grammar, and does not recurse.
    serde_json::from_slice::<IgnoredAny>(document).ok()?;
    let mut repaired: Vec<u8> = Vec::with_capacity(document.len());
    let mut depth = 0_usize;
    let mut rest = document;
    while let Some(&first) = rest.first() {
        let (token, after) = rest.split_at(token_bytes(rest)?);
        rest = after;
        depth += usize::from(matches!(first, b'[' | b'{'));
        match first {
            b'[' | b'{' if depth == DEPTH_MAX + 1 => repaired.extend_from_slice(b"[]"),
            _ if depth > DEPTH_MAX => {}
            b'"' => push_string(token, &mut repaired)?,
            b'0'..=b'9' if str::from_utf8(token).ok()?.parse::<f64>().ok()?.is_infinite() => {
                repaired.extend_from_slice(b"1.7976931348623157e308");
            }
            _ => repaired.extend_from_slice(token),
        }
        depth -= usize::from(matches!(first, b']' | b'}'));
    }
    Some(repaired)
}

/// Returns the length in bytes of the string or unsigned number that `text` starts with, or 1 for
/// any other character. `None` if `text` is empty, or its string does not end.
fn token_bytes(text: &[u8]) -> Option<usize> {
    match text.first()? {
        b'"' => {
            let mut at = 1_usize;
            while *text.get(at)? != b'"' {
                at += if text[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 1)
        }
        b'0'..=b'9' => {
            Some(text.iter().take_while(|byte| b"0123456789.eE+-".contains(byte)).count())
        }
        _ => Some(1),
    }
}

/// Appends the JSON string literal `rest` to `repaired`, with each escape of an unpaired surrogate
/// replaced by U+FFFD.
fn push_string(mut rest: &[u8], repaired: &mut Vec<u8>) -> Option<()> {
    while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
        let (plain, escape) = rest.split_at(at);
        repaired.extend_from_slice(plain);
        let (replacement, bytes): (&[u8], usize) =
            match (code_unit(escape), escape.get(6..).and_then(code_unit)) {
                (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (escape.get(..12)?, 12),
                (Some(0xd800..=0xdfff), _) => ("\u{fffd}".as_bytes(), 6),
                _ => (escape.get(..2)?, 2),
            };
        repaired.extend_from_slice(replacement);
        rest = escape.get(bytes..)?;
    }
    repaired.extend_from_slice(rest);
    Some(())
}

/// Returns the UTF-16 code unit of the escape `\uXXXX` that `text` starts with, or `None` if it
/// starts otherwise.
fn code_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
