//! Describes transactions and producers, for the status, the metrics and Kafka's administration tools.

use logmill_model::{ProducerIdentity, Right, Timestamp, TopicName, TransactionalId};
use logmill_state::internal::TransactionRecord;
use logmill_state::views::producers::ActiveProducer;
use logmill_wire::OpenTransaction;

use super::Transactions;
#[cfg(doc)]
use crate::{CatalogError, StateError};
use crate::{Error, Principal};

impl Transactions {
    /// Returns the oldest open transactions that have records in this shard, oldest first.
    #[must_use]
    pub fn oldest_open(&self) -> Vec<OpenTransaction> {
        let now = self.db.clock.now();
        let catalog = self.db.views.catalog();
        let transactions = self.db.views.transactions();
        let mut all = Vec::new();
        for (producer, record) in &transactions.participants.by_producer {
            // A topic may have been deleted.
            let mut ranges =
                transactions.participants.ranges(*producer).filter_map(|(partition, first)| {
                    Some((catalog.topic_name(partition.topic)?, partition.index, first))
                });
            let Some((topic, partition, first_offset)) = ranges.next() else { continue };
            let coordinated = transactions.by_id.get(&record.id);
            all.push(OpenTransaction {
                id: Some(record.id.clone()),
                producer: *producer,
                topic: topic.clone(),
                partition,
                first_offset,
                partitions: 1 + ranges.count() as u64,
                age_ms: coordinated
                    .map_or(record.started_ts, |whole| whole.started_ts)
                    .ms_until(now),
                timeout_ms: coordinated.map(|whole| whole.timeout_ms),
            });
        }
        OpenTransaction::keep_oldest(&mut all);
        all
    }

    /// Returns whether `principal` may produce to all topics that a producer's open transaction has
    /// added in this shard; `false` for a restricted principal if none is open. A shard other than
    /// the controller authorizes by this, since it does not know the other topics of the
    /// transactional ID.
    #[must_use]
    pub fn allows_local_topics(&self, principal: &Principal, producer: u64) -> bool {
        if principal.allows_everywhere(Right::Produce) {
            return true;
        }
        let catalog = self.db.views.catalog();
        let transactions = self.db.views.transactions();
        let Some(record) = transactions.participants.by_producer.get(&producer) else {
            return false;
        };
        let mut topics =
            record.partitions.iter().map(|partition| catalog.topic_name(partition.topic));
        // The topics are unknown once the transaction has ended.
        record.result.is_none()
            && topics
                .all(|topic| topic.is_some_and(|topic| principal.allows(Right::Produce, topic)))
    }

    /// Returns the broker's current time, against which the ages of transactions are measured.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.db.clock.now()
    }

    /// Returns the number of offset ranges of aborted transactions that this shard keeps in memory,
    /// so that readers can skip their records.
    #[must_use]
    pub fn aborted_ranges(&self) -> usize {
        self.db.views.transactions().index.aborted_count()
    }

    /// Returns the memory that the records of all transactional IDs take, in bytes.
    #[must_use]
    pub fn id_bytes(&self) -> usize {
        self.db.views.transactions().bytes
    }

    /// The registered transactional IDs. Only the controller shard has any.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub fn ids(&self) -> Result<Vec<TransactionalId>, Error> {
        self.db.quarantine.require_transactions()?;
        Ok(self.db.views.transactions().by_id.keys().cloned().collect())
    }

    /// The state of a transactional ID, if it is registered.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub fn describe(&self, id: &TransactionalId) -> Result<Option<TransactionRecord>, Error> {
        self.db.quarantine.require_transactions()?;
        Ok(self.get(id))
    }

    /// Returns the producers that have written to a partition and are still remembered, sorted by
    /// producer ID.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::OtherShard`]; [`StateError::Quarantined`].
    pub fn producers(
        &self,
        topic: &TopicName,
        partition: u32,
    ) -> Result<Vec<ActiveProducer>, Error> {
        self.db.quarantine.require_transactions()?;
        let partition = self.db.topics.partition(topic, partition)?;
        let mut all = self.db.sequencer.producers_of(partition, self.db.clock.now())?;
        let transactions = self.db.views.transactions();
        for (id, record) in &transactions.participants.by_producer {
            let Some(first) = transactions.participants.open.get(&(*id, partition)) else {
                continue;
            };
            // The producer may be missing from `all`: the copies that bindings make have no
            // sequence number, and the table of producers may have evicted it.
            let producer = ProducerIdentity { id: *id, epoch: record.epoch };
            let active = all.entry(*id).or_insert(ActiveProducer {
                producer,
                last: None,
                transaction_start: None,
            });
            active.transaction_start = Some(*first);
        }
        Ok(all.into_values().collect())
    }
}
