//! Decodes the text that users supply, and prepares text for display.
//!
//! Text must be UTF-8, with an optional byte order mark (BOM). Windows tools write both UTF-8 with
//! a BOM and UTF-16. RFC 8259, section 8.1, lets a JSON parser ignore the former.

use std::io;

const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// The error for a text that is in UTF-16 or UTF-32 instead of UTF-8.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "encoded as {encoding}; convert it to UTF-8, for example with `iconv -f {encoding} -t UTF-8`"
)]
pub struct NotUtf8 {
    encoding: &'static str,
    /// Whether the input has both a BOM and a NUL byte, so that it is unlikely to be binary data.
    pub is_certain: bool,
}

/// Returns whether a character of untrusted text must be escaped before it is shown in a terminal
/// or on a web page. That applies to control characters, line breaks, and bidirectional controls,
/// which reorder the text around them.
pub fn is_unsafe_to_display(character: char) -> bool {
    let ends_line = matches!(character, '\u{2028}' | '\u{2029}');
    let is_bidi_control = matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    character.is_control() || ends_line || is_bidi_control
}

/// Quotes a word for a POSIX shell, if necessary.
pub fn shell_word(word: &str) -> String {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "-_./:@".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    // A terminal would interpret these characters when the command is pasted.
    if word.contains(|character: char| is_unsafe_to_display(character) && character != '\n') {
        return format!("$'{}'", word.as_bytes().escape_ascii());
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns `text` without its UTF-8 BOM, if it has one. The rest is not validated.
///
/// # Errors
/// [`NotUtf8`] if the text starts like UTF-16 or UTF-32: with their BOM, or with the NUL bytes of
/// ASCII characters (RFC 4627, section 3).
pub fn strip_bom(text: &[u8]) -> Result<&[u8], NotUtf8> {
    let (encoding, has_bom) = match text {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => ("UTF-32", true),
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => ("UTF-16", true),
        [1..=0x7F, 0, 0, 0, ..] => ("UTF-32LE", false),
        [0, 0, 0, 1..=0x7F, ..] => ("UTF-32BE", false),
        [1..=0x7F, 0, 1..=0x7F, 0, ..] => ("UTF-16LE", false),
        [0, 1..=0x7F, 0, 1..=0x7F, ..] => ("UTF-16BE", false),
        _ => return Ok(text.strip_prefix(UTF8_BOM).unwrap_or(text)),
    };
    Err(NotUtf8 { encoding, is_certain: has_bom && text.contains(&0) })
}

/// Decodes the content of a text file, and removes its UTF-8 BOM.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the content is not UTF-8, like [`io::read_to_string`].
pub fn decode_text(mut bytes: Vec<u8>) -> io::Result<String> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let text = strip_bom(&bytes).map_err(|error| invalid(format!("it is {error}")))?;
    let bom = bytes.len() - text.len();
    bytes.drain(..bom);
    String::from_utf8(bytes).map_err(|error| invalid(format!("it is not UTF-8 text: {error}")))
}

/// Formats a number of things: `1 batch`, `2 batches`, `3 records`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    let plural = if noun.ends_with("ch") { "es" } else { "s" };
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}{plural}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_utf8_bom_is_removed() {
        for (text, expected) in [("\u{feff}a", "a"), ("a\u{feff}", "a\u{feff}"), ("", "")] {
            assert_eq!(decode_text(text.into()).unwrap(), expected);
        }
    }

    #[test]
    fn other_encodings_are_named() {
        for (bytes, expected) in [
            (&b"\xFF\xFEa\0"[..], "as UTF-16;"),
            (&b"\xFE\xFF\0a"[..], "as UTF-16;"),
            (&b"a\0b\0"[..], "as UTF-16LE;"),
            (&b"\0a\0b"[..], "as UTF-16BE;"),
            (&b"\xFF\xFE\0\0"[..], "as UTF-32;"),
            (&b"a\xE9"[..], "not UTF-8"),
        ] {
            let error = decode_text(bytes.to_vec()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
