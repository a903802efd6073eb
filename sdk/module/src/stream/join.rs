//! Interval joins, which pair the *left* and *right* records of a key that are close in event time.
//!
//! Each record is stored as the entry `NAME/SIDE/TIME/TOPIC/PARTITION/OFFSET`, and *scans* the
//! entries of the other side for its partners. If one handler call cannot finish the scan, the
//! timer `NAME/resume/SIDE/…` continues it in further *steps*. Meanwhile, the stored record has a
//! *cursor*: the last name that its scan has passed.
//!
//! **Of two records, the one whose scan passes the other second emits their pair.** So each pair is
//! emitted once, even if records arrive between the steps of a scan.
//!
//! A late record without an output is *unpaired*. It sets the timer `NAME/unpaired/SIDE/…`, which
//! reports it as a dead letter, and has that name as its cursor, which sorts after the names of all
//! records. A later pair cancels the timer.
//!
//! In a left join, a left record without an output sets the timer `NAME/unmatched/TIME/…` instead,
//! late or not. That timer has its own copy of the value, for a redrive. Any pair of the record
//! cancels it.

use std::time::Duration;

use super::codec::{decode_entry, encode_entry, store};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, keyed, layout};
use crate::{Context, Message, Output, Result, Verdict};

/// The most stored records of the other side that one step of a scan reads.
const STEP_RECORDS_MAX: usize = 1000;
/// A step of a scan ends once it has read and produced this many bytes, to stay well within the
/// broker's limits on a handler call.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The part of the name, after `NAME/`, of the timers that report late records without an output.
const UNPAIRED: &str = "unpaired/";
/// The part of the name, after `NAME/`, of the timers that emit a left join's left records without
/// an output.
const UNMATCHED: &str = "unmatched/";

/// Two records with the same key that a join has matched.
#[derive(Debug)]
#[non_exhaustive]
pub struct Pair<'a, L, R> {
    /// The record key that both records have.
    pub key: &'a [u8],
    /// The value of the left record.
    pub left: &'a L,
    /// The value of the right record.
    pub right: &'a R,
    /// The event time of the left record, in milliseconds since the Unix epoch.
    pub left_time_ms: u64,
    /// The event time of the right record, in milliseconds since the Unix epoch.
    pub right_time_ms: u64,
    /// Whether the record that caused the pair was late; see [`Late::Emit`].
    pub is_late: bool,
}

/// A left record that has no pair with an output, as a left join passes it to its `unmatched`
/// function.
#[derive(Debug)]
#[non_exhaustive]
pub struct Unmatched<'a, L> {
    /// The key of the left record.
    pub key: &'a [u8],
    /// The value of the left record.
    pub left: &'a L,
    /// The event time of the left record, in milliseconds since the Unix epoch.
    pub left_time_ms: u64,
    /// Whether the left record was late, so that a partner may have expired; see [`Late::Emit`].
    pub is_late: bool,
}

/// The function with which a left join creates the output for a left record without a partner, if
/// any.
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
/// One handler call pairs at most 1,000 records or about 1 MiB. The rest follows in timers, before
/// the next record, so **pass the join's timers to [`resume`](Self::resume)**. Their outputs have
/// the watermark as their create time. If such a timer becomes a dead letter, its redrive pairs
/// only the records that have not expired by then.
#[derive(Debug)]
pub struct IntervalJoin<L, R> {
    owner: Owner,
    left: Side,
    right: Side,
    late: Late,
    emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
    unmatched: Option<EmitUnmatched<L>>,
}

/// The settings of a join's left or right side.
#[derive(Debug)]
struct Side {
    /// The part of the names of this side's stored records that follows `NAME/`.
    records: &'static str,
    /// The part of the names of the timers that continue this side's scans that follows `NAME/`.
    timers: &'static str,
    /// How much later than a record of this side its partners may be. `u64::MAX` is no bound.
    reach_ms: u64,
}

/// A record's scan of the other side, at the start of one step.
struct Scan<'a> {
    /// The record's key.
    key: &'a [u8],
    /// The record's event time and its `TOPIC/PARTITION/OFFSET`, with which its entry names end.
    id: (u64, String),
    /// Whether the record arrived behind the watermark, so that partners may have expired.
    is_late: bool,
    /// Whether the record is late, and the earlier steps of its scan had no output.
    is_unpaired: bool,
    /// The progress of the earlier steps, or `None` in the first step.
    resumed: Option<Resumed>,
}

/// The progress of a scan that a timer continues.
struct Resumed {
    /// The last entry name that the scan has passed.
    cursor: String,
    /// The due time of the timer.
    timer_ms: u64,
}

