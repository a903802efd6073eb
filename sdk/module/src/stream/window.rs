//! Tumbling, hopping and session windows, which keep an aggregate of their records for each record
//! key.
//!
//! An open window is stored as a timer at its last millisecond, whose value is its aggregate. So
//! the timer has the whole result, even if it is redriven much later, and outputs get a time inside
//! their window.
//!
//! | kind | name of the entry | value |
//! |---|---|---|
//! | tumbling | `NAME/END` | the aggregate |
//! | hopping | `NAME/END` | a list of panes |
//! | session | `NAME/SLOT` or `NAME/last` | the start, the end and the aggregate |
//!
//! A *pane* is the aggregate of the records that have the same last hopping window, together with
//! the end of that window. A session's *slot* is its end, rounded down to a multiple of the gap.
//!
//! A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.
//!
//! **No open session is later than `NAME/last`**, so a record within that session needs no scan.
//! The converse does not hold: the latest session may be under its slot, where a scan finds it.
//!
//! A window that has an entry is open, so most records need no call to read the clock.

use std::time::Duration;

use super::codec::{FIELD_END, decode_entry, encode_entry, last_item_start, load};
use super::layout::{self, WAYS_OUT};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, decimal, keyed};
use crate::{Context, Error, Result, Verdict};

/// The text between `NAME/` and the window's end time in the entry name of an open window: there is
/// none.
pub(super) const OPEN: &str = "";
/// The text between `NAME/` and the window's end time in the entry name of a late result.
pub(super) const LATE: &str = "late/";
/// The entry name of the latest session, after `NAME/`. It sorts after all slots, and before [`LATE`].
const LAST: &str = "last";
/// The size of the largest session that is stored under [`LAST`]. A larger one stays under its
/// slot, because moving it there later would count toward the broker's limit on the state changes
/// of a handler call.
const LAST_BYTES_MAX: usize = 4096;

/// A window that has closed. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window<T> {
    /// The start of the window (inclusive), in milliseconds since the Unix epoch.
    pub start_ms: u64,
    /// The end of the window (exclusive), in milliseconds since the Unix epoch.
    pub end_ms: u64,
    /// The aggregate of the window's records, or the elements of a
    /// [`Collecting`](super::Collecting) window.
    pub value: T,
    /// Whether this is a separate result of a late record; see [`Late::Emit`].
    pub is_late: bool,
}

/// The settings and the storage logic that all kinds of windows share.
#[derive(Debug)]
pub(super) struct Common<T> {
    pub(super) owner: Owner,
    pub(super) domain: TimeDomain,
    pub(super) late: Late,
    /// Combines an earlier aggregate with a later aggregate or value.
    pub(super) reduce: fn(T, T) -> T,
}

impl<T: Codec> Common<T> {
    pub(super) const fn new(name: &'static str, reduce: fn(T, T) -> T) -> Self {
        Self { owner: Owner::new(name), domain: TimeDomain::Event, late: Late::DeadLetter, reduce }
    }

    /// Combines a value with the earlier aggregate, if there is one.
    pub(super) fn merge(&self, earlier: Option<T>, value: T) -> T {
        match earlier {
            Some(earlier) => (self.reduce)(earlier, value),
            None => value,
        }
    }

    /// Returns the entry name for the window that ends at `end_ms`, and the entry's decoded value
    /// if it exists. `section` is [`OPEN`] or [`LATE`].
    #[track_caller]
    fn load<V: Codec>(&self, section: &str, end_ms: u64) -> Result<(String, Option<V>)> {
        let name = self.owner.name(section, &end_ms);
        load(&name).map(|value| (name, value))
    }

    /// Encodes a value and stores it as the timer of the window that ends at `end_ms`. Returns
    /// done.
    #[track_caller]
    fn store(&self, name: &str, value: &impl Codec, end_ms: u64) -> Result<Verdict> {
        Ok(self.set(name, &encode_entry(name, value)?, end_ms))
    }

    /// Stores an encoded value as the timer of the window that ends at `end_ms`. Returns done.
    fn set(&self, name: &str, value: &[u8], end_ms: u64) -> Verdict {
        keyed::set(name, value, Some(Due::timer(self.domain, end_ms - 1)));
        Verdict::done([])
    }

