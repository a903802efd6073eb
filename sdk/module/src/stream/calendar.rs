//! Windows that follow the calendar of a time zone. They are stored like tumbling windows.
//!
//! The time zone database is a part of the module, so a replay does not depend on the broker's.

use jiff::civil::Date;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Span, Timestamp, ToSpan};

use super::window::{Common, common_methods};
use super::{Codec, Late, TimeDomain, Timer, Window};
use crate::{Context, Error, Result, Verdict};

/// The start of the year 2400, up to which all SDKs have the rules of the time zones.
const TIME_END_MS: u64 = 13_569_465_600_000;

/// The length of a calendar window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Period {
    /// From midnight to midnight.
    Day,
    /// From Monday to Sunday.
    Week,
    /// A month.
    Month,
    /// Three months, from January, April, July or October.
    Quarter,
    /// From January to December.
    Year,
}

impl Period {
    /// The first day of the period that contains a date, and its length.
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

/// Divides time into the periods of a time zone.
#[derive(Debug)]
pub(super) struct Periods {
    period: Period,
    zone: TimeZone,
}

impl Periods {
    #[track_caller]
    pub(super) fn new(period: Period, name: &str) -> Result<Self> {
        // The lookup ignores case, which not all SDKs can.
        let zone = TimeZoneDatabase::bundled().get(name).ok();
        let zone = zone.filter(|zone| zone.iana_name() == Some(name)).context(format_args!(
            "unknown time zone {name:?}; expected an IANA name such as \"Europe/Berlin\""
        ))?;
        Ok(Self { period, zone })
    }

    /// The start and the end of the period that contains a time.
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

    /// The first millisecond of a day; 0 if that is before the Unix epoch.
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

    /// Adds a value to the window of the current record. Returns done without outputs, or the verdict
    /// of the [`Late`] policy if the window has closed.
    ///
    /// # Errors
    /// Also if the record's time is in the year 2400 or later.
    #[track_caller]
    pub fn add(&self, value: T) -> Result<Verdict> {
        self.common.update(self.end_ms()?, |aggregate| self.common.merge(aggregate, value))
    }

    /// Like [`add`](Self::add), but changes the aggregate in place; it starts as the default.
    #[track_caller]
    pub fn aggregate(&self, change: impl FnOnce(&mut T)) -> Result<Verdict>
    where
        T: Default,
    {
        self.common.update(self.end_ms()?, |aggregate| {
            let mut aggregate = aggregate.unwrap_or_default();
            change(&mut aggregate);
            aggregate
        })
    }

    #[track_caller]
    fn end_ms(&self) -> Result<u64> {
        Ok(self.periods.bounds_ms(self.common.domain.time_ms())?.1)
    }

    /// Returns the window that a timer closes.
    ///
    /// # Errors
    /// Also if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn close(&self, timer: &Timer) -> Result<Window<T>> {
        let window = self.common.fired(timer, 0)?;
        Ok(Window { start_ms: self.periods.bounds_ms(timer.at_ms)?.0, ..window })
    }
}
