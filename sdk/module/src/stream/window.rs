//! Tumbling, hopping and session windows.
//!
//! An open window is a timer at its last millisecond, whose value is its aggregate. So the timer has
//! the whole result, even if it is redriven much later, and outputs get a time inside their window.
//!
//! | kind | name | value |
//! |---|---|---|
//! | tumbling | `NAME/END` | the aggregate |
//! | hopping | `NAME/END` | a list of panes: the end of its last window, and its aggregate |
//! | session | `NAME/SLOT` or `NAME/last` | the start, the end and the aggregate |
//!
//! A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.
//!
//! **No open session is later than `NAME/last`**, so a record within it needs no scan. The
//! converse does not hold: the latest session may be under its slot, where a scan finds it.
//!
//! A window that has an entry is open, so most records need no call to read the clock.

use std::time::Duration;

use super::codec::{decode_entry, encode_entry, last_item_start, load};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, decimal, keyed};
use crate::{Context, Result, Verdict};

pub(super) const OPEN: &str = "";
pub(super) const LATE: &str = "late/";
/// Names the latest session. It sorts after all slots, and before [`LATE`].
const LAST: &str = "last";
/// The largest value under [`LAST`]. Moving it to its slot counts toward the changes of a call.
const LAST_BYTES_MAX: usize = 4096;

/// A window that has closed. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window<T> {
    /// Its first millisecond.
    pub start_ms: u64,
    /// The millisecond after its last.
    pub end_ms: u64,
    /// The aggregate of its records, or the elements of a [`Collecting`](super::Collecting) window.
    pub value: T,
    /// Whether this is a separate result of a late record; see [`Late::Emit`].
    pub is_late: bool,
}

/// What all kinds of windows have.
#[derive(Debug)]
pub(super) struct Common<T> {
    pub(super) owner: Owner,
    pub(super) domain: TimeDomain,
    pub(super) late: Late,
    pub(super) reduce: fn(T, T) -> T,
}

impl<T: Codec> Common<T> {
    pub(super) const fn new(name: &'static str, reduce: fn(T, T) -> T) -> Self {
        Self { owner: Owner::new(name), domain: TimeDomain::Event, late: Late::DeadLetter, reduce }
    }

    pub(super) fn merge(&self, earlier: Option<T>, value: T) -> T {
        match earlier {
            Some(earlier) => (self.reduce)(earlier, value),
            None => value,
        }
    }

    /// The name of an entry, and its value.
    #[track_caller]
    fn load<V: Codec>(&self, section: &str, end_ms: u64) -> Result<(String, Option<V>)> {
        let name = self.owner.name(section, &end_ms);
        load(&name).map(|value| (name, value))
    }

    /// Sets the timer of the window that ends at `end_ms`, and returns done.
    #[track_caller]
    fn store(&self, name: &str, value: &impl Codec, end_ms: u64) -> Result<Verdict> {
        Ok(self.set(name, &encode_entry(name, value)?, end_ms))
    }

    /// [`store`](Self::store) for an encoded value.
    fn set(&self, name: &str, value: &[u8], end_ms: u64) -> Verdict {
        keyed::set(name, value, Some(Due::timer(self.domain, end_ms - 1)));
        Verdict::done([])
    }

    /// Changes the aggregate of the only window of the current record.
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

    /// Whether a timer, which must be of this owner, has the result of a late record.
    #[track_caller]
    fn is_late(&self, timer: &Timer) -> Result<bool> {
        let is_late = self.owner.key::<u64>(LATE, &timer.name).is_some();
        self.owner.require_key::<u64>(if is_late { LATE } else { OPEN }, &timer.name)?;
        Ok(is_late)
    }

    /// The window of a timer of this owner, with the timer's value.
    #[track_caller]
    pub(super) fn fired<V: Codec>(&self, timer: &Timer, size_ms: u64) -> Result<Window<V>> {
        let is_late = self.is_late(timer)?;
        let end_ms = timer.at_ms.saturating_add(1);
        let value = decode_entry(&timer.name, &timer.value)?;
        Ok(Window { start_ms: end_ms.saturating_sub(size_ms), end_ms, value, is_late })
    }
}

pub(super) const fn length_ms(length: Duration) -> u64 {
    let ms = as_ms(length);
    assert!(ms > 0, "the size, slide or gap of a window must be at least 1 ms");
    ms
}

