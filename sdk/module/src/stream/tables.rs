//! Looks up the topics that the deployment lists in `tables`.
//!
//! ```
//! use logmill_module::{prelude::*, stream::*};
//!
//! const RATES: Table<f64> = Table::new("rates");
//!
//! /// Converts an amount to euros; the record's key is its currency.
//! fn handle(message: Message) -> Result<Verdict> {
//!     let Some(rate) = RATES.get(message.key_text().context("the record has no key")?)? else {
//!         return Ok(Verdict::retry("the currency has no rate yet"));
//!     };
//!     let euros = message.text()?.parse::<f64>()? * rate;
//!     Ok(Verdict::done([Output::new().value(euros.to_string())]))
//! }
//! ```

use std::marker::PhantomData;

use super::Codec;
use crate::{Context, Result};

/// Returns the latest value of a key of at most 4 KiB; None after a tombstone. If the topic is not
/// one of the deployment's tables, the attempt fails as `not-granted`.
#[must_use]
pub fn get(topic: &str, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    crate::host::table_get(topic, key.as_ref())
}

/// A table whose values are `T`s.
#[derive(Debug)]
pub struct Table<'a, T> {
    topic: &'a str,
    value: PhantomData<fn() -> T>,
}

impl<'a, T: Codec> Table<'a, T> {
    /// Refers to the table of this topic.
    #[must_use]
    pub const fn new(topic: &'a str) -> Self {
        Self { topic, value: PhantomData }
    }

    /// Returns the latest value of a key, as [`get`] does.
    ///
    /// # Errors
    /// If the value is not a `T`.
    #[track_caller]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        let value = get(self.topic, key).map(|value| T::decode(&value));
        value.transpose().context(format_args!("invalid value in table {}", self.topic))
    }
}
