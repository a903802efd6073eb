//! Formats the keys and values of records for display: as previews, as pretty-printed JSON, in
//! hexadecimal, and as diffs.

mod paged;

use std::time::Duration;

use logmill_model::format_key;
use serde::de::IgnoredAny;
use similar::{ChangeTag, TextDiff};

use crate::failure;
pub(crate) use paged::{Paged, single_page};

/// The text that stands for a missing value.
const TOMBSTONE: &str = "(no value: a tombstone)";
/// The maximum bytes of a text value that a page shows, or lets the user edit.
const SHOWN_BYTES_MAX: usize = 64 * 1024;
/// The maximum bytes of a binary value that a page shows.
const BINARY_BYTES_MAX: usize = 512;
/// The time limit for computing a diff. After it, the diff is still correct, but not minimal.
const DIFFERENCE_TIME: Duration = Duration::from_millis(50);

/// Formats a whole value for display, up to a limit. JSON is pretty-printed, control characters are
/// escaped, and binary data is shown in hexadecimal. `None` is a tombstone.
pub(crate) fn text(value: Option<&[u8]>) -> String {
    let Some(value) = value else { return TOMBSTONE.to_owned() };
    let Ok(text) = std::str::from_utf8(value) else {
        return binary(value, BINARY_BYTES_MAX);
    };

    let indented = indented(text);
    let text = indented.as_deref().unwrap_or(text);
    if text.len() <= SHOWN_BYTES_MAX {
        return visible(text);
    }
    let shown = visible(&text[..text.floor_char_boundary(SHOWN_BYTES_MAX)]);
    format!("{shown}…\n({} bytes; `logmill consume -o json` prints all)", value.len())
}

/// Formats a binary value as its size, and its first `bytes_max` bytes in hexadecimal.
fn binary(value: &[u8], bytes_max: usize) -> String {
    let lines = hexadecimal_lines(&value[..value.len().min(bytes_max)]);
    format!("{} bytes, binary:\n{lines}", value.len())
}

fn hexadecimal_lines(bytes: &[u8]) -> String {
    let line =
        |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    bytes.chunks(32).map(line).collect::<Vec<_>>().join("\n")
}

/// Escapes the characters of a value that a page would not show. Unlike in the text of a failure,
/// that includes a carriage return before a line feed.
fn visible(text: &str) -> String {
    failure::printable(&text.replace('\r', "\\r"))
}

/// Formats all of a name or header, in the notation of a [`preview`].
pub(crate) fn whole(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) => visible(text),
        Err(_) => format!("0x{}", hexadecimal_lines(value).replace([' ', '\n'], "")),
    }
}

/// Returns a value as text, or `None` if it is binary. Small binary integers are valid UTF-8, so
/// control characters count as binary too.
fn printable(value: &[u8]) -> Option<&str> {
    let is_control = |char: char| char.is_control() && !matches!(char, '\n' | '\r' | '\t');
    std::str::from_utf8(value).ok().filter(|text| !text.contains(is_control))
}

/// Formats about `bytes_max` bytes of a value as text, and returns whether that is the whole value.
/// JSON is pretty-printed unless it is very long.
pub(crate) fn excerpt(value: &[u8], bytes_max: usize) -> (String, bool) {
    let Some(text) = printable(value) else {
        // A byte takes three characters.
        return (binary(value, bytes_max / 3), value.len() <= bytes_max / 3);
    };
    let indented = indented(text).filter(|indented| indented.len() <= SHOWN_BYTES_MAX);
    let text = indented.as_deref().unwrap_or(text);
    if text.len() <= bytes_max {
        return (visible(text), true);
    }
    (format!("{}…", visible(&text[..text.floor_char_boundary(bytes_max)])), false)
}

/// Formats the start of a value for a table row. Unlike [`preview`], it treats text with control
/// characters as binary, and shows it in hexadecimal.
pub(crate) fn summary(value: &[u8]) -> String {
    if printable(value).is_some() { preview(Some(value)) } else { hexadecimal_preview(value) }
}

fn hexadecimal_preview(value: &[u8]) -> String {
    const BYTES: usize = 16;
    let digits: Vec<_> = value.iter().take(BYTES).map(|byte| format!("{byte:02x}")).collect();
    format!("0x{}{}", digits.concat(), if value.len() > BYTES { "…" } else { "" })
}

