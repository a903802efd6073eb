//! Ordering and limits across the inputs of a lane.
//!
//! A stream module's lane reads several partitions, each with its own [`Delivery`]. The parked records of
//! a key form one queue across them, in the order of their [`Arrival`], and they share one limit. Any
//! other lane has a single input.

use itertools::Itertools as _;
use logmill_model::{Clocks, Offset, Order, Timestamp};

use super::parked::UNKNOWN_KEY;
use super::{Admission, Delivery};
use crate::internal::{Arrival, ParkedRecord, StreamProgress};

/// A record of one of a lane's inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InputOffset {
    /// The index of the input. A stream module's timers are input 0.
    pub input: usize,
    pub offset: Offset,
}

/// The place of a parked record in the queue of its key. A redriven record has the number 0,
/// and a timer precedes the record whose sequence number it shares.
type Rank = (u64, InputOffset);

/// The deliveries of a lane's inputs, of which there is at least one. They have the same order and limits.
pub trait LaneDelivery {
    /// Whether any record is parked or leased.
    fn has_open(&self) -> bool;

    /// The number of records that are [calling](ParkedRecord::is_calling).
    fn calling_records(&self) -> usize;

    /// Whether new records may be handled.
    fn has_room(&self) -> bool;

    /// Describes why new records are blocked. `None` if they are not, or if blocking is expected, as with
    /// partition order.
    fn describe_limit(&self) -> Option<String>;

    /// Whether a new record with this key hash may be handled now.
    fn admission(&self, key: u64) -> Admission;

    /// Whether a record with this key hash has to wait for a parked or leased one.
    fn blocks(&self, key: u64) -> bool;

    /// Whether a parked record is due, and first among those of its key.
    fn is_due(&self, record: InputOffset, now: Timestamp) -> bool;

    /// When the next parked record is due; `None` if none is parked, or all wait for calls.
    fn next_due(&self) -> Option<Timestamp>;

    /// Whether a parked record has had no attempt, and is first among those of its key.
    fn has_untried_ready(&self) -> bool {
        self.next_due() == Some(Timestamp::ZERO)
    }

    /// As [`Delivery::due_records`], in the order in which to handle them.
    fn due_records(&self, now: Timestamp, max: usize) -> Vec<InputOffset>;

    /// The clocks of a parked record's key, if parked records hold them.
    fn key_clocks(&self, record: InputOffset) -> Option<Clocks>;

    /// The lane's `clocks`, held back to those of its parked records.
    fn settled_clocks(&self, clocks: Clocks) -> Clocks;

    /// Whether parked records block only their own keys, and the first of each key awaits a retry. The
    /// recorded attempts then tell which keys are blocked.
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
        is_full.then(|| format!("{}; new records wait", describe_parked(self)))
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

/// The number of parked and leased records.
fn open_total<D: AsRef<Delivery>>(inputs: &[D]) -> u64 {
    deliveries(inputs).map(Delivery::open_records).sum()
}

pub(super) fn describe_parked<D: AsRef<Delivery>>(inputs: &[D]) -> String {
    let records = open_total(inputs);
    let setting = match records < inputs[0].as_ref().policy.max_parked.into() {
        true => "the broker's delivery_memory",
        false => "--max-parked",
    };
    format!("parked and leased records are at their limit: {records} records, set by {setting}")
}

/// Keeps the records that wait for one of another input out of the due records of their own, where each search
/// for due records would have to pass them. From the first call on, call it between a change and such a search.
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

/// The keys that may have stopped [blocking](LaneDelivery::blocks) since the last call, in a lane without leases.
/// `None` if any key may have.
pub fn take_freed_keys<D: AsMut<Delivery>>(inputs: &mut [D]) -> Option<Vec<u64>> {
    let take = |input: &mut D| input.as_mut().parked.freed_keys.replace(Vec::new());
    let freed: Vec<Option<Vec<u64>>> = inputs.iter_mut().map(take).collect();
    let freed = freed.into_iter().collect::<Option<Vec<_>>>()?.concat();
    (!freed.contains(&UNKNOWN_KEY)).then_some(freed)
}

/// The parked records that share the key of a parked one, in order.
fn queue_of<D: AsRef<Delivery>>(
    inputs: &[D],
    member: InputOffset,
) -> impl Iterator<Item = (Rank, &ParkedRecord)> {
    queue_of_key(inputs, key_of(inputs, member))
}

/// The key under which a record waits; `None` if it is not parked.
fn key_of<D: AsRef<Delivery>>(inputs: &[D], at: InputOffset) -> Option<u64> {
    let parked = &inputs[at.input].as_ref().parked;
    parked.get(at.offset).map(|record| parked.key_of(at.offset, record))
}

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

fn is_first<D: AsRef<Delivery>>(inputs: &[D], record: InputOffset) -> bool {
    inputs.len() == 1
        || queue_of(inputs, record).next().is_some_and(|((_, first), _)| first == record)
}

/// The first record of each key, by when it is due.
fn firsts<D: AsRef<Delivery>>(inputs: &[D]) -> impl Iterator<Item = (Timestamp, InputOffset)> {
    let by_input = deliveries(inputs).enumerate().map(|(input, delivery)| {
        delivery
            .parked
            .firsts()
            .map(move |(due_at, offset)| (due_at, InputOffset { input, offset }))
    });
    by_input.kmerge().filter(|(_, record)| is_first(inputs, *record))
}

/// The parts of a cursor that only the lanes of stream modules use.
impl Delivery {
    /// Notes when a record arrived that has just been parked.
    pub fn set_arrival(&mut self, offset: Offset, arrival: Arrival) {
        if let Some(record) = self.unpark(offset) {
            self.park(offset, ParkedRecord { arrival: Some(Box::new(arrival)), ..record });
        }
    }

    /// Raises the partition's [event time](crate::internal::CursorRecord::event_ts). Returns whether it rose.
    pub fn raise_event_time(&mut self, time: Timestamp) -> bool {
        let is_higher = self.cursor.event_ts < Some(time);
        if is_higher {
            self.cursor.event_ts = Some(time);
        }
        is_higher
    }

    /// Sets the progress of the lane whose timers partition this is.
    pub fn set_progress(&mut self, progress: StreamProgress) {
        self.cursor.stream = Some(Box::new(progress));
    }

    /// Returns the clocks to their start, for a reset.
    pub fn forget_clocks(&mut self) {
        self.cursor.event_ts = None;
        self.cursor.stream = None;
    }
}