    /// Changes the aggregate of the window that ends at `end_ms`, which must be the current
    /// record's only window. If that window has closed, applies the policy for late records.
    #[inline]
    #[track_caller]
    pub(super) fn update(
        &self,
        end_ms: u64,
        change: impl FnOnce(Option<T>) -> T,
    ) -> Result<Verdict> {
        let (mut name, mut aggregate) = self.load(OPEN, end_ms)?;
        if aggregate.is_none() && end_ms <= self.domain.clock_ms() {
            if let Some(verdict) = self.late.rejection() {
                return Ok(verdict);
            }
            (name, aggregate) = self.load(LATE, end_ms)?;
        }
        self.store(&name, &change(aggregate), end_ms)
    }

    /// Returns whether a timer holds the separate result of a late record. Fails if the timer is
    /// not one of these windows.
    #[track_caller]
    fn is_late(&self, timer: &Timer) -> Result<bool> {
        let is_late = self.owner.key::<u64>(LATE, &timer.name).is_some();
        self.owner.require_key::<u64>(if is_late { LATE } else { OPEN }, &timer.name)?;
        Ok(is_late)
    }

    /// Decodes the window that a timer closes. Its start is `size_ms` before its end. Fails if the
    /// timer is not one of these windows.
    #[track_caller]
    pub(super) fn fired<V: Codec>(&self, timer: &Timer, size_ms: u64) -> Result<Window<V>> {
        let is_late = self.is_late(timer)?;
        let end_ms = timer.at_ms.saturating_add(1);
        let value = decode_entry(&timer.name, &timer.value)?;
        Ok(Window { start_ms: end_ms.saturating_sub(size_ms), end_ms, value, is_late })
    }
}

/// Converts the size, slide or gap of a window to milliseconds. Panics if it is less than 1 ms.
pub(super) const fn length_ms(length: Duration) -> u64 {
    let ms = as_ms(length);
    assert!(ms > 0, "the size, slide or gap of a window must be at least 1 ms");
    ms
}

/// Defines the public methods that all kinds of windows have. The type needs a field `common`.
macro_rules! common_methods {
    () => {
        /// Sets the policy for late records; the default is [`Late::DeadLetter`].
        #[must_use]
        pub const fn late(mut self, late: Late) -> Self {
            self.common.late = late;
            self
        }

        /// Assigns records to windows by processing time, even if the deployment has `event_time`.
        /// No record is late then.
        #[must_use]
        pub const fn in_processing_time(mut self) -> Self {
            self.common.domain = TimeDomain::Processing;
            self
        }

        /// Returns whether these windows set the timer.
        #[must_use]
        pub fn owns(&self, timer: &Timer) -> bool {
            self.common.owner.owns(timer)
        }
    };
}

pub(super) use common_methods;

/// Windows of a fixed size that don't overlap, aligned to the Unix epoch.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// /// The sum and the count of each minute.
/// const MINUTES: Tumbling<(u64, u64)> =
///     Tumbling::new("minute", Duration::from_secs(60), |a, b| (a.0 + b.0, a.1 + b.1));
///
/// fn handle(message: Message) -> Result<Verdict> {
///     MINUTES.add((message.text()?.parse()?, 1))
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     let Window { start_ms, value: (sum, count), .. } = MINUTES.close(&timer)?;
///     Ok(Verdict::done([Output::new().key(timer.key).value(format!("{start_ms} {}", sum / count))]))
/// }
/// ```
#[derive(Debug)]
pub struct Tumbling<T> {
    common: Common<T>,
    size_ms: u64,
}

impl<T: Codec> Tumbling<T> {
    /// Declares windows in event time. `reduce` combines a window's aggregate with the next value.
    ///
    /// # Panics
    /// If the name contains `/`, or the size is less than 1 ms.
    #[must_use]
    pub const fn new(name: &'static str, size: Duration, reduce: fn(T, T) -> T) -> Self {
        Self { common: Common::new(name, reduce), size_ms: length_ms(size) }
    }

    common_methods!();

