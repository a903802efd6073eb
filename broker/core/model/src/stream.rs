//! Stream modules: their settings, their clocks, and the entries and timers of their keys.

mod event_time;
mod timer;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Timestamp, TopicName, is_default, named_enum, serialize_as_array};

pub use event_time::{EventTime, InvalidEventTime, NoEventTime};
pub use timer::{InvalidTimer, Timer};

/// The settings that only a stream module has: a consumer that exports `timers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSpec {
    /// The number of lanes, fixed at the first deploy. Lane `i` reads each partition `p` of each source
    /// with `p % lanes == i`, so it divides the partition count of every source.
    pub lanes: u32,
    /// The topic in which the lanes record the timers that they fire. It has one partition per lane.
    pub timers: TopicName,
    /// The source of a record's event time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub event_time: EventTime,
    /// How far a partition's watermark stays behind its highest event time, in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub grace_ms: u64,
    /// How long a partition must have had no new record until it no longer holds the watermark, in
    /// milliseconds; 0 for never.
    #[serde(default, skip_serializing_if = "is_default")]
    pub idle_ms: u64,
    /// The topics whose latest value per key the module may look up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TopicName>,
    /// The policy for a record whose key belongs to another lane.
    #[serde(default, skip_serializing_if = "is_default")]
    pub misplaced_keys: MisplacedKeys,
}

impl StreamSpec {
    /// The lane that reads a partition of a source.
    pub fn lane_of(&self, partition: u32) -> u32 {
        partition % self.lanes.max(1)
    }
}

named_enum! {
    /// The policy for a record that its producer has partitioned unlike the earlier records, so that
    /// its key would get a second state in another lane.
    #[derive(Default)]
    MisplacedKeys as "misplaced-keys" {
        /// The lane halts before the record.
        #[default]
        Halt = "halt",
        /// The record is dead-lettered.
        DeadLetter = "dead-letter",
        /// Keys are not checked.
        Allow = "allow",
    }
}

named_enum! {
    /// The clock that a due time refers to.
    TimeDomain as "time domain" {
        /// The append time of the lane's oldest unread record, or the wall clock if there is none.
        Processing = "processing",
        /// The watermark.
        Event = "event",
    }
}

/// The two clocks of a lane. Neither goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Clocks {
    /// See [`TimeDomain::Processing`].
    pub processing: Timestamp,
    /// Records with an earlier event time are late. In a deployment without [`EventTime`], it is
    /// the processing time minus `held_ms`.
    pub watermark: Timestamp,
    /// How far due times stay behind the processing time, in milliseconds: the age of the oldest record that
    /// another shard may have committed for the lane, and that the lane has not read. 0 on a standalone broker.
    pub held_ms: u64,
}

serialize_as_array!(Clocks [processing, watermark, held_ms]);

impl Clocks {
    /// Clocks that no record in transit holds.
    pub fn new(processing: Timestamp, watermark: Timestamp) -> Self {
        Self { processing, watermark, held_ms: 0 }
    }

    /// The time before which the entries of a domain are due.
    pub fn get(self, domain: TimeDomain) -> Timestamp {
        match domain {
            TimeDomain::Processing => self.processing.minus_ms(self.held_ms),
            TimeDomain::Event => self.watermark,
        }
    }

    /// These clocks, with that of `domain` no later than `limit`.
    #[must_use]
    pub fn held_at(self, domain: TimeDomain, limit: Timestamp) -> Self {
        self.earliest(match domain {
            TimeDomain::Processing => Self::new(limit, self.watermark),
            TimeDomain::Event => Self { watermark: limit, ..self },
        })
    }

    /// These clocks at the processing time `now`, once the lane has read all records that any shard
    /// committed before `complete`.
    #[must_use]
    pub fn advanced(self, now: Timestamp, complete: Timestamp) -> Self {
        self.latest(Self { processing: now, held_ms: complete.ms_until(now), ..self })
    }

    /// The earlier value of each clock.
    #[must_use]
    pub fn earliest(self, other: Self) -> Self {
        self.combine(other, Timestamp::min)
    }

    /// The later value of each clock.
    #[must_use]
    pub fn latest(self, other: Self) -> Self {
        self.combine(other, Timestamp::max)
    }

    fn combine(self, other: Self, pick: impl Fn(Timestamp, Timestamp) -> Timestamp) -> Self {
        let processing = pick(self.processing, other.processing);
        let [due, watermark] =
            TimeDomain::ALL.map(|domain| pick(self.get(domain), other.get(domain)));
        Self { processing, watermark, held_ms: due.ms_until(processing) }
    }
}

/// When an entry is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The clock.
    pub domain: TimeDomain,
    /// The entry is due once the clock is later than this.
    pub at: Timestamp,
    /// Whether the module is called with the entry then. If not, this is a time to live.
    pub is_timer: bool,
}

serialize_as_array!(Due [domain, at, is_timer]);

impl Due {
    /// Whether its clock has passed its time.
    pub fn has_passed(self, clocks: Clocks) -> bool {
        clocks.get(self.domain) > self.at
    }
}

/// A named value of a record key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// At most [`STATE_KEY_BYTES_MAX`](crate::limits::STATE_KEY_BYTES_MAX) bytes.
    pub name: String,
    /// At most [`STATE_VALUE_BYTES_MAX`](crate::limits::STATE_VALUE_BYTES_MAX) bytes.
    pub value: Bytes,
}
