//! Registers a consumer group as a durable reader of the topics that its members subscribe to.
//!
//! A topic with the policy `remove_processed` drops a record once all its readers have processed
//! it. A group normally counts as a reader through its committed offsets, but its members may all
//! leave before any of them has committed one. So joining stores a *reader record*, which retains
//! the topic's records.
//!
//! A reader record is not an offset, so members still start where their settings say. It is
//! deleted, and expires, together with the group's offsets.

use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::TopicSet;
use logmill_model::{GroupName, TopicId, TopicName};
use logmill_state::internal::{GroupsRecord, ReaderRecord};
use tokio_util::sync::CancellationToken;

use super::{Group, Groups, Members, commit_records};
use crate::limits::{GROUP_READER_RENEWAL_MS, GROUP_READERS_MAX};
use crate::{Error, MemberError};

/// Renews reader records, and adds those for topics that got the policy after the members had
/// joined, since Kafka members do not join again for that. Runs once per `interval` and after each
/// change of a policy, until `stop` is canceled.
pub(crate) async fn run(groups: Arc<Groups>, interval: Duration, stop: CancellationToken) {
    let mut policies = groups.db.catalog_writer.policies.subscribe();
    loop {
        policies.mark_unchanged();
        if let Err(error) = groups.record_all_readers().await {
            tracing::warn!(%error, "failed to record a group's topics; will retry");
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = policies.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

impl Groups {
    /// Adds or renews the reader records of every group that has members.
    async fn record_all_readers(&self) -> Result<(), Error> {
        if self.db.views.catalog().topics_in(TopicSet::RemovingProcessed).next().is_none() {
            return Ok(());
        }
        for name in self.active_names() {
            let Some(group) = self.find(&name) else { continue };
            let topics = self.subscriptions(&mut group.members()).unwrap_or_default();
            self.record_reader(&name, &group, &Vec::from_iter(topics)).await?;
        }
        Ok(())
    }

    /// Adds or renews a group's reader records for those of `topics` that remove processed records.
    /// When called for a member's request, first wait for the group's commits in flight, since one
    /// may delete such a record.
    pub(super) async fn record_reader(
        &self,
        name: &GroupName,
        group: &Group,
        topics: &[TopicName],
    ) -> Result<(), Error> {
        let missing = self.unrecorded_topics(name, topics);
        for chunk in missing.chunks(GROUP_READERS_MAX) {
            let reader = ReaderRecord { joined_ts: self.db.clock.now() };
            let record = |topic: &TopicId| GroupsRecord::Reader(name.clone(), *topic, Some(reader));
            let records: Vec<GroupsRecord> = chunk.iter().map(record).collect();
            // A group without members may have been deleted meanwhile.
            let check = |members: &mut Members| {
                if members.is_empty() { Err(MemberError::Rebalancing) } else { Ok(()) }
            };
            match Box::pin(commit_records(&self.db, name, group, records, check)).await {
                Ok(()) | Err(Error::Member(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns those of `topics` that remove processed records, and for which the group's reader
    /// record is missing or due for renewal.
    fn unrecorded_topics(&self, name: &GroupName, topics: &[TopicName]) -> Vec<TopicId> {
        // While `_groups` is quarantined, no processed records are removed anyway.
        if self.db.quarantine.groups().is_some() {
            return Vec::new();
        }
        let catalog = self.db.views.catalog();
        let groups = self.db.views.groups();
        let now = self.db.clock.now();
        let is_current = |id: &TopicId| {
            let recorded = groups.readers.get(name).and_then(|readers| readers.get(id));
            recorded.is_some_and(|reader| reader.joined_ts.ms_until(now) < GROUP_READER_RENEWAL_MS)
        };
        topics
            .iter()
            .filter_map(|topic| catalog.topic(topic))
            .filter(|topic| topic.policy.follows_readers())
            .map(|topic| topic.id)
            .filter(|id| !is_current(id))
            .collect()
    }
}