    /// Adds a value to the window of the current record. Returns done without outputs, or the verdict
    /// of the [`Late`] policy if the window has closed.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.update(|aggregate| self.common.merge(aggregate, value))
    }

    /// Changes the aggregate of the current record's window in place, starting from `T::default()`.
    /// Returns the same verdicts as [`add`](Self::add).
    #[track_caller]
    pub fn aggregate(&self, change: impl FnOnce(&mut T)) -> Result<Verdict>
    where
        T: Default,
    {
        self.update(|aggregate| {
            let mut aggregate = aggregate.unwrap_or_default();
            change(&mut aggregate);
            aggregate
        })
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.common.owner, [self.size_ms, 0, self.common.domain as u64], |layout| {
            layout.add("kind", "tumbling windows");
            layout.add_length("size", self.size_ms);
            layout.add_clock(self.common.domain);
            T::describe(layout, "value");
        })
    }

    #[track_caller]
    fn update(&self, change: impl FnOnce(Option<T>) -> T) -> Result<Verdict> {
        self.declare()?;
        let end_ms = last_end_ms(self.common.domain.time_ms(), self.size_ms, self.size_ms)?;
        self.common.update(end_ms, change)
    }

    /// Returns the window that a timer closes, with its aggregate.
    ///
    /// # Errors
    /// If these windows do not [own](Self::owns) the timer, or the aggregate cannot be decoded.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        self.declare()?;
        let window = self.common.fired(timer, self.size_ms)?;
        check_end(timer, self.size_ms, self.size_ms)?;
        Ok(window)
    }
}

/// Fails unless a timer closes one of the windows of `size_ms` that begin at each multiple of
/// `slide_ms`. This reveals another length of a version that has not declared its layouts.
#[track_caller]
fn check_end(timer: &Timer, size_ms: u64, slide_ms: u64) -> Result<()> {
    if timer.at_ms.saturating_add(1) % slide_ms == size_ms % slide_ms {
        return Ok(());
    }
    Err(Error::new(format!("window {} does not have the declared length; {WAYS_OUT}", timer.name)))
}

/// Returns the end of the last window that contains `time_ms`, if a window of `size_ms` begins at
/// each multiple of `slide_ms`. Fails if that end overflows.
#[track_caller]
pub(super) fn last_end_ms(time_ms: u64, size_ms: u64, slide_ms: u64) -> Result<u64> {
    let end_ms = (time_ms - time_ms % slide_ms).checked_add(size_ms);
    end_ms.context(format_args!("time {time_ms} is too large for a window"))
}

/// Windows of a fixed size that overlap: one begins at each multiple of the slide since the Unix epoch.
///
/// A record costs one read and one write, however many windows contain it. It is added to a *pane* of
/// its first open window, and each window passes its panes on to the next when it closes. So while a
/// window's timer is a dead letter, the following windows lack its records; a redrive adds them, as
/// further results if those windows have closed too.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// /// The bids of the last 10 seconds, every 2 seconds.
/// const BIDS: Hopping<u64> =
///     Hopping::new("bids", Duration::from_secs(10), Duration::from_secs(2), |a, b| a + b);
///
/// fn handle(_message: Message) -> Result<Verdict> {
///     BIDS.add(1)
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     let window = BIDS.close(&timer)?;
///     let count = Output::new().key(window.end_ms.to_string()).value(window.value.to_string());
///     Ok(Verdict::done([count.header("auction", timer.key)]))
/// }
/// ```
#[derive(Debug)]
pub struct Hopping<T> {
    common: Common<T>,
    size_ms: u64,
    slide_ms: u64,
}

/// The panes of a hopping window, in ascending order. Each is the end of the last window that contains
/// its records, and their aggregate.
type Panes<T> = Vec<(u64, T)>;

/// The state entry of one hopping window.
struct PanesEntry {
    name: String,
    /// The encoded [`Panes`], or `None` if the entry does not exist yet.
    encoded: Option<Vec<u8>>,
}

/// Splits encoded panes into those whose last window ends before `from_ms`, and the rest. Searches
/// from the back, where most records belong.
fn split_panes(panes: &[u8], from_ms: u64) -> (&[u8], &[u8]) {
    let mut end = panes.len();
    while end > 0 {
        let start = last_item_start(&panes[..end]);
        match decimal::take(&panes[start..]) {
            Some((last_ms, [FIELD_END, ..])) if last_ms < from_ms => break,
            Some((last_ms, _)) if last_ms == from_ms => return panes.split_at(start),
            _ => end = start,
        }
    }
    panes.split_at(end)
}

