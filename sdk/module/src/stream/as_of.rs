//! As-of joins, which pair each *left* record with the *right* record of the same key that was
//! current at its event time.
//!
//! A left record waits until the watermark has passed it, as the timer
//! `NAME/left/TIME/TOPIC/PARTITION/OFFSET`.
//!
//! A right record is stored as a *version*, which is current from its own event time until that of
//! the next version. Its entry is named after that end: `NAME/right/END`, or `NAME/right/last` for
//! the latest. So the first name that sorts after a time is the version of that time. A version
//! expires at its end, after the timers before that time have fired.

use super::codec::{decode_entry, encode_entry, store};
use super::join::EmitUnmatched;
use super::name::Owner;
use super::{Codec, Due, Late, Pair, TimeDomain, Timer, Unmatched, keyed, layout};
use crate::{Context, Message, Output, Result, Verdict};

// The prefixes of the two sides' entry names, after the name of the join.
const LEFT: &str = "left/";
const RIGHT: &str = "right/";

/// A stored right record, with the range of event time in which it is current.
struct Version {
    /// The event time of the right record.
    start_ms: u64,
    /// The event time of the next version, or `None` for the latest version.
    end_ms: Option<u64>,
    /// The offset of the right record, which decides between records with equal times.
    offset: u64,
    /// Whether the key never had an earlier version. Otherwise, a missing earlier one has expired.
    is_first: bool,
    /// The encoded value of the right record.
    value: Vec<u8>,
}

/// Whether a left record arrived before or after the watermark had passed its event time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    OnTime,
    Late,
}

/// Pairs each left record with the latest right record of its key that is not later in event time.
///
/// A left record waits in a timer until the watermark has passed it, so the order of arrival does not
/// matter. A right record is stored until the watermark has reached the next; the latest of each key stays.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// /// Converts each amount at the rate of its time. The key is the currency.
/// const EUROS: AsOfJoin<f64, f64> = AsOfJoin::new("euros", |pair| {
///     Ok(Some(Output::new().value(format!("{:.2}", pair.left * pair.right))))
/// });
///
/// fn handle(message: Message) -> Result<Verdict> {
///     let number = message.text()?.parse()?;
///     match message.topic.as_str() {
///         "amounts" => EUROS.left(&message, number),
///         _ => EUROS.right(&message, number),
///     }
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     EUROS.resume(&timer)
/// }
/// ```
#[derive(Debug)]
pub struct AsOfJoin<L, R> {
    owner: Owner,
    late: Late,
    emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
    unmatched: Option<EmitUnmatched<L>>,
}

impl<L: Codec, R: Codec> AsOfJoin<L, R> {
    /// Declares an inner join. `emit` returns the output for a pair, or `None` to skip the pair.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[must_use]
    pub const fn new(
        name: &'static str,
        emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
    ) -> Self {
        Self { owner: Owner::new(name), late: Late::DeadLetter, emit, unmatched: None }
    }

