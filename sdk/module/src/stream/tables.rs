//! Tables: topics whose latest value for each key a stream module can look up. The deployment lists
//! them in `tables`.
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

/// Returns the latest value of a key in a table, or `None` if the key has none or its last record
/// is a tombstone. The key may have at most 4 KiB. If the topic is not one of the deployment's
/// tables, the attempt fails as `not-granted`.
#[must_use]
pub fn get(topic: &str, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    crate::host::table_get(topic, key.as_ref())
}

/// A typed view of a table: a topic whose latest value for each key is decoded as a `T`.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const PRICES: Table<u64> = Table::new("prices");
///
/// fn price_in_cents(product: &str) -> Result<u64> {
///     PRICES.get(product)?.context("the product has no price")
/// }
/// ```
#[derive(Debug)]
pub struct Table<'a, T> {
    topic: &'a str,
    value: PhantomData<fn() -> T>,
}

impl<'a, T: Codec> Table<'a, T> {
    /// Creates a view of the table for this topic, which the deployment must list in `tables`.
    #[must_use]
    pub const fn new(topic: &'a str) -> Self {
        Self { topic, value: PhantomData }
    }

    /// Returns the latest value of a key, or `None` if it has none. The limits of [`get`] apply.
    ///
    /// # Errors
    /// If the value cannot be decoded as a `T`.
    #[track_caller]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        let value = get(self.topic, key).map(|value| T::decode(&value));
        value.transpose().context(format_args!("invalid value in table {}", self.topic))
    }
}