impl<T: Codec + Clone> Hopping<T> {
    /// Declares windows in event time. `reduce` combines two aggregates; it must be associative and
    /// commutative.
    ///
    /// # Panics
    /// If the name contains `/`, or the slide is less than 1 ms or more than the size.
    #[must_use]
    pub const fn new(
        name: &'static str,
        size: Duration,
        slide: Duration,
        reduce: fn(T, T) -> T,
    ) -> Self {
        let size_ms = length_ms(size);
        let slide_ms = length_ms(slide);
        assert!(slide_ms <= size_ms, "the slide of a window must not exceed its size");
        Self { common: Common::new(name, reduce), size_ms, slide_ms }
    }

    common_methods!();

    /// Adds a value to the current record's windows that are still open. Returns done without
    /// outputs, or the verdict of the [`Late`] policy if all have closed. With [`Late::Emit`], each
    /// closed window gets a separate result.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.declare()?;
        let Common { domain, late, .. } = self.common;
        let time_ms = domain.time_ms();
        let last_ms = last_end_ms(time_ms, self.size_ms, self.slide_ms)?;
        let first_end_after = |ms| last_ms - (last_ms - ms - 1) / self.slide_ms * self.slide_ms;

        let mut end_ms = first_end_after(time_ms);
        let mut entry = self.entry(OPEN, end_ms);
        if entry.encoded.is_none()
            && let clock_ms = domain.clock_ms()
            && end_ms <= clock_ms
        {
            // The record's first window has closed, and perhaps others too.
            if late == Late::Emit {
                for step in 0..=(last_ms.min(clock_ms) - end_ms) / self.slide_ms {
                    let closed_ms = end_ms + step * self.slide_ms;
                    let entry = self.entry(LATE, closed_ms);
                    self.add_panes(entry, closed_ms, [(closed_ms, value.clone())])?;
                }
            }
            if last_ms <= clock_ms {
                return Ok(late.rejection().unwrap_or_else(|| Verdict::done([])));
            }
            end_ms = first_end_after(clock_ms);
            entry = self.entry(OPEN, end_ms);
        }
        self.add_panes(entry, end_ms, [(last_ms, value)])
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(
            self.common.owner,
            [self.size_ms, self.slide_ms, self.common.domain as u64],
            |layout| {
                layout.add("kind", "hopping windows");
                layout.add_length("size", self.size_ms);
                layout.add_length("slide", self.slide_ms);
                layout.add_clock(self.common.domain);
                T::describe(layout, "value");
            },
        )
    }

    /// Reads the entry of the window that ends at `end_ms`. `section` is [`OPEN`] or [`LATE`].
    #[inline]
    fn entry(&self, section: &str, end_ms: u64) -> PanesEntry {
        let name = self.common.owner.name(section, &end_ms);
        let encoded = keyed::get(&name);
        PanesEntry { name, encoded }
    }

    /// Merges panes, in ascending order, into the entry of the window that ends at `end_ms`. A window
    /// may have many panes, so those before the first added one stay encoded.
    #[track_caller]
    fn add_panes(
        &self,
        entry: PanesEntry,
        end_ms: u64,
        added: impl IntoIterator<Item = (u64, T)>,
    ) -> Result<Verdict> {
        let mut added = added.into_iter().peekable();
        let first_added_ms = added.peek().map_or(0, |(last_ms, _)| *last_ms);
        let encoded = entry.encoded.unwrap_or_default();
        let (unchanged, rest) = split_panes(&encoded, first_added_ms);

        let mut panes: Panes<T> = decode_entry(&entry.name, rest)?;
        for (last_ms, value) in added {
            match panes.binary_search_by_key(&last_ms, |(pane_ms, _)| *pane_ms) {
                Ok(index) => {
                    let (_, earlier) = panes.remove(index);
                    panes.insert(index, (last_ms, (self.common.reduce)(earlier, value)));
                }
                Err(index) => panes.insert(index, (last_ms, value)),
            }
        }

        let mut value = encode_entry(&entry.name, &panes)?;
        if !unchanged.is_empty() {
            value = [unchanged, &value].concat();
        }
        Ok(self.common.set(&entry.name, &value, end_ms))
    }

    /// Returns the window that a timer closes, and passes its partial aggregates on to the next
    /// window.
    ///
    /// Call this once for each timer, and return done even without outputs. Any other verdict
    /// discards that change, so the following windows would lack this window's records.
    ///
    /// # Errors
    /// If these windows do not [own](Self::owns) the timer, or an aggregate cannot be decoded or
    /// encoded.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        self.declare()?;
        let Window::<Panes<T>> { start_ms, end_ms, value: panes, is_late } =
            self.common.fired(timer, self.size_ms)?;
        check_end(timer, self.size_ms, self.slide_ms)?;

        let passed_on = &panes[panes.partition_point(|(last_ms, _)| *last_ms <= end_ms)..];
        if !passed_on.is_empty() {
            let next_ms = end_ms + self.slide_ms;
            self.add_panes(self.entry(OPEN, next_ms), next_ms, passed_on.iter().cloned())?;
        }

        let value = panes.into_iter().map(|(_, aggregate)| aggregate).reduce(self.common.reduce);
        let value = self.common.owner.require(&timer.name, value)?;
        Ok(Window { start_ms, end_ms, value, is_late })
    }
}

