//! Orders and limits parked records across the *inputs* of a lane: the partitions that it reads.
//!
//! A stream module's lane has several inputs, each with its own [`Delivery`]. The parked records of
//! a key form one queue across them, in the order of their [`Arrival`], and all inputs share one
//! limit. Any other lane has a single input.
//!
//! A stream module has two *clocks*, processing time and the watermark. A parked record holds them
//! back for its key, so that a retry sees the same times as the first attempt.
//!
//! A record's *arrival* is the moment at which it was parked: a sequence number, and the lane's
//! clocks at the time. With *partition order*, all records of a partition wait for a parked one,
//! whatever their keys.

use itertools::Itertools as _;
use logmill_model::{Clocks, Offset, Order, Timestamp};

use super::parked::UNKNOWN_KEY;
use super::{Admission, Delivery};
use crate::internal::{Arrival, ParkedRecord, StreamProgress};

/// Identifies a record in one of a lane's inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InputOffset {
    /// The index of the input partition among the lane's inputs. A stream module's timers are input
    /// 0.
    pub input: usize,
    pub offset: Offset,
}

/// The sort key of a parked record in the queue of its key: its arrival sequence number, then its
/// input and offset. A redriven record has the number 0, and a timer precedes the record whose
/// number it shares.
type Rank = (u64, InputOffset);

/// Questions about the parked and leased records of a whole lane. It is implemented for a slice
/// with the [`Delivery`] of each input, of which there must be at least one. All must have the same
/// order and limits.
pub trait LaneDelivery {
    /// Whether any input has a parked or leased record.
    fn has_open(&self) -> bool;

    /// Returns the number of parked records that are [in the middle of an HTTP
    /// call](ParkedRecord::is_calling).
    fn calling_records(&self) -> usize;

    /// Whether new records may be handled, because the parked and leased records are below
    /// `max_parked` and the memory budget. With partition order, that requires that there are none.
    fn has_room(&self) -> bool;

    /// Describes for an operator which limit blocks new records. Returns `None` if they are not
    /// blocked, or if blocking is expected, as with partition order.
    fn describe_limit(&self) -> Option<String>;

    /// Decides whether a new record with this key hash may be handled now.
    fn admission(&self, key: u64) -> Admission;

    /// Whether a new record with this key hash has to wait for a parked or leased record.
    fn blocks(&self, key: u64) -> bool;

    /// Whether a parked record is due, and is the first of its key across all inputs.
    fn is_due(&self, record: InputOffset, now: Timestamp) -> bool;

    /// Returns when the next parked record is due; `None` if none is parked, or all wait for leases
    /// or HTTP calls.
    fn next_due(&self) -> Option<Timestamp>;

    /// Whether any parked record has had no attempt yet and is the first of its key, so that it can
    /// be handled at once.
    fn has_untried_ready(&self) -> bool {
        self.next_due() == Some(Timestamp::ZERO)
    }

    /// Returns up to `max` parked records to read now, across all inputs, in the order in which to
    /// handle them: those that are due, and the untried ones that will be due as soon as the one
    /// before them with their key is settled.
    fn due_records(&self, now: Timestamp, max: usize) -> Vec<InputOffset>;

    /// Returns the clocks that apply to the key of a parked record: those from when the key's
    /// oldest parked record arrived. Returns `None` if `record` is not parked, or no record of its
    /// key has an [`Arrival`].
    fn key_clocks(&self, record: InputOffset) -> Option<Clocks>;

    /// Returns the clocks up to which the lane has finished all work: its current `clocks`, held
    /// back to the earliest clocks of its parked records.
    fn settled_clocks(&self, clocks: Clocks) -> Clocks;

    /// Whether each key that has parked records is blocked by a record of that key which has had an
    /// attempt, rather than by an untried one or one whose key is unknown. The attempts that the
    /// lane has logged then show which keys are blocked.
    fn blocks_only_retried_keys(&self) -> bool;
}

impl AsRef<Self> for Delivery {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl AsMut<Self> for Delivery {
    fn as_mut(&mut self) -> &mut Self {
        self
    }
}

impl<D: AsRef<Delivery>> LaneDelivery for [D] {
    fn has_open(&self) -> bool {
        deliveries(self).any(|delivery| delivery.open_records() > 0)
    }

    fn calling_records(&self) -> usize {
        deliveries(self).map(Delivery::calling_records).sum()
    }

    fn has_room(&self) -> bool {
        let policy = &self[0].as_ref().policy;
        let max = if policy.order == Order::Partition { 1 } else { policy.max_parked.into() };
        let open = open_total(self);
        open == 0 || (open < max && !deliveries(self).any(Delivery::is_at_capacity))
    }

