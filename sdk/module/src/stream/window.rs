//! Tumbling, hopping and session windows.
//!
//! An open window is a timer at its last millisecond, whose value is its aggregate. So the timer has
//! the whole result, even if it is redriven much later, and outputs get a time inside their window.
//!
//! | kind | name | value |
//! |---|---|---|
//! | tumbling | `NAME/END` | the aggregate |
//! | hopping | `NAME/END` | a list of panes: the end of its last window, and its aggregate |
//! | session | `NAME/SLOT` | the start, the end and the aggregate |
//!
//! A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.
//!
//! A window that has an entry is open, so most records need no call to read the clock.

use std::time::Duration;

use super::codec::{decode_entry, load, store};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, keyed};
use crate::{Context, Result, Verdict};

const OPEN: &str = "";
const LATE: &str = "late/";

/// A window that has closed. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window<T> {
    /// Its first millisecond.
    pub start_ms: u64,
    /// The millisecond after its last.
    pub end_ms: u64,
    /// The aggregate of its records.
    pub value: T,
    /// Whether this is a separate result of a late record; see [`Late::Emit`].
    pub is_late: bool,
}

/// What all kinds of windows have.
#[derive(Debug)]
struct Common<T> {
    owner: Owner,
    domain: TimeDomain,
    late: Late,
    reduce: fn(T, T) -> T,
}

impl<T: Codec> Common<T> {
    const fn new(name: &'static str, reduce: fn(T, T) -> T) -> Self {
        Self { owner: Owner::new(name), domain: TimeDomain::Event, late: Late::DeadLetter, reduce }
    }

    fn merge(&self, earlier: Option<T>, value: T) -> T {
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
        store(name, value, Some(Due::timer(self.domain, end_ms - 1)))?;
        Ok(Verdict::done([]))
    }

    /// The window of a timer of this owner, with the timer's value.
    #[track_caller]
    fn fired<V: Codec>(&self, timer: &Timer, size_ms: u64) -> Result<Window<V>> {
        let is_late = self.owner.key::<u64>(LATE, &timer.name).is_some();
        self.owner.require_key::<u64>(if is_late { LATE } else { OPEN }, &timer.name)?;
        let end_ms = timer.at_ms.saturating_add(1);
        let value = decode_entry(&timer.name, &timer.value)?;
        Ok(Window { start_ms: end_ms.saturating_sub(size_ms), end_ms, value, is_late })
    }
}

const fn length_ms(length: Duration) -> u64 {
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
///     MINUTES.add((message.value_text()?.parse()?, 1))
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
        let Common { domain, late, .. } = self.common;
        let end_ms = last_end_ms(domain.time_ms(), self.size_ms, self.size_ms)?;
        let (mut name, mut aggregate) = self.common.load(OPEN, end_ms)?;
        if aggregate.is_none() && end_ms <= domain.clock_ms() {
            if let Some(verdict) = late.rejection() {
                return Ok(verdict);
            }
            (name, aggregate) = self.common.load(LATE, end_ms)?;
        }
        self.common.store(&name, &change(aggregate), end_ms)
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
fn last_end_ms(time_ms: u64, size_ms: u64, slide_ms: u64) -> Result<u64> {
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
        let mut entry = self.common.load(OPEN, end_ms)?;
        if entry.1.is_none()
            && let clock_ms = domain.clock_ms()
            && end_ms <= clock_ms
        {
            if late == Late::Emit {
                for step in 0..=(last_ms.min(clock_ms) - end_ms) / self.slide_ms {
                    let closed_ms = end_ms + step * self.slide_ms;
                    let entry = self.common.load(LATE, closed_ms)?;
                    self.add_panes(entry, closed_ms, [(closed_ms, value.clone())])?;
                }
            }
            if last_ms <= clock_ms {
                return Ok(late.rejection().unwrap_or_else(|| Verdict::done([])));
            }
            end_ms = first_end_after(clock_ms);
            entry = self.common.load(OPEN, end_ms)?;
        }
        self.add_panes(entry, end_ms, [(last_ms, value)])
    }

    #[track_caller]
    fn add_panes(
        &self,
        (name, panes): (String, Option<Panes<T>>),
        end_ms: u64,
        added: impl IntoIterator<Item = (u64, T)>,
    ) -> Result<Verdict> {
        let mut panes = panes.unwrap_or_default();
        for (last_ms, value) in added {
            let found = panes.binary_search_by_key(&last_ms, |pane| pane.0);
            let earlier = found.ok().map(|index| panes.remove(index).1);
            let (Ok(index) | Err(index)) = found;
            panes.insert(index, (last_ms, self.common.merge(earlier, value)));
        }
        self.common.store(&name, &panes, end_ms)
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
            self.add_panes(self.common.load(OPEN, next_ms)?, next_ms, passed.iter().cloned())?;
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
    common: Common<T>,
    gap_ms: u64,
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
        let Common { owner, domain, late, .. } = self.common;
        let time_ms = domain.time_ms();
        let own_end_ms = last_end_ms(time_ms, self.gap_ms, 1)?;
        let mut start_ms = time_ms;
        let mut end_ms = own_end_ms;
        let mut earlier = None;
        let mut old_name = None;
        // At most two open sessions overlap the record's own.
        let after = self.slot(time_ms).checked_sub(1).map(|slot| owner.name(OPEN, &slot));
        let entries = keyed::paged(owner.prefix(OPEN), after);
        for entry in entries.take_while(|entry| owner.key::<u64>(LATE, &entry.name).is_none()) {
            let session: Session<T> = decode_entry(&entry.name, &entry.value)?;
            if session.0 >= own_end_ms {
                break;
            }
            if session.1 > time_ms {
                start_ms = start_ms.min(session.0);
                end_ms = end_ms.max(session.1);
                earlier = Some(self.common.merge(earlier, session.2));
                if let Some(merged) = old_name.replace(entry.name) {
                    keyed::delete(&merged);
                }
            }
        }
        let mut name = owner.name(OPEN, &self.slot(end_ms));
        match old_name {
            Some(old_name) if old_name != name => keyed::delete(&old_name),
            None if end_ms <= domain.clock_ms() => {
                if let Some(verdict) = late.rejection() {
                    return Ok(verdict);
                }
                name = owner.name(LATE, &end_ms);
                earlier = load::<Session<T>>(&name)?.map(|session| session.2);
            }
            _ => {}
        }
        self.common.store(&name, &(start_ms, end_ms, self.common.merge(earlier, value)), end_ms)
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
        let Window::<Session<T>> { value: (start_ms, end_ms, value), is_late, .. } =
            self.common.fired(timer, self.gap_ms)?;
        Ok(Window { start_ms, end_ms, value, is_late })
    }
}
