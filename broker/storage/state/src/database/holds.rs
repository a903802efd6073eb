//! Suspends the removal of processed records while a consumer is being positioned in a topic.
//!
//! Retention can remove the records that all consumers of a topic have processed. But creating or
//! resetting a consumer first resolves a position to an offset, and commits that offset later. A
//! removal in between would leave the consumer before the start of the partition. So the caller
//! takes a *hold* on the topic for that time.
//!
//! **A removal either is durable before a hold begins, or skips the held topics.**

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use logmill_model::TopicName;

use crate::commit::Sequencer;

/// A guard that keeps retention from removing the processed records of some topics, until it is
/// dropped. Limits of age and size still apply, unless the topic waits for its deployments.
#[must_use]
pub struct StartHold {
    _topics: Arc<Vec<TopicName>>,
}

/// Coordinates the [holds](StartHold) of a shard with its removals of processed records.
pub struct StartHolds {
    sequencer: Sequencer,
    /// The lock that serializes changes of the catalog.
    catalog_lock: Arc<tokio::sync::Mutex<()>>,
    /// The topics of each hold. An entry is dead once its hold is dropped.
    topics: parking_lot::Mutex<Vec<Weak<Vec<TopicName>>>>,
    /// Locked by a removal from its last check of the holds until its commit is durable.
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

    /// Takes a hold on these topics, and waits for any removal that has not seen it. Resolve
    /// positions after this call, and keep the hold until the commit that stores them is proposed.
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

    /// Waits until the current removal of processed records, if any, is durable. Call this after
    /// adding a consumer, which that removal may not have seen.
    pub async fn wait_for_removal(&self) {
        drop(self.removal.lock().await);
    }

    /// Begins a removal of processed records. Returns a guard that blocks new holds and changes of
    /// the catalog, and the topics that are held now, which the removal must skip. When this
    /// returns, the views include the commits of all holds that have ended.
    pub(crate) async fn begin_removal(&self) -> (impl Send + '_, HashSet<TopicName>) {
        let catalog = self.catalog_lock.lock().await;
        let removal = self.removal.lock().await;
        let holds: Vec<_> = self.topics.lock().iter().filter_map(Weak::upgrade).collect();
        let held = holds.iter().flat_map(|topics| topics.iter().cloned()).collect();
        self.sequencer.wait_for_proposed().await;
        ((catalog, removal), held)
    }
}