/// Windows of activity: records that are less than a gap apart are in the same session, which lasts
/// from its first record until the gap after its last. An out-of-order record extends a session, or
/// merges two.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// /// The clicks of each visit, which ends after 30 minutes without one.
/// const VISITS: Sessions<u64> = Sessions::new("visit", Duration::from_secs(1800), |a, b| a + b);
///
/// fn handle(_message: Message) -> Result<Verdict> {
///     VISITS.add(1)
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     let visit = VISITS.close(&timer)?;
///     Ok(Verdict::done([Output::new().key(timer.key).value(visit.value.to_string())]))
/// }
/// ```
///
/// A session that has closed is not reopened: a record behind the watermark that would have
/// extended it begins a new one, or is late if that would have closed too.
#[derive(Debug)]
pub struct Sessions<T> {
    pub(super) common: Common<T>,
    pub(super) gap_ms: u64,
}

/// A session, which is encoded like the tuple of its fields.
struct Session<T> {
    /// The time of the session's first record.
    start_ms: u64,
    /// The time of the session's last record, plus the gap.
    end_ms: u64,
    aggregate: T,
}

impl<T: Codec> Codec for Session<T> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        self.start_ms.encode_part(out, FIELD_END)?;
        self.end_ms.encode_part(out, FIELD_END)?;
        self.aggregate.encode(out)
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        let (start_ms, end_ms, aggregate) = Codec::decode(bytes)?;
        Ok(Self { start_ms, end_ms, aggregate })
    }
}

impl<T: Codec> Sessions<T> {
    /// Declares sessions in event time. `reduce` combines two aggregates; it must be associative and
    /// commutative.
    ///
    /// # Panics
    /// If the name contains `/`, or the gap is less than 1 ms.
    #[must_use]
    pub const fn new(name: &'static str, gap: Duration, reduce: fn(T, T) -> T) -> Self {
        Self { common: Common::new(name, reduce), gap_ms: length_ms(gap) }
    }

    common_methods!();

