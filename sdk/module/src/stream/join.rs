//! Interval joins.
//!
//! Each record is stored as `NAME/SIDE/TIME/TOPIC/PARTITION/OFFSET`, and scans the other side. If one
//! call cannot finish the scan, the timer `NAME/resume/SIDE/…` continues it, and the stored record notes
//! the last name that its scan has passed. **Of two records, the one whose scan passes the other second
//! emits their pair.** So each pair is emitted once, even if records arrive between the steps of a scan.
//!
//! A late record without an output sets the timer `NAME/unpaired/SIDE/…`, which reports it as a dead
//! letter, and notes that name, which sorts after those of all records. A later pair cancels the timer.
//!
//! In a left join, a left record without an output sets the timer `NAME/unmatched/TIME/…` instead, late or
//! not. That has its own copy of the value, for a redrive. Any pair of the record cancels it.

use std::time::Duration;

use super::codec::{decode_entry, encode_entry, store};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, keyed};
use crate::{Context, Message, Output, Result, Verdict};

/// The most stored records that one call pairs.
const STEP_RECORDS_MAX: usize = 1000;
/// A call stops once it has read and produced this many bytes, to stay well within its limits.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The section of the timers that report late records without an output.
const UNPAIRED: &str = "unpaired/";
/// The section of the timers that emit the left records of a left join that got no output.
const UNMATCHED: &str = "unmatched/";

/// Two records with the same key that a join has matched.
#[derive(Debug)]
#[non_exhaustive]
pub struct Pair<'a, L, R> {
    /// The key of both.
    pub key: &'a [u8],
    /// The left value.
    pub left: &'a L,
    /// The right value.
    pub right: &'a R,
    /// The event time of the left record, in milliseconds since the Unix epoch.
    pub left_time_ms: u64,
    /// The event time of the right record.
    pub right_time_ms: u64,
    /// Whether the record that caused the pair was late; see [`Late::Emit`].
    pub is_late: bool,
}

/// A left record for which a join has no output.
#[derive(Debug)]
#[non_exhaustive]
pub struct Unmatched<'a, L> {
    /// Its key.
    pub key: &'a [u8],
    /// Its value.
    pub left: &'a L,
    /// Its event time, in milliseconds since the Unix epoch.
    pub left_time_ms: u64,
    /// Whether it was late, so that a partner may have expired; see [`Late::Emit`].
    pub is_late: bool,
}

pub(super) type EmitUnmatched<L> = fn(Unmatched<'_, L>) -> Result<Option<Output>>;

/// A join of two sides by key: pairs each left record with the right records from `before`
/// earlier to `after` later in event time, inclusive. Records are stored until the watermark has passed
/// the last time that they can match. It is an inner join, unless it has [`unmatched`](Self::unmatched).
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// /// Pairs an order with its shipments of the next hour.
/// const SHIPPED: IntervalJoin<String, String> =
///     IntervalJoin::new("shipped", Duration::ZERO, Duration::from_secs(3600), |pair| {
///         Ok(Some(Output::new().key(pair.key).value(format!("{} {}", pair.left, pair.right))))
///     });
///
/// fn handle(message: Message) -> Result<Verdict> {
///     let value = message.text()?.to_owned();
///     match message.topic.as_str() {
///         "orders" => SHIPPED.left(&message, value),
///         _ => SHIPPED.right(&message, value),
///     }
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     SHIPPED.resume(&timer)
/// }
/// ```
///
/// One call pairs at most 1,000 records or about 1 MiB. The rest follows in timers, before the next
/// record, so **pass the join's timers to [`resume`](Self::resume)**. Their outputs have the watermark as
/// their create time. If such a timer becomes a dead letter, its redrive pairs only the records that
/// have not expired by then.
#[derive(Debug)]
pub struct IntervalJoin<L, R> {
    owner: Owner,
    left: Side,
    right: Side,
    late: Late,
    emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
    unmatched: Option<EmitUnmatched<L>>,
}

#[derive(Debug)]
struct Side {
    /// The sections of the names of its records, and of the timers that continue their scans.
    records: &'static str,
    timers: &'static str,
    /// How much later than its records their partners may be.
    reach_ms: u64,
}

/// A record that scans the other side.
struct Scan<'a> {
    key: &'a [u8],
    /// Its event time and its position.
    id: (u64, String),
    is_late: bool,
    /// Whether it is late, and earlier steps of the scan had no output.
    is_unpaired: bool,
    /// In a timer: the last name that the scan has passed, and the timer's due time.
    resumed: Option<(String, u64)>,
}