macro_rules! common_methods {
    () => {
        /// Sets the policy for late records; the default is [`Late::DeadLetter`].
        #[must_use]
        pub const fn late(mut self, late: Late) -> Self {
            self.common.late = late;
            self
        }

        /// Uses processing time even if the deployment has `event_time`. No record is late then.
        #[must_use]
        pub const fn in_processing_time(mut self) -> Self {
            self.common.domain = TimeDomain::Processing;
            self
        }

        /// Whether these windows set the timer.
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

    /// Like [`add`](Self::add), but changes the aggregate in place; it starts as the default.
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

    #[track_caller]
    fn update(&self, change: impl FnOnce(Option<T>) -> T) -> Result<Verdict> {
        let end_ms = last_end_ms(self.common.domain.time_ms(), self.size_ms, self.size_ms)?;
        self.common.update(end_ms, change)
    }

    /// Returns the window that a timer closes.
    ///
    /// # Errors
    /// Also if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        self.common.fired(timer, self.size_ms)
    }
}

/// The end of the last window that contains a time, if one begins at each multiple of `slide_ms`.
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

/// Aggregates of records, each under the end of the last window that contains them, in ascending order.
type Panes<T> = Vec<(u64, T)>;

/// Splits encoded panes into those before `from_ms`, and the rest.
fn split_panes(panes: &[u8], from_ms: u64) -> (&[u8], &[u8]) {
    let mut end = panes.len();
    while end > 0 {
        let start = last_item_start(&panes[..end]);
        match decimal::take(&panes[start..]) {
            Some((last_ms, [b'|', ..])) if last_ms < from_ms => break,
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

    /// Adds a value to those windows of the current record that are open. Returns done without outputs,
    /// or the verdict of the [`Late`] policy if all have closed. With [`Late::Emit`], each closed window
    /// gets a separate result.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        let Common { domain, late, .. } = self.common;
        let time_ms = domain.time_ms();
        let last_ms = last_end_ms(time_ms, self.size_ms, self.slide_ms)?;
        let first_end_after = |ms| last_ms - (last_ms - ms - 1) / self.slide_ms * self.slide_ms;
        let mut end_ms = first_end_after(time_ms);
        let mut entry = self.entry(OPEN, end_ms);
        if entry.1.is_none()
            && let clock_ms = domain.clock_ms()
            && end_ms <= clock_ms
        {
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

    /// The name of an entry, and its encoded panes.
    #[inline]
    fn entry(&self, section: &str, end_ms: u64) -> (String, Option<Vec<u8>>) {
        let name = self.common.owner.name(section, &end_ms);
        let panes = keyed::get(&name);
        (name, panes)
    }

    /// Merges panes into an entry. A window may have many, so the earlier ones stay encoded.
    #[track_caller]
    fn add_panes(
        &self,
        (name, stored): (String, Option<Vec<u8>>),
        end_ms: u64,
        added: impl IntoIterator<Item = (u64, T)>,
    ) -> Result<Verdict> {
        let mut added = added.into_iter().peekable();
        let stored = stored.unwrap_or_default();
        let (kept, rest) = split_panes(&stored, added.peek().map_or(0, |pane| pane.0));
        let mut panes: Panes<T> = decode_entry(&name, rest)?;
        for (last_ms, value) in added {
            let found = panes.binary_search_by_key(&last_ms, |pane| pane.0);
            let earlier = found.ok().map(|index| panes.remove(index).1);
            let (Ok(index) | Err(index)) = found;
            panes.insert(index, (last_ms, self.common.merge(earlier, value)));
        }
        let mut value = encode_entry(&name, &panes)?;
        if !kept.is_empty() {
            value = [kept, &value].concat();
        }
        Ok(self.common.set(&name, &value, end_ms))
    }

    /// Returns the window that a timer closes, and passes its panes on. Call it once for each timer and
    /// return done, even without outputs: any other verdict takes them from the following windows.
    ///
    /// # Errors
    /// Also if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        let Window::<Panes<T>> { start_ms, end_ms, value: panes, is_late } =
            self.common.fired(timer, self.size_ms)?;
        let passed = &panes[panes.partition_point(|pane| pane.0 <= end_ms)..];
        if !passed.is_empty() {
            let next_ms = end_ms + self.slide_ms;
            self.add_panes(self.entry(OPEN, next_ms), next_ms, passed.iter().cloned())?;
        }
        let value = panes.into_iter().map(|pane| pane.1).reduce(self.common.reduce);
        let value = self.common.owner.require(&timer.name, value)?;
        Ok(Window { start_ms, end_ms, value, is_late })
    }
}

/// Windows of activity: records that are less than a gap apart are in the same session, which lasts
/// from its first record until the gap after its last. An out-of-order record extends a session, or
/// merges two. See the [module's example](super).
///
/// A session that has closed is not reopened: a record behind the watermark that would have extended it
/// begins a new one, or is late if that would have closed too.
#[derive(Debug)]
pub struct Sessions<T> {
    pub(super) common: Common<T>,
    pub(super) gap_ms: u64,
}

/// The start, the end and the aggregate.
type Session<T> = (u64, u64, T);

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
        let Common { owner, domain, late, reduce } = self.common;
        let time_ms = domain.time_ms();
        let own_end_ms = last_end_ms(time_ms, self.gap_ms, 1)?;
        let last = owner.prefix(LAST);
        if let Some((start_ms, end_ms, earlier)) = load::<Session<T>>(&last)?
            && (start_ms..end_ms).contains(&time_ms)
        {
            let session = (start_ms, end_ms.max(own_end_ms), reduce(earlier, value));
            return self.replace(Some(&last), &last, &session);
        }
        let mut start_ms = time_ms;
        let mut end_ms = own_end_ms;
        let mut earlier = None;
        let mut old_name = None;
        let mut is_last = true;
        // At most two open sessions overlap the record's own.
        let after = self.slot(time_ms).checked_sub(1).map(|slot| owner.name(OPEN, &slot));
        for entry in keyed::paged(owner.prefix(OPEN), after).take_while(|entry| entry.name <= last)
        {
            let session: Session<T> = decode_entry(&entry.name, &entry.value)?;
            if session.0 >= own_end_ms {
                is_last = false;
                break;
            }
            if session.1 > time_ms {
                start_ms = start_ms.min(session.0);
                end_ms = end_ms.max(session.1);
                earlier = Some(self.common.merge(earlier, session.2));
                if let Some(merged) = old_name.replace(entry.name) {
                    keyed::delete(&merged);
                }
            } else if entry.name == last {
                self.replace(Some(&last), &self.slot_name(session.1), &session)?;
            }
        }
        if old_name.is_none() && end_ms <= domain.clock_ms() {
            if let Some(verdict) = late.rejection() {
                return Ok(verdict);
            }
            let (name, session) = self.common.load::<Session<T>>(LATE, end_ms)?;
            let value = self.common.merge(session.map(|session| session.2), value);
            return self.common.store(&name, &(start_ms, end_ms, value), end_ms);
        }
        let name = if is_last { last } else { self.slot_name(end_ms) };
        let session = (start_ms, end_ms, self.common.merge(earlier, value));
        self.replace(old_name.as_deref(), &name, &session)
    }

    /// Stores an open session under `name`, or under its slot if it is large, and returns done.
    #[track_caller]
    fn replace(&self, old_name: Option<&str>, name: &str, session: &Session<T>) -> Result<Verdict> {
        let value = encode_entry(name, session)?;
        let slot = (value.len() > LAST_BYTES_MAX).then(|| self.slot_name(session.1));
        let name = slot.as_deref().unwrap_or(name);
        if let Some(old_name) = old_name.filter(|old_name| *old_name != name) {
            keyed::delete(old_name);
        }
        Ok(self.common.set(name, &value, session.1))
    }

    fn slot_name(&self, end_ms: u64) -> String {
        self.common.owner.name(OPEN, &self.slot(end_ms))
    }

    /// Names a session by its end. The ends of two sessions are at least a gap apart, so rounding keeps
    /// names unique and sorted, and most records don't rename their session.
    fn slot(&self, end_ms: u64) -> u64 {
        end_ms - end_ms % self.gap_ms
    }

    /// Returns the session that a timer closes.
    ///
    /// # Errors
    /// Also if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        let is_late = timer.name != self.common.owner.prefix(LAST) && self.common.is_late(timer)?;
        let (start_ms, end_ms, value) = decode_entry(&timer.name, &timer.value)?;
        Ok(Window { start_ms, end_ms, value, is_late })
    }
}
