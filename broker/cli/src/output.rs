//! Writes to stdout: human-readable lines and tables, or one JSON object per line.
//!
//! Nothing else writes to stdout, so `-o json` prints only JSON, and a closed pipe causes a normal
//! exit instead of a panic.

use std::fmt::Display;
use std::io::{self, BufWriter, Write};

use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use crate::terminal::{escaped, escaped_json};
use crate::{Failure, Result};

/// Builds a table row from values that implement [`Display`].
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(crate) use row;

/// The format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// A command's standard output, as text or as JSON. Each method prints only in the format that it
/// is for, so a command can call both kinds.
pub(crate) struct Output {
    format: OutputFormat,
    out: Box<dyn Write + Send>,
    /// The spaces that are printed before each line.
    indent: &'static str,
}

impl Output {
    /// Creates a buffered output to the process's stdout.
    pub(crate) fn stdout(format: OutputFormat) -> Self {
        Self { format, out: Box::new(BufWriter::new(io::stdout())), indent: "" }
    }

    /// Whether the format is JSON.
    pub(crate) fn is_json(&self) -> bool {
        self.format == OutputFormat::Json
    }

    /// Prints `value` with `-o json`, and `line` otherwise.
    pub(crate) fn show(&mut self, value: &impl Serialize, line: impl Display) -> Result<()> {
        self.json(value)?;
        self.text(line)
    }

    /// Prints `value` with `-o json`, and otherwise `lines`, which may have line breaks.
    pub(crate) fn show_lines(&mut self, value: &impl Serialize, lines: impl Display) -> Result<()> {
        self.json(value)?;
        self.lines(lines)
    }

    /// Prints a line of text, escaping line breaks; nothing with `-o json`.
    pub(crate) fn text(&mut self, line: impl Display) -> Result<()> {
        if self.is_json() { Ok(()) } else { self.raw(escaped(&line.to_string())) }
    }

    /// Prints multi-line text; nothing with `-o json`.
    pub(crate) fn lines(&mut self, text: impl Display) -> Result<()> {
        text.to_string().lines().try_for_each(|line| self.text(line))
    }

    /// Prints `value` with `-o json`, and otherwise `text` as a [`block`](Self::block), with later
    /// lines indented.
    pub(crate) fn show_block(&mut self, value: &impl Serialize, text: impl Display) -> Result<()> {
        self.json(value)?;
        self.block(text)
    }

    /// Prints untrusted text that may end with a stack trace; nothing with `-o json`. Lines after the
    /// first are indented, so that none can pass for another entry.
    pub(crate) fn block(&mut self, text: impl Display) -> Result<()> {
        let text = text.to_string();
        let mut lines = text.lines();
        self.text(lines.next().unwrap_or_default())?;
        lines.try_for_each(|line| self.text(format!("    {}", line.replace('\t', "    "))))
    }

    /// Prints text that this program generated, without escaping; nothing with `-o json`.
    pub(crate) fn verbatim(&mut self, text: &str) -> Result<()> {
        if self.is_json() { Ok(()) } else { self.raw(text.trim_end()) }
    }

    /// Prints an object with `-o json`; nothing otherwise.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<()> {
        if !self.is_json() {
            return Ok(());
        }
        let line = serde_json::to_string(value)?;
        self.raw(escaped_json(&line))
    }

    /// Prints each item with `-o json`, and otherwise a table with a row for each.
    pub(crate) fn list<T: Serialize>(
        &mut self,
        items: &[T],
        head: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<()> {
        items.iter().try_for_each(|item| self.json(item))?;
        self.table(head, items.iter().map(row))
    }

    /// Prints a table with the column titles `head`. Prints nothing with `-o json`, or if there are
    /// no rows.
    pub(crate) fn table(
        &mut self,
        head: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<()> {
        let rows: Vec<_> = rows.into_iter().collect();
        if self.is_json() || rows.is_empty() {
            return Ok(());
        }

        let mut table = Table::new();
        table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(head.iter().map(|title| title.to_uppercase()));
        table.add_rows(rows.iter().map(|row| row.iter().map(|cell| escaped(cell))));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        for line in table.lines() {
            self.raw(line.trim_end())?;
        }
        Ok(())
    }

    /// Indents the lines that `print` prints.
    pub(crate) fn indented(&mut self, print: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let outer = std::mem::replace(&mut self.indent, "    ");
        let printed = print(self);
        self.indent = outer;
        printed
    }

    /// Flushes the output. Call it before each wait, so that the reader sees everything so far.
    pub(crate) fn flush(&mut self) -> Result<()> {
        self.out.flush().map_err(closed_or_failed)
    }

    /// Prints a line as it is, in either format.
    fn raw(&mut self, line: impl Display) -> Result<()> {
        writeln!(self.out, "{}{line}", self.indent).map_err(closed_or_failed)
    }
}

/// Converts an error of writing to stdout. A closed pipe becomes [`Failure::StdoutClosed`], which
/// exits successfully.
fn closed_or_failed(error: io::Error) -> anyhow::Error {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::StdoutClosed.into(),
        _ => anyhow::Error::from(error).context("cannot write to stdout"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Shared(Arc<Mutex<Vec<u8>>>);

    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(format: OutputFormat) -> String {
        let shared = Shared::default();
        let mut output = Output { format, out: Box::new(shared.clone()), indent: "" };
        output.text("for people").unwrap();
        output.json(&serde_json::json!({"for": "scripts"})).unwrap();
        output.table(&["name", "end"], vec![vec!["orders".into(), "3".into()]]).unwrap();
        output.flush().unwrap();
        let bytes = shared.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn each_format_prints_only_its_own_output() {
        assert_eq!(written(OutputFormat::Text), "for people\nNAME    END\norders  3\n");
        assert_eq!(written(OutputFormat::Json), "{\"for\":\"scripts\"}\n");
    }

    #[test]
    fn untrusted_text_stays_on_one_line() {
        let shared = Shared::default();
        let mut output =
            Output { format: OutputFormat::Text, out: Box::new(shared.clone()), indent: "" };
        output.text("reason: \u{1b}[2J\nfailed: other").unwrap();
        output.table(&["reason"], vec![vec!["a\nb".into()]]).unwrap();
        output.lines("of\nours").unwrap();
        output.flush().unwrap();
        let bytes = shared.0.lock().unwrap().clone();
        let expected = "reason: \\u{1b}[2J\\nfailed: other\nREASON\na\\nb\nof\nours\n";
        assert_eq!(String::from_utf8(bytes).unwrap(), expected);
    }

    #[test]
    fn a_closed_pipe_is_distinguished_from_a_full_disk() {
        let failure = |kind: io::ErrorKind| closed_or_failed(kind.into());
        assert!(failure(io::ErrorKind::BrokenPipe).is::<Failure>());
        assert!(!failure(io::ErrorKind::StorageFull).is::<Failure>());
    }
}
