//! Suspends the removal of processed records while a reader is placed in a topic.
//!
//! A reset resolves a position to an offset first, and commits it later. A removal in between would leave the
//! reader before the start. **A removal either is durable before a hold begins, or omits its topics.**

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use logmill_model::TopicName;

use crate::commit::Sequencer;

/// Keeps the processed records of some topics until it is dropped. Limits of age and size still apply.
#[must_use]
pub struct StartHold {
    _topics: Arc<Vec<TopicName>>,
}

/// The holds of a shard.
pub struct StartHolds {
    sequencer: Sequencer,
    /// The lock that serializes changes of the catalog.
    catalog_lock: Arc<tokio::sync::Mutex<()>>,
    topics: parking_lot::Mutex<Vec<Weak<Vec<TopicName>>>>,
    /// Locked from the last check of a removal until it is durable.
    removal: tokio::sync::Mutex<()>,
}

impl StartHolds {
    pub(super) fn new(sequencer: Sequencer, catalog_lock: Arc<tokio::sync::Mutex<()>>) -> Self {
        Self {
            sequencer,
            catalog_lock,
            topics: parking_lot::Mutex::default(),
            removal: tokio::sync::Mutex::default(),
        }
    }

    /// Holds the starts of these topics. Resolve positions after this call, and keep the result until the
    /// commit that stores them is proposed.
    pub async fn hold_starts(&self, topics: Vec<TopicName>) -> StartHold {
        let topics = Arc::new(topics);
        {
            let mut all = self.topics.lock();
            all.retain(|hold| hold.strong_count() > 0);
            all.push(Arc::downgrade(&topics));
        }
        self.wait_for_removal().await;
        StartHold { _topics: topics }
    }

    /// Waits for a removal of processed records that may not have seen a reader that has just been added.
    pub async fn wait_for_removal(&self) {
        drop(self.removal.lock().await);
    }

    /// Blocks new holds and changes of the catalog until the first result is dropped. Returns the topics that
    /// are held. The views then have the commits of all holds that have ended.
    pub(crate) async fn begin_removal(&self) -> (impl Send + '_, HashSet<TopicName>) {
        let catalog = self.catalog_lock.lock().await;
        let removal = self.removal.lock().await;
        let holds: Vec<_> = self.topics.lock().iter().filter_map(Weak::upgrade).collect();
        let held = holds.iter().flat_map(|topics| topics.iter().cloned()).collect();
        self.sequencer.wait_for_proposed().await;
        ((catalog, removal), held)
    }
}
