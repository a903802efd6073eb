//! Delivers one *group*: due delayed records of one topic, which one commit both produces and
//! deletes from the internal topic `_schedules`.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use logmill_model::{
    CommitClass, Idempotency, Lineage, Offset, PartitionId, Record, RecordBatch, ScheduleId,
    Timestamp, TopicId, TopicName,
};
use logmill_state::database::Reader;
use logmill_state::internal::{ScheduleLocation, ScheduleRecord, SchedulesRecord};
use logmill_state::schedule_ids::{Lock, Locks};
use logmill_state::{Append, Commit};

use crate::limits::{SCHEDULE_GROUP_BYTES, SCHEDULE_READ_BYTES};
use crate::topics::Topics;
use crate::topics::produce::Produce;
use crate::topics::produce::Source;
use crate::{Error, StateError};

/// If another due record is within this many offsets in `_schedules`, a larger read fetches both at
/// once.
const NEAR: u64 = 64;

/// A future that resolves when the commit that delivers a group is durable.
pub(super) type Durable = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Due delayed records of one topic, locked so that they cannot be canceled or delivered twice.
pub(super) struct Group {
    pub(super) topic: TopicId,
    /// The topic's name, or `None` if it was deleted.
    name: Option<TopicName>,
    /// The ID, due time and offset in `_schedules` of each record.
    pub(super) places: Vec<ScheduleLocation>,
    /// The records that could not be read from the log, each with the reason.
    pub(super) unreadable: Vec<(ScheduleId, String)>,
    /// The lock on the records, which is held until the commit is visible.
    _lock: Lock,
}

impl Group {
    /// Makes a group of those records in `places` that are not locked yet, and locks them. Returns
    /// `None` if there are none.
    pub(super) fn lock(
        locks: &Arc<Locks>,
        topic: TopicId,
        name: Option<TopicName>,
        mut places: Vec<ScheduleLocation>,
    ) -> Option<Self> {
        let lock = locks.try_lock(places.iter().map(|place| place.id));
        let mut locked = lock.ids().iter().peekable();
        places.retain(|place| locked.next_if_eq(&&place.id).is_some());
        if places.is_empty() {
            return None;
        }
        Some(Self { topic, name, places, unreadable: Vec::new(), _lock: lock })
    }

    /// Returns the name of the group's topic, for log messages.
    pub(super) fn name(&self) -> &str {
        self.name.as_ref().map_or("a deleted topic", TopicName::as_str)
    }

    /// Proposes the commit that delivers the group's records, and returns the future of its
    /// outcome. Records that do not fit or cannot be read are dropped from the group, and stay
    /// scheduled. If the topic was deleted, only deletes the records.
    pub(super) async fn send(&mut self, topics: &Topics, now: Timestamp) -> Result<Durable, Error> {
        let db = &topics.db;
        let Some(name) = self.name.clone() else {
            let records = self.places.len();
            let topic = self.topic;
            tracing::warn!(records, %topic, "deleting the delayed records of a deleted topic");
            let ids = self.places.iter().map(|place| SchedulesRecord::Deleted(place.id).encode());
            let appends = vec![deletion(ids)?];
            let class = CommitClass::Housekeeping;
            db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
            return Ok(Box::pin(async { Ok(()) }));
        };

        let topic = db.topics.get(&name)?;
        let partitions = topic.partitions;
        let mut found = self.read(&db.reader.with_lineages()).await?;
        self.places.retain(|place| found.contains_key(&place.id));
        if self.places.is_empty() {
            return Ok(Box::pin(async { Ok(()) }));
        }

        let is_traced = db.views.catalog().leads_to_requests(&name);
        // The records by their number of hops and their partition.
        let mut parts = BTreeMap::<(u8, u32), Vec<Record>>::new();
        for ScheduleLocation { id, .. } in &self.places {
            let Some((schedule, mut record)) = found.remove(id) else { continue };
            if is_traced && record.control(Lineage::HEADER).is_none() {
                let times = [schedule.due.0, record.create_ts.0].map(u64::to_be_bytes);
                let parts = [&b"delay"[..], &id.to_string().into_bytes(), times.as_flattened()];
                record.headers.push(Lineage::root(&parts, schedule.due).to_header());
            }
            // The topic may have changed since the partition was chosen.
            let follows_key =
                topic.policy.dedupes_per_key() && record.control(Idempotency::HEADER).is_some();
            let given =
                schedule.partition.filter(|partition| *partition < partitions && !follows_key);
            let partition = given
                .or_else(|| topic.partition_for(record.key.as_deref()))
                .unwrap_or_else(|| u32::try_from(id.number() % u64::from(partitions)).unwrap_or(0));
            parts.entry((schedule.hops, partition)).or_default().push(record);
        }

        let mut produced = Vec::new();
        let mut others = Vec::new();
        for ((hops, partition), records) in parts {
            let has_explicit_keys =
                records.iter().any(|record| record.control(Idempotency::HEADER).is_some());
            let batches = RecordBatch::pack(records)?.into_iter();
            match hops {
                0 => {
                    produced.extend(batches.map(|batch| Produce {
                        has_explicit_keys,
                        ..Produce::new(partition, batch)
                    }))
                }
                // Routers see only produced records. The other rules apply to these as well.
                hops => others.extend(batches.map(|batch| Append {
                    hops,
                    ..Append::new(PartitionId::new(self.topic, partition), batch)
                })),
            }
        }
        // A record with an idempotency key is remembered for a while, to recognize duplicates.
        let completions = self.places.iter().map(|place| {
            if place.id.has_key() {
                SchedulesRecord::Delivered(place.id, place.topic, now).encode()
            } else {
                SchedulesRecord::Deleted(place.id).encode()
            }
        });
        others.push(deletion(completions)?);
        let durable = topics.produce_with(&name, produced.into(), Source::Schedule(others)).await?;
        Ok(Box::pin(async move { durable.await.map(drop) }))
    }

