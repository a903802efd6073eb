//! Stream modules: consumers with state per key, timers, windows, joins and tables.
//!
//! The broker stores *entries* for each record key, shared by all source topics. An entry has a name
//! and a value, and may be due at a time: then it expires, or is passed to
//! [`on_timer`](StreamModule::on_timer). [`keyed`] accesses them directly, and these types build on it:
//!
//! | type | keeps, for each key |
//! |---|---|
//! | [`ValueState`] | one value, optionally with a time to live or a timer |
//! | [`MapState`] | a sorted map of such values |
//! | [`ListState`] | a list, with an entry for each element |
//! | [`Tumbling`], [`Hopping`], [`Sessions`] | an aggregate for each window |
//! | `Calendar`, with the feature `calendar` | an aggregate for each day, week or month of a time zone |
//! | [`Collecting`] | all values of each window |
//! | [`IntervalJoin`] | the records of two sides, to pair those that are close in time |
//! | [`AsOfJoin`] | the versions of a value, to pair each record with that of its time |
//!
//! ```
//! use logmill_module::testing::{EventTime, TestDriver};
//! use logmill_module::{prelude::*, stream::*};
//!
//! const VISITS: Sessions<u64> = Sessions::new("visit", Duration::from_secs(10), |a, b| a + b);
//!
//! /// Counts the clicks of each visit.
//! struct Visits;
//!
//! impl StreamModule for Visits {
//!     fn init(_config: &Config) -> Result<Self> {
//!         Ok(Self)
//!     }
//!
//!     fn handle(&mut self, _message: Message) -> Result<Verdict> {
//!         VISITS.add(1) // done, or the dead letter "late"
//!     }
//!
//!     fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
//!         let clicks = VISITS.close(&timer)?.value;
//!         Ok(Verdict::done([Output::new().key(timer.key).value(clicks.to_string())]))
//!     }
//! }
//!
//! logmill_module::stream!(Visits);
//!
//! let mut driver = TestDriver::new(Visits, ["clicks"]).with_event_time(EventTime::CreateTime);
//! for time_ms in [1_000, 5_000, 60_000] {
//!     driver.send("clicks", Message::new("").with_key("ada").with_create_time_ms(time_ms));
//! }
//! assert_eq!(driver.take_outputs(), [Output::new().key("ada").value("2")]);
//! ```
//!
//! # Names
//!
//! Each of these types has a name, with which the names of its entries begin. It must be unique within
//! the module, and is how a module with several of them tells their timers apart: use their method
//! `owns`, or match on [`Timer::owner`].
//!
//! Entries outlive the module's version. If a new version declares a name with another kind, length
//! or type, each use of it returns an error that says so. Adding an optional field is no such change.
//!
//! # Errors
//!
//! Unless stated otherwise, a function here only returns an error for such a change, or if a
//! [`Codec`] fails. The error then names the entry. Changes are committed if the verdict is done, and
//! discarded otherwise.

mod as_of;
#[cfg(feature = "calendar")]
mod calendar;
mod codec;
mod collecting;
mod decimal;
mod join;
pub(crate) mod layout;
mod list;
mod name;
#[cfg(test)]
mod tests;
mod typed;
mod window;

pub mod keyed;
pub mod tables;

#[doc(no_inline)]
pub use std::time::Duration;

#[cfg(feature = "json")]
pub use crate::json::Json;
use crate::{Config, Error, Message, Result, Verdict};
pub use as_of::AsOfJoin;
#[cfg(feature = "calendar")]
pub use calendar::{Calendar, Period};
pub use codec::Codec;
pub use collecting::{Collecting, Elements};
pub use join::{IntervalJoin, Pair, Unmatched};
pub use keyed::{Due, Entry, TimeDomain};
pub use list::ListState;
pub use name::MapKey;
pub use tables::Table;
pub use typed::{MapState, ValueState};
pub use window::{Hopping, Sessions, Tumbling, Window};

