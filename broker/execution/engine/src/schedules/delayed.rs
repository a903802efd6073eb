//! Creates, lists and cancels delayed records. A delayed record waits in the internal topic
//! `_schedules` until it is due, and is then produced to its topic.

use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    CommitClass, DeploymentName, Idempotency, PartitionId, Record, RecordBatch, ScheduleId,
    Timestamp, TopicName,
};
use logmill_state::fingerprints;
use logmill_state::internal::{ScheduleLocation, ScheduleRecord, SchedulesRecord};
use logmill_state::{Append, Commit, Precondition};
use logmill_wire::{DelayedRecord, ScheduleDescription, ScheduleRequest, SchedulesPage};

#[cfg(doc)]
use crate::CatalogError;
use crate::limits::SCHEDULES_PAGE_MAX;
use crate::schedules::Schedules;
use crate::{Error, StateError};

impl Schedules {
    /// Durably schedules a record, which is produced to its topic when it is due, as if by a
    /// client. A request is reported as a duplicate if its idempotency key is that of a record which
    /// is pending, or which the topic remembers. The key is compared again when the record is due.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`]; [`StateError::Invalid`] if
    /// the record is invalid or the delay is too long; [`Error::InvalidParameter`] if too many
    /// records are pending; [`StateError::DiskFull`]; [`StateError::Quarantined`].
    pub async fn create(&self, request: ScheduleRequest) -> Result<ScheduleDescription, Error> {
        self.create_if(request, Vec::new()).await
    }

    /// Like [`create`](Self::create), for a record that is addressed to a queue of this shard.
    ///
    /// # Errors
    /// Any error of `create`; `Rejection::NoSuchDeployment` if the queue is deleted before the
    /// record is sequenced, even if its topic still exists.
    pub async fn create_for_queue(
        &self,
        request: ScheduleRequest,
        queue: DeploymentName,
    ) -> Result<ScheduleDescription, Error> {
        self.create_if(request, vec![Precondition::Deployment(queue)]).await
    }

    /// Validates and schedules a record, in a commit that has these `preconditions`.
    async fn create_if(
        &self,
        request: ScheduleRequest,
        preconditions: Vec<Precondition>,
    ) -> Result<ScheduleDescription, Error> {
        let ScheduleRequest { topic, partition, mut record, deliver } = request;
        let db = &self.db;
        self.require_schedules()?;
        db.restores.require_released()?;
        db.committer.check_space(CommitClass::Produce)?;
        self.topics.open(&topic).await?;
        db.views.catalog().require_ordinary(&topic)?;
        let topic_id = db.topics.partition_or_queue(&topic, partition.unwrap_or(0))?.topic;

        let batch = RecordBatch::from_records([&record])?;
        let records = batch.decompressed()?;
        records.check_produced()?;
        let definition = db.topics.get(&topic)?;
        records.check_values(definition.policy.value_bytes_max())?;
        let placed = partition.or_else(|| definition.partition_for(record.key.as_deref()));
        fingerprints::check(&records, &definition, placed.unwrap_or(0))?;

        let now = db.clock.now();
        let due = deliver.time(now)?;
        if record.create_ts == Timestamp::ZERO {
            record.create_ts = now;
        }

        // The ID of a record with an idempotency key is derived from that, so a retry gets the same.
        let ids = &db.schedule_ids;
        let id = match record.control(Idempotency::HEADER) {
            Some(key) => {
                let key = [&topic_id.0.to_be_bytes()[..], key].concat();
                let scope = definition.policy.dedupe_scope;
                ids.for_key(fingerprints::in_scope(scope, record.key.as_deref(), &key))
            }
            None => ids.next(),
        };
        let schedule = ScheduleRecord { due, topic: topic_id, partition, hops: 0 };
        let lock = ids.locks.lock(id).await;
        {
            let view = db.views.schedules();
            let before = view.get(id).map(|entry| entry.due).or_else(|| view.delivered(id, now));
            if let Some(deliver_ts) = before {
                return Ok(ScheduleDescription { id, topic, deliver_ts, duplicate: true });
            }
        }

        // Compare the key with those of the topic now, since they may expire during the delay.
        let keys =
            fingerprints::from_batch(records, db.views.catalog().key_scope(&definition)).keys;
        if let Some(&(_, key)) = keys.first()
            && let Some(deliver_ts) = db.keys.stored_at(&definition, key, now)
        {
            db.sequencer.wait_for_proposed().await;
            return Ok(ScheduleDescription { id, topic, deliver_ts, duplicate: true });
        }

        db.delivery_meter.check_room(schedule.topic)?;
        let commit = Commit { preconditions, class: CommitClass::Produce, ..Commit::default() };
        self.commit_change(schedule.encode(id, &record), commit, lock).await?;
        Ok(ScheduleDescription { id, topic, deliver_ts: due, duplicate: false })
    }

    /// Cancels a delayed record. Returns false if it was already delivered or canceled, or never
    /// existed.
    ///
    /// # Errors
    /// [`StateError::OtherShard`], [`StateError::Quarantined`].
    pub async fn cancel(&self, id: ScheduleId) -> Result<bool, Error> {
        self.require_schedules()?;
        self.require_schedule_shard(id)?;
        self.cancel_here(id).await
    }

