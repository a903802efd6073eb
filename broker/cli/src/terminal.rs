//! Terminal interaction outside stdout: prompts, notes and progress.

use std::borrow::Cow;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use logmill_model::is_unsafe_to_display;

use crate::Result;

/// How often a progress line is redrawn.
const TICK: Duration = Duration::from_millis(120);
/// How often progress is printed if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The environment variable that hides all progress output if it is `1`.
const NO_PROGRESS_VARIABLE: &str = "LOGMILL_NO_PROGRESS";

/// Escapes control characters, line breaks and bidirectional overrides, so that untrusted text from
/// records, logs or errors stays on one harmless line.
pub(crate) fn escaped(text: &str) -> Cow<'_, str> {
    escaped_as(text, |character| character.escape_default().to_string())
}

/// Escapes the same characters as [`escaped`] in JSON text, as `\uXXXX`, so that it keeps its
/// meaning.
pub(crate) fn escaped_json(json: &str) -> Cow<'_, str> {
    escaped_as(json, |character| format!("\\u{:04x}", u32::from(character)))
}

/// Replaces each character that is unsafe to display by the result of `escape`.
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

/// Whether the user can be prompted, because stdin and stderr are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prints a line on stderr, [`escaped`]. Errors are ignored.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{}", escaped(text));
}

/// Prints text with line breaks and tabs, such as a compiler's output, as a [`note`] for each line.
pub(crate) fn note_lines(text: &str) {
    text.lines().for_each(|line| note(&line.replace('\t', "    ")));
}

/// Announces an action with the sentence `what`, and returns whether the user agrees to continue.
pub(crate) fn confirm(what: &str) -> Result<bool> {
    ask(&format!("{what} Continue?"))
}

/// Prompts with `question` on stderr, and returns whether the user enters `y` or `yes`.
pub(crate) fn ask(question: &str) -> Result<bool> {
    write!(io::stderr(), "{} [y/N] ", escaped(question)).context("cannot write the prompt")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).context("cannot read the confirmation")?;
    Ok(is_yes(&answer))
}

/// Shows a count of `noun` on stderr, until it is finished or dropped.
pub(crate) fn counter(noun: &'static str) -> ProgressBar {
    let line = move |bar: &ProgressBar| format!("{} {noun}", bar.position());
    progress("{spinner} {human_pos} {prefix} ({per_sec})", line).with_prefix(noun)
}

/// Shows an activity and its latest message on stderr, until it is finished or dropped. An
/// untrusted message must be [`escaped`].
pub(crate) fn spinner(activity: impl Into<Cow<'static, str>>) -> ProgressBar {
    let line = |bar: &ProgressBar| format!("{} {}", bar.prefix(), bar.message());
    let activity = escaped(&activity.into()).into_owned();
    progress("{spinner} {prefix} {wide_msg:.dim}", line).with_prefix(activity)
}

/// Starts a progress display on stderr. A terminal gets one line in the form of `template`, which
/// is redrawn. Anything else, such as a CI log, gets the result of `line` every [`LINE_INTERVAL`].
fn progress(template: &str, line: impl Fn(&ProgressBar) -> String + Send + 'static) -> ProgressBar {
    if std::env::var_os(NO_PROGRESS_VARIABLE).is_some_and(|value| value == "1") {
        return ProgressBar::hidden();
    }

    let style = ProgressStyle::with_template(template).expect("the templates are valid");
    let bar = ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear);
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK);
        return bar;
    }

    let weak = bar.downgrade();
    std::thread::spawn(move || {
        loop {
            #[expect(
                clippy::disallowed_methods,
                reason = "it prints at an interval, also outside a runtime"
            )]
            std::thread::sleep(LINE_INTERVAL);
            let Some(bar) = weak.upgrade().filter(|bar| !bar.is_finished()) else { return };
            note(&format!("{} ({}s)", line(&bar).trim_end(), bar.elapsed().as_secs()));
        }
    });
    bar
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