impl<'a> Scan<'a> {
    #[track_caller]
    fn begin(message: &'a Message, other: &Side) -> Result<Self> {
        let time_ms = keyed::event_time_ms();
        let offset = message.offset.context("the record has no offset")?;
        let is_late = other.reach_ms != u64::MAX && time_ms < keyed::watermark_ms();
        Ok(Self {
            // Without a key, the broker fails the attempt at the first access to an entry.
            key: message.key.as_deref().unwrap_or_default(),
            id: (time_ms, format!("{}/{}/{offset}", message.topic, message.partition)),
            is_late,
            is_unpaired: is_late,
            resumed: None,
        })
    }
}

/// The cursor of the record's scan, and its value. After the scan, the cursor is empty or names a timer.
type Stored<T> = (String, T);

impl<L: Codec, R: Codec> IntervalJoin<L, R> {
    /// Declares a join. `emit` returns the output for a pair, or None to skip it. A bound of
    /// [`Duration::MAX`] is no bound: the right records (`before`) or the left ones (`after`) never expire.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[must_use]
    pub const fn new(
        name: &'static str,
        before: Duration,
        after: Duration,
        emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
    ) -> Self {
        let left = Side { records: "left/", timers: "resume/left/", reach_ms: as_ms(after) };
        let right = Side { records: "right/", timers: "resume/right/", reach_ms: as_ms(before) };
        Self { owner: Owner::new(name), left, right, late: Late::DeadLetter, emit, unmatched: None }
    }

    /// Makes this a left join. `emit` is called once for each left record that has no pair with an output,
    /// in a timer, when the watermark has passed the last time that it can match.
    ///
    /// # Panics
    /// If `after` is no bound.
    #[must_use]
    pub const fn unmatched(mut self, emit: fn(Unmatched<'_, L>) -> Result<Option<Output>>) -> Self {
        assert!(self.left.reach_ms != u64::MAX, "a left join needs a bound for `after`");
        self.unmatched = Some(emit);
        self
    }

    /// Sets the policy for late records; the default is [`Late::DeadLetter`]. A record is late if it is
    /// behind the watermark, unless the other side never expires. With [`Late::Emit`], it is paired with
    /// the records that are still stored, and with later ones. If that gives no output, it is reported as
    /// the dead letter `late`: at once, or by a timer when no further partner can arrive. A left join
    /// emits such a left record as unmatched instead.
    #[must_use]
    pub const fn late(mut self, late: Late) -> Self {
        self.late = late;
        self
    }

    /// Stores a value for the current record on the left side. Returns done with the outputs of its
    /// pairs, or the verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// # Errors
    /// Also those of `emit`.
    #[track_caller]
    pub fn left(&self, message: &Message, value: L) -> Result<Verdict> {
        let mut scan = Scan::begin(message, &self.right)?;
        if self.unmatched.is_none() {
            return self.step_left(&scan, value);
        }
        scan.is_unpaired = false;
        let name = self.owner.name(UNMATCHED, &scan.id);
        let copy = (scan.is_late, encode_entry(&name, &value)?);
        let verdict = self.step_left(&scan, value)?;
        if verdict == Verdict::done([]) {
            let last_ms = scan.id.0.saturating_add(self.left.reach_ms);
            store(&name, &copy, Some(Due::timer(TimeDomain::Event, last_ms)))?;
        }
        Ok(verdict)
    }

    /// Like [`left`](Self::left), for the right side.
    ///
    /// # Errors
    /// Also those of `emit`.
    #[track_caller]
    pub fn right(&self, message: &Message, value: R) -> Result<Verdict> {
        self.step_right(&Scan::begin(message, &self.left)?, value)
    }

    /// Whether this join set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Returns done with the outputs of a record's further pairs, or of an unmatched one. For the timer of a
    /// late record that got no output, returns the dead letter `late`.
    ///
    /// # Errors
    /// Also those of `emit`, and if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        let Timer { key, name, .. } = timer;
        if name.starts_with(&self.owner.prefix(UNPAIRED)) {
            return Ok(Verdict::dead_letter("late"));
        }
        if let Some((left_time_ms, _)) = self.owner.key::<(u64, String)>(UNMATCHED, name) {
            let (is_late, left) = decode_entry(name, &timer.value)?;
            let record = Unmatched { key, left: &left, left_time_ms, is_late };
            return Ok(Verdict::done(self.unmatched.map_or(Ok(None), |emit| emit(record))?));
        }
        let is_left = name.starts_with(&self.owner.prefix(self.left.timers));
        let section = if is_left { self.left.timers } else { self.right.timers };
        let id = self.owner.require_key(section, name)?;
        let (lateness, cursor, value): (String, _, Vec<u8>) = decode_entry(name, &timer.value)?;
        let is_late = lateness != "false";
        let is_unpaired = lateness == "unpaired";
        let scan = Scan { key, id, is_late, is_unpaired, resumed: Some((cursor, timer.at_ms)) };
        match is_left {
            true => self.step_left(&scan, decode_entry(name, &value)?),
            false => self.step_right(&scan, decode_entry(name, &value)?),
        }
    }

