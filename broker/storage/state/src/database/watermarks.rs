//! The signals between the lanes that write a topic and the lanes that follow their watermarks,
//! which let both sleep while they are idle.
//!
//! A *watermark* is the event time up to which a stream is complete. An idle writer's watermark
//! advances with the clock. Instead of waking up regularly to announce that, it publishes an
//! [`IdleWatermark`], and each reader publishes the watermark that it waits for.
//!
//! No signal is durable, and none moves a watermark: they only determine when lanes wake up.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use logmill_model::{LaneId, Timestamp, TopicName};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The watermark of an idle lane, which advances at the same rate as the clock. A greater value is
/// further ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdleWatermark {
    /// The watermark minus the clock's time, in milliseconds; negative if the watermark is behind
    /// the clock.
    ahead_ms: i64,
}

impl IdleWatermark {
    /// Creates the idle watermark that has the value `watermark` when the clock shows `at`.
    pub fn new(watermark: Timestamp, at: Timestamp) -> Self {
        Self { ahead_ms: watermark.0.wrapping_sub(at.0).cast_signed() }
    }

    /// Returns the value of the watermark when the clock shows `now`.
    pub fn at(self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add_signed(self.ahead_ms))
    }

    /// Returns the clock time at which this idle watermark reaches the value `watermark`.
    pub fn reaches(self, watermark: Timestamp) -> Timestamp {
        Timestamp(watermark.0.saturating_add_signed(self.ahead_ms.saturating_neg()))
    }
}

/// The signals between the lanes that write one topic and the lanes that read it.
#[derive(Default)]
pub struct TopicSignals {
    /// The watermark of each writing lane that is idle. The channel is also notified whenever any
    /// writer may have a new output watermark.
    pub writers: watch::Sender<BTreeMap<LaneId, IdleWatermark>>,
    /// The reading lanes that are waiting, each with the event time that the writers' watermarks
    /// have to pass.
    pub awaited: watch::Sender<BTreeSet<(Timestamp, LaneId)>>,
}

impl TopicSignals {
    /// Wakes the readers of the topic, because a writer may have a new output watermark.
    pub fn announce(&self) {
        self.writers.send_modify(|_| ());
    }
}

/// The [`TopicSignals`] of a shard, by topic. Those of a topic exist only as long as a lane holds
/// them.
#[derive(Default)]
pub struct WatermarkSignals(Mutex<HashMap<TopicName, Weak<TopicSignals>>>);

impl WatermarkSignals {
    /// Returns the signals of a topic, and creates them if no lane holds them. The topic need not
    /// exist.
    pub fn of(&self, topic: &TopicName) -> Arc<TopicSignals> {
        let mut all = self.0.lock();
        if let Some(signals) = all.get(topic).and_then(Weak::upgrade) {
            return signals;
        }
        // Remove the dead entries instead of growing the map.
        if all.len() == all.capacity() {
            all.retain(|_, signals| signals.strong_count() > 0);
        }
        let signals = Arc::default();
        all.insert(topic.clone(), Arc::downgrade(&signals));
        signals
    }
}
