//! A stream module's raw state: the entries of the current record key, and the clocks of its lane.
//!
//! An *entry* is a name and a value. It belongs to the key of the record or timer that is being
//! handled. It may have a *due time*, at which it expires or fires as a timer. A *lane* is the share
//! of a deployment's keys that is processed in one sequence; each has its own clocks.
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
//! `state-limit` if the key has more than 4 KiB, a name more than 1 KiB, a value more than 1 MiB,
//! or the changes of one handler call more than 2 MiB. Times are milliseconds since the Unix epoch.

use std::iter;

use crate::host;

/// The most entries that one [`scan`] returns.
pub const SCAN_ENTRIES_MAX: u32 = 1000;
/// The number of entries in the first page that [`entries`] reads. Later pages are larger, so that
/// a short range reads little past its end and a long one needs few scans.
const FIRST_PAGE: u32 = 8;

/// How far in the past the first timer of a task with several steps is set, in milliseconds.
///
/// A task that is too large for one handler call continues in timers. While their due times are in
/// the past, they fire before any record is handled or expires. Each further timer must be later
/// than the previous one, and is so by 1 ms.
const STEP_LEAD_MS: u64 = 10_000;

/// The clock that a due time refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimeDomain {
    /// Processing time, which follows the times at which the broker appended the records. See
    /// [`processing_time_ms`].
    Processing,
    /// Event time, which the records carry, and whose clock is the watermark. See [`watermark_ms`].
    Event,
}

impl TimeDomain {
    /// Returns the time of the current record or timer in this domain: its event time, or the
    /// processing time.
    pub(super) fn time_ms(self) -> u64 {
        match self {
            Self::Processing => processing_time_ms(),
            Self::Event => event_time_ms(),
        }
    }

    /// Returns the current value of the clock that makes entries of this domain due: the watermark,
    /// or the processing time.
    pub(super) fn clock_ms(self) -> u64 {
        match self {
            Self::Processing => processing_time_ms(),
            Self::Event => watermark_ms(),
        }
    }
}

/// The due time of a state entry. Once its clock is later than `at_ms`, the entry is removed,
/// before the next record is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The clock that `at_ms` refers to.
    pub domain: TimeDomain,
    /// The last millisecond in which the entry exists, since the Unix epoch.
    pub at_ms: u64,
    /// Whether the removed entry is passed to [`on_timer`](super::StreamModule::on_timer).
    /// Otherwise it just expires.
    pub is_timer: bool,
}

impl Due {
    /// Creates the due time of a timer. A timer that sets itself again on the same clock must
    /// choose a later time.
    #[must_use]
    pub const fn timer(domain: TimeDomain, at_ms: u64) -> Self {
        Self { domain, at_ms, is_timer: true }
    }

    /// Creates a due time at which the entry expires: it is removed without a call of the module.
    #[must_use]
    pub const fn expiry(domain: TimeDomain, at_ms: u64) -> Self {
        Self { domain, at_ms, is_timer: false }
    }

    /// Returns the due time of a timer that continues a task at once, before the next record.
    /// `timer_ms` is the due time of the task's current timer, or `None` in its first step.
    pub(super) fn next_step(timer_ms: Option<u64>) -> Self {
        let at_ms = match timer_ms {
            Some(timer_ms) => timer_ms + 1,
            // Due entries of both clocks fire by time, and the watermark may advance between the
            // steps.
            None => processing_time_ms().min(event_time_ms()).saturating_sub(STEP_LEAD_MS),
        };
        Self::timer(TimeDomain::Processing, at_ms)
    }
}

/// An entry of a stream module's state: a named value that belongs to one record key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's name, which is unique for its record key.
    pub name: String,
    /// The entry's value.
    pub value: Vec<u8>,
}

/// Returns the value of an entry of the current key, including the changes of this handler call, or
/// `None` if there is no such entry.
#[must_use]
pub fn get(name: &str) -> Option<Vec<u8>> {
    host::keyed_get(name)
}

/// Creates or replaces an entry of the current key, together with its due time. Without one, the
/// entry stays until it is deleted.
pub fn set(name: &str, value: impl AsRef<[u8]>, due: Option<Due>) {
    host::keyed_set(name, value.as_ref(), due);
}

/// Removes an entry of the current key. If the entry is a timer, this cancels it.
pub fn delete(name: &str) {
    host::keyed_delete(name);
}

/// Returns one page of the current key's entries, sorted by name: those whose names begin with
/// `prefix` and are greater than `after`.
///
/// A page has at most `max` entries, at most [`SCAN_ENTRIES_MAX`], and about 1 MiB. An empty page
/// is the end. `max` must be at least 1.
#[must_use]
pub fn scan(prefix: &str, after: Option<&str>, max: u32) -> Vec<Entry> {
    host::keyed_scan(prefix, after, max)
}

/// Iterates over all entries that [`scan`] would return, page by page. A change to an entry that the
/// iterator has not reached may or may not be seen.
pub fn entries(prefix: &str, after: Option<&str>) -> impl Iterator<Item = Entry> + use<> {
    paged(prefix.to_owned(), after.map(str::to_owned))
}

/// Iterates over entries like [`entries`], but takes ownership of the names instead of copying them.
pub(super) fn paged(prefix: String, after: Option<String>) -> impl Iterator<Item = Entry> {
    // The arguments `after` and `max` of the next scan, or `None` after the last page.
    let mut next_scan = Some((after, FIRST_PAGE));
    let next_page = move || {
        let (after, max) = next_scan.take()?;
        let page = scan(&prefix, after.as_deref(), max);
        if let Some(last) = page.last()
            && !is_last_page(&page, max)
        {
            next_scan = Some((Some(last.name.clone()), (max * 4).min(SCAN_ENTRIES_MAX)));
        }
        Some(page)
    };
    iter::from_fn(next_page).flatten()
}

/// Iterates over the entries whose names begin with `prefix`, and sort strictly between `after` and
/// `before`.
pub(super) fn between(
    prefix: String,
    after: String,
    before: String,
) -> impl Iterator<Item = Entry> {
    paged(prefix, Some(after)).take_while(move |entry| entry.name < before)
}

/// Returns whether a page is certainly the last of its scan, which saves scanning for an empty one.
/// That is so if the page has fewer than `max` entries, and is far below the broker's limit in bytes.
fn is_last_page(page: &[Entry], max: u32) -> bool {
    // Covers the record's key, which the broker may count for each entry.
    const MARGIN_BYTES: usize = 16 << 10;

    let bytes = page.iter().map(|entry| entry.name.len() + entry.value.len() + MARGIN_BYTES);
    page.len() < max as usize && bytes.sum::<usize>() < 512 << 10
}

/// Returns the event time of the current record, in milliseconds since the Unix epoch.
///
/// For a timer in event time, this is its due time, and for any other timer the watermark. In a
/// deployment without `event_time`, this is the processing time.
#[must_use]
pub fn event_time_ms() -> u64 {
    host::event_time_ms()
}

/// Returns the lane's watermark, in milliseconds since the Unix epoch. Records with an earlier
/// event time are late. In a deployment without `event_time`, this is the processing time.
#[must_use]
pub fn watermark_ms() -> u64 {
    host::watermark_ms()
}

/// Returns the lane's processing time, in milliseconds since the Unix epoch: the append time of its
/// oldest unread record, or the wall clock if it has none.
///
/// Compute timeouts from this clock. Unlike [`clock::now_ms`](crate::clock::now_ms), it stays with
/// the records while the lane works through a backlog.
#[must_use]
pub fn processing_time_ms() -> u64 {
    host::processing_time_ms()
}