/// A module that returns a [`Verdict`] for each record of its topics and for each of its timers,
/// and has state per record key.
///
/// Export it with [`stream!`](crate::stream!). It may use everything that a
/// [`Consumer`](crate::Consumer) may.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const COUNT: ValueState<u64> = ValueState::new("count");
///
/// /// Numbers the records of each key.
/// struct Counter;
///
/// impl StreamModule for Counter {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self)
///     }
///
///     fn handle(&mut self, _message: Message) -> Result<Verdict> {
///         let count = COUNT.update(|count| *count += 1)?;
///         Ok(Verdict::done([Output::new().value(count.to_string())]))
///     }
/// }
///
/// logmill_module::stream!(Counter);
/// ```
pub trait StreamModule: Sized {
    /// Creates an instance of the module, before it handles any record or timer.
    ///
    /// Any instance may get the next record of a key, so use fields only for values that never
    /// change.
    ///
    /// # Errors
    /// An error fails the deployment, with the error's text.
    fn init(config: &Config) -> Result<Self>;

    /// Makes one attempt at handling a record. The state that it accesses is that of the record's
    /// key.
    ///
    /// # Errors
    /// An error fails the attempt, as in [`Consumer::handle`](crate::Consumer::handle).
    fn handle(&mut self, message: Message) -> Result<Verdict>;

    /// Makes one attempt at handling a timer that has become due. The state that it accesses is
    /// that of the timer's key, from which the timer's own entry has been removed.
    ///
    /// # Errors
    /// An error fails the attempt: a timer is retried, dead-lettered and redriven like a record.
    /// The default implementation, for modules without timers, always fails.
    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        Err(Error::new(format!("timer {:?} fired, but `on_timer` is not implemented", timer.name)))
    }
}

/// Exports a [`StreamModule`] as `logmill:module/consumer` and `logmill:module/timers`. Use it once
/// per crate, instead of [`consumer!`](crate::consumer!).
#[macro_export]
macro_rules! stream {
    ($module:ty) => {
        $crate::__export! {
            $module: $crate::stream::StreamModule, consumer, export_consumer,
            handle(attempt) -> $crate::guest::types::Verdict, $crate::guest::handled, timers
        }
    };
}

/// A timer that has fired: a state entry whose due time has passed, as passed to
/// [`StreamModule::on_timer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timer {
    /// The record key that the entry belonged to.
    pub key: Vec<u8>,
    /// The entry's name.
    pub name: String,
    /// The entry's value.
    pub value: Vec<u8>,
    /// The clock that the timer's due time refers to.
    pub domain: TimeDomain,
    /// The timer's due time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The number of the current attempt at this timer, starting at 1.
    pub attempt: u32,
    /// Whether the timer becomes a dead letter if this attempt fails.
    pub is_last_attempt: bool,
}

impl Timer {
    /// Returns the name of the state, window or join that set the timer: the part of the timer's
    /// name before the first `/`.
    #[must_use]
    pub fn owner(&self) -> &str {
        self.name.split_once('/').map_or(&self.name, |(owner, _)| owner)
    }
}

/// The policy for a record that arrives after the watermark has closed its window, or has expired
/// records that it could have joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Late {
    /// The verdict is a dead letter with the reason `late`.
    #[default]
    DeadLetter,
    /// The verdict is a drop with the reason `late`.
    Drop,
    /// The late record is processed, and causes separate results that have `is_late` set. If a join
    /// has no result for the record, it becomes a dead letter.
    Emit,
}

impl Late {
    /// Returns the verdict with which this policy rejects a late record, or `None` if the policy is
    /// to process it.
    fn rejection(self) -> Option<Verdict> {
        match self {
            Self::DeadLetter => Some(Verdict::dead_letter("late")),
            Self::Drop => Some(Verdict::drop("late")),
            Self::Emit => None,
        }
    }
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub(crate) const fn as_ms(duration: Duration) -> u64 {
    let ms = duration.as_millis();
    if ms > u64::MAX as u128 { u64::MAX } else { ms as u64 }
}
