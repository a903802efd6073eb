//! Interval joins.
//!
//! Each record is stored as `NAME/SIDE/TIME/TOPIC/PARTITION/OFFSET`, and scans the other side. If one
//! call cannot finish the scan, the timer `NAME/resume/SIDE/…` continues it, and the stored record notes
//! the last name that its scan has passed. **Of two records, the one whose scan passes the other second
//! emits their pair.** So each pair is emitted once, even if records arrive between the steps of a scan.

use std::fmt::Write as _;
use std::time::Duration;

use super::codec::{decode_entry, store};
use super::name::Owner;
use super::{Codec, Due, Late, TimeDomain, Timer, as_ms, keyed};
use crate::{Context, Message, Output, Result, Verdict};

/// The most stored records that one call pairs.
const STEP_RECORDS_MAX: usize = 1000;
/// A call stops once it has read and produced this many bytes; the broker allows 4 MiB of outputs.
const STEP_BYTES_MAX: usize = 1 << 20;
/// How far in the past a scan's first timer is set. Each further one must be later, by 1 ms. While they
/// are in the past, they fire before any record is handled or expires.
const RESUME_LEAD_MS: u64 = 10_000;
const RESUME: &str = "resume/";

/// Two records with the same key that an [`IntervalJoin`] has matched.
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

/// An inner join of two sides by key: pairs each left record with the right records from `before`
/// earlier to `after` later in event time, inclusive. Records are stored until the watermark has passed
/// the last time that they can match.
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
///     let value = message.value_text()?.to_owned();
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
    before_ms: u64,
    after_ms: u64,
    late: Late,
    emit: fn(Pair<'_, L, R>) -> Result<Option<Output>>,
}

#[derive(Clone, Copy)]
enum Side {
    Left,
    Right,
}

impl Side {
    fn section(self) -> &'static str {
        match self {
            Self::Left => "left/",
            Self::Right => "right/",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Left => Self::Right,
            Self::Right => Self::Left,
        }
    }
}

/// A record that scans the other side.
struct Scan<'a> {
    key: &'a [u8],
    side: Side,
    /// Its event time and its position.
    id: (u64, String),
    is_late: bool,
    /// The last name that it has passed; None at the start.
    cursor: Option<String>,
    /// The due time of the timer that continues it.
    resume_ms: u64,
}

