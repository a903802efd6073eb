//! The parts of a lane that only stream modules have: several inputs, two clocks, timers and tables.
//!
//! Lane `i` reads partition `p` of each source if `p % lanes == i`, so a key keeps its lane and its
//! entries when partitions are added. Its input 0 is partition `i` of the deployment's timers topic. The
//! lane appends each timer there in the commit of its first attempt, and settles it like any record. The
//! cursor of that partition has the lane's clocks, and its ID names the lane's state.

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

/// Context shared by all calls of a stream module's version.
#[derive(Clone)]
pub struct StreamContext {
    pub spec: StreamSpec,
    pub tables: Arc<[(TopicName, TopicId)]>,
    /// Shared by the lanes of the deployment. `None` if keys are not checked.
    pub partitioners: Option<Arc<Partitioners>>,
}

/// The times of one call of a stream module.
#[derive(Debug, Clone)]
pub struct StreamCall {
    /// The hops that the timers which it sets inherit.
    pub(crate) hops: u8,
    pub clocks: Clocks,
    pub event_ts: Timestamp,
    pub(super) has_event_time: bool,
    /// Whether `event_ts` was read from a record of a source, rather than from a clock or a timer.
    pub(crate) has_own_time: bool,
    pub(crate) timer: Option<Arc<Timer>>,
    /// Whether this is the timer's first attempt, which removes its entry.
    pub is_firing: bool,
    /// Why the record cannot be passed to the module.
    pub(crate) invalid: Option<Arc<Failure>>,
}

impl StreamContext {
    /// Creates a context that does not check keys.
    pub fn new(spec: &StreamSpec, catalog: &Catalog) -> Self {
        let table = |name: &TopicName| Some((name.clone(), catalog.topic(name)?.id));
        let tables = spec.tables.iter().filter_map(table).collect();
        Self { spec: spec.clone(), tables, partitioners: None }
    }

    /// Whether watermarks follow the event times of the records.
    pub fn reads_event_time(&self) -> bool {
        !matches!(self.spec.event_time, EventTime::None | EventTime::Upstream)
    }

    /// A table that a lane has copied, and that this version does not have.
    pub(crate) fn removed_table(&self, progress: &StreamProgress) -> Option<TopicId> {
        let mut copied = progress.tables.iter().map(|(partition, _)| partition.topic);
        copied.find(|copied| self.tables.iter().all(|(_, table)| table != copied))
    }

    /// Describes a call on a record of a source.
    #[inline]
    pub(crate) fn record_call(
        &self,
        record: &EncodedRecord,
        hops: u8,
        clocks: Clocks,
    ) -> StreamCall {
        let call = self.call(hops, clocks);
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

    /// Describes a call on a timer.
    pub(crate) fn timer_call(&self, timer: Timer, clocks: Clocks) -> StreamCall {
        let call = self.call(timer.hops, clocks);
        let event_ts = if timer.domain == TimeDomain::Event {
            timer.at
        } else {
            call.visible_clocks().watermark
        };
        StreamCall { event_ts, timer: Some(Arc::new(timer)), ..call }
    }

    /// Describes a call on the record of a timer that has failed before.
    pub(crate) fn stored_timer_call(&self, record: &Record, clocks: Clocks) -> StreamCall {
        match Timer::try_from(record) {
            Ok(timer) => self.timer_call(timer, clocks),
            Err(error) => self.call(0, clocks).rejected(error),
        }
    }

    fn call(&self, hops: u8, clocks: Clocks) -> StreamCall {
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
    /// The clocks that the module sees. Records in transit hold neither.
    pub(crate) fn visible_clocks(&self) -> Clocks {
        let Clocks { processing, watermark, .. } = self.clocks;
        Clocks::new(
            processing,
            if self.has_event_time { watermark } else { watermark.max(processing) },
        )
    }

    /// The timer, if this is its first attempt.
    pub(crate) fn firing(&self) -> Option<&Timer> {
        self.timer.as_deref().filter(|_| self.is_firing)
    }

    fn rejected(self, why: impl ToString) -> Self {
        let reason = FailureReason::InvalidRecord;
        let failure = Failure { reason, detail: why.to_string(), instance_lost: false };
        Self { invalid: Some(Arc::new(failure)), ..self }
    }
}

/// Identifies a timer by key, name and time. Unlike its offset, this is the same in a replay and after a
/// restore.
pub fn fingerprint(timer: &Timer) -> u64 {
    let entry = StateKey::entry(&timer.key, &timer.entry.name);
    key_hash(Some(&StateKey::index(timer.due(), &entry)), Offset::ZERO)
}

/// The hash under which a key's due entries are held while records are parked. It is the same for all keys
/// if a parked record blocks the whole lane.
pub fn key_hash_of(order: Order, key: &[u8]) -> u64 {
    ordering_key(order, key_hash(Some(key), Offset::ZERO))
}
