//! The entries of the key of the record or timer being handled, and the clocks of its lane.
//!
//! ```
//! use logmill_module::{prelude::*, stream::*};
//!
//! /// Starts a timeout of 15 minutes for each order, which its payment cancels.
//! fn handle(message: Message) -> Result<Verdict> {
//!     if message.topic == "payments" {
//!         keyed::delete("timeout");
//!     } else {
//!         let due = Due::timer(TimeDomain::Processing, keyed::processing_time_ms() + 900_000);
//!         keyed::set("timeout", message.value_bytes()?, Some(due));
//!     }
//!     Ok(Verdict::done([]))
//! }
//! ```
//!
//! If the record has no key, accessing an entry fails the attempt as `missing-key`. It fails as
//! `state-limit` if the key has more than 4 KiB, a name more than 1 KiB, a value more than 1 MiB, or
//! the changes of one call more than 2 MiB. Times are milliseconds since the Unix epoch.

use std::iter;

use crate::host;

/// The most entries that a [`scan`] returns.
pub const SCAN_ENTRIES_MAX: u32 = 1000;
/// The size of the first page of [`entries`]. Pages grow, so that a short range reads little past its end.
const FIRST_PAGE: u32 = 8;

/// How far in the past the first timer of a long task is set. Each further one must be later, by 1 ms.
/// While they are in the past, they fire before any record is handled or expires.
const STEP_LEAD_MS: u64 = 10_000;

/// The clock that a due time refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimeDomain {
    /// See [`processing_time_ms`].
    Processing,
    /// See [`watermark_ms`].
    Event,
}

impl TimeDomain {
    /// The time of the current record or timer in this domain.
    pub(super) fn time_ms(self) -> u64 {
        match self {
            Self::Processing => processing_time_ms(),
            Self::Event => event_time_ms(),
        }
    }

    /// The clock that makes entries of this domain due.
    pub(super) fn clock_ms(self) -> u64 {
        match self {
            Self::Processing => processing_time_ms(),
            Self::Event => watermark_ms(),
        }
    }
}

/// When an entry is removed: once its clock is later than `at_ms`, before the next record is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The clock.
    pub domain: TimeDomain,
    /// The last millisecond of the entry.
    pub at_ms: u64,
    /// Whether [`on_timer`](super::StreamModule::on_timer) gets the entry then.
    pub is_timer: bool,
}

impl Due {
    /// A timer. One that sets itself again on the same clock must choose a later time.
    #[must_use]
    pub const fn timer(domain: TimeDomain, at_ms: u64) -> Self {
        Self { domain, at_ms, is_timer: true }
    }

    /// The end of a time to live: the entry is removed without a call.
    #[must_use]
    pub const fn expiry(domain: TimeDomain, at_ms: u64) -> Self {
        Self { domain, at_ms, is_timer: false }
    }

    /// The timer that continues a task at once, given the due time of the task's current timer.
    pub(super) fn next_step(timer_ms: Option<u64>) -> Self {
        // Due entries of both clocks fire by time, and the watermark may advance between the steps.
        let first_ms = || processing_time_ms().min(event_time_ms()).saturating_sub(STEP_LEAD_MS);
        Self::timer(TimeDomain::Processing, timer_ms.map_or_else(first_ms, |at_ms| at_ms + 1))
    }
}

/// A named value of a record key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The name.
    pub name: String,
    /// The value.
    pub value: Vec<u8>,
}

/// Returns the value of an entry, including changes of this call.
#[must_use]
pub fn get(name: &str) -> Option<Vec<u8>> {
    host::keyed_get(name)
}

/// Replaces an entry and its due time.
pub fn set(name: &str, value: impl AsRef<[u8]>, due: Option<Due>) {
    host::keyed_set(name, value.as_ref(), due);
}

/// Removes an entry, which cancels its timer.
pub fn delete(name: &str) {
    host::keyed_delete(name);
}

/// Returns entries whose names begin with `prefix` and are greater than `after`, sorted by name: at
/// most `max`, [`SCAN_ENTRIES_MAX`] or about 1 MiB. An empty list is the end. `max` must be at least 1.
#[must_use]
pub fn scan(prefix: &str, after: Option<&str>, max: u32) -> Vec<Entry> {
    host::keyed_scan(prefix, after, max)
}

/// Iterates over all entries that [`scan`] would return, page by page. A change to an entry that the
/// iterator has not reached may or may not be seen.
pub fn entries(prefix: &str, after: Option<&str>) -> impl Iterator<Item = Entry> + use<> {
    paged(prefix.to_owned(), after.map(str::to_owned))
}

/// [`entries`] for names that the caller has built.
pub(super) fn paged(prefix: String, after: Option<String>) -> impl Iterator<Item = Entry> {
    let mut next = Some((after, FIRST_PAGE));
    let next_page = move || {
        let (after, max) = next.take()?;
        let page = scan(&prefix, after.as_deref(), max);
        let last = page.last().filter(|_| !is_last_page(&page, max));
        next = last.map(|last| (Some(last.name.clone()), (max * 4).min(SCAN_ENTRIES_MAX)));
        Some(page)
    };
    iter::from_fn(next_page).flatten()
}

/// The entries between two names, without those.
pub(super) fn between(
    prefix: String,
    after: String,
    before: String,
) -> impl Iterator<Item = Entry> {
    paged(prefix, Some(after)).take_while(move |entry| entry.name < before)
}

/// Whether a page is short and far from the limit in bytes, which saves the scan for an empty one.
/// The margin covers the record's key, which the broker may count for each entry.
fn is_last_page(page: &[Entry], max: u32) -> bool {
    let bytes = page.iter().map(|entry| entry.name.len() + entry.value.len() + (16 << 10));
    page.len() < max as usize && bytes.sum::<usize>() < 512 << 10
}

/// The event time of the record, the due time of an event-time timer, or the watermark for any other
/// timer. In a deployment without `event_time`, this is the processing time.
#[must_use]
pub fn event_time_ms() -> u64 {
    host::event_time_ms()
}

/// The watermark: records with an earlier event time are late. In a deployment without `event_time`,
/// this is the processing time.
#[must_use]
pub fn watermark_ms() -> u64 {
    host::watermark_ms()
}

/// The append time of the lane's oldest unread record, or the wall clock if there is none. Compute
/// timeouts from it: unlike [`clock::now_ms`](crate::clock::now_ms), it stays with the records while
/// the lane works through a backlog.
#[must_use]
pub fn processing_time_ms() -> u64 {
    host::processing_time_ms()
}