    #[track_caller]
    fn step_left(&self, scan: &Scan<'_>, value: L) -> Result<Verdict> {
        let Scan { key, id: (left_time_ms, _), is_late, .. } = *scan;
        self.step(scan, [&self.left, &self.right], value, |left, right, right_time_ms| {
            (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })
        })
    }

    #[track_caller]
    fn step_right(&self, scan: &Scan<'_>, value: R) -> Result<Verdict> {
        let Scan { key, id: (right_time_ms, _), is_late, .. } = *scan;
        self.step(scan, [&self.right, &self.left], value, |right, left, left_time_ms| {
            (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })
        })
    }

    /// Cancels the timer of the left record with this name. Returns the size of that change.
    #[track_caller]
    fn cancel_unmatched(&self, key: &[u8], left: &str) -> Result<usize> {
        let id: String = self.owner.require_key(self.left.records, left)?;
        let timer = self.owner.name(UNMATCHED, &id);
        if keyed::get(&timer).is_none() {
            return Ok(0);
        }
        keyed::delete(&timer);
        Ok(key.len() + timer.len())
    }

    /// Pairs a record with as many of the other side as one call may, and stores it.
    #[track_caller]
    fn step<Own: Codec, Other: Codec>(
        &self,
        scan: &Scan<'_>,
        [own, other]: [&Side; 2],
        value: Own,
        emit: impl Fn(&Own, &Other, u64) -> Result<Option<Output>>,
    ) -> Result<Verdict> {
        let time_ms = scan.id.0;
        if scan.is_late
            && scan.resumed.is_none()
            && let Some(verdict) = self.late.rejection()
        {
            return Ok(verdict);
        }
        let mut cursor = match &scan.resumed {
            Some((cursor, _)) => cursor.clone(),
            // A time alone sorts before all names with that time.
            None => self.owner.name(other.records, &time_ms.saturating_sub(other.reach_ms)),
        };
        let name = self.owner.name(own.records, &scan.id);
        let last_ms = time_ms.saturating_add(own.reach_ms);
        let expiry = (last_ms != u64::MAX).then(|| Due::expiry(TimeDomain::Event, last_ms));
        let mut outputs = Vec::new();
        let mut bytes = 0;
        let unpaired = self.owner.prefix(UNPAIRED);
        let entries = keyed::paged(self.owner.prefix(other.records), Some(cursor.clone()));
        for (count, entry) in entries.enumerate() {
            let (other_ms, _): (u64, String) =
                self.owner.require_key(other.records, &entry.name)?;
            if other_ms > last_ms {
                break;
            }
            if count == STEP_RECORDS_MAX || bytes >= STEP_BYTES_MAX {
                let due = Due::next_step(scan.resumed.as_ref().map(|(_, at_ms)| *at_ms));
                let lateness = match scan.is_unpaired && outputs.is_empty() {
                    true => "unpaired".to_owned(),
                    false => scan.is_late.to_string(),
                };
                let stored = (cursor, value);
                store(&name, &stored, expiry)?;
                store(&self.owner.name(own.timers, &scan.id), &(lateness, stored), Some(due))?;
                return Ok(Verdict::Done(outputs));
            }
            let (passed, partner): Stored<Other> = decode_entry(&entry.name, &entry.value)?;
            if (passed.is_empty() || passed >= name)
                && let Some(output) = emit(&value, &partner, other_ms)?
            {
                bytes += output.bytes();
                outputs.push(output);
                if passed.starts_with(&unpaired) {
                    keyed::delete(&passed);
                }
                if self.unmatched.is_some() {
                    let left = if own.records == self.left.records { &name } else { &entry.name };
                    bytes += self.cancel_unmatched(scan.key, left)?;
                }
            }
            bytes += entry.value.len();
            cursor = entry.name;
        }
        let mut passed = String::new();
        if scan.is_unpaired && outputs.is_empty() {
            // A dead letter discards the call's changes, also those of `emit`.
            if bytes == 0 && last_ms < keyed::watermark_ms() {
                return Ok(Verdict::dead_letter("late"));
            }
            passed = self.owner.name(&format!("{UNPAIRED}{}", own.records), &scan.id);
            let at_ms = if expiry.is_some() { last_ms } else { time_ms };
            keyed::set(&passed, "", Some(Due::timer(TimeDomain::Event, at_ms)));
        }
        store(&name, &(passed, value), expiry)?;
        Ok(Verdict::Done(outputs))
    }
}
