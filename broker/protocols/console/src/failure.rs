//! Displays the text of failures and log entries, which may be a stack trace. Does no IO.
//!
//! The first line of such a text is its summary, such as `KeyError: 'amount' (app.py:17)`.

use askama::Template;
use logmill_model::is_unsafe_to_display;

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
}
