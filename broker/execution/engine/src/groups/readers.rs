//! Makes a group a durable reader of the topics with `remove_processed` that its members subscribe to.
//!
//! The members of a group may all leave before any of them has committed an offset. A reader record then
//! retains the topic's records. It is not an offset, so members still start as their settings say. It is deleted
//! and expires with the group's offsets.

use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::TopicSet;
use logmill_model::{GroupName, TopicId, TopicName};
use logmill_state::internal::{GroupsRecord, ReaderRecord};
use tokio_util::sync::CancellationToken;

use super::{Group, Groups, Members, commit_records};
use crate::limits::{GROUP_READER_RENEWAL_MS, GROUP_READERS_MAX};
use crate::{Error, MemberError, StateError};

/// Renews reader records, and adds those for topics that got the policy after the members had joined, until the
/// engine stops. Kafka members do not join again for that.
pub(crate) async fn run(groups: Arc<Groups>, interval: Duration, stop: CancellationToken) {
    let mut policies = groups.db.catalog_writer.policies.subscribe();
    loop {
        policies.mark_unchanged();
        match groups.record_all_readers().await {
            Ok(()) => {}
            Err(Error::State(StateError::ShuttingDown | StateError::Unknown)) => {
                return;
            }
            Err(error) => tracing::warn!(%error, "failed to record a group's topics; will retry"),
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = policies.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

impl Groups {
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

    /// Records that a group reads those of `topics` that remove processed records. A member's request first waits
    /// for the group's commits in flight, since one may delete such a record.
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

    /// The topics whose reader record is missing, or is due for renewal.
    fn unrecorded_topics(&self, name: &GroupName, topics: &[TopicName]) -> Vec<TopicId> {
        // Nothing is removed while the groups are unknown.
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
        (topics.iter().filter_map(|topic| catalog.topic(topic)))
            .filter(|topic| topic.policy.follows_readers())
            .map(|topic| topic.id)
            .filter(|id| !is_current(id))
            .collect()
    }
}
