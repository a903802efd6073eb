//! The events, and helpers for results. Prices are cents, and times milliseconds since the Unix epoch.
//!
//! People and auctions are keyed by their ID, and bids by their auction. The create time of each record
//! is its `date_time`.

use std::cmp::Reverse;

use serde_json::Value;

use crate::prelude::*;

pub(crate) const DAY_MS: u64 = 86_400_000;
/// The time to live of state that the SQL would keep forever.
pub(crate) const DAY: Duration = Duration::from_millis(DAY_MS);

#[derive(Serialize, Deserialize)]
pub(crate) struct Person {
    pub(crate) name: String,
    pub(crate) city: String,
    pub(crate) state: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Auction {
    pub(crate) id: u64,
    pub(crate) item_name: String,
    pub(crate) seller: u64,
    pub(crate) category: u64,
    pub(crate) date_time: u64,
    pub(crate) expires: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Bid {
    pub(crate) auction: u64,
    pub(crate) bidder: u64,
    pub(crate) price: u64,
    pub(crate) channel: String,
    pub(crate) url: String,
    pub(crate) date_time: u64,
    pub(crate) extra: String,
}

/// A result of q9.
#[derive(Serialize, Deserialize)]
pub(crate) struct Sale {
    pub(crate) auction: u64,
    pub(crate) item_name: String,
    pub(crate) seller: u64,
    pub(crate) category: u64,
    pub(crate) expires: u64,
    pub(crate) bidder: u64,
    pub(crate) price: u64,
}

impl Bid {
    /// Sorts the highest bid first. Ties are broken without regard to the order of arrival.
    pub(crate) fn order(&self) -> (Reverse<u64>, u64, &str) {
        (Reverse(self.price), self.date_time, &self.extra)
    }

    pub(crate) fn euros(&self) -> f64 {
        (self.price * 908) as f64 / 1000.0
    }
}

/// Counts of all bids, and of those below 10,000, below 1,000,000, and from there on.
pub(crate) type ByPrice = [u64; 4];

/// The indices of a [`ByPrice`] that count this price.
pub(crate) fn price_ranges(price: u64) -> [usize; 2] {
    match price {
        ..10_000 => [0, 1],
        10_000..1_000_000 => [0, 2],
        _ => [0, 3],
    }
}

/// Whether the watermark has passed the current record.
pub(crate) fn is_late() -> bool {
    keyed::event_time_ms() < keyed::watermark_ms()
}

/// Done with one result that has no key.
pub(crate) fn emit(row: Value) -> Result<Verdict> {
    Ok(Verdict::done([Output::new().json(&row)?]))
}

/// Done with one record that has this key.
pub(crate) fn emit_keyed(key: impl ToString, value: &impl Codec) -> Result<Verdict> {
    Ok(Verdict::done([Output::new().key(key.to_string()).value(value.to_bytes()?)]))
}

/// Reads a value that an earlier stage has emitted.
pub(crate) fn decode<T: Codec>(message: &Message) -> Result<T> {
    T::decode(message.value_bytes()?)
}

/// Reads a key that is an ID.
pub(crate) fn id(key: &[u8]) -> Result<u64> {
    u64::decode(key)
}

/// Reads the key of a record as an ID.
pub(crate) fn key_id(message: &Message) -> Result<u64> {
    id(message.key.as_deref().context("the record has no key")?)
}