/// Returns a value for editing in a form, pretty-printed if it is JSON. `None` if it is too large
/// or binary.
pub(crate) fn editable(value: Option<&[u8]>) -> Option<String> {
    let value = std::str::from_utf8(value.unwrap_or_default()).ok()?;
    let text = indented(value).unwrap_or_else(|| value.to_owned());
    // A browser would change these characters, even if the user does not.
    if text.len() <= SHOWN_BYTES_MAX && !text.contains(['\r', '\0']) { Some(text) } else { None }
}

/// Returns the value to store for the `text` that the user has submitted in place of the `old`
/// value. If the form pretty-printed the old JSON, the new one is compacted again, and an unchanged
/// text yields exactly the old value.
pub(crate) fn edited(text: &str, old: Option<&[u8]>) -> String {
    // Browsers submit line breaks as CRLF.
    let text = text.replace("\r\n", "\n");
    let old = std::str::from_utf8(old.unwrap_or_default()).unwrap_or_default();
    match indented(old) {
        Some(shown) if shown == text => old.to_owned(),
        Some(shown) if shown != old && is_json(&text) => reformat(&text, JsonStyle::Compact),
        _ => text,
    }
}

/// Whether a text is a valid JSON object or array.
fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Formats the first 160 characters of a value for a table row, with control characters and line
/// breaks escaped. Binary data is shown in hexadecimal, and a missing value as a dash.
pub(crate) fn preview(value: Option<&[u8]>) -> String {
    const CHARS: usize = 160;
    let Some(value) = value else { return "–".to_owned() };
    let prefix = &value[..value.len().min(4 * CHARS)];

    // A prefix may end within a character.
    let is_cut = prefix.len() < value.len();
    if std::str::from_utf8(prefix).is_err_and(|error| error.error_len().is_some() || !is_cut) {
        return hexadecimal_preview(value);
    }

    let text = String::from_utf8_lossy(prefix);
    let mut start: String = text.chars().take(CHARS).collect();
    if start.len() < value.len() {
        start.push('…');
    }
    visible(&start).replace('\n', "\\n")
}

/// Formats a record key as one line of visible characters, in the notation that the console's forms
/// accept for keys. A long key is shortened like a [`preview`], and a missing one is a dash.
pub(crate) fn key(key: Option<&[u8]>) -> String {
    preview(key.map(format_key).as_deref().map(str::as_bytes))
}

/// Formats a record key like [`key`], but never shortens it.
pub(crate) fn whole_key(key: Option<&[u8]>) -> String {
    key.map_or_else(|| preview(None), |key| format_key(key).into_owned())
}

/// Pretty-prints JSON, up to the display limit. Returns `None` for other text.
fn indented(text: &str) -> Option<String> {
    is_json(text).then(|| reformat(text, JsonStyle::Indented { bytes_max: SHOWN_BYTES_MAX }))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonStyle {
    /// Pretty-printing, which stops once the output exceeds `bytes_max`.
    Indented {
        bytes_max: usize,
    },
    Compact,
}

/// Pretty-prints or compacts JSON, preserving key order, numbers and strings.
fn reformat(json: &str, style: JsonStyle) -> String {
    let is_indented = style != JsonStyle::Compact;
    let mut out = String::with_capacity(json.len().min(SHOWN_BYTES_MAX));
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut is_escaped = false;
    let mut chars = json.chars().peekable();
    let new_line = |out: &mut String, depth: usize| {
        if is_indented {
            out.push('\n');
            // A deep value would be mostly spaces.
            out.extend(std::iter::repeat_n("  ", depth.min(40)));
        }
    };

    while let Some(char) = chars.next() {
        if in_string {
            out.push(char);
            in_string = is_escaped || char != '"';
            is_escaped = !is_escaped && char == '\\';
            continue;
        }
        if matches!(style, JsonStyle::Indented { bytes_max } if out.len() > bytes_max) {
            break;
        }
        match char {
            ' ' | '\n' | '\r' | '\t' => {}
            '{' | '[' => {
                out.push(char);
                while chars.next_if(|next| next.is_ascii_whitespace()).is_some() {}
                if let Some(end) = chars.next_if(|next| matches!(next, '}' | ']')) {
                    out.push(end);
                } else {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut out, depth);
                out.push(char);
            }
            ',' => {
                out.push(char);
                new_line(&mut out, depth);
            }
            ':' if is_indented => out.push_str(": "),
            char => {
                in_string = char == '"';
                out.push(char);
            }
        }
    }
    out
}

/// A line of a diff.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The CSS class of the line: `add`, `del`, or empty if it is unchanged.
    pub(crate) class: &'static str,
    /// The text of the line, prefixed with `+`, `-` or a space.
    pub(crate) text: String,
}

