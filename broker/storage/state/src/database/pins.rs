//! Keeps a topic from being deleted, moved or restricted while another shard deploys a user of it.
//!
//! Such a change first asks the other shards whether they use the topic, and commits later. A deploy first
//! [announces](Database::announce_topics) its topics in its own shard, and then *pins* them in theirs. So either the
//! change is told that the topic is in use, or it finds a pin at its commit, or the deploy sees its result.
//! Pins are only in memory, since the request and the commit cannot span a failover.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_model::TopicName;
use logmill_model::internal::{CatalogRecord, TopicRecord};
use tokio::time::Instant;

use super::{CatalogChange, Database};
use crate::Error;
use crate::views::catalog::Catalog;

/// Longer than a change waits for other shards, and than a shard needs to publish a deployment.
const PIN_DURATION: Duration = Duration::from_secs(30);

/// The pins of a shard's topics, and the topics of its deploys in progress.
#[derive(Default)]
pub(super) struct Pins {
    /// The number and time of the latest pin of each topic.
    latest: HashMap<TopicName, (u64, Instant)>,
    count: u64,
    announced: Vec<Weak<BTreeSet<TopicName>>>,
}

impl Pins {
    fn add(&mut self, topic: &TopicName, now: Instant) {
        self.latest.retain(|_, (_, since)| now < *since + PIN_DURATION);
        self.count += 1;
        self.latest.insert(topic.clone(), (self.count, now));
    }

    fn has(&self, topic: &TopicName, now: Instant) -> bool {
        self.latest.get(topic).is_some_and(|(_, since)| now < *since + PIN_DURATION)
    }

    /// The number of pins so far.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Removes the pin of a topic that no shard uses, unless it was added after the first `count`.
    pub(super) fn release(&mut self, topic: &TopicName, count: u64) {
        if self.latest.get(topic).is_some_and(|(number, _)| *number <= count) {
            self.latest.remove(topic);
        }
    }
}

/// Whether a deployment of another shard may depend on what a topic loses with this change.
fn breaks_users(before: &TopicRecord, after: Option<&TopicRecord>) -> bool {
    after.is_none_or(|after| {
        (after.moving.is_some() && before.moving.is_none())
            || (after.policy.route_only && !before.policy.route_only)
            || (after.policy.remove_processed && !before.policy.remove_processed)
    })
}

impl Database {
    /// Makes these topics count as used by this shard until the result is dropped, which must be after the commit
    /// of the deploy.
    pub fn announce_topics(&self, topics: BTreeSet<TopicName>) -> Arc<BTreeSet<TopicName>> {
        let topics = Arc::new(topics);
        let announced = &mut self.peers.pins.lock().announced;
        announced.retain(|other| other.strong_count() > 0);
        announced.push(Arc::downgrade(&topics));
        topics
    }

    /// Whether a deploy in progress uses a topic. Call this before reading the catalog, which has each deploy that
    /// has ended since.
    #[must_use]
    pub fn is_announced(&self, topic: &TopicName) -> bool {
        let pins = self.peers.pins.lock();
        pins.announced.iter().filter_map(Weak::upgrade).any(|topics| topics.contains(topic))
    }

    /// Pins a topic for a deploy of another shard, unless it is missing or moving.
    pub async fn pin_topic(&self, name: &TopicName) {
        // A change in progress has already checked the pins.
        let _guard = self.catalog_changes.lock().await;
        if self.topic(name).is_ok_and(|topic| topic.moving.is_none()) {
            self.peers.pins.lock().add(name, Instant::now());
        }
    }

    /// Whether another shard has recently begun to deploy a user of a topic, which its published contents may lack.
    #[must_use]
    pub fn is_pinned(&self, topic: &TopicName) -> bool {
        self.peers.pins.lock().has(topic, Instant::now())
    }

    /// Releases the pins of route-only topics that no other shard uses. Call this before a removal that may leave
    /// such a topic unbound, since the broker deletes it only then, and only if it has no pin.
    pub async fn release_route_only_pins(&self) {
        let mut pinned: Vec<TopicName> = self.peers.pins.lock().latest.keys().cloned().collect();
        pinned.retain(|name| {
            self.is_pinned(name) && self.topic(name).is_ok_and(|topic| topic.policy.route_only)
        });
        let checks: Vec<_> = pinned.iter().map(|name| self.is_used_remotely(name)).collect();
        for (topic, used) in pinned.iter().zip(futures_util::future::join_all(checks).await) {
            if let Err(error) = used {
                tracing::warn!(%topic, %error, "failed to ask whether another shard uses a topic; keeping it");
            }
        }
    }

    /// Rejects a change that breaks the users of a pinned topic.
    pub(super) fn check_pins(
        &self,
        change: &CatalogChange,
        catalog: &Catalog,
    ) -> Result<(), Error> {
        for record in &change.catalog {
            if let CatalogRecord::Topic(name, after) = record
                && catalog.topic(name).is_some_and(|before| breaks_users(before, after.as_ref()))
                && self.is_pinned(name)
            {
                return Err(Error::TopicInUseRemotely(name.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryStore;
    use logmill_model::TopicPolicy;

    use super::*;
    use crate::clock::Clock;
    use crate::testing::Disk;
    use crate::views::catalog::CatalogCopy;

    #[test]
    fn a_pin_lasts_until_it_expires_or_a_later_question_releases_it() {
        let topic: TopicName = "t".parse().unwrap();
        let now = Instant::now();
        let mut pins = Pins::default();
        pins.add(&topic, now);
        let asked = pins.count();
        pins.add(&topic, now);
        pins.release(&topic, asked);
        assert!(pins.has(&topic, now) && !pins.has(&topic, now + PIN_DURATION));
        pins.release(&topic, pins.count());
        assert!(!pins.has(&topic, now));
    }

    #[tokio::test]
    async fn a_topic_that_is_pinned_after_the_question_is_not_deleted_or_made_route_only() {
        let (opened, recovered) = MemoryStore::default().open_log().unwrap();
        let db = Database::start(opened, recovered, Clock::machine(), Duration::MAX, None).db;
        let name: TopicName = "t".parse().unwrap();
        let create = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            change.create_topic(catalog, &name, 1, TopicPolicy::default(), None);
            Ok((change, ()))
        };
        db.change_catalog(create).await.unwrap();
        let mut route_only = TopicRecord::clone(&db.topic(&name).unwrap());
        route_only.policy.route_only = true;
        for after in [Some(route_only), None] {
            let change = |_: &CatalogCopy| {
                let catalog = vec![CatalogRecord::Topic(name.clone(), after.clone())];
                Ok((CatalogChange { catalog, ..CatalogChange::default() }, ()))
            };
            db.pin_topic(&name).await;
            let rejected = db.change_catalog(change).await;
            assert!(matches!(rejected, Err(Error::TopicInUseRemotely(_))), "{rejected:?}");
            assert!(!db.is_used_remotely(&name).await.unwrap());
            db.change_catalog(change).await.unwrap();
        }
        db.sequencer.close().await.unwrap();
    }
}
