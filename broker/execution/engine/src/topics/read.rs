//! Reads and trims single partitions, for protocols whose clients keep their own positions, such as
//! Kafka.
//!
//! The *stable end* of a partition is the first offset of its oldest open transaction, or else its
//! durable end. A *discarded* record is flagged as deleted for the readers that opt in.

use logmill_log::StoredBatch;
use logmill_model::{LaneId, Offset, PartitionId, StartPosition, TopicName};
use logmill_state::database::{Discard, Extent, Isolation};
use logmill_wire::TopicDescription;
use tokio::sync::watch;

use crate::topics::Topics;
use crate::{CatalogError, Error, StateError};

/// The batches that one read of a partition returns, with the partition's current offsets.
#[derive(Debug)]
pub struct PartitionChunk {
    /// The batches in order. The first may start before the requested offset.
    pub batches: Vec<StoredBatch>,
    /// The partition's first available offset.
    pub start: Offset,
    /// The offset after the partition's last durable record.
    pub end: Offset,
    /// The first offset of the partition's oldest open transaction, or else `end`.
    pub stable_end: Offset,
}

impl Topics {
    /// Resolves a position, such as a time, to an offset in a partition. May read from disk.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::OffsetOutOfRange`].
    pub async fn offset_of(
        &self,
        topic: &TopicName,
        partition: u32,
        position: StartPosition,
    ) -> Result<Offset, Error> {
        let partition = self.db.topics.partition(topic, partition)?;
        Ok(self.db.reader.position(partition, position).await?)
    }

    /// Reads about `bytes_max` bytes of batches from the offset `from` on. Returns at least one
    /// batch if there is any, unless `bytes_max` is 0. Does not wait for new records.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::OffsetOutOfRange`]; [`StateError::Log`].
    pub async fn read_partition(
        &self,
        topic: &TopicName,
        partition: u32,
        from: Offset,
        bytes_max: usize,
        isolation: Isolation,
    ) -> Result<PartitionChunk, Error> {
        let db = &self.db;
        let id = db.topics.partition(topic, partition)?;
        let start = db.log.start_offset(id);
        let end = db.log.end_offset(id);
        if !(start..=end).contains(&from) {
            return Err(StateError::OffsetOutOfRange { asked: from, start, end }.into());
        }

        let batches = if from == end || bytes_max == 0 {
            Vec::new()
        } else {
            db.reader.read_limited(&db.reads, isolation, id, from, bytes_max).await?.0
        };
        // Read the ends after the batches, so that no batch is beyond them.
        let stable_end = db.views.stable_end(id);
        Ok(PartitionChunk { batches, start, end: db.log.end_offset(id), stable_end })
    }

    /// Returns the offset up to which a partition can be read with this `isolation`: the stable end
    /// for committed reads, and the durable end otherwise.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`].
    pub fn readable_end(
        &self,
        topic: &TopicName,
        partition: u32,
        isolation: Isolation,
    ) -> Result<Offset, Error> {
        let id = self.db.topics.partition(topic, partition)?;
        Ok(match isolation {
            Isolation::Committed => self.db.views.stable_end(id),
            Isolation::Uncommitted => self.db.log.end_offset(id),
        })
    }

    /// Watches the stable end of a partition. Every append counts as a change. The channel closes when the topic is deleted.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`], [`StateError::UnknownPartition`].
    pub fn watch_end(
        &self,
        topic: &TopicName,
        partition: u32,
    ) -> Result<watch::Receiver<Offset>, Error> {
        Ok(self.db.views.watch(self.db.topics.partition(topic, partition)?))
    }

    /// Returns a partition's range of readable offsets, and which of them are discarded.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::Quarantined`].
    pub fn extent(&self, topic: &TopicName, partition: u32) -> Result<Extent, Error> {
        Ok(self.db.discards.extent(self.db.topics.partition(topic, partition)?)?)
    }

    /// Durably discards records of `partition`, provided that it still belongs to `topic`. Returns,
    /// for each of `discards`, how many of its records were not discarded before.
    ///
    /// # Errors
    /// Any error of [`extent`](Self::extent); [`Error::InvalidParameter`] unless the topic allows
    /// discards; [`StateError::DeliveryMemory`].
    pub async fn discard(
        &self,
        topic: &TopicName,
        partition: PartitionId,
        discards: Vec<Discard>,
    ) -> Result<Vec<u64>, Error> {
        self.require_discards(topic, partition)?;
        Ok(self.db.discards.discard(partition, discards).await?)
    }

    /// Checks that a partition still belongs to the topic of this name, and allows discards.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`], [`Error::InvalidParameter`].
    pub fn require_discards(&self, topic: &TopicName, partition: PartitionId) -> Result<(), Error> {
        if self.db.topics.partition(topic, partition.index)? != partition {
            return Err(CatalogError::UnknownTopic(topic.clone()).into());
        }
        if !self.db.topics.get(topic)?.policy.allow_discards {
            return Err(Error::InvalidParameter(format!(
                "topic {topic} does not allow discards; enable them with `logmill topic alter {topic} --allow-discards`"
            )));
        }
        Ok(())
    }

    /// Returns the lowest offset of the partition `source` that is unacknowledged in any of the
    /// topic's queues that skip discarded records. Returns `None` if the topic has no such queue.
    #[must_use]
    pub fn first_unacknowledged(&self, topic: &TopicName, source: PartitionId) -> Option<Offset> {
        let catalog = self.db.views.catalog();
        let firsts = catalog.readers_of(topic).filter_map(|(name, _)| {
            catalog.settings(name)?.queue().filter(|queue| queue.skip_discarded)?;
            let lane = LaneId { deployment: catalog.deployment(name)?.id, source };
            Some(self.db.views.cursor(lane).map_or(Offset::ZERO, |cursor| cursor.low_watermark()))
        });
        firsts.min()
    }

    /// Removes a partition's records below the offset `before`, or all of them if that is `None`.
    /// Returns the partition's new start offset.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::OffsetOutOfRange`].
    pub async fn delete_records(
        &self,
        topic: &TopicName,
        partition: u32,
        before: Option<Offset>,
    ) -> Result<Offset, Error> {
        let id = self.db.topics.partition(topic, partition)?;
        self.db.views.catalog().require_ordinary(topic)?;
        let start = self.db.log.start_offset(id);
        let end = self.db.log.end_offset(id);
        let before = before.unwrap_or(end);
        if before > end {
            return Err(StateError::OffsetOutOfRange { asked: before, start, end }.into());
        }
        self.db.trimmer.trim([(id, before)].into_iter()).await?;
        Ok(before.max(start))
    }

    /// Describes a topic, for a protocol that creates topics on first use. A missing topic is
    /// created if the broker allows that, unless it must be declared, like an AMQP exchange.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub async fn get_or_create_topic(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        match self.describe(name) {
            Err(Error::Catalog(CatalogError::UnknownTopic(_)))
                if self.create_topics && !logmill_model::ForeignName::needs_declaration(name) =>
            {
                self.create_with_defaults(name).await
            }
            found => found,
        }
    }
}
