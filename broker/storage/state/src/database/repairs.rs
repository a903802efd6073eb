//! Writes and reads the pages of `_repairs`, and derives what unfinished repairs hold.

use bytes::Bytes;
use logmill_model::{
    DeploymentId, DeploymentName, Offset, PartitionId, RecordBatch, Timestamp, TopicId,
};
use logmill_wire::ReplayId;
use serde::de::DeserializeOwned;

use super::Database;
use crate::internal::REPAIR_PAGE;
use crate::internal::repairs::page_records;
use crate::{Append, Commit, Error};

fn partition(deployment: DeploymentId) -> PartitionId {
    PartitionId::repairs_of(deployment).expect("a consumer has internal partitions")
}

/// The records that an unfinished repair reads, and that retention and compaction must therefore keep.
#[derive(Debug)]
pub struct HeldHistory {
    pub replay: ReplayId,
    pub deployment: DeploymentId,
    pub name: DeploymentName,
    /// The append time of the oldest record that is held.
    pub since: Timestamp,
    /// The deployment's sources.
    pub(crate) sources: Vec<TopicId>,
    /// Its sources, outputs, dead-letter topic and timers topic.
    topics: Vec<TopicId>,
}

impl HeldHistory {
    /// Whether the repair reads a partition.
    pub(crate) fn includes(&self, partition: PartitionId) -> bool {
        let internal =
            [PartitionId::decisions_of(self.deployment), PartitionId::requests_of(self.deployment)];
        self.topics.contains(&partition.topic) || internal.contains(&Some(partition))
    }
}

impl Database {
    /// The holds of the repairs that have neither been committed nor ended. They follow from `_replays`, so they are in
    /// force as soon as the views are recovered.
    pub fn history_holds(&self) -> Vec<HeldHistory> {
        let catalog = self.views.catalog();
        let replays = self.views.replays();
        let mut holds = Vec::new();
        for (id, record, _) in replays.all() {
            let Some(hold) = record.hold else { continue };
            if record.state.has_ended() || replays.repair(id).is_some() {
                continue;
            }
            let settings = &record.version.version.settings;
            let id_of = |name| Some(catalog.topic(name)?.id);
            holds.push(HeldHistory {
                replay: id,
                deployment: record.deployment,
                name: record.name.clone(),
                since: hold.since,
                sources: settings.on.iter().filter_map(id_of).collect(),
                topics: settings.managed_topics().filter_map(id_of).collect(),
            });
        }
        holds
    }

    /// The offset of a deployment's next page.
    pub fn pages_end(&self, deployment: DeploymentId) -> Offset {
        self.log.end_offset(partition(deployment))
    }

    /// Appends a page that was encoded as a [`REPAIR_PAGE`]. A deployment has one writer at a time.
    ///
    /// # Errors
    ///
    /// Those of [`commit`](Self::commit). A part of the page may be durable.
    pub async fn write_page(&self, deployment: DeploymentId, page: &Bytes) -> Result<(), Error> {
        for record in page_records(page) {
            let batch = RecordBatch::from_records([&record])?;
            let appends = vec![Append::new(partition(deployment), batch)];
            self.commit(Commit { appends, ..Commit::default() }).await?;
        }
        Ok(())
    }

    /// Reads the page at `next`, and moves that past it.
    ///
    /// # Errors
    ///
    /// Those of a read; [`Error::Invalid`] if no such page is there.
    pub async fn read_page<T: DeserializeOwned>(
        &self,
        deployment: DeploymentId,
        next: &mut Offset,
    ) -> Result<Vec<T>, Error> {
        let mut page = Vec::new();
        while let Some((_, record)) = self.record_at(partition(deployment), *next).await? {
            *next = next.next();
            page.extend_from_slice(&record.value.unwrap_or_default());
            if record.key.is_some() {
                return Ok(REPAIR_PAGE.decode(Some(&page))?.unwrap_or_default());
            }
        }
        Err(REPAIR_PAGE.bad(format!("its record at offset {next} is missing")).into())
    }
}
