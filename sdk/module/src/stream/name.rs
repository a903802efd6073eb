//! The names of entries: that of their owner, a slash, and a key that sorts like its value.

use super::{Timer, decimal};
use crate::{Context, Result};

/// Room for the key in a name, so that most names are allocated once.
const KEY_BYTES: usize = 48;

/// A type that can be a key of a [`MapState`](super::MapState), as a part of an entry's name.
///
/// Numbers are padded to 20 digits, and the parts of a pair are separated by `/`.
pub trait MapKey: Sized {
    /// Appends the key. The texts of two keys must sort like the keys.
    fn push_to(&self, name: &mut String);

    /// Reads a key from all of `text`; None if it is not one.
    fn parse(text: &str) -> Option<Self>;
}

impl MapKey for u64 {
    fn push_to(&self, name: &mut String) {
        decimal::put_padded(name, *self);
    }

    fn parse(text: &str) -> Option<Self> {
        match decimal::take(text.strip_prefix('0').unwrap_or(text).as_bytes()) {
            Some((number, [])) => Some(number),
            _ => text.parse().ok(),
        }
    }
}

impl MapKey for String {
    fn push_to(&self, name: &mut String) {
        name.push_str(self);
    }

    fn parse(text: &str) -> Option<Self> {
        Some(text.to_owned())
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
}

/// The name of a state, window or join.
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

    /// `OWNER/` and `section`.
    #[inline]
    pub(super) fn prefix(self, section: &str) -> String {
        let mut name = String::with_capacity(self.0.len() + section.len() + KEY_BYTES);
        name.push_str(self.0);
        name.push('/');
        name.push_str(section);
        name
    }

    /// The name of the entry for `key`.
    #[inline]
    pub(super) fn name(self, section: &str, key: &impl MapKey) -> String {
        let mut name = self.prefix(section);
        key.push_to(&mut name);
        name
    }

    /// The key in a [`name`](Self::name); None if the name is of another owner or section.
    pub(super) fn key<K: MapKey>(self, section: &str, name: &str) -> Option<K> {
        K::parse(name.strip_prefix(self.0)?.strip_prefix('/')?.strip_prefix(section)?)
    }

    /// The key in a name that must be one of this section.
    #[track_caller]
    pub(super) fn require_key<K: MapKey>(self, section: &str, name: &str) -> Result<K> {
        self.require(name, self.key(section, name))
    }

    /// Converts what was found in the name of an entry to a result.
    #[track_caller]
    pub(super) fn require<T>(self, name: &str, found: Option<T>) -> Result<T> {
        found.context(format_args!("entry {name} does not belong to {:?}", self.0))
    }

    pub(super) fn owns(self, timer: &Timer) -> bool {
        timer.owner() == self.0
    }
}
