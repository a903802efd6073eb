//! Collecting windows, which keep each of their values, an *element*, as a state entry of its own.
//!
//! | name of the entry | value | purpose |
//! |---|---|---|
//! | `NAME/values/TIME/NUMBER` | its delay, and the value | an element; the number separates equal times |
//! | `NAME/END` | the start | the timer of a window; a session has the timer of [`Sessions`] instead |
//! | `NAME/open/END` | | a *hold*: keeps the elements of a hopping window until its timer is done |
//! | `NAME/late/END/NUMBER` | the start, and the value | the timer of a late result |
//! | `NAME/sweep/END/TIME/NUMBER` | the rest of a [`Selection`] | a timer that deletes the elements after this |
//!
//! **Elements are deleted only when the timers of all their windows are done**, so a redriven timer
//! still finds them. Meanwhile, other windows may get elements in the same range of time. An
//! element's *arrival*, which is its time plus its delay, tells them apart. The *delay* is 0 unless
//! the record was behind the window's clock. The arrival is before the end of each window that the
//! element belongs to, and not before the end of any window that it was too late for.

use std::marker::PhantomData;
use std::ops::Range;
use std::panic::Location;
use std::time::Duration;

#[cfg(feature = "calendar")]
use super::calendar::{Period, Periods};
use super::codec::{FIELD_END, decode_entry, encode_entry, store};
use super::name::Owner;
use super::window::{Common, LATE, OPEN, common_methods, last_end_ms, length_ms};
use super::{Codec, Due, Entry, Late, Sessions, TimeDomain, Timer, Window, keyed, layout};
use crate::{Error, Result, Verdict};

// The parts of entry names after `NAME/`. They sort after the names that `Sessions` scans.
const VALUES: &str = "values/";
const SWEEP: &str = "sweep/";
const HOLDS: &str = "open/";
/// The most hopping windows that may contain the same time. One handler call may have to open them
/// all.
const OVERLAP_MAX: u64 = 2000;
/// A handler call stops deleting elements after this many bytes of entries. The broker limits the
/// state changes of a handler call, and most of that limit stays available for the module's own
/// changes.
const STEP_BYTES_MAX: usize = 256 << 10;
/// The bytes that the broker counts for a state change, besides its record key, name and value.
const OVERHEAD_BYTES: usize = 128;

/// A range of arrivals: the earliest and the latest, both inclusive.
type Arrivals = (u64, u64);

/// A set of stored elements, such as those of one window.
#[derive(Debug, Clone)]
struct Selection {
    owner: Owner,
    /// Only elements whose entry names sort after this name are selected.
    after: String,
    /// Only elements with an earlier time are selected.
    end_ms: u64,
    /// Only elements whose arrival is in this range are selected.
    arrivals: Arrivals,
}

impl Selection {
    /// Selects the elements with these times and arrivals.
    fn new(owner: Owner, times_ms: Range<u64>, arrivals: Arrivals) -> Self {
        // A time alone sorts before all names with that time.
        Self { owner, after: owner.name(VALUES, &times_ms.start), end_ms: times_ms.end, arrivals }
    }

    /// Iterates over the entries of all elements in the selection's range of time, whatever their
    /// arrivals.
    fn entries(&self) -> impl Iterator<Item = Entry> + use<> {
        keyed::between(
            self.owner.prefix(VALUES),
            self.after.clone(),
            self.owner.name(VALUES, &self.end_ms),
        )
    }

