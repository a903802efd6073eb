//! Displays the text of failures and log entries, which may be a stack trace, and groups failures
//! by their cause. Does no IO.
//!
//! The first line of such a text is its summary, such as `KeyError: 'amount' (app.py:17)`.

use askama::Template;
use logmill_model::{is_source_position, is_unsafe_to_display, split_source_position};

/// The placeholder for a variable part of a message in a [`pattern`].
const ANY: &str = "…";

/// Untrusted text of any number of lines, which renders itself as HTML.
#[derive(Template)]
#[template(path = "trace.html")]
pub(crate) struct Block {
    first: String,
    /// The lines after the first.
    rest: String,
    /// Whether only the first line is visible until the user expands it.
    is_folded: bool,
}

/// Prepares a text to be displayed in full.
pub(crate) fn block(text: &str) -> Block {
    let text = printable(text.trim_start_matches(['\r', '\n']).trim_end());
    let (first, rest) = text.split_once('\n').unwrap_or((text.as_str(), ""));
    Block { first: first.to_owned(), rest: rest.to_owned(), is_folded: false }
}

/// Prepares a text to be displayed as its first line, which the user can expand to the rest.
pub(crate) fn folded(text: &str) -> Block {
    Block { is_folded: true, ..block(text) }
}

/// Returns the first non-blank line of a text, made [`printable`].
pub(crate) fn first_line(text: &str) -> String {
    printable(text.trim_start().lines().next().unwrap_or_default())
}

/// Returns the lines of a text after its first non-blank one.
pub(crate) fn other_lines(text: &str) -> &str {
    text.trim_start().split_once('\n').map_or("", |(_, rest)| rest)
}

/// Escapes unsafe characters other than line feeds and tabs. The text then cannot change its own
/// display order, and is harmless if it is copied to a terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.replace("\r\n", "\n").chars() {
        if is_unsafe_to_display(character) && !matches!(character, '\n' | '\t') {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Reduces the text of a failure to one line that is equal for failures with the same cause.
///
/// An exception is identified by its type and source position. Any other failure is identified by
/// its first line, without quoted strings and words that contain digits.
pub(crate) fn pattern(detail: &str) -> String {
    let line = first_line(detail);
    if let Some((message, position)) = split_source_position(&line) {
        let name = message.split_once(": ").map_or(message, |(name, _)| name);
        return format!("{}: {ANY} ({position})", without_values(name));
    }
    without_values(&line)
}

/// Replaces the quoted strings and the words with digits in a line by [`ANY`]. Source positions and
/// HTTP status codes stay.
fn without_values(line: &str) -> String {
    let mut words: Vec<&str> = Vec::new();
    let mut open_quote: Option<char> = None;
    for word in line.split_whitespace() {
        // The rest of a quoted string belongs to the placeholder of its first word.
        if let Some(quote) = open_quote {
            if word.contains(quote) {
                open_quote = None;
            }
            continue;
        }

        // An apostrophe within a word opens no string.
        let quote = word.chars().find(|&c| c == '"' || (c == '\'' && word.starts_with(c)));
        open_quote = quote.filter(|&quote| word.matches(quote).count() == 1);

        // The status code of an HTTP response is a cause, not a value.
        let is_status = words.ends_with(&["responded", "with"]);
        let has_digit = word.contains(|c: char| c.is_ascii_digit());
        let is_value = quote.is_some() || (has_digit && !is_status && !is_source_position(word));
        words.push(if is_value { ANY } else { word });
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bidirectional_override_is_escaped() {
        assert_eq!(printable("a\u{202e}b\n"), "a\\u{202e}b\n");
    }

    #[test]
    fn a_trace_keeps_its_lines_but_no_markup_or_terminal_escapes() {
        let text = "\nError: \u{1b}[2J<b>\r\n  at a\n  at b\n";
        let html = block(text).to_string();
        assert!(html.starts_with(r#"<pre class="trace" tabindex="0">Error: \u{1b}[2J&"#), "{html}");
        assert!(html.ends_with(";\n  at a\n  at b</pre>") && !html.contains("<b>"), "{html}");
        let html = folded(text).to_string();
        assert!(html.contains(r#"</summary><pre class="trace" tabindex="0">  at a"#), "{html}");
        assert_eq!(folded("short").to_string(), r#"<span class="reason">short</span>"#);
    }

    #[test]
    fn a_pattern_omits_values_and_keeps_causes() {
        for (detail, expected) in [
            ("KeyError: 'amount' (app.py:17)\n  app.py:17 in handle", "KeyError: … (app.py:17)"),
            ("Error: no rate (yet) for EUR (src/index.ts:4)", "Error: … (src/index.ts:4)"),
            ("order o-17 isn't 'paid in full', but \"new\"", "order … isn't … but …"),
            ("missing field `id` at line 1 column 20", "missing field `id` at line … column …"),
            ("panicked at src/lib.rs:7:5: / index 9", "panicked at src/lib.rs:7:5: / index …"),
            ("the receiver responded with 410: id 7", "the receiver responded with 410: id …"),
            ("", ""),
        ] {
            assert_eq!(pattern(detail), expected);
        }
    }
}