impl<'a> Scan<'a> {
    /// Begins the scan of the current record over the `other` side.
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

    fn time_ms(&self) -> u64 {
        self.id.0
    }
}

/// The entry of a stored record: the cursor of its scan, and its value. After the scan, the cursor is
/// empty, or the name of the timer of an unpaired record.
type Stored<T> = (String, T);

impl<L: Codec, R: Codec> IntervalJoin<L, R> {
    /// Declares an inner join. `emit` returns the output for a pair, or `None` to skip the pair.
    ///
    /// A bound of [`Duration::MAX`] is no bound. For `before`, the right records then never expire,
    /// and for `after` the left ones.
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

    /// Makes this a left join. `emit` is called once for each left record that has no pair with an
    /// output. That happens in a timer, when the watermark has passed the last time that the record
    /// can match.
    ///
    /// # Panics
    /// If the join's `after` is [`Duration::MAX`].
    #[must_use]
    pub const fn unmatched(mut self, emit: fn(Unmatched<'_, L>) -> Result<Option<Output>>) -> Self {
        assert!(self.left.reach_ms != u64::MAX, "a left join needs a bound for `after`");
        self.unmatched = Some(emit);
        self
    }

    /// Sets the policy for late records; the default is [`Late::DeadLetter`]. A record is late if
    /// it is behind the watermark, unless the other side never expires.
    ///
    /// With [`Late::Emit`], a late record is paired with the records that are still stored, and
    /// with later ones. If that gives no output, it is reported as the dead letter `late`: at once,
    /// or by a timer when no further partner can arrive. A left join emits such a left record as
    /// unmatched instead.
    #[must_use]
    pub const fn late(mut self, late: Late) -> Self {
        self.late = late;
        self
    }

    /// Stores a value for the current record on the left side. Returns done with the outputs of its
    /// pairs, or the verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// # Errors
    /// If a value cannot be encoded or decoded, or `emit` fails.
    #[track_caller]
    pub fn left(&self, message: &Message, value: L) -> Result<Verdict> {
        self.declare()?;
        let mut scan = Scan::begin(message, &self.right)?;
        if self.unmatched.is_none() {
            return self.step_left(&scan, value);
        }

        // A left join reports a left record without an output as unmatched, even if it is late.
        scan.is_unpaired = false;
        let name = self.owner.name(UNMATCHED, &scan.id);
        let copy = (scan.is_late, encode_entry(&name, &value)?);
        let verdict = self.step_left(&scan, value)?;
        if verdict == Verdict::done([]) {
            let last_ms = scan.time_ms().saturating_add(self.left.reach_ms);
            store(&name, &copy, Some(Due::timer(TimeDomain::Event, last_ms)))?;
        }
        Ok(verdict)
    }

    /// Stores a value for the current record on the right side. Returns done with the outputs of
    /// its pairs, or the verdict of the [`Late`] policy. Call it at most once for each record.
    ///
    /// # Errors
    /// If a value cannot be encoded or decoded, or `emit` fails.
    #[track_caller]
    pub fn right(&self, message: &Message, value: R) -> Result<Verdict> {
        self.declare()?;
        self.step_right(&Scan::begin(message, &self.left)?, value)
    }

    /// Returns whether this join set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Handles one of this join's timers. Returns done with the outputs of a record's further
    /// pairs, or with the output for an unmatched left record. For a late record that got no
    /// output, returns the dead letter `late`.
    ///
    /// # Errors
    /// If this join does not [own](Self::owns) the timer, a value cannot be encoded or decoded, or
    /// `emit` fails.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        self.declare()?;
        let Timer { key, name, .. } = timer;
        if name.starts_with(&self.owner.prefix(UNPAIRED)) {
            return Ok(Verdict::dead_letter("late"));
        }
        if let Some((left_time_ms, _)) = self.owner.key::<(u64, String)>(UNMATCHED, name) {
            let (is_late, left) = decode_entry(name, &timer.value)?;
            let output = match self.unmatched {
                Some(emit) => emit(Unmatched { key, left: &left, left_time_ms, is_late })?,
                None => None,
            };
            return Ok(Verdict::done(output));
        }

        let is_left = name.starts_with(&self.owner.prefix(self.left.timers));
        let section = if is_left { self.left.timers } else { self.right.timers };
        let id = self.owner.require_key(section, name)?;
        // `step` writes the lateness as "false", "true" or "unpaired".
        let (lateness, cursor, value): (String, _, Vec<u8>) = decode_entry(name, &timer.value)?;
        let scan = Scan {
            key,
            id,
            is_late: lateness != "false",
            is_unpaired: lateness == "unpaired",
            resumed: Some(Resumed { cursor, timer_ms: timer.at_ms }),
        };
        if is_left {
            self.step_left(&scan, decode_entry(name, &value)?)
        } else {
            self.step_right(&scan, decode_entry(name, &value)?)
        }
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.owner, [self.left.reach_ms, self.right.reach_ms, 0], |layout| {
            layout.add("kind", "interval join");
            layout.add_length("bound before", self.right.reach_ms);
            layout.add_length("bound after", self.left.reach_ms);
            L::describe(layout, "left");
            R::describe(layout, "right");
        })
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