    fn describe_limit(&self) -> Option<String> {
        let is_full = self[0].as_ref().policy.order != Order::Partition && !self.has_room();
        if is_full { Some(format!("{}; new records wait", describe_parked(self))) } else { None }
    }

    fn admission(&self, key: u64) -> Admission {
        if !self.has_room() {
            Admission::Full
        } else if self.blocks(key) {
            Admission::Later
        } else {
            Admission::Now
        }
    }

    fn blocks(&self, key: u64) -> bool {
        deliveries(self).any(|delivery| delivery.parked.blocks(key))
    }

    fn is_due(&self, record: InputOffset, now: Timestamp) -> bool {
        self[record.input].as_ref().is_due(record.offset, now) && is_first(self, record)
    }

    fn next_due(&self) -> Option<Timestamp> {
        match self {
            [only] => only.as_ref().next_due(),
            _ => firsts(self).next().map(|(due_at, _)| due_at),
        }
    }

    fn due_records(&self, now: Timestamp, max: usize) -> Vec<InputOffset> {
        if let [only] = self {
            let due = only.as_ref().due_records(now, max).into_iter();
            return due.map(|offset| InputOffset { input: 0, offset }).collect();
        }

        // Each due key contributes its first record if that is a retry, and otherwise its untried
        // records up to the first retry.
        let due = firsts(self).take_while(|(due_at, _)| *due_at <= now).take(max);
        let queues = due.map(|(_, first)| {
            let mut queue = queue_of(self, first).peekable();
            let failed = queue.next_if(|(_, record)| record.failed.is_some());
            let untried =
                queue.take_while(move |(_, record)| failed.is_none() && record.failed.is_none());
            failed.into_iter().chain(untried).map(|(rank, _)| rank)
        });
        queues.kmerge().take(max).sorted_unstable().map(|(_, record)| record).collect()
    }

    fn key_clocks(&self, record: InputOffset) -> Option<Clocks> {
        let key = key_of(self, record)?;
        let firsts = deliveries(self).filter_map(|delivery| delivery.parked.first_arrival(key));
        firsts.min_by_key(|arrival| arrival.sequence).map(|arrival| arrival.clocks)
    }

    fn settled_clocks(&self, clocks: Clocks) -> Clocks {
        deliveries(self)
            .filter_map(|delivery| delivery.parked.earliest_clocks())
            .fold(clocks, Clocks::earliest)
    }

