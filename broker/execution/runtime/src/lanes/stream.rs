//! The parts of a lane that only stream modules have: several inputs, two clocks, timers and
//! tables.
//!
//! An *input* is a partition that a lane reads. Lane `i` reads partition `p` of each source if
//! `p % lanes == i`, so a key keeps its lane and its state when partitions are added. Input 0 of
//! that lane is partition `i` of the deployment's timers topic. The lane appends each timer there
//! in the commit of its first attempt, and settles it like any record. The cursor of that partition
//! stores the lane's *clocks*, which are its processing time and its watermark. The partition's ID
//! identifies the lane's state.
//!
//! An *invocation* passes one record or timer to the module. An *entry* is a named value in the
//! state of a record key, and a timer is an entry with a due time. A *table* is a topic whose
//! latest value per key each lane copies into its state.

pub(super) mod links;
pub mod partitioners;
pub(crate) mod shared;
pub(crate) mod transit;
pub mod upstream;
pub mod watermarks;

use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    Clocks, EncodedRecord, EventTime, Failure, FailureReason, Offset, Order, Record, StreamSpec,
    TimeDomain, Timer, Timestamp, TopicId, TopicName,
};
use logmill_state::delivery::ordering_key;
use logmill_state::internal::{StateKey, StreamProgress};
use logmill_state::seed::key_hash;

use partitioners::Partitioners;

/// The index of the timers partition among the inputs of a stream module's lane.
pub const TIMERS: usize = 0;

/// The settings of a stream module's version, which all its invocations share.
#[derive(Clone)]
pub struct StreamContext {
    pub spec: StreamSpec,
    /// The name and ID of each table that exists.
    pub tables: Arc<[(TopicName, TopicId)]>,
    /// Checks that each key is in the right lane. Shared by the lanes of the deployment; `None` if
    /// keys are not checked.
    pub partitioners: Option<Arc<Partitioners>>,
    /// A hash of the module and its configuration, by which a lane tells whose declaration of a window
    /// it has. The consumer that gets this context sets it.
    pub version_hash: u64,
}

/// The times, and the timer if any, of one invocation of a stream module.
#[derive(Debug, Clone)]
pub struct StreamCall {
    /// The hop count that the timers set by this invocation inherit.
    pub(crate) hops: u8,
    /// The lane's clocks for this invocation.
    pub clocks: Clocks,
    /// The event time of the record or timer.
    pub event_ts: Timestamp,
    /// Whether the deployment uses event time.
    pub(super) has_event_time: bool,
    /// Whether `event_ts` was read from a record of a source, rather than from a clock or a timer.
    pub(crate) has_own_time: bool,
    /// The timer that the invocation handles; `None` if it handles a record.
    pub(crate) timer: Option<Arc<Timer>>,
    /// Whether this is the timer's first attempt, which removes its entry.
    pub is_firing: bool,
    /// Why the record cannot be passed to the module; `None` if it is valid.
    pub(crate) invalid: Option<Arc<Failure>>,
}

impl StreamContext {
    /// Creates a context that does not check whether keys are in the right lane.
    pub fn new(spec: &StreamSpec, catalog: &Catalog) -> Self {
        let table = |name: &TopicName| Some((name.clone(), catalog.topic(name)?.id));
        let tables = spec.tables.iter().filter_map(table).collect();
        Self { spec: spec.clone(), tables, partitioners: None, version_hash: 0 }
    }

    /// Whether the lane derives its watermark from the event times of its records, rather than
    /// having none or following upstream modules.
    pub fn reads_event_time(&self) -> bool {
        !matches!(self.spec.event_time, EventTime::None | EventTime::Upstream)
    }

    /// Returns a table that a lane has copied according to its `progress`, but that this version no
    /// longer has.
    pub(crate) fn removed_table(&self, progress: &StreamProgress) -> Option<TopicId> {
        let mut copied = progress.tables.iter().map(|(partition, _)| partition.topic);
        copied.find(|copied| self.tables.iter().all(|(_, table)| table != copied))
    }

    /// Describes an invocation for a record of a source, and extracts its event time.
    #[inline]
    pub(crate) fn record_invocation(
        &self,
        record: &EncodedRecord,
        hops: u8,
        clocks: Clocks,
    ) -> StreamCall {
        let call = self.invocation(hops, clocks);
        match self.spec.event_time.extract(record) {
            Ok(Some(event_ts)) => StreamCall { event_ts, has_own_time: true, ..call },
            Ok(None) if self.spec.event_time.is_none() => {
                StreamCall { event_ts: clocks.processing, ..call }
            }
            // A tombstone happens at the watermark, so it is never late.
            Ok(None) => call,
            Err(error) => call.rejected(error),
        }
    }

    /// Describes an invocation for a timer. Its event time is its due time, or the watermark if it
    /// is a processing-time timer.
    pub(crate) fn timer_invocation(&self, timer: Timer, clocks: Clocks) -> StreamCall {
        let call = self.invocation(timer.hops, clocks);
        let event_ts = if timer.domain == TimeDomain::Event {
            timer.at
        } else {
            call.visible_clocks().watermark
        };
        StreamCall { event_ts, timer: Some(Arc::new(timer)), ..call }
    }

    /// Describes an invocation for a timer that is read back from its record in the timers topic,
    /// because an earlier attempt did not finish it.
    pub(crate) fn stored_timer_invocation(&self, record: &Record, clocks: Clocks) -> StreamCall {
        match Timer::try_from(record) {
            Ok(timer) => self.timer_invocation(timer, clocks),
            Err(error) => self.invocation(0, clocks).rejected(error),
        }
    }

    /// Describes an invocation without a timer, whose event time is the watermark.
    fn invocation(&self, hops: u8, clocks: Clocks) -> StreamCall {
        StreamCall {
            hops,
            clocks,
            event_ts: clocks.watermark,
            has_event_time: !self.spec.event_time.is_none(),
            has_own_time: false,
            timer: None,
            is_firing: false,
            invalid: None,
        }
    }
}

impl StreamCall {
    /// Returns the clocks that the module sees. While older records are in transit from other
    /// shards, the clocks by which timers fire stay behind, but these do not.
    pub(crate) fn visible_clocks(&self) -> Clocks {
        let Clocks { processing, watermark, .. } = self.clocks;
        let watermark = if self.has_event_time { watermark } else { watermark.max(processing) };
        Clocks::new(processing, watermark)
    }

    /// Returns the invocation's timer if this is its first attempt.
    pub(crate) fn firing(&self) -> Option<&Timer> {
        if self.is_firing { self.timer.as_deref() } else { None }
    }

    /// Flags the invocation's record as invalid for this reason.
    fn rejected(self, why: impl ToString) -> Self {
        let reason = FailureReason::InvalidRecord;
        let failure = Failure { reason, detail: why.to_string(), instance_lost: false };
        Self { invalid: Some(Arc::new(failure)), ..self }
    }
}

/// Hashes a timer's key, name and due time. Unlike the timer's offset, this hash is the same in a
/// replay and after a restore.
pub fn fingerprint(timer: &Timer) -> u64 {
    let entry = StateKey::entry(&timer.key, &timer.entry.name);
    key_hash(Some(&StateKey::index(timer.due(), &entry)), Offset::ZERO)
}

/// Returns the hash by which a record key is ordered behind parked records. It is the same for all
/// keys if a parked record blocks the whole lane.
pub fn key_hash_of(order: Order, key: &[u8]) -> u64 {
    ordering_key(order, key_hash(Some(key), Offset::ZERO))
}
