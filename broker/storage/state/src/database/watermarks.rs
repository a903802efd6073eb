//! What the lanes that write a topic and those that follow their watermarks tell each other, so that both can sleep.
//!
//! None of it is durable, and none moves a watermark: it only determines when lanes wake up.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use logmill_model::{LaneId, Timestamp, TopicName};
use parking_lot::Mutex;
use tokio::sync::watch;

/// A watermark that advances with the clock. A greater one is further ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdleWatermark {
    ahead_ms: i64,
}

impl IdleWatermark {
    /// The one that is at `watermark` at the time `at`.
    pub fn new(watermark: Timestamp, at: Timestamp) -> Self {
        Self { ahead_ms: watermark.0.wrapping_sub(at.0).cast_signed() }
    }

    /// Its value at a time.
    pub fn at(self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add_signed(self.ahead_ms))
    }

    /// The time at which it has a value.
    pub fn reaches(self, watermark: Timestamp) -> Timestamp {
        Timestamp(watermark.0.saturating_add_signed(self.ahead_ms.saturating_neg()))
    }
}

/// The signals of one topic.
#[derive(Default)]
pub struct TopicSignals {
    /// The writers that are idle. Also changes whenever any writer may have a new output watermark.
    pub writers: watch::Sender<BTreeMap<LaneId, IdleWatermark>>,
    /// For each reader that waits, the time that the writers' watermarks have to pass.
    pub awaited: watch::Sender<BTreeSet<(Timestamp, LaneId)>>,
}

impl TopicSignals {
    /// Wakes the readers, since a writer may have a new output watermark.
    pub fn announce(&self) {
        self.writers.send_modify(|_| ());
    }
}

/// The signals of all topics, for as long as a lane holds them.
#[derive(Default)]
pub struct WatermarkSignals(Mutex<HashMap<TopicName, Weak<TopicSignals>>>);

impl WatermarkSignals {
    /// Returns the signals of a topic, which need not exist.
    pub fn of(&self, topic: &TopicName) -> Arc<TopicSignals> {
        let mut all = self.0.lock();
        if let Some(signals) = all.get(topic).and_then(Weak::upgrade) {
            return signals;
        }
        if all.len() == all.capacity() {
            all.retain(|_, signals| signals.strong_count() > 0);
        }
        let signals = Arc::default();
        all.insert(topic.clone(), Arc::downgrade(&signals));
        signals
    }
}
