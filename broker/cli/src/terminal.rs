//! Terminal interaction outside stdout: prompts, notes and progress.

use std::borrow::Cow;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use logmill_model::is_unsafe_to_display;

use crate::Result;

/// How often a progress line is redrawn.
const TICK: Duration = Duration::from_millis(120);

/// Escapes control characters, line breaks and bidirectional overrides, so that untrusted text from
/// records, logs or errors stays on one harmless line.
pub(crate) fn escaped(text: &str) -> Cow<'_, str> {
    escaped_as(text, |c| c.escape_default().to_string())
}

/// Like [`escaped`], for JSON text, preserving its meaning.
pub(crate) fn escaped_json(json: &str) -> Cow<'_, str> {
    escaped_as(json, |c| format!("\\u{:04x}", u32::from(c)))
}

fn escaped_as(text: &str, escape: impl Fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(is_unsafe_to_display) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if is_unsafe_to_display(character) {
            shown.push_str(&escape(character));
        } else {
            shown.push(character);
        }
    }
    Cow::Owned(shown)
}

/// Whether the user can be prompted.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prints a line on stderr. Errors are ignored.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Announces an action and prompts for confirmation.
pub(crate) fn confirm(what: &str) -> Result<bool> {
    ask(&format!("{what} Continue?"))
}

/// Prompts for yes or no.
pub(crate) fn ask(question: &str) -> Result<bool> {
    write!(io::stderr(), "{question} [y/N] ").context("cannot write the prompt")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).context("cannot read the confirmation")?;
    Ok(is_yes(&answer))
}

/// A counter on stderr; hidden if stderr is not a terminal.
pub(crate) fn counter(noun: &'static str) -> ProgressBar {
    spinner("{spinner} {human_pos} {prefix} ({per_sec})").with_prefix(noun)
}

/// A spinner on stderr; hidden if stderr is not a terminal.
pub(crate) fn spinner(template: &str) -> ProgressBar {
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner());
    let spinner = ProgressBar::new_spinner().with_style(style);
    spinner.enable_steady_tick(TICK);
    spinner
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_is_one_line_without_control_characters() {
        for (text, shown) in [
            ("plain é, 日本, 👩‍🚀", "plain é, 日本, 👩‍🚀"),
            ("a\nb\r\tc", "a\\nb\\r\\tc"),
            ("\u{1b}[2J\u{9b}2J\u{7f}", "\\u{1b}[2J\\u{9b}2J\\u{7f}"),
            ("a\u{2028}b\u{202e}c\u{2066}", "a\\u{2028}b\\u{202e}c\\u{2066}"),
        ] {
            assert_eq!(escaped(text), shown);
            assert_eq!(escaped(&escaped(text)), shown, "escaping is idempotent");
            let json = serde_json::to_string(text).unwrap();
            let printed = escaped_json(&json);
            assert!(!printed.contains(is_unsafe_to_display), "{printed}");
            assert_eq!(serde_json::from_str::<String>(&printed).unwrap(), text);
        }
    }

    #[test]
    fn only_yes_is_yes() {
        for (answer, yes) in
            [("y\n", true), ("YES\n", true), ("\n", false), ("n\n", false), ("yep\n", false)]
        {
            assert_eq!(is_yes(answer), yes, "{answer}");
        }
    }
}
