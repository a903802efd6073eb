//! The syntax of a project file: a TOML tree that keeps its locations when overrides are merged into it.

use std::ops::Range;
use std::path::Path;

use derive_more::Display;
use toml_edit::{ImDocument, Item, Key, Value};

use crate::Error;

/// A place in a project file. The default, `0:0`, is for declarations that were not read from a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{line}:{column}")]
pub struct Location {
    /// The line, from 1.
    pub line: usize,
    /// The character in the line, from 1.
    pub column: usize,
}

/// A problem in a project file. It never contains the value of a variable.
pub(super) struct Invalid {
    location: Location,
    what: String,
}

impl Invalid {
    pub(super) fn in_project(self, dir: &Path) -> Error {
        Error::ProjectFile { file: dir.join(super::FILE), location: self.location, what: self.what }
    }
}

impl Location {
    pub(super) fn invalid(self, what: impl ToString) -> Invalid {
        Invalid { location: self, what: what.to_string() }
    }
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) location: Location,
    pub(super) content: Content,
}

#[derive(Clone)]
pub(super) enum Content {
    /// The name of its type in JSON Schema, and its text as a flag would take it.
    Scalar(&'static str, String),
    List(Vec<Node>),
    Table(Vec<Entry>),
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    /// The location of the key.
    pub(super) location: Location,
    pub(super) node: Node,
}

impl Node {
    pub(super) fn parse(text: &str) -> Result<Self, Invalid> {
        let after_newlines = text.match_indices('\n').map(|(index, _)| index + 1);
        let source = Text { text, line_starts: std::iter::once(0).chain(after_newlines).collect() };
        let start = Location { line: 1, column: 1 };
        // The error's `Display` would quote the line, which may contain a secret.
        let document = ImDocument::parse(text).map_err(|error| {
            let message = error.message().trim().replace('\n', "; ");
            source.locate(error.span(), start).invalid(format!("invalid TOML: {message}"))
        })?;
        Ok(source.node(document.as_item(), start))
    }

    /// The entries of a table.
    pub(super) fn entries(&self) -> Result<&[Entry], Invalid> {
        match &self.content {
            Content::Table(entries) => Ok(entries),
            _ => Err(self.location.invalid("expected a table")),
        }
    }

    /// The elements of a list.
    pub(super) fn elements(&self) -> Result<&[Self], Invalid> {
        let what = match &self.content {
            Content::List(elements) => return Ok(elements),
            Content::Scalar(..) => "expected a list; put the value in brackets",
            Content::Table(_) => "expected a list; a table of a list is written [[KEY]]",
        };
        Err(self.location.invalid(what))
    }

    pub(super) fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries().ok()?.iter().find(|entry| entry.key == key)
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.entry(key).map(|entry| &entry.node)
    }

    /// The text of a scalar, with its variables not yet replaced.
    pub(super) fn text(&self) -> Option<&str> {
        if let Content::Scalar(_, text) = &self.content { Some(text) } else { None }
    }

    /// Removes these keys from a table, and returns their entries.
    pub(super) fn take(&mut self, keys: &[&str]) -> Vec<Entry> {
        let Content::Table(entries) = &mut self.content else { return Vec::new() };
        entries.extract_if(.., |entry| keys.contains(&entry.key.as_str())).collect()
    }

    /// Sets a key of a table. A table merges by key with the table that it meets.
    pub(super) fn merge(&mut self, new: Entry) {
        let Content::Table(entries) = &mut self.content else { return };
        let Some(old) = entries.iter_mut().find(|old| old.key == new.key) else {
            entries.push(new);
            return;
        };
        match new.node.entries() {
            Ok(inner) if old.node.entries().is_ok() => {
                inner.iter().for_each(|entry| old.node.merge(entry.clone()));
            }
            _ => *old = new,
        }
    }

    /// The table with this `name` in the list under `key`.
    pub(super) fn find_mut(&mut self, key: &str, name: &str) -> Option<&mut Self> {
        let Content::Table(entries) = &mut self.content else { return None };
        let list = entries.iter_mut().find(|entry| entry.key == key)?;
        let Content::List(tables) = &mut list.node.content else { return None };
        tables.iter_mut().find(|table| table.get("name").and_then(Self::text) == Some(name))
    }

    /// Checks that this is a table without other keys.
    pub(super) fn check_keys(&self, keys: &[&str]) -> Result<(), Invalid> {
        let unknown = self.entries()?.iter().find(|entry| !keys.contains(&entry.key.as_str()));
        let Some(Entry { key, location, .. }) = unknown else { return Ok(()) };
        Err(location.invalid(format!("unknown key `{key}`; the keys are {}", keys.join(", "))))
    }

    pub(super) fn has_variables(&self) -> bool {
        match &self.content {
            Content::Scalar(_, text) => text.contains("${"),
            Content::List(elements) => elements.iter().any(Self::has_variables),
            Content::Table(entries) => entries.iter().any(|entry| entry.node.has_variables()),
        }
    }
}

/// The text of a file.
struct Text<'a> {
    text: &'a str,
    line_starts: Vec<usize>,
}

impl Text<'_> {
    /// Tables that have no header of their own have no span.
    fn locate(&self, span: Option<Range<usize>>, fallback: Location) -> Location {
        let Some(span) = span else { return fallback };
        let line = self.line_starts.partition_point(|start| *start <= span.start);
        let before = self.text.get(self.line_starts[line - 1]..span.start).unwrap_or_default();
        Location { line, column: before.chars().count() + 1 }
    }

    fn node(&self, item: &Item, key: Location) -> Node {
        let location = self.locate(item.span(), key);
        if let Some(table) = item.as_table_like() {
            let entries = table.iter().map(|(key, item)| {
                let location = self.locate(table.key(key).and_then(Key::span), location);
                Entry { key: key.to_owned(), location, node: self.node(item, location) }
            });
            return Node { location, content: Content::Table(entries.collect()) };
        }
        // A float keeps its digits: `1.10` may be a version.
        let written = || self.text[item.span().unwrap_or_default()].replace('_', "");
        let content = match item.as_value() {
            Some(Value::String(text)) => Content::Scalar("string", text.value().clone()),
            Some(Value::Integer(number)) => Content::Scalar("integer", number.value().to_string()),
            Some(Value::Float(_)) => Content::Scalar("number", written()),
            Some(Value::Boolean(_)) => Content::Scalar("boolean", written()),
            Some(Value::Datetime(_)) => Content::Scalar("string", written()),
            _ => {
                let elements = (0_usize..).map_while(|index| item.get(index));
                Content::List(elements.map(|element| self.node(element, key)).collect())
            }
        };
        Node { location, content }
    }
}
