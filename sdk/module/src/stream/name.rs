//! The names of a stream module's state entries, which have the form `OWNER/SECTIONKEY`.
//!
//! - The *owner* is the name that the module has given to a state, window or join.
//! - The *section*, such as `late/`, separates the kinds of entries of one owner. It may be empty.
//! - The *key* identifies an entry within its section. Its text sorts like its value.

use super::layout::Layout;
use super::{Timer, decimal};
use crate::{Context, Result};

/// The capacity that is reserved for the key in an entry's name, so that most names are allocated
/// once.
const KEY_BYTES: usize = 48;

/// A type that can be a key of a [`MapState`](super::MapState), as a part of an entry's name.
///
/// Numbers are padded to 20 digits, and the parts of a pair are separated by `/`.
pub trait MapKey: Sized {
    /// Appends the key's text to an entry's name. The texts of two keys must sort like the keys.
    fn push_to(&self, name: &mut String);

    /// Parses a key from all of `text`. Returns `None` if the text is not a key of this type.
    fn parse(text: &str) -> Option<Self>;

    /// Adds the type of the key at `path` to a layout.
    #[doc(hidden)]
    fn describe(_layout: &mut Layout, _path: &str) {}
}

impl MapKey for u64 {
    fn push_to(&self, name: &mut String) {
        decimal::put_padded(name, *self);
    }

    fn parse(text: &str) -> Option<Self> {
        // The fast path reads at most 19 digits, so it skips the first zero of the padding.
        match decimal::take(text.strip_prefix('0').unwrap_or(text).as_bytes()) {
            Some((number, [])) => Some(number),
            _ => text.parse().ok(),
        }
    }

    fn describe(layout: &mut Layout, path: &str) {
        layout.add_type(path, "number");
    }
}

impl MapKey for String {
    fn push_to(&self, name: &mut String) {
        name.push_str(self);
    }

    fn parse(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }

    fn describe(layout: &mut Layout, path: &str) {
        layout.add_type(path, "text");
    }
}

impl<K: MapKey> MapKey for (u64, K) {
    fn push_to(&self, name: &mut String) {
        self.0.push_to(name);
        name.push('/');
        self.1.push_to(name);
    }

    fn parse(text: &str) -> Option<Self> {
        let (first, rest) = text.split_once('/')?;
        Some((u64::parse(first)?, K::parse(rest)?))
    }

    fn describe(layout: &mut Layout, path: &str) {
        layout.add_type(path, "pair");
        K::describe(layout, &format!("{path}.1"));
    }
}

/// The name of a state, window or join, with which the names of all its entries begin. It contains
/// no `/`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner(pub(super) &'static str);

impl Owner {
    pub(super) const fn new(name: &'static str) -> Self {
        let mut index = 0;
        while index < name.len() {
            assert!(name.as_bytes()[index] != b'/', "a name must not contain `/`");
            index += 1;
        }
        Self(name)
    }

    /// Returns `OWNER/SECTION`, the prefix of the names of all entries in a section.
    #[inline]
    pub(super) fn prefix(self, section: &str) -> String {
        let mut name = String::with_capacity(self.0.len() + section.len() + KEY_BYTES);
        name.push_str(self.0);
        name.push('/');
        name.push_str(section);
        name
    }

    /// Returns the name of the entry for `key` in a section.
    #[inline]
    pub(super) fn name(self, section: &str, key: &impl MapKey) -> String {
        let mut name = self.prefix(section);
        key.push_to(&mut name);
        name
    }

    /// Parses the key in an entry's [`name`](Self::name). Returns `None` if the entry has another
    /// owner or section, or its key is not a `K`.
    pub(super) fn key<K: MapKey>(self, section: &str, name: &str) -> Option<K> {
        K::parse(name.strip_prefix(self.0)?.strip_prefix('/')?.strip_prefix(section)?)
    }

    /// Parses the key in an entry's name like [`key`](Self::key), but fails if the entry is not one
    /// of this owner's section.
    #[track_caller]
    pub(super) fn require_key<K: MapKey>(self, section: &str, name: &str) -> Result<K> {
        self.require(name, self.key(section, name))
    }

    /// Returns the value in `found`, or else the error that the entry `name` does not belong to
    /// this owner.
    #[track_caller]
    pub(super) fn require<T>(self, name: &str, found: Option<T>) -> Result<T> {
        found.context(format_args!("entry {name} does not belong to {:?}", self.0))
    }

    pub(super) fn owns(self, timer: &Timer) -> bool {
        timer.owner() == self.0
    }
}