    /// Returns the encoded value in one of the selection's [`entries`](Self::entries), or `None` if
    /// the element's arrival is outside of the selection.
    fn value<'a>(&self, entry: &'a Entry) -> Result<Option<&'a [u8]>> {
        let (time_ms, _): (u64, u64) = self.owner.require_key(VALUES, &entry.name)?;
        let mut value = &entry.value[..];
        let delay_ms = u64::decode_part(&mut value, FIELD_END).ok();
        let arrival_ms = time_ms + self.owner.require(&entry.name, delay_ms)?;

        let (earliest_ms, latest_ms) = self.arrivals;
        if (earliest_ms..=latest_ms).contains(&arrival_ms) { Ok(Some(value)) } else { Ok(None) }
    }

    /// Deletes as many of the selected elements as one handler call may, and sets a timer for the
    /// rest. `timer` is the timer that is being handled.
    #[track_caller]
    fn delete(mut self, timer: &Timer) -> Result<()> {
        let mut bytes = 0;
        for entry in self.entries() {
            if bytes >= STEP_BYTES_MAX {
                let cursor: String = self.owner.require_key(VALUES, &self.after)?;
                let name = self.owner.name(SWEEP, &(timer.at_ms + 1, cursor));
                let due = Due::timer(timer.domain, timer.at_ms);
                return store(&name, &(self.end_ms, self.arrivals), Some(due));
            }

            if self.value(&entry)?.is_some() {
                keyed::delete(&entry.name);
            }
            bytes += timer.key.len() + entry.name.len() + entry.value.len() + OVERHEAD_BYTES;
            self.after = entry.name;
        }
        Ok(())
    }
}

/// The values of a [`Collecting`] window, by time, and for equal times in the order of their arrival.
#[derive(Debug)]
pub struct Elements<T> {
    source: Source,
    element: PhantomData<fn() -> T>,
}

/// The origin of a window's [`Elements`].
#[derive(Debug)]
enum Source {
    /// The stored elements of a window that has closed normally.
    Stored(Selection),
    /// The single encoded value of a late result, under the name of its timer.
    Late(Entry),
}

impl<T: Codec> Elements<T> {
    /// Iterates over the values. It reads pages as it goes, so they need not fit in memory.
    #[track_caller]
    pub fn iter(&self) -> impl Iterator<Item = Result<T>> {
        let caller = Location::caller();
        let (selection, late) = match &self.source {
            Source::Stored(selection) => (Some(selection), None),
            Source::Late(entry) => (None, Some(decode_entry(&entry.name, &entry.value))),
        };
        let stored = selection.into_iter().flat_map(|selection| {
            selection.entries().filter_map(|entry| {
                let value = selection.value(&entry).transpose()?;
                Some(value.and_then(|value| decode_entry(&entry.name, value)))
            })
        });
        stored.chain(late).map(move |value| value.map_err(|error| error.or_at(caller)))
    }

    /// Reads all values into memory.
    #[track_caller]
    pub fn to_vec(&self) -> Result<Vec<T>> {
        self.iter().collect()
    }
}

/// The way in which collecting windows divide time.
#[derive(Debug)]
enum Shape {
    /// Hopping windows, or tumbling windows if the slide equals the size.
    Fixed {
        size_ms: u64,
        slide_ms: u64,
    },
    Sessions {
        gap_ms: u64,
    },
    #[cfg(feature = "calendar")]
    Calendar(Periods),
}

