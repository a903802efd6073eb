//! The TOML syntax of a project file, and the locations of its errors.
//!
//! The `toml` crate parses the file into a tree in which each key and value keeps its *span*: its range of bytes in
//! the file. Spans survive when the overrides of an environment are merged into the tree, so an error always
//! points at the text that caused it.

use std::borrow::Cow;
use std::path::Path;

use derive_more::Display;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::Error;

/// A TOML value of any type, with its span in the project file.
pub(super) type Node<'a> = Spanned<DeValue<'a>>;

/// A position in a project file. The default, `0:0`, is for declarations that were not read from a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{line}:{column}")]
pub struct Location {
    /// The line number, starting at 1.
    pub line: usize,
    /// The number of the character in its line, starting at 1.
    pub column: usize,
}

/// An error in a project file. The message never contains the value of a variable, which may be a secret.
pub(super) struct Invalid {
    /// The position of the error, in bytes from the start of the file.
    pub(super) offset: usize,
    pub(super) message: String,
}

impl Invalid {
    /// Creates an error that points at the start of a key or value.
    pub(super) fn at<T>(culprit: &Spanned<T>, message: impl ToString) -> Self {
        Self { offset: culprit.span().start, message: message.to_string() }
    }
}

/// The text of a project file, with an index that turns byte offsets into lines and columns.
pub(super) struct FileText<'a> {
    text: &'a str,
    /// The byte offset at which each line starts, in ascending order.
    line_starts: Vec<usize>,
}

impl<'a> FileText<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let after_newlines = text.match_indices('\n').map(|(index, _)| index + 1);
        Self { text, line_starts: std::iter::once(0).chain(after_newlines).collect() }
    }

    /// Parses the text as TOML, and returns its root table.
    pub(super) fn parse(&self) -> Result<Node<'a>, Invalid> {
        match DeTable::parse(self.text) {
            Ok(root) => Ok(Spanned::new(root.span(), DeValue::Table(root.into_inner()))),
            // The error's `Display` would quote the line, which may contain a secret.
            Err(error) => Err(Invalid {
                offset: error.span().map_or(0, |span| span.start),
                message: format!("invalid TOML: {}", error.message().trim().replace('\n', "; ")),
            }),
        }
    }

    /// Returns the line and column of a byte offset.
    pub(super) fn locate(&self, offset: usize) -> Location {
        let line = self.line_starts.partition_point(|start| *start <= offset);
        let before = self.text.get(self.line_starts[line - 1]..offset).unwrap_or_default();
        Location { line, column: before.chars().count() + 1 }
    }

    /// Adds the path and the location to an error in this text, which is the project file of `dir`.
    pub(super) fn report(&self, invalid: Invalid, dir: &Path) -> Error {
        let location = self.locate(invalid.offset);
        Error::ProjectFile { file: dir.join(super::FILE), location, what: invalid.message }
    }

    /// Returns the type and the text of a value in this file, or `None` for a list or a table.
    pub(super) fn scalar<'n>(&self, node: &'n Node<'_>) -> Option<Scalar<'n>> {
        // Floats and times keep their digits: `1.10` may be a version.
        let as_written = || Cow::Owned(self.text[node.span()].replace('_', ""));
        let (json_type, text) = match node.get_ref() {
            DeValue::String(text) => ("string", Cow::Borrowed(&**text)),
            DeValue::Integer(number) => match i128::from_str_radix(number.as_str(), number.radix())
            {
                Ok(number) => ("integer", number.to_string().into()),
                Err(_) => ("integer", as_written()),
            },
            DeValue::Float(_) => ("number", as_written()),
            DeValue::Boolean(_) => ("boolean", as_written()),
            DeValue::Datetime(_) => ("string", as_written()),
            DeValue::Array(_) | DeValue::Table(_) => return None,
        };
        Some(Scalar { json_type, text })
    }
}

/// A TOML value that is neither a list nor a table.
pub(super) struct Scalar<'a> {
    /// The name of the value's type in JSON Schema, such as `integer`.
    pub(super) json_type: &'static str,
    /// The value as a flag would take it. Variables are not replaced yet.
    pub(super) text: Cow<'a, str>,
}

/// Returns the entries of a table in the order of the file, or an error if `node` is not a table.
pub(super) fn as_table<'n, 'a>(node: &'n Node<'a>) -> Result<&'n DeTable<'a>, Invalid> {
    node.get_ref().as_table().ok_or_else(|| Invalid::at(node, "expected a table"))
}

/// Returns the entries of a table for modification, or an error if `node` is not a table.
pub(super) fn as_table_mut<'n, 'a>(node: &'n mut Node<'a>) -> Result<&'n mut DeTable<'a>, Invalid> {
    let offset = node.span().start;
    match node.get_mut() {
        DeValue::Table(table) => Ok(table),
        _ => Err(Invalid { offset, message: "expected a table".to_owned() }),
    }
}

/// Returns the elements of a list, or an error if `node` is not a list.
pub(super) fn as_list<'n, 'a>(node: &'n Node<'a>) -> Result<&'n [Node<'a>], Invalid> {
    match node.get_ref() {
        DeValue::Array(elements) => Ok(&elements[..]),
        DeValue::Table(_) => {
            Err(Invalid::at(node, "expected a list; a table of a list is written [[KEY]]"))
        }
        _ => Err(Invalid::at(node, "expected a list; put the value in brackets")),
    }
}

/// Checks that `node` is a table, and that all of its keys are among the `known` ones.
pub(super) fn check_keys(node: &Node<'_>, known: &[&str]) -> Result<(), Invalid> {
    for key in as_table(node)?.keys() {
        let name: &str = key.get_ref();
        if !known.contains(&name) {
            let message = format!("unknown key `{name}`; the keys are {}", known.join(", "));
            return Err(Invalid::at(key, message));
        }
    }
    Ok(())
}

/// Returns whether any string in `node` contains `${`, which starts a variable or is part of its escape.
pub(super) fn has_variables(node: &Node<'_>) -> bool {
    match node.get_ref() {
        DeValue::String(text) => text.contains("${"),
        DeValue::Array(elements) => elements.iter().any(has_variables),
        DeValue::Table(entries) => entries.values().any(has_variables),
        _ => false,
    }
}
