//! Windows that follow the calendar of a time zone. They are stored like tumbling windows.
//!
//! The time zone database is a part of the module, so a replay does not depend on the broker's.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use jiff::civil::Date;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Span, Timestamp, ToSpan};

use super::layout::{self, Layout};
use super::window::{Common, common_methods};
use super::{Codec, Late, TimeDomain, Timer, Window};
use crate::{Context, Error, Result, Verdict};

/// The start of the year 2400, in milliseconds since the Unix epoch. Later times are rejected,
/// because not all SDKs have time zone rules for them.
const TIME_END_MS: u64 = 13_569_465_600_000;

/// The length of a calendar window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Period {
    /// A day, from midnight to midnight.
    Day,
    /// A week, from Monday to Sunday.
    Week,
    /// A calendar month.
    Month,
    /// Three months, starting in January, April, July or October.
    Quarter,
    /// A year, from January to December.
    Year,
}

impl Period {
    /// Returns the first day and the length of the period that contains `date`.
    fn around(self, date: Date) -> (Date, Span) {
        match self {
            Self::Day => (date, 1.day()),
            Self::Week => (date - date.weekday().to_monday_zero_offset().days(), 1.week()),
            Self::Month => (date.first_of_month(), 1.month()),
            Self::Quarter => {
                (date.first_of_month() - ((date.month() - 1) % 3).months(), 3.months())
            }
            Self::Year => (date.first_of_year(), 1.year()),
        }
    }
}

/// A division of time into the days, weeks or other periods of one time zone.
#[derive(Debug)]
pub(super) struct Periods {
    period: Period,
    zone: TimeZone,
    /// A hash of the period and the zone, which tells declarations apart.
    pub(super) hash: u64,
}

impl Periods {
    #[track_caller]
    pub(super) fn new(period: Period, name: &str) -> Result<Self> {
        // The lookup ignores case, which not all SDKs can.
        let zone = TimeZoneDatabase::bundled().get(name).ok();
        let zone = zone.filter(|zone| zone.iana_name() == Some(name)).context(format_args!(
            "unknown time zone {name:?}; expected an IANA name such as \"Europe/Berlin\""
        ))?;
        let mut hasher = DefaultHasher::new();
        (period as u8, name).hash(&mut hasher);
        Ok(Self { period, zone, hash: hasher.finish() })
    }

    pub(super) fn describe(&self, layout: &mut Layout) {
        layout.add("period", format!("{:?}", self.period).to_ascii_lowercase());
        layout.add("zone", self.zone.iana_name().unwrap_or_default());
    }

    /// Returns the start (inclusive) and the end (exclusive) of the period that contains `time_ms`,
    /// in milliseconds since the Unix epoch.
    #[track_caller]
    pub(super) fn bounds_ms(&self, time_ms: u64) -> Result<(u64, u64)> {
        if time_ms >= TIME_END_MS {
            return Err(Error::new(format!("time {time_ms} is too large for a window")));
        }

        let time = Timestamp::from_millisecond(time_ms.cast_signed()).context("invalid time")?;
        let (mut first, length) = self.period.around(self.zone.to_datetime(time).date());
        loop {
            let end_ms = self.midnight_ms(first + length)?;
            if time_ms < end_ms {
                return Ok((self.midnight_ms(first)?, end_ms));
            }
            // The clocks were set back across midnight.
            first += length;
        }
    }

    /// Returns the time at which a date begins in this time zone, in milliseconds since the Unix
    /// epoch, or 0 if that is before the epoch.
    fn midnight_ms(&self, date: Date) -> Result<u64> {
        let time = self.zone.to_timestamp(date.into()).context("invalid date")?;
        Ok(time.as_millisecond().try_into().unwrap_or(0))
    }
}

/// Windows of a day, week, month, quarter or year in a time zone. Needs the feature `calendar`.
///
/// A day begins when the local clocks first reach its date, so it may have 23 or 25 hours.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// struct Sales(Calendar<u64>);
///
/// impl StreamModule for Sales {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self(Calendar::new("sales", Period::Day, "Europe/Berlin", |a, b| a + b)?))
///     }
///
///     fn handle(&mut self, message: Message) -> Result<Verdict> {
///         self.0.add(message.text()?.parse()?)
///     }
///
///     fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
///         let total = self.0.close(&timer)?.value;
///         Ok(Verdict::done([Output::new().key(timer.key).value(total.to_string())]))
///     }
/// }
/// ```
#[derive(Debug)]
pub struct Calendar<T> {
    common: Common<T>,
    periods: Periods,
}

impl<T: Codec> Calendar<T> {
    /// Declares windows in event time. `reduce` combines a window's aggregate with the next value.
    ///
    /// # Errors
    /// If `zone` is not an IANA name, such as `Europe/Berlin`.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[track_caller]
    pub fn new(
        name: &'static str,
        period: Period,
        zone: &str,
        reduce: fn(T, T) -> T,
    ) -> Result<Self> {
        Ok(Self { common: Common::new(name, reduce), periods: Periods::new(period, zone)? })
    }

    common_methods!();

    /// Adds a value to the window of the current record. Returns done without outputs, or the
    /// verdict of the [`Late`] policy if the window has closed.
    ///
    /// # Errors
    /// If the aggregate cannot be decoded or encoded, or the record's time is in the year 2400 or
    /// later.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.declare()?;
        self.common.update(self.end_ms()?, |aggregate| self.common.merge(aggregate, value))
    }

    /// Changes the aggregate of the current record's window in place, starting from `T::default()`.
    /// Returns the same verdicts and errors as [`add`](Self::add).
    #[track_caller]
    pub fn aggregate(&self, change: impl FnOnce(&mut T)) -> Result<Verdict>
    where
        T: Default,
    {
        self.declare()?;
        self.common.update(self.end_ms()?, |aggregate| {
            let mut aggregate = aggregate.unwrap_or_default();
            change(&mut aggregate);
            aggregate
        })
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(
            self.common.owner,
            [self.periods.hash, 0, self.common.domain as u64],
            |layout| {
                layout.add("kind", "calendar windows");
                self.periods.describe(layout);
                layout.add_clock(self.common.domain);
                T::describe(layout, "value");
            },
        )
    }

    /// Returns the end of the window that contains the current record.
    #[track_caller]
    fn end_ms(&self) -> Result<u64> {
        let (_, end_ms) = self.periods.bounds_ms(self.common.domain.time_ms())?;
        Ok(end_ms)
    }

    /// Returns the window that a timer closes, with its aggregate.
    ///
    /// # Errors
    /// If these windows do not [own](Self::owns) the timer, or the aggregate cannot be decoded.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        self.declare()?;
        // Periods vary in length, so the start comes from the calendar rather than from a size.
        let window = self.common.fired(timer, 0)?;
        let (start_ms, _) = self.periods.bounds_ms(timer.at_ms)?;
        Ok(Window { start_ms, ..window })
    }
}