    /// Adds a value to the session of the current record. Returns done without outputs, or the verdict
    /// of the [`Late`] policy if that session would have closed.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.declare()?;
        self.add_undeclared(value)
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.common.owner, [self.gap_ms, 0, self.common.domain as u64], |layout| {
            layout.add("kind", "sessions");
            layout.add_length("gap", self.gap_ms);
            layout.add_clock(self.common.domain);
            T::describe(layout, "value");
        })
    }

    /// Adds a value like [`add`](Self::add), for a caller that has declared a layout of its own.
    #[track_caller]
    pub(super) fn add_undeclared(&self, value: T) -> Result<Verdict> {
        let Common { owner, domain, late, reduce } = self.common;
        let time_ms = domain.time_ms();
        let own_end_ms = last_end_ms(time_ms, self.gap_ms, 1)?;

        // Most records extend the latest session, which needs no scan.
        let last_name = owner.prefix(LAST);
        if let Some(last) = load::<Session<T>>(&last_name)?
            && (last.start_ms..last.end_ms).contains(&time_ms)
        {
            let session = Session {
                start_ms: last.start_ms,
                end_ms: last.end_ms.max(own_end_ms),
                aggregate: reduce(last.aggregate, value),
            };
            return self.replace(Some(&last_name), &last_name, &session);
        }

        // Merges the record's own session with the open ones that overlap it, which are at most two.
        let mut start_ms = time_ms;
        let mut end_ms = own_end_ms;
        let mut earlier = None;
        let mut old_name = None;
        let mut is_latest = true;
        let after = self.slot(time_ms).checked_sub(1).map(|slot| owner.name(OPEN, &slot));
        let entries = keyed::paged(owner.prefix(OPEN), after);
        for entry in entries.take_while(|entry| entry.name <= last_name) {
            let session: Session<T> = decode_entry(&entry.name, &entry.value)?;
            if session.start_ms >= own_end_ms {
                is_latest = false;
                break;
            }
            if session.end_ms > time_ms {
                start_ms = start_ms.min(session.start_ms);
                end_ms = end_ms.max(session.end_ms);
                earlier = Some(self.common.merge(earlier, session.aggregate));
                if let Some(merged) = old_name.replace(entry.name) {
                    keyed::delete(&merged);
                }
            } else if entry.name == last_name {
                // The record begins a later session, so the one under `LAST` moves to its slot.
                self.replace(Some(&last_name), &self.slot_name(session.end_ms), &session)?;
            }
        }

        // The record is late if it joins no open session, and its own would already have closed.
        if old_name.is_none() && end_ms <= domain.clock_ms() {
            if let Some(verdict) = late.rejection() {
                return Ok(verdict);
            }
            let (name, session) = self.common.load::<Session<T>>(LATE, end_ms)?;
            let aggregate = self.common.merge(session.map(|session| session.aggregate), value);
            return self.common.store(&name, &Session { start_ms, end_ms, aggregate }, end_ms);
        }

        let name = if is_latest { last_name } else { self.slot_name(end_ms) };
        let session = Session { start_ms, end_ms, aggregate: self.common.merge(earlier, value) };
        self.replace(old_name.as_deref(), &name, &session)
    }

    /// Stores an open session under `name`, or under its slot if it is large, and returns done. Deletes
    /// the session's previous entry, `old_name`, if that has another name.
    #[track_caller]
    fn replace(&self, old_name: Option<&str>, name: &str, session: &Session<T>) -> Result<Verdict> {
        let value = encode_entry(name, session)?;
        let slot_name = (value.len() > LAST_BYTES_MAX).then(|| self.slot_name(session.end_ms));
        let name = slot_name.as_deref().unwrap_or(name);

        if let Some(old_name) = old_name
            && old_name != name
        {
            keyed::delete(old_name);
        }
        Ok(self.common.set(name, &value, session.end_ms))
    }

    fn slot_name(&self, end_ms: u64) -> String {
        self.common.owner.name(OPEN, &self.slot(end_ms))
    }

    /// Returns the slot of the session that ends at `end_ms`, which names its entry.
    ///
    /// The ends of two sessions are at least a gap apart. So rounding them keeps the names unique and
    /// sorted, and most records do not rename their session.
    fn slot(&self, end_ms: u64) -> u64 {
        end_ms - end_ms % self.gap_ms
    }

    /// Returns the session that a timer closes, with its aggregate.
    ///
    /// # Errors
    /// If these sessions do not [own](Self::owns) the timer, or the aggregate cannot be decoded.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        self.declare()?;
        self.close_undeclared(timer)
    }

    /// Returns a session like [`close`](Self::close), for a caller that has declared a layout of its
    /// own.
    #[track_caller]
    pub(super) fn close_undeclared(&self, timer: &Timer) -> Result<Window<T>> {
        let is_late = timer.name != self.common.owner.prefix(LAST) && self.common.is_late(timer)?;
        let Session { start_ms, end_ms, aggregate } = decode_entry(&timer.name, &timer.value)?;
        Ok(Window { start_ms, end_ms, value: aggregate, is_late })
    }
}