/// Windows that keep all their values, for results such as a median. Each value is stored once, as an
/// entry of its own, so the cost of adding one does not depend on the window's size.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const READINGS: Collecting<u64> = Collecting::tumbling("readings", Duration::from_secs(60));
///
/// fn handle(message: Message) -> Result<Verdict> {
///     READINGS.add(message.text()?.parse()?)
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     READINGS.close(&timer, |window| {
///         let mut readings = window.value.to_vec()?;
///         readings.sort_unstable();
///         let median = readings[readings.len() / 2];
///         Ok(Verdict::done([Output::new().key(timer.key.clone()).value(median.to_string())]))
///     })
/// }
/// ```
///
/// A window must be read within the deadline of a single call of `on_timer`. If that fails, the
/// values stay until a retry or a redrive returns done, and other windows are not affected.
#[derive(Debug)]
pub struct Collecting<T> {
    /// The settings that all kinds of windows have, such as the name and the policy for late
    /// records. Only session windows keep an aggregate, which is the range of their elements'
    /// arrivals.
    common: Common<Arrivals>,
    shape: Shape,
    element: PhantomData<fn(T) -> T>,
}

impl<T: Codec> Collecting<T> {
    const fn new(name: &'static str, shape: Shape) -> Self {
        let common = Common::<Arrivals>::new(name, |a, b| (a.0.min(b.0), a.1.max(b.1)));
        Self { common, shape, element: PhantomData }
    }

    /// Declares windows of a fixed size that do not overlap, like those of
    /// [`Tumbling`](super::Tumbling).
    ///
    /// # Panics
    /// If the name contains `/`, or the size is less than 1 ms.
    #[must_use]
    pub const fn tumbling(name: &'static str, size: Duration) -> Self {
        Self::hopping(name, size, size)
    }

    /// Declares overlapping windows of a fixed size, like those of [`Hopping`](super::Hopping).
    ///
    /// # Panics
    /// If the name contains `/`, the slide is less than 1 ms, or the size is not 1 to 2,000 slides.
    #[must_use]
    pub const fn hopping(name: &'static str, size: Duration, slide: Duration) -> Self {
        let (size_ms, slide_ms) = (length_ms(size), length_ms(slide));
        assert!(
            slide_ms <= size_ms && size_ms.div_ceil(slide_ms) <= OVERLAP_MAX,
            "the size of a collecting window must be 1 to 2000 times its slide"
        );
        Self::new(name, Shape::Fixed { size_ms, slide_ms })
    }

    /// Declares session windows, like those of [`Sessions`]. Merging two sessions moves no values.
    ///
    /// # Panics
    /// If the name contains `/`, or the gap is less than 1 ms.
    #[must_use]
    pub const fn sessions(name: &'static str, gap: Duration) -> Self {
        Self::new(name, Shape::Sessions { gap_ms: length_ms(gap) })
    }

    /// Declares windows like [`Calendar`](super::Calendar). Needs the feature `calendar`.
    ///
    /// # Errors
    /// If `zone` is not an IANA name, such as `Europe/Berlin`.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[cfg(feature = "calendar")]
    #[track_caller]
    pub fn calendar(name: &'static str, period: Period, zone: &str) -> Result<Self> {
        Ok(Self::new(name, Shape::Calendar(Periods::new(period, zone)?)))
    }

    common_methods!();

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        let Common { owner, domain, .. } = self.common;
        // No length is 0, so each shape has its own settings.
        let settings = match self.shape {
            Shape::Fixed { size_ms, slide_ms } => [size_ms, slide_ms, domain as u64],
            Shape::Sessions { gap_ms } => [gap_ms, 0, domain as u64],
            #[cfg(feature = "calendar")]
            Shape::Calendar(ref periods) => [0, periods.hash, domain as u64],
        };
        layout::declare(owner, settings, |layout| {
            match self.shape {
                Shape::Fixed { size_ms, slide_ms } => {
                    layout.add("kind", "collecting windows");
                    layout.add_length("size", size_ms);
                    layout.add_length("slide", slide_ms);
                }
                Shape::Sessions { gap_ms } => {
                    layout.add("kind", "collecting sessions");
                    layout.add_length("gap", gap_ms);
                }
                #[cfg(feature = "calendar")]
                Shape::Calendar(ref periods) => {
                    layout.add("kind", "collecting calendar windows");
                    periods.describe(layout);
                }
            }
            layout.add_clock(domain);
            T::describe(layout, "value");
        })
    }

    /// Adds a value to the current record's windows that are still open. Returns done without
    /// outputs, or the verdict of the [`Late`] policy if all have closed. With [`Late::Emit`], each
    /// closed window gets a separate result with only this value.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.declare()?;
        let Common { owner, domain, late, .. } = self.common;
        let time_ms = domain.time_ms();
        let value = encode_entry(owner.0, &value)?;

        let arrival_ms = match self.shape {
            Shape::Fixed { size_ms, slide_ms } => {
                self.open(last_end_ms(time_ms, size_ms, slide_ms)?, size_ms, slide_ms, &value)?
            }
            Shape::Sessions { gap_ms } => self.open_session(gap_ms, &value)?,
            #[cfg(feature = "calendar")]
            Shape::Calendar(ref periods) => {
                let (start_ms, end_ms) = periods.bounds_ms(time_ms)?;
                self.open(end_ms, end_ms - start_ms, end_ms - start_ms, &value)?
            }
        };

        let Some(arrival_ms) = arrival_ms else {
            return Ok(late.rejection().unwrap_or_else(|| Verdict::done([])));
        };
        store(&free_name(owner, VALUES, time_ms), &(arrival_ms - time_ms, value), None)?;
        Ok(Verdict::done([]))
    }

    /// Sets the timers of the current record's windows, the last of which ends at `last_ms`. Adds a
    /// late result for each closed one, if the policy is to emit them.
    ///
    /// Returns the arrival of the record's element, or `None` if all its windows have closed.
    fn open(&self, last_ms: u64, size_ms: u64, slide_ms: u64, value: &[u8]) -> Result<Option<u64>> {
        let Common { owner, domain, .. } = self.common;
        let time_ms = domain.time_ms();
        let clock_ms = domain.clock_ms();
        let has_timer = |end_ms: &u64| keyed::get(&owner.name(OPEN, end_ms)).is_some();

        // The ends of the record's windows, in ascending order. The closed windows come first.
        let slides = (0..=(last_ms - time_ms - 1) / slide_ms).rev();
        let mut ends = slides.map(|count| last_ms - count * slide_ms).peekable();
        let mut arrival_ms = time_ms;
        while let Some(end_ms) = ends.next_if(|end_ms| *end_ms <= clock_ms && !has_timer(end_ms)) {
            self.add_late(end_ms.saturating_sub(size_ms), end_ms, value)?;
            arrival_ms = end_ms;
        }
        let Some(&first_ms) = ends.peek() else { return Ok(None) };

        // An earlier element that is in both the first open window and the last has opened them
        // all.
        if first_ms < last_ms {
            let after = owner.name(VALUES, &(last_ms - size_ms));
            let next = keyed::scan(&owner.prefix(VALUES), Some(&after), 1).pop();
            if next.is_some_and(|entry| entry.name < owner.name(VALUES, &first_ms)) {
                return Ok(Some(arrival_ms));
            }
        }

        for end_ms in ends.filter(|end_ms| !has_timer(end_ms)) {
            let due = Due::timer(domain, end_ms - 1);
            store(&owner.name(OPEN, &end_ms), &end_ms.saturating_sub(size_ms), Some(due))?;
            if slide_ms < size_ms {
                keyed::set(&owner.name(HOLDS, &end_ms), "", None);
            }
        }
        Ok(Some(arrival_ms))
    }

    /// Opens or extends the current record's session. Returns the arrival of the record's element,
    /// or `None` if the record is late.
    #[track_caller]
    fn open_session(&self, gap_ms: u64, value: &[u8]) -> Result<Option<u64>> {
        let time_ms = self.common.domain.time_ms();
        let arrival_ms = time_ms.max(self.common.domain.clock_ms());
        match self.session_timers(gap_ms).add_undeclared((arrival_ms, arrival_ms))? {
            Verdict::Done(_) => Ok(Some(arrival_ms)),
            _ => {
                self.add_late(time_ms, time_ms + gap_ms, value)?;
                Ok(None)
            }
        }
    }

    /// Returns the [`Sessions`] that keep the timers of these windows. They drop late records, which
    /// this type handles itself.
    fn session_timers(&self, gap_ms: u64) -> Sessions<Arrivals> {
        Sessions { common: Common { late: Late::Drop, ..self.common }, gap_ms }
    }

    /// Sets a timer that emits one encoded value as a late result of a closed window. Does nothing
    /// unless the policy is [`Late::Emit`].
    fn add_late(&self, start_ms: u64, end_ms: u64, value: &[u8]) -> Result<()> {
        let Common { owner, domain, late: Late::Emit, .. } = self.common else { return Ok(()) };
        let due = Due::timer(domain, end_ms - 1);
        store(&free_name(owner, LATE, end_ms), &(start_ms, value.to_vec()), Some(due))
    }

    /// Calls `emit` with the window that a timer closes, and returns its verdict, which the handler
    /// must return.
    ///
    /// If that verdict is done, the window's values are deleted. For a large window, the deletion
    /// continues in further timers. For those, this method returns done without calling `emit`.
    ///
    /// # Errors
    /// If these windows do not [own](Self::owns) the timer, or `emit` fails. Also if `emit` returns
    /// a drop, which would keep the values forever.
    #[track_caller]
    pub fn close(
        &self,
        timer: &Timer,
        emit: impl FnOnce(Window<&Elements<T>>) -> Result<Verdict>,
    ) -> Result<Verdict> {
        self.declare()?;
        let owner = self.common.owner;
        let name = &timer.name;
        if let Some((_, cursor)) = owner.key::<(u64, String)>(SWEEP, name) {
            let (end_ms, arrivals) = decode_entry(name, &timer.value)?;
            let rest = Selection { owner, after: owner.name(VALUES, &cursor), end_ms, arrivals };
            rest.delete(timer)?;
            return Ok(Verdict::done([]));
        }

        let end_ms = timer.at_ms.saturating_add(1);
        let is_late = owner.key::<(u64, u64)>(LATE, name).is_some();
        let emit = |start_ms, source| {
            emit(Window {
                start_ms,
                end_ms,
                value: &Elements { source, element: PhantomData },
                is_late,
            })
        };
        if is_late {
            let (start_ms, value) = decode_entry(name, &timer.value)?;
            return emit(start_ms, Source::Late(Entry { name: name.clone(), value }));
        }

        let (start_ms, arrivals) = if let Shape::Sessions { gap_ms } = self.shape {
            let session = self.session_timers(gap_ms).close_undeclared(timer)?;
            (session.start_ms, session.value)
        } else {
            (self.common.fired(timer, 0)?.value, (0, timer.at_ms))
        };
        let selection = Selection::new(owner, start_ms..end_ms, arrivals);
        let verdict = emit(start_ms, Source::Stored(selection.clone()))?;

        match (&verdict, &self.shape) {
            (Verdict::Done(_), &Shape::Fixed { size_ms, slide_ms }) if slide_ms < size_ms => {
                self.release(end_ms, size_ms, slide_ms)?.delete(timer)?;
            }
            (Verdict::Done(_), _) => selection.delete(timer)?,
            (Verdict::Drop(_), _) => {
                return Err(Error::new(
                    "a drop would keep the window's values; return done instead",
                ));
            }
            _ => {}
        }
        Ok(verdict)
    }

    /// Deletes the hold of the hopping window that ends at `end_ms`. Returns the elements of that
    /// window that no other window needs.
    #[track_caller]
    fn release(&self, end_ms: u64, size_ms: u64, slide_ms: u64) -> Result<Selection> {
        let Common { owner, domain, .. } = self.common;
        keyed::delete(&owner.name(HOLDS, &end_ms));

        let clock_ms = domain.clock_ms().clamp(end_ms, end_ms.saturating_add(size_ms));
        // The ends of the nearest windows that are held, or that can still be opened.
        let mut previous_ms = end_ms.saturating_sub(size_ms);
        let mut next_ms = (clock_ms - (clock_ms - end_ms) % slide_ms).saturating_add(slide_ms);
        for hold in keyed::paged(owner.prefix(HOLDS), Some(owner.name(HOLDS, &previous_ms))) {
            let held_ms = owner.require_key(HOLDS, &hold.name)?;
            if held_ms > end_ms {
                next_ms = next_ms.min(held_ms);
                break;
            }
            previous_ms = held_ms;
        }

        let unneeded_ms = previous_ms..next_ms.saturating_sub(size_ms).min(end_ms);
        Ok(Selection::new(owner, unneeded_ms, (0, end_ms.saturating_add(size_ms))))
    }
}

/// Returns the entry name `OWNER/SECTION/TIME/NUMBER` with the first unused number for a time.
///
/// The used numbers start at 1 and have no gaps, so a binary search finds it. A search, unlike a
/// counter, needs no write, and makes names independent of the order of records with different times.
fn free_name(owner: Owner, section: &str, time_ms: u64) -> String {
    let name = |number: u64| owner.name(section, &(time_ms, number));
    let is_used = |number| keyed::get(&name(number)).is_some();

    let mut used = 0;
    let mut free = 1;
    while is_used(free) {
        used = free;
        free *= 2;
    }
    while free - used > 1 {
        let middle = u64::midpoint(used, free);
        if is_used(middle) {
            used = middle;
        } else {
            free = middle;
        }
    }
    name(free)
}