    /// Makes this a left join. `emit` is called for each left record that has no pair with an output.
    #[must_use]
    pub const fn unmatched(mut self, emit: fn(Unmatched<'_, L>) -> Result<Option<Output>>) -> Self {
        self.unmatched = Some(emit);
        self
    }

    /// Sets the policy for late records; the default is [`Late::DeadLetter`].
    ///
    /// A left record is late if it is behind the watermark. A right record is late if the watermark
    /// has reached a later right record. With [`Late::Emit`], a late left record is paired if the
    /// right record of its time is still stored, and a late record without an output becomes a dead
    /// letter with the reason `late`.
    #[must_use]
    pub const fn late(mut self, late: Late) -> Self {
        self.late = late;
        self
    }

    /// Stores a value for the current record on the left side. Returns done without outputs, or the
    /// verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// # Errors
    /// If a value cannot be encoded or decoded, or if `emit` fails for a late record.
    #[track_caller]
    pub fn left(&self, message: &Message, value: L) -> Result<Verdict> {
        self.declare()?;
        let time_ms = keyed::event_time_ms();
        if time_ms < keyed::watermark_ms() {
            if let Some(verdict) = self.late.rejection() {
                return Ok(verdict);
            }
            let key = message.key.as_deref().unwrap_or_default();
            return self.pair(key, &value, time_ms, Arrival::Late);
        }

        let offset = message.offset.context("the record has no offset")?;
        let id = (time_ms, format!("{}/{}/{offset:020}", message.topic, message.partition));
        store(&self.owner.name(LEFT, &id), &value, Some(Due::timer(TimeDomain::Event, time_ms)))?;
        Ok(Verdict::done([]))
    }

    /// Stores a value for the current record on the right side. Returns done without outputs, or
    /// the verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// Among right records with equal event times, the one with the highest offset applies. Storing
    /// a record that is behind the watermark logs a warning.
    #[track_caller]
    pub fn right(&self, message: &Message, value: R) -> Result<Verdict> {
        self.declare()?;
        let start_ms = keyed::event_time_ms();
        let offset = message.offset.context("the record has no offset")?;
        let value = encode_entry(self.owner.0, &value)?;
        let new = Version { start_ms, end_ms: None, offset, is_first: true, value };

        match self.find(start_ms)? {
            // The key has no version yet.
            None => self.store(new)?,
            // The new version splits the one that was current at its time.
            Some(old) if old.start_ms < start_ms => {
                self.store(Version { end_ms: old.end_ms, is_first: false, ..new })?;
                self.store(Version { end_ms: Some(start_ms), ..old })?;
            }
            Some(old) if old.start_ms == start_ms => {
                if old.offset <= offset {
                    self.store(Version { offset, value: new.value, ..old })?;
                }
            }
            // The new version precedes all stored ones, and the watermark has reached its end.
            Some(next) if next.start_ms <= keyed::watermark_ms() => return Ok(self.reject()),
            Some(next) => {
                self.store(Version { end_ms: Some(next.start_ms), ..new })?;
                self.store(Version { is_first: false, ..next })?;
            }
        }

        let watermark_ms = keyed::watermark_ms();
        if start_ms < watermark_ms {
            crate::warn!(
                "join {} has a late right record: the left records of its key from {start_ms} to {watermark_ms} ms were paired without it",
                self.owner.0
            );
        }
        Ok(Verdict::done([]))
    }

    /// Returns whether this join set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Pairs the left record that has waited in a timer, and returns done with its output. If the
    /// timer is redriven after the matching right record has expired, the left record is treated as
    /// late.
    ///
    /// # Errors
    /// If this join does not [own](Self::owns) the timer, a value cannot be decoded, or `emit`
    /// fails.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        self.declare()?;
        self.owner.require_key::<(u64, String)>(LEFT, &timer.name)?;
        let left = decode_entry(&timer.name, &timer.value)?;
        self.pair(&timer.key, &left, timer.at_ms, Arrival::OnTime)
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.owner, [0; 3], |layout| {
            layout.add("kind", "as-of join");
            L::describe(layout, "left");
            R::describe(layout, "right");
        })
    }

    /// Pairs a left record with the version that was current at its event time, and returns the
    /// verdict with the output, if any.
    #[track_caller]
    fn pair(&self, key: &[u8], left: &L, left_time_ms: u64, arrival: Arrival) -> Result<Verdict> {
        let is_late = arrival == Arrival::Late;
        let mut output = match self.find(left_time_ms)? {
            Some(version) if version.start_ms <= left_time_ms => {
                let right = &decode_entry(&self.name(&version), &version.value)?;
                let right_time_ms = version.start_ms;
                (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })?
            }
            // The version of that time has expired.
            Some(next) if !next.is_first => return Ok(self.reject()),
            _ => None,
        };

        if output.is_none()
            && let Some(emit) = self.unmatched
        {
            output = emit(Unmatched { key, left, left_time_ms, is_late })?;
        }
        if is_late && output.is_none() {
            return Ok(self.reject());
        }
        Ok(Verdict::done(output))
    }

    /// Returns the verdict for a late record that has no output, also under [`Late::Emit`].
    fn reject(&self) -> Verdict {
        self.late.rejection().unwrap_or_else(|| Verdict::dead_letter("late"))
    }

    /// Returns the earliest stored version that ends after `time_ms`. That version is current at
    /// this time, unless it also starts later.
    #[track_caller]
    fn find(&self, time_ms: u64) -> Result<Option<Version>> {
        let after = self.owner.name(RIGHT, &time_ms);
        let Some(entry) = keyed::scan(&self.owner.prefix(RIGHT), Some(&after), 1).pop() else {
            return Ok(None);
        };
        let (start_ms, offset, is_first, value) = decode_entry(&entry.name, &entry.value)?;
        let end_ms = self.owner.key(RIGHT, &entry.name);
        Ok(Some(Version { start_ms, end_ms, offset, is_first, value }))
    }

    fn name(&self, version: &Version) -> String {
        match version.end_ms {
            Some(end_ms) => self.owner.name(RIGHT, &end_ms),
            None => self.owner.prefix("right/last"),
        }
    }

    #[track_caller]
    fn store(&self, version: Version) -> Result<()> {
        let name = self.name(&version);
        let Version { start_ms, end_ms, offset, is_first, value } = version;
        let expiry = end_ms.map(|end_ms| Due::expiry(TimeDomain::Event, end_ms - 1));
        store(&name, &(start_ms, offset, is_first, value), expiry)
    }
}
