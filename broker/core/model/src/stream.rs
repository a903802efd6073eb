//! Stream modules: their settings, their clocks, and the entries and timers of their keys.
//!
//! A *stream module* is a consumer with state per record key. The state consists of named
//! *entries*. An entry can have a *due time*, at which it is removed; if the module is then called
//! with it, the entry is a *timer*.
//!
//! A *lane* of a stream module reads a share of the partitions of all sources. It has two clocks:
//! the *processing time*, and the *watermark*, which is the event time up to which it considers its
//! input complete.

mod entry_name;
mod event_time;
mod timer;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Timestamp, TopicName, is_default, named_enum, serialize_as_array};

pub use entry_name::{format_entry_name, parse_entry_name};
pub use event_time::{EventTime, InvalidEventTime, NoEventTime};
pub use timer::{InvalidTimer, Timer};

/// The settings that only a stream module has. A stream module is a consumer that also exports
/// `timers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSpec {
    /// The number of lanes, which is fixed at the first deployment. Lane `i` reads each partition
    /// `p` of each source with `p % lanes == i`, so the number must divide the partition count of
    /// every source.
    pub lanes: u32,
    /// The topic in which the lanes record the timers that they fire. It has one partition per lane.
    pub timers: TopicName,
    /// The source of a record's event time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub event_time: EventTime,
    /// How far a partition's watermark stays behind its highest event time, in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub grace_ms: u64,
    /// How long a partition must have had no new record before it stops holding back the watermark,
    /// in milliseconds. With 0, an idle partition holds it back forever.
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
    /// Returns the number of the lane that reads this partition of each source.
    pub fn lane_of(&self, partition: u32) -> u32 {
        partition % self.lanes.max(1)
    }
}

named_enum! {
    /// The policy for a record that its producer partitioned differently from earlier records, so
    /// that its key would get a second state in another lane.
    #[derive(Default)]
    MisplacedKeys as "misplaced-keys" {
        /// The lane halts before the misplaced record.
        #[default]
        Halt = "halt",
        /// The misplaced record becomes a dead letter.
        DeadLetter = "dead-letter",
        /// The lane does not check whether keys belong to it.
        Allow = "allow",
    }
}

named_enum! {
    /// The clock that a due time refers to.
    TimeDomain as "time domain" {
        /// Processing time: the append time of the lane's oldest unread record, or the wall clock
        /// if there is none.
        Processing = "processing",
        /// Event time, whose progress is the lane's watermark.
        Event = "event",
    }
}

/// The two clocks of a stream module's lane. Neither ever goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Clocks {
    /// The processing time: the append time of the lane's oldest unread record, or the wall clock
    /// if there is none.
    pub processing: Timestamp,
    /// The event time before which records are late. In a deployment without an [`EventTime`], it
    /// is the processing time minus `held_ms`, which allows for records in transit from other
    /// shards.
    pub watermark: Timestamp,
    /// How far the clock for processing-time entries stays behind `processing`, in milliseconds. It
    /// is the age of the oldest record that another shard may have committed for the lane, and that
    /// the lane has not read yet. It is 0 on a standalone broker.
    pub held_ms: u64,
}

serialize_as_array!(Clocks [processing, watermark, held_ms]);

impl Clocks {
    /// Creates clocks that are not held back by records in transit from other shards.
    pub fn new(processing: Timestamp, watermark: Timestamp) -> Self {
        Self { processing, watermark, held_ms: 0 }
    }

    /// Returns the time before which the entries of this time domain are due.
    pub fn get(self, domain: TimeDomain) -> Timestamp {
        match domain {
            TimeDomain::Processing => self.processing.minus_ms(self.held_ms),
            TimeDomain::Event => self.watermark,
        }
    }

    /// Returns these clocks, with the clock of `domain` set back to `limit` if it is later.
    #[must_use]
    pub fn held_at(self, domain: TimeDomain, limit: Timestamp) -> Self {
        self.earliest(match domain {
            TimeDomain::Processing => Self::new(limit, self.watermark),
            TimeDomain::Event => Self { watermark: limit, ..self },
        })
    }

    /// Returns these clocks advanced to the processing time `now`, given that the lane has read all
    /// records that any shard committed before `complete`.
    #[must_use]
    pub fn advanced(self, now: Timestamp, complete: Timestamp) -> Self {
        self.latest(Self { processing: now, held_ms: complete.ms_until(now), ..self })
    }

    /// Returns the earlier value of each clock in `self` and `other`.
    #[must_use]
    pub fn earliest(self, other: Self) -> Self {
        self.combine(other, Timestamp::min)
    }

    /// Returns the later value of each clock in `self` and `other`.
    #[must_use]
    pub fn latest(self, other: Self) -> Self {
        self.combine(other, Timestamp::max)
    }

    /// Combines two sets of clocks by applying `pick` to each pair of corresponding times.
    fn combine(self, other: Self, pick: impl Fn(Timestamp, Timestamp) -> Timestamp) -> Self {
        let processing = pick(self.processing, other.processing);
        let watermark = pick(self.watermark, other.watermark);
        let due = pick(self.get(TimeDomain::Processing), other.get(TimeDomain::Processing));
        Self { processing, watermark, held_ms: due.ms_until(processing) }
    }
}

/// The due time of a state entry, at which the entry is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The clock that the due time refers to.
    pub domain: TimeDomain,
    /// The entry is due once its clock is later than this time.
    pub at: Timestamp,
    /// Whether the module is called with the entry when it is due. If not, the due time is only a
    /// time to live.
    pub is_timer: bool,
}

serialize_as_array!(Due [domain, at, is_timer]);

impl Due {
    /// Returns whether the entry is due according to these clocks.
    pub fn has_passed(self, clocks: Clocks) -> bool {
        clocks.get(self.domain) > self.at
    }
}

/// A named value in a stream module's state for one record key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The name of the entry, at most [`STATE_KEY_BYTES_MAX`](crate::limits::STATE_KEY_BYTES_MAX)
    /// bytes.
    pub name: String,
    /// The value of the entry, at most
    /// [`STATE_VALUE_BYTES_MAX`](crate::limits::STATE_VALUE_BYTES_MAX) bytes.
    pub value: Bytes,
}