    /// Reads the group's records from `_schedules` in the order of their offsets, until about
    /// [`SCHEDULE_GROUP_BYTES`] are read. Adds those that are corrupt or missing to `unreadable`.
    async fn read(
        &mut self,
        reader: &Reader,
    ) -> Result<HashMap<ScheduleId, (ScheduleRecord, Record)>, Error> {
        let mut wanted: BTreeMap<Offset, ScheduleId> =
            self.places.iter().map(|place| (place.offset, place.id)).collect();
        let mut found = HashMap::with_capacity(wanted.len());
        let mut bytes = 0;
        while let Some((&next, &id)) = wanted.first_key_value()
            && bytes < SCHEDULE_GROUP_BYTES
        {
            let near = wanted.range(next..Offset(next.0.saturating_add(NEAR)));
            let bytes_max = if near.take(2).count() > 1 { SCHEDULE_READ_BYTES } else { 1 };
            let read = reader.read(PartitionId::SCHEDULES, next, bytes_max).await;
            let batches = match read {
                Ok(batches) => batches,
                Err(error)
                    if error.corrupt().is_some()
                        || matches!(error, StateError::OffsetOutOfRange { .. }) =>
                {
                    wanted.remove(&next);
                    self.unreadable.push((id, error.to_string()));
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            for stored in &batches {
                let Some(records) = stored.batch.plain() else { continue };
                for record in &records {
                    let base = stored.envelope.base_offset;
                    let offset = RecordBatch::offset_at(base, record.offset_delta);
                    let Some(id) = wanted.remove(&offset) else { continue };
                    bytes += record.encoded().len();
                    found.insert(id, ScheduleRecord::delayed(record.to_record(records.bytes()))?);
                }
            }

            // Any record that is still wanted before the end of this read does not exist.
            let end =
                batches.last().map_or_else(|| next.next(), |stored| stored.envelope.end_offset());
            while let Some(missing) = wanted.first_entry().filter(|entry| *entry.key() < end) {
                let why = format!("offset {} of _schedules is missing", missing.key());
                self.unreadable.push((missing.remove(), why));
            }
        }
        Ok(found)
    }
}

/// Packs the records that mark delayed records as delivered or deleted into one append to
/// `_schedules`.
fn deletion(records: impl Iterator<Item = Record>) -> Result<Append, Error> {
    let records: Vec<Record> = records.collect();
    Ok(Append::new(PartitionId::SCHEDULES, RecordBatch::from_records(&records)?))
}