    /// Cancels the timer that would emit a left record as unmatched. `left` is the name of the
    /// record's entry. Returns the bytes that this adds to the state changes of the handler call,
    /// or 0 if there is no such timer.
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

    /// Runs one step of a scan: pairs a record of the `own` side with as many records of the
    /// `other` side as one handler call may. Stores the record, and sets a timer if the scan is
    /// unfinished.
    ///
    /// `emit` gets the record's value, a partner's value and the partner's event time.
    #[track_caller]
    fn step<Own: Codec, Other: Codec>(
        &self,
        scan: &Scan<'_>,
        [own, other]: [&Side; 2],
        value: Own,
        emit: impl Fn(&Own, &Other, u64) -> Result<Option<Output>>,
    ) -> Result<Verdict> {
        if scan.is_late
            && scan.resumed.is_none()
            && let Some(verdict) = self.late.rejection()
        {
            return Ok(verdict);
        }

        // The record's partners are between these times, inclusive.
        let time_ms = scan.time_ms();
        let first_ms = time_ms.saturating_sub(other.reach_ms);
        let last_ms = time_ms.saturating_add(own.reach_ms);
        let name = self.owner.name(own.records, &scan.id);
        let expiry = (last_ms != u64::MAX).then(|| Due::expiry(TimeDomain::Event, last_ms));
        let unpaired_prefix = self.owner.prefix(UNPAIRED);

        let mut cursor = match &scan.resumed {
            Some(resumed) => resumed.cursor.clone(),
            // A time alone sorts before all names with that time.
            None => self.owner.name(other.records, &first_ms),
        };
        let mut outputs = Vec::new();
        let mut bytes = 0;
        let entries = keyed::paged(self.owner.prefix(other.records), Some(cursor.clone()));
        for (count, entry) in entries.enumerate() {
            let (other_ms, _): (u64, String) =
                self.owner.require_key(other.records, &entry.name)?;
            if other_ms > last_ms {
                break;
            }

            // The step is full, so a timer continues the scan.
            if count == STEP_RECORDS_MAX || bytes >= STEP_BYTES_MAX {
                let due = Due::next_step(scan.resumed.as_ref().map(|resumed| resumed.timer_ms));
                let lateness = if scan.is_unpaired && outputs.is_empty() {
                    "unpaired".to_owned()
                } else {
                    scan.is_late.to_string()
                };
                let stored = (cursor, value);
                store(&name, &stored, expiry)?;
                store(&self.owner.name(own.timers, &scan.id), &(lateness, stored), Some(due))?;
                return Ok(Verdict::Done(outputs));
            }

            // If the partner's own scan has yet to pass this record, that scan will emit the pair.
            let (partner_cursor, partner): Stored<Other> = decode_entry(&entry.name, &entry.value)?;
            let is_second = partner_cursor.is_empty() || partner_cursor >= name;
            if is_second && let Some(output) = emit(&value, &partner, other_ms)? {
                bytes += output.bytes();
                outputs.push(output);
                if partner_cursor.starts_with(&unpaired_prefix) {
                    keyed::delete(&partner_cursor);
                }
                if self.unmatched.is_some() {
                    let left = if own.records == self.left.records { &name } else { &entry.name };
                    bytes += self.cancel_unmatched(scan.key, left)?;
                }
            }
            bytes += entry.value.len();
            cursor = entry.name;
        }

        let mut final_cursor = String::new();
        if scan.is_unpaired && outputs.is_empty() {
            // A dead letter discards the call's changes, also those of `emit`. So it is only returned
            // at once if the scan has found no record, and no further partner can arrive.
            if bytes == 0 && last_ms < keyed::watermark_ms() {
                return Ok(Verdict::dead_letter("late"));
            }
            final_cursor = self.owner.name(&format!("{UNPAIRED}{}", own.records), &scan.id);
            let at_ms = if expiry.is_some() { last_ms } else { time_ms };
            keyed::set(&final_cursor, "", Some(Due::timer(TimeDomain::Event, at_ms)));
        }
        store(&name, &(final_cursor, value), expiry)?;
        Ok(Verdict::Done(outputs))
    }
}
