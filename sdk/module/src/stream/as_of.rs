//! As-of joins.
//!
//! A left record waits as the timer `NAME/left/TIME/TOPIC/PARTITION/OFFSET`, at its event time. A right
//! record is a *version*, named by the time of the next: `NAME/right/END`, or `NAME/right/last`. So the
//! first name after a time is its version. A version expires at its end, after the timers before that.

use super::codec::{decode_entry, encode_entry, store};
use super::join::EmitUnmatched;
use super::name::Owner;
use super::{Codec, Due, Late, Pair, TimeDomain, Timer, Unmatched, keyed};
use crate::{Context, Message, Output, Result, Verdict};

const LEFT: &str = "left/";
const RIGHT: &str = "right/";

struct Version {
    start_ms: u64,
    /// None for the latest.
    end_ms: Option<u64>,
    offset: u64,
    /// Whether its key never had an earlier one.
    is_first: bool,
    value: Vec<u8>,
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
    /// Declares an inner join. `emit` returns the output for a pair, or None to skip it.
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

    /// Sets the policy for late records; the default is [`Late::DeadLetter`]. A left record is late if it
    /// is behind the watermark, and a right one if the watermark has reached a later one. With
    /// [`Late::Emit`], a left record is paired if its partner is still stored. A late record without an
    /// output is the dead letter `late`.
    #[must_use]
    pub const fn late(mut self, late: Late) -> Self {
        self.late = late;
        self
    }

    /// Stores a value for the current record on the left side. Returns done without outputs, or the
    /// verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// # Errors
    /// Also those of `emit`, for a late record.
    #[track_caller]
    pub fn left(&self, message: &Message, value: L) -> Result<Verdict> {
        let time_ms = keyed::event_time_ms();
        if time_ms < keyed::watermark_ms() {
            return match self.late.rejection() {
                Some(verdict) => Ok(verdict),
                None => {
                    self.pair(message.key.as_deref().unwrap_or_default(), &value, time_ms, true)
                }
            };
        }
        let offset = message.offset.context("the record has no offset")?;
        let id = (time_ms, format!("{}/{}/{offset:020}", message.topic, message.partition));
        store(&self.owner.name(LEFT, &id), &value, Some(Due::timer(TimeDomain::Event, time_ms)))?;
        Ok(Verdict::done([]))
    }

    /// Like [`left`](Self::left), for the right side. Of records with equal times, that with the highest
    /// offset applies. One that is stored although it is behind the watermark logs a warning.
    #[track_caller]
    pub fn right(&self, message: &Message, value: R) -> Result<Verdict> {
        let start_ms = keyed::event_time_ms();
        let offset = message.offset.context("the record has no offset")?;
        let value = encode_entry(self.owner.0, &value)?;
        let new = Version { start_ms, end_ms: None, offset, is_first: true, value };
        match self.find(start_ms)? {
            None => self.store(new)?,
            Some(old) if old.start_ms < start_ms => {
                self.store(Version { end_ms: old.end_ms, is_first: false, ..new })?;
                self.store(Version { end_ms: Some(start_ms), ..old })?;
            }
            Some(old) if old.start_ms == start_ms => {
                if old.offset <= offset {
                    self.store(Version { offset, value: new.value, ..old })?;
                }
            }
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

    /// Whether this join set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Pairs the left record of a timer, and returns done with its output. A timer that is redriven after
    /// its partner has expired is late.
    ///
    /// # Errors
    /// Also those of `emit`, and if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        self.owner.require_key::<(u64, String)>(LEFT, &timer.name)?;
        self.pair(&timer.key, &decode_entry(&timer.name, &timer.value)?, timer.at_ms, false)
    }

    #[track_caller]
    fn pair(&self, key: &[u8], left: &L, left_time_ms: u64, is_late: bool) -> Result<Verdict> {
        let mut output = match self.find(left_time_ms)? {
            Some(version) if version.start_ms <= left_time_ms => {
                let right = &decode_entry(&self.name(&version), &version.value)?;
                let right_time_ms = version.start_ms;
                (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })?
            }
            Some(next) if !next.is_first => return Ok(self.reject()),
            _ => None,
        };
        if let (None, Some(emit)) = (&output, self.unmatched) {
            output = emit(Unmatched { key, left, left_time_ms, is_late })?;
        }
        Ok(if is_late && output.is_none() { self.reject() } else { Verdict::done(output) })
    }

    fn reject(&self) -> Verdict {
        self.late.rejection().unwrap_or_else(|| Verdict::dead_letter("late"))
    }

    /// The first version that ends after a time.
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