/// The cursor of the record's scan, empty once that is complete, and its value.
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
        let owner = Owner::new(name);
        Self {
            owner,
            before_ms: as_ms(before),
            after_ms: as_ms(after),
            late: Late::DeadLetter,
            emit,
        }
    }

    /// Sets the policy for late records; the default is [`Late::DeadLetter`]. A record is late if it is
    /// behind the watermark, unless the other side never expires. With [`Late::Emit`], it is paired with
    /// the records that are still stored.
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
    pub fn left(&self, message: &Message, value: L) -> Result<Verdict> {
        let scan = self.begin(Side::Left, message)?;
        match self.late.rejection().filter(|_| scan.is_late) {
            Some(verdict) => Ok(verdict),
            None => self.step_left(&scan, value),
        }
    }

    /// Like [`left`](Self::left), for the right side.
    ///
    /// # Errors
    /// Also those of `emit`.
    pub fn right(&self, message: &Message, value: R) -> Result<Verdict> {
        let scan = self.begin(Side::Right, message)?;
        match self.late.rejection().filter(|_| scan.is_late) {
            Some(verdict) => Ok(verdict),
            None => self.step_right(&scan, value),
        }
    }

    /// Whether this join set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Continues with the pairs of a record, and returns done with their outputs.
    ///
    /// # Errors
    /// Also those of `emit`, and if it does not [own](Self::owns) the timer.
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        let found = [Side::Left, Side::Right].into_iter().find_map(|side| {
            Some((side, self.owner.key(&[RESUME, side.section()].concat(), &timer.name)?))
        });
        let (side, id) = self.owner.require(&timer.name, found)?;
        let (is_late, cursor, value): (_, _, Vec<u8>) = decode_entry(&timer.name, &timer.value)?;
        let resume_ms = timer.at_ms + 1;
        let scan = Scan { key: &timer.key, side, id, is_late, cursor: Some(cursor), resume_ms };
        match side {
            Side::Left => self.step_left(&scan, decode_entry(&timer.name, &value)?),
            Side::Right => self.step_right(&scan, decode_entry(&timer.name, &value)?),
        }
    }

    fn begin<'a>(&self, side: Side, message: &'a Message) -> Result<Scan<'a>> {
        let time_ms = keyed::event_time_ms();
        let offset = message.offset.context("the record has no offset")?;
        let mut position = String::with_capacity(message.topic.len() + 24);
        write!(position, "{}/{}/{offset}", message.topic, message.partition)?;
        Ok(Scan {
            // Without a key, the broker fails the attempt at the first access to an entry.
            key: message.key.as_deref().unwrap_or_default(),
            side,
            id: (time_ms, position),
            is_late: self.reach_ms(side.other()) != u64::MAX && time_ms < keyed::watermark_ms(),
            cursor: None,
            resume_ms: keyed::processing_time_ms().saturating_sub(RESUME_LEAD_MS),
        })
    }

    /// How much later than a record of this side its partners may be.
    fn reach_ms(&self, side: Side) -> u64 {
        match side {
            Side::Left => self.after_ms,
            Side::Right => self.before_ms,
        }
    }

    fn step_left(&self, scan: &Scan<'_>, value: L) -> Result<Verdict> {
        let Scan { key, id: (left_time_ms, _), is_late, .. } = *scan;
        self.step(scan, value, |left, right, right_time_ms| {
            (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })
        })
    }

    fn step_right(&self, scan: &Scan<'_>, value: R) -> Result<Verdict> {
        let Scan { key, id: (right_time_ms, _), is_late, .. } = *scan;
        self.step(scan, value, |right, left, left_time_ms| {
            (self.emit)(Pair { key, left, right, left_time_ms, right_time_ms, is_late })
        })
    }

    /// Pairs a record with as many of the other side as one call may, and stores it.
    fn step<Own: Codec, Other: Codec>(
        &self,
        scan: &Scan<'_>,
        value: Own,
        emit: impl Fn(&Own, &Other, u64) -> Result<Option<Output>>,
    ) -> Result<Verdict> {
        let Scan { side, id: (time_ms, _), .. } = *scan;
        let name = self.owner.name(side.section(), &scan.id);
        let others = side.other().section();
        let first_ms = time_ms.saturating_sub(self.reach_ms(side.other()));
        let last_ms = time_ms.saturating_add(self.reach_ms(side));
        // A time alone sorts before all names with that time.
        let mut cursor = scan.cursor.clone().unwrap_or_else(|| self.owner.name(others, &first_ms));
        let mut outputs = Vec::new();
        let mut bytes = 0;
        let mut is_complete = true;
        for (count, entry) in keyed::entries(&self.owner.prefix(others), Some(&cursor)).enumerate()
        {
            let (other_ms, _): (u64, String) = self.owner.require_key(others, &entry.name)?;
            if other_ms > last_ms {
                break;
            }
            if count == STEP_RECORDS_MAX || bytes >= STEP_BYTES_MAX {
                is_complete = false;
                break;
            }
            let (passed, other): Stored<Other> = decode_entry(&entry.name, &entry.value)?;
            if passed.is_empty() || passed >= name {
                let output = emit(&value, &other, other_ms)?;
                bytes += output.as_ref().map_or(0, Output::bytes);
                outputs.extend(output);
            }
            bytes += entry.value.len();
            cursor = entry.name;
        }
        let expiry = (last_ms != u64::MAX).then(|| Due::expiry(TimeDomain::Event, last_ms));
        if is_complete {
            store(&name, &(String::new(), value), expiry)?;
        } else {
            let stored = (cursor, value);
            store(&name, &stored, expiry)?;
            let timer = self.owner.name(&[RESUME, side.section()].concat(), &scan.id);
            let due = Due::timer(TimeDomain::Processing, scan.resume_ms);
            store(&timer, &(scan.is_late, stored), Some(due))?;
        }
        Ok(Verdict::Done(outputs))
    }
}