/// Returns a line diff of two texts.
pub(crate) fn difference(before: &str, after: &str) -> Vec<Line> {
    let difference = TextDiff::configure().timeout(DIFFERENCE_TIME).diff_lines(before, after);
    let line = |change: similar::Change<&str>| {
        let (class, sign) = match change.tag() {
            ChangeTag::Equal => ("", ' '),
            ChangeTag::Delete => ("del", '-'),
            ChangeTag::Insert => ("add", '+'),
        };
        Line { class, text: format!("{sign} {}", change.value().trim_end_matches('\n')) }
    };
    difference.iter_all_changes().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_and_otherwise_unchanged() {
        let json = r#"{"b":12345678901234567890123,"a":[1, {}, []],"t":"a\"{,:}\\"}"#;
        let expected = "{\n  \"b\": 12345678901234567890123,\n  \"a\": [\n    1,\n    {},\n    []\n  ],\n  \"t\": \"a\\\"{,:}\\\\\"\n}";
        assert_eq!(text(Some(json.as_bytes())), expected);
        assert_eq!(text(Some(b"{not json")), "{not json");
        assert_eq!(text(Some(&[0xff, 0])), "2 bytes, binary:\nff 00");
    }

    #[test]
    fn control_characters_are_escaped() {
        let value = Some("a\u{1b}[2J\u{9b}".as_bytes());
        assert_eq!([preview(value), text(value)], [r"a\u{1b}[2J\u{9b}"; 2]);
    }

    #[test]
    fn a_large_value_is_truncated() {
        let shown = text(Some("é".repeat(100_000).as_bytes()));
        assert!(shown.len() < SHOWN_BYTES_MAX + 100 && shown.contains("200000 bytes"));
        assert!(editable(Some(&[b'x'; SHOWN_BYTES_MAX + 1])).is_none(), "it would be saved cut");
        assert_eq!(preview(Some("é".repeat(200).as_bytes())).chars().count(), 161);
        assert_eq!(preview(Some("€".repeat(300).as_bytes())).chars().count(), 161);
        assert_eq!(preview(Some(b"\xff\xfe\x00")), "0xfffe00");
    }

    #[test]
    fn edited_value_keeps_formatting_and_is_never_truncated() {
        let old = br#"{"a": [1,2], "t":"x  y"}"#;
        let shown = editable(Some(old)).unwrap();
        let sent = shown.replace('\n', "\r\n");
        assert_eq!(edited(&sent, Some(old)).as_bytes(), old, "nothing was changed");
        assert_eq!(edited(&sent.replace('2', "3"), Some(old)), r#"{"a":[1,3],"t":"x  y"}"#);
        assert_eq!(edited("{no json", Some(old)), "{no json");
        assert_eq!(edited("a\r\n{}", Some(b"a")), "a\n{}");
        let indented = editable(Some(shown.as_bytes())).unwrap();
        assert_eq!(
            edited(&indented.replace('2', "3"), Some(indented.as_bytes())),
            indented.replace('2', "3")
        );
        let long = format!("{{\"a\":[{}7]}}", "7,".repeat(15_000));
        assert!(editable(Some(long.as_bytes())).is_none(), "with indents it is too long");
        let deep = ["[", "]"].map(|bracket| bracket.repeat(500_000)).concat();
        assert!(text(Some(deep.as_bytes())).len() < 2 * SHOWN_BYTES_MAX);
    }

    #[test]
    fn an_excerpt_reports_whether_it_is_complete() {
        assert_eq!(excerpt(b"[1]", 99), ("[\n  1\n]".to_owned(), true));
        assert_eq!(excerpt("aé".as_bytes(), 2), ("a…".to_owned(), false));
        assert_eq!(excerpt(&[1, 0, 0], 6), ("3 bytes, binary:\n01 00".to_owned(), false));
        assert_eq!(summary(&[1, 0]), "0x0100");
        let long = format!("[{}7]", "7,".repeat(50_000));
        assert_eq!(excerpt(long.as_bytes(), usize::MAX), (long, true));
    }

    #[test]
    fn a_difference_marks_lines() {
        let lines = difference("a\nb\n", "a\nc\n");
        let lines: Vec<_> = lines.iter().map(|line| (line.class, line.text.as_str())).collect();
        assert_eq!(lines, [("", "  a"), ("del", "- b"), ("add", "+ c")]);
    }
}