    /// Cancels a delayed record if it is pending in this shard, whichever shard its ID names.
    /// Returns whether it was.
    pub(crate) async fn cancel_here(&self, id: ScheduleId) -> Result<bool, Error> {
        let lock = self.db.schedule_ids.locks.lock(id).await;
        if self.db.views.schedules().get(id).is_none() {
            return Ok(false);
        }
        let record = SchedulesRecord::Deleted(id).encode();
        self.change_schedules(record, CommitClass::Housekeeping, lock).await?;
        Ok(true)
    }

    /// Commits one `record` to `_schedules`. Holds `lock` until the commit completes, even if the
    /// caller is canceled.
    pub(crate) async fn change_schedules(
        &self,
        record: Record,
        class: CommitClass,
        lock: impl Send + 'static,
    ) -> Result<(), Error> {
        self.commit_change(record, Commit { class, ..Commit::default() }, lock).await
    }

    /// Adds `record` to `commit` as an append to `_schedules`, and commits it. Holds `lock` until
    /// the commit completes, even if the caller is canceled.
    async fn commit_change(
        &self,
        record: Record,
        mut commit: Commit,
        lock: impl Send + 'static,
    ) -> Result<(), Error> {
        let db = Arc::clone(&self.db);
        let batch = RecordBatch::from_records([&record])?;
        commit.appends.push(Append::new(PartitionId::SCHEDULES, batch));
        let change = async move {
            let committed = db.committer.commit(commit).await;
            drop(lock);
            committed
        };
        logmill_task::spawn_awaited("change of delayed records", change)
            .await
            .map_err(StateError::from)??;
        Ok(())
    }

    /// Lists the delayed records that are due next, for the topics that `is_visible` selects.
    /// Returns at most `max`, capped at 1,000, and their total number.
    #[must_use]
    pub fn list(&self, max: usize, is_visible: impl Fn(&TopicName) -> bool) -> SchedulesPage {
        let view = self.db.views.schedules();
        let catalog = self.db.views.catalog();
        let max = max.min(SCHEDULES_PAGE_MAX);
        let mut found = Vec::new();
        let mut total = 0;
        for topic in view.topics() {
            if catalog.topic_name(topic).is_some_and(&is_visible) {
                found.extend(view.pending(topic).take(max));
                total += view.count(topic) as u64;
            }
        }
        found.sort_unstable_by_key(|entry| (entry.due, entry.id));
        let schedules =
            found.iter().take(max).filter_map(|entry| describe(&catalog, entry)).collect();
        SchedulesPage { schedules, total }
    }

    /// Returns a pending delayed record, with its topic and due time.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] if the record is no longer pending; [`StateError::OtherShard`];
    /// [`StateError::Corrupt`] if it cannot be read.
    pub async fn describe(&self, id: ScheduleId) -> Result<DelayedRecord, Error> {
        let gone = || {
            let what = "is no longer pending; `logmill schedule ls` lists the pending ones";
            Error::InvalidParameter(format!("delayed record {id} {what}"))
        };
        self.require_schedule_shard(id)?;
        let place = self.db.views.schedules().get(id).ok_or_else(gone)?;
        let schedule = describe(&self.db.views.catalog(), &place).ok_or_else(gone)?;

        let batches = self.db.reader.read(PartitionId::SCHEDULES, place.offset, 1).await?;
        for stored in &batches {
            let Some(records) = stored.batch.plain() else { continue };
            for (delta, record) in records.to_records() {
                if RecordBatch::offset_at(stored.envelope.base_offset, delta) == place.offset {
                    let (_, record) = ScheduleRecord::delayed(record)?;
                    return Ok(DelayedRecord { schedule, record });
                }
            }
        }
        Err(gone())
    }

    /// Returns the topic of a delayed record, or `None` if the record is not pending or its topic
    /// was deleted.
    #[must_use]
    pub fn topic_of_schedule(&self, id: ScheduleId) -> Option<TopicName> {
        let topic = self.db.views.schedules().get(id)?.topic;
        self.db.views.catalog().topic_name(topic).cloned()
    }

    /// Fails with [`StateError::Quarantined`] if corruption may have lost records of `_schedules`.
    pub(crate) fn require_schedules(&self) -> Result<(), Error> {
        match self.db.quarantine.schedules() {
            Some(why) => Err(StateError::Quarantined(why.to_owned()).into()),
            None => Ok(()),
        }
    }

    /// Fails with a redirect if another shard of the cluster stores the delayed record `id`.
    fn require_schedule_shard(&self, id: ScheduleId) -> Result<(), Error> {
        let shard = id.shard();
        if shard != self.db.directory.shard && self.db.directory.cluster.is_some() {
            let name = format!("delayed record {id}");
            return Err(StateError::OtherShard { name, shard }.into());
        }
        Ok(())
    }
}

/// Describes a pending delayed record, or returns `None` if its topic was deleted.
fn describe(catalog: &Catalog, place: &ScheduleLocation) -> Option<ScheduleDescription> {
    let topic = catalog.topic_name(place.topic)?.clone();
    Some(ScheduleDescription { id: place.id, topic, deliver_ts: place.due, duplicate: false })
}
