//! Stores the changes that repairs stage, and finds the records that unfinished repairs still need.
//!
//! A *repair* reprocesses a period of a deployment's input, and applies the result. It stages its
//! changes in the internal topic `_repairs` as *pages*: encoded lists of any size, each split over
//! consecutive records, of which only the last has a key. Until it is committed, a repair has a
//! *hold* on the records that it reads.

use bytes::Bytes;
use logmill_model::{
    DeploymentId, DeploymentName, Header, Offset, PartitionId, Record, RecordBatch, Timestamp,
    TopicId,
};
use logmill_wire::ReplayId;
use serde::de::DeserializeOwned;

use super::{Committer, Reader};
use crate::internal::REPAIR_PAGE;
use crate::internal::repairs::{CALLS_PAGE_HEADER, page_records};
use crate::views::Views;
use crate::{Append, Commit, Error};

/// The size of each read in a search for pages, in bytes.
const PAGES_READ_BYTES: usize = 1 << 20;

/// Returns a deployment's partition of `_repairs`.
fn partition(deployment: DeploymentId) -> PartitionId {
    PartitionId::repairs_of(deployment).expect("a consumer has internal partitions")
}

/// The records that an unfinished repair reads, and that retention and compaction must therefore keep.
#[derive(Debug)]
pub struct HeldHistory {
    /// The ID of the repair.
    pub replay: ReplayId,
    /// The deployment that is being repaired.
    pub deployment: DeploymentId,
    pub name: DeploymentName,
    /// The append time of the oldest record that is held.
    pub since: Timestamp,
    /// The deployment's source topics.
    pub(crate) sources: Vec<TopicId>,
    /// All held topics: the deployment's sources and their corrections topics, its outputs, its
    /// dead-letter topic and its timers topic.
    topics: Vec<TopicId>,
}

impl HeldHistory {
    /// Whether the hold covers a partition: one of its topics, or the deployment's partition of
    /// `_decisions` or `_requests`.
    pub(crate) fn includes(&self, partition: PartitionId) -> bool {
        let internal =
            [PartitionId::decisions_of(self.deployment), PartitionId::requests_of(self.deployment)];
        self.topics.contains(&partition.topic) || internal.contains(&Some(partition))
    }
}

/// Returns the holds of all repairs that have neither been committed nor ended. The holds are
/// derived from `_replays`, so they are in force as soon as the views are recovered.
pub fn history_holds(views: &Views) -> Vec<HeldHistory> {
    let catalog = views.catalog();
    let replays = views.replays();
    let mut holds = Vec::new();
    for (id, record, _) in replays.all() {
        let Some(hold) = record.hold else { continue };
        if record.state.has_ended() || replays.repair(id).is_some() {
            continue;
        }

        let settings = &record.version.version.settings;
        let id_of = |name| Some(catalog.topic(name)?.id);
        let corrections =
            settings.on.iter().filter_map(|source| Some(catalog.corrections_of(source)?.1.id));
        holds.push(HeldHistory {
            replay: id,
            deployment: record.deployment,
            name: record.name.clone(),
            since: hold.since,
            sources: settings.on.iter().filter_map(id_of).collect(),
            topics: settings.managed_topics().filter_map(id_of).chain(corrections).collect(),
        });
    }
    holds
}

/// Writes and reads the pages in which repairs stage their changes, in each deployment's partition of `_repairs`.
pub struct RepairPages {
    pub(super) reader: Reader,
    pub(super) committer: Committer,
}

impl RepairPages {
    /// Returns the offset at which a deployment's next page will begin.
    pub fn end_offset(&self, deployment: DeploymentId) -> Offset {
        self.reader.log.end_offset(partition(deployment))
    }

    /// Appends a page that was encoded as a [`REPAIR_PAGE`], and waits until it is durable. The
    /// page may take several commits, so only one task at a time may write such pages for a
    /// deployment.
    ///
    /// # Errors
    /// Any error of [`Committer::commit`]. A part of the page may be durable then.
    pub async fn write_page(&self, deployment: DeploymentId, page: &Bytes) -> Result<(), Error> {
        for record in page_records(page) {
            let batch = RecordBatch::from_records([&record])?;
            let appends = vec![Append::new(partition(deployment), batch)];
            self.committer.commit(Commit { appends, ..Commit::default() }).await?;
        }
        Ok(())
    }

    /// Appends a page with the results of HTTP calls that a repair has made, and waits until it is
    /// durable. [`calls_pages_since`](Self::calls_pages_since) finds the page even if no committed
    /// repair refers to it. It takes only one record, so several threads may write such pages at
    /// once.
    ///
    /// # Errors
    /// Any error of [`Committer::commit`].
    pub async fn write_calls_page(
        &self,
        deployment: DeploymentId,
        page: &Bytes,
    ) -> Result<(), Error> {
        let headers = vec![Header::new(CALLS_PAGE_HEADER, "")];
        let key = Some(Bytes::new());
        let record = Record { key, value: Some(page.clone()), headers, ..Record::default() };
        let appends =
            vec![Append::new(partition(deployment), RecordBatch::from_records([&record])?)];
        self.committer.commit(Commit { appends, ..Commit::default() }).await?;
        Ok(())
    }

    /// Returns the offsets of the retained pages that [`write_calls_page`](Self::write_calls_page)
    /// has appended since `time`.
    ///
    /// # Errors
    /// Any error of [`Reader::read`].
    pub async fn calls_pages_since(
        &self,
        deployment: DeploymentId,
        time: Timestamp,
    ) -> Result<Vec<Offset>, Error> {
        let partition = partition(deployment);
        let mut pages = Vec::new();
        let mut next = self.reader.log.offset_at(partition, time).await?;
        while next < self.reader.log.end_offset(partition) {
            let batches = self.reader.read(partition, next, PAGES_READ_BYTES).await?;
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            for stored in &batches {
                let records = stored.batch.decompressed()?;
                if records
                    .iter()
                    .any(|record| record.headers().any(|(name, _)| name == CALLS_PAGE_HEADER))
                {
                    pages.push(stored.envelope.base_offset);
                }
            }
        }
        Ok(pages)
    }

    /// Reads and decodes the page that begins at the offset `next`, and advances `next` past it.
    ///
    /// # Errors
    /// Any error of [`Reader::read`]; [`Error::Invalid`] if the page is incomplete or cannot be
    /// decoded.
    pub async fn read_page<T: DeserializeOwned>(
        &self,
        deployment: DeploymentId,
        next: &mut Offset,
    ) -> Result<Vec<T>, Error> {
        let mut page = Vec::new();
        while let Some((_, record)) = self.reader.record_at(partition(deployment), *next).await? {
            *next = next.next();
            page.extend_from_slice(&record.value.unwrap_or_default());
            if record.key.is_some() {
                return Ok(REPAIR_PAGE.decode(Some(&page))?.unwrap_or_default());
            }
        }
        Err(REPAIR_PAGE.bad(format!("its record at offset {next} is missing")).into())
    }
}