    fn blocks_only_retried_keys(&self) -> bool {
        !self.blocks(UNKNOWN_KEY) && !self.has_untried_ready()
    }
}

fn deliveries<D: AsRef<Delivery>>(inputs: &[D]) -> impl Iterator<Item = &Delivery> {
    inputs.iter().map(AsRef::as_ref)
}

/// Returns the number of parked and leased records in all inputs.
fn open_total<D: AsRef<Delivery>>(inputs: &[D]) -> u64 {
    deliveries(inputs).map(Delivery::open_records).sum()
}

/// Describes the limit that the parked and leased records have reached, and names the setting that
/// determines it.
pub(super) fn describe_parked<D: AsRef<Delivery>>(inputs: &[D]) -> String {
    let records = open_total(inputs);
    let max_parked = u64::from(inputs[0].as_ref().policy.max_parked);
    let setting =
        if records < max_parked { "the broker's delivery_memory" } else { "--max-parked" };
    format!("parked and leased records are at their limit: {records} records, set by {setting}")
}

/// Updates each input's index of due records, so that it omits the records which wait for one with
/// the same key in another input. Otherwise each search for due records would have to skip them.
///
/// Once this has been called for a lane, it must be called again between each change of the parked
/// records and the next such search.
pub fn align_keys<D: AsRef<Delivery> + AsMut<Delivery>>(inputs: &mut [D]) {
    if inputs.len() == 1 {
        return;
    }
    let changed = inputs.iter_mut().flat_map(|input| input.as_mut().parked.take_changed_keys());
    for key in changed.sorted_unstable().dedup() {
        let first = queue_of_key(inputs, Some(key)).next().map(|((_, first), _)| first.input);
        for (input, delivery) in inputs.iter_mut().enumerate() {
            delivery.as_mut().parked.set_first(key, first == Some(input));
        }
    }
}

/// Returns the hashes of the keys that may have stopped [blocking](LaneDelivery::blocks) since the
/// last call. Returns `None` if any key may have, as on the first call. It is valid only for a lane
/// without leases.
pub fn take_freed_keys<D: AsMut<Delivery>>(inputs: &mut [D]) -> Option<Vec<u64>> {
    // Each input starts a new list, even if the result is `None`.
    let mut freed = Vec::new();
    let mut is_complete = true;
    for input in inputs {
        match input.as_mut().parked.freed_keys.replace(Vec::new()) {
            Some(keys) => freed.extend(keys),
            None => is_complete = false,
        }
    }
    if is_complete && !freed.contains(&UNKNOWN_KEY) { Some(freed) } else { None }
}

/// Iterates over the parked records of all inputs that have the same key as `member`, in the order
/// in which to handle them. It is empty if `member` is not parked.
fn queue_of<D: AsRef<Delivery>>(
    inputs: &[D],
    member: InputOffset,
) -> impl Iterator<Item = (Rank, &ParkedRecord)> {
    queue_of_key(inputs, key_of(inputs, member))
}

/// Returns the key by which a parked record is ordered; `None` if the record is not parked.
fn key_of<D: AsRef<Delivery>>(inputs: &[D], at: InputOffset) -> Option<u64> {
    let parked = &inputs[at.input].as_ref().parked;
    parked.get(at.offset).map(|record| parked.key_of(at.offset, record))
}

/// Iterates over the parked records of all inputs that have this key, in the order in which to
/// handle them. It is empty for `None`.
fn queue_of_key<D: AsRef<Delivery>>(
    inputs: &[D],
    key: Option<u64>,
) -> impl Iterator<Item = (Rank, &ParkedRecord)> {
    let ranked = move |input: usize, offset: Offset| {
        let record = inputs[input].as_ref().parked.get(offset)?;
        let sequence = record.arrival.as_ref().map_or(0, |arrival| arrival.sequence);
        Some(((sequence, InputOffset { input, offset }), record))
    };

    // As within one input, a record that has made HTTP calls precedes all others.
    let with_calls = deliveries(inputs)
        .enumerate()
        .filter_map(|(input, delivery)| ranked(input, delivery.parked.first_with_calls(key?)?))
        .min_by_key(|(rank, _)| *rank);

    let queues = deliveries(inputs).enumerate().filter_map(move |(input, delivery)| {
        let offsets = delivery.parked.offsets_with_key(key?, Offset::ZERO);
        Some(offsets.filter_map(move |offset| ranked(input, offset)))
    });
    let by_rank = queues.kmerge_by(|(one, _), (other, _)| one < other);
    let first_rank = with_calls.map(|(rank, _)| rank);
    with_calls.into_iter().chain(by_rank.filter(move |(rank, _)| Some(*rank) != first_rank))
}

/// Whether no other input has a parked record that precedes `record` in the queue of its key.
fn is_first<D: AsRef<Delivery>>(inputs: &[D], record: InputOffset) -> bool {
    inputs.len() == 1
        || queue_of(inputs, record).next().is_some_and(|((_, first), _)| first == record)
}

/// Iterates over the first parked record of each key across all inputs, with its due time, earliest
/// first.
fn firsts<D: AsRef<Delivery>>(inputs: &[D]) -> impl Iterator<Item = (Timestamp, InputOffset)> {
    let by_input = deliveries(inputs).enumerate().map(|(input, delivery)| {
        delivery
            .parked
            .firsts()
            .map(move |(due_at, offset)| (due_at, InputOffset { input, offset }))
    });
    by_input.kmerge().filter(|(_, record)| is_first(inputs, *record))
}

impl Delivery {
    /// Stores the arrival of a record that a stream module's lane has just parked: its position in
    /// the queue of its key, and the clocks that its attempts see.
    pub fn set_arrival(&mut self, offset: Offset, arrival: Arrival) {
        if let Some(record) = self.unpark(offset) {
            self.park(offset, ParkedRecord { arrival: Some(Box::new(arrival)), ..record });
        }
    }

    /// Raises the partition's [highest event time](crate::internal::CursorRecord::event_ts) to
    /// `time`, if that is later. Returns whether it was.
    pub fn raise_event_time(&mut self, time: Timestamp) -> bool {
        let is_higher = self.cursor.event_ts < Some(time);
        if is_higher {
            self.cursor.event_ts = Some(time);
        }
        is_higher
    }

    /// Stores the progress of a whole stream lane in this cursor, which must be that of the lane's
    /// timers partition.
    pub fn set_progress(&mut self, progress: StreamProgress) {
        self.cursor.stream = Some(Box::new(progress));
    }

    /// Removes the event time and the stream progress from the cursor, so that a stream lane's
    /// clocks start over after a reset.
    pub fn forget_clocks(&mut self) {
        self.cursor.event_ts = None;
        self.cursor.stream = None;
    }
}
