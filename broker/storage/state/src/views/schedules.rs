//! The view of the internal topic `_schedules`: delayed records and cron entries.
//!
//! A delayed record is *pending* until its due time, when it is *delivered*: appended to its topic.
//! Its contents stay in `_schedules`, and the view has only its due time and its offset there. If
//! its ID was derived from an idempotency key, the ID is remembered for a while after the delivery,
//! so that a retried request is recognized.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use logmill_model::{CronName, Error, Offset, Record, RecordRef, ScheduleId, Timestamp, TopicId};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{CronRecord, ScheduleLocation, SchedulesRecord};
use crate::limits::{EXPIRED_MAX, SCHEDULE_KEY_MS};

/// The maximum number of pending records that one record of a snapshot lists.
const PLACES_MAX: usize = 1000;

/// The memory that is charged for a pending record, or for the remembered ID of a delivered one, in
/// bytes.
const ENTRY_BYTES: u64 = 128;

/// The index of a shard's pending delayed records, and its cron entries.
#[derive(Debug, Clone, Default)]
pub struct Schedules {
    /// The offset in `_schedules` of each pending record, by destination topic and then by due
    /// time. The topics are kept apart, so that one that accepts no records does not block the
    /// others.
    queues: BTreeMap<TopicId, BTreeMap<(Timestamp, ScheduleId), Offset>>,
    /// The destination topic and due time of each pending record.
    by_id: HashMap<ScheduleId, (TopicId, Timestamp)>,
    /// The destination topic and delivery time of each delivered record that had an idempotency
    /// key.
    delivered: HashMap<ScheduleId, (TopicId, Timestamp)>,
    /// For each topic, the number of delivered records whose IDs are remembered.
    delivered_to: BTreeMap<TopicId, usize>,
    /// The remembered IDs of delivered records, ordered by their delivery time.
    delivered_at: BTreeSet<(Timestamp, ScheduleId)>,
    crons: BTreeMap<CronName, Arc<CronRecord>>,
    /// The append time of the newest record of `_schedules`. The remembered IDs of delivered
    /// records expire by this time.
    time: Timestamp,
}

impl Schedules {
    /// Iterates over the IDs of the pending records, in no particular order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ScheduleId> + '_ {
        self.by_id.keys().copied()
    }

    /// Returns the number of pending records.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether no record is pending.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the memory that is charged for a topic's pending records and remembered deliveries,
    /// in bytes.
    pub(crate) fn bytes(&self, topic: TopicId) -> u64 {
        (self.count(topic) + self.delivered_to.get(&topic).unwrap_or(&0)) as u64 * ENTRY_BYTES
    }

    /// Iterates over the topics that have pending records or remembered deliveries. A topic may
    /// appear twice.
    pub(crate) fn holders(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.topics().chain(self.delivered_to.keys().copied())
    }

    /// Iterates over the topics that have pending records.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.queues.keys().copied()
    }

    /// Iterates over a topic's pending records, earliest due first.
    pub fn pending(&self, topic: TopicId) -> impl Iterator<Item = ScheduleLocation> + '_ {
        let place = move |(&(due, id), &offset)| ScheduleLocation { id, due, topic, offset };
        self.queues.get(&topic).into_iter().flatten().map(place)
    }

    /// Returns the number of pending records for a topic.
    pub fn count(&self, topic: TopicId) -> usize {
        self.queues.get(&topic).map_or(0, BTreeMap::len)
    }

    /// Looks up a pending record.
    pub fn get(&self, id: ScheduleId) -> Option<ScheduleLocation> {
        let &(topic, due) = self.by_id.get(&id)?;
        let offset = *self.queues.get(&topic)?.get(&(due, id))?;
        Some(ScheduleLocation { id, due, topic, offset })
    }

    /// Returns when the record with this ID was delivered, if it had an idempotency key that has
    /// not expired by `now`.
    pub fn delivered(&self, id: ScheduleId, now: Timestamp) -> Option<Timestamp> {
        let time = self.delivered.get(&id).map(|(_, time)| *time);
        time.filter(|time| time.ms_until(now) < SCHEDULE_KEY_MS)
    }

    /// Returns the cron entries, by name.
    pub fn crons(&self) -> &BTreeMap<CronName, Arc<CronRecord>> {
        &self.crons
    }

    fn insert(&mut self, ScheduleLocation { id, due, topic, offset }: ScheduleLocation) {
        self.remove(id);
        self.by_id.insert(id, (topic, due));
        self.queues.entry(topic).or_default().insert((due, id), offset);
    }

    /// Removes the pending record with this ID, or the memory of its delivery.
    fn remove(&mut self, id: ScheduleId) {
        if let Some((topic, due)) = self.by_id.remove(&id)
            && let Some(queue) = self.queues.get_mut(&topic)
        {
            queue.remove(&(due, id));
            if queue.is_empty() {
                self.queues.remove(&topic);
            }
        }
        if let Some((topic, time)) = self.delivered.remove(&id) {
            self.delivered_at.remove(&(time, id));
            let count = self.delivered_to.get_mut(&topic).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                self.delivered_to.remove(&topic);
            }
        }
    }
}

impl View for Schedules {
    const IS_IN_SNAPSHOT: bool = true;

    type Record = SchedulesRecord;

    fn decode(record: RecordRef<'_>) -> Result<SchedulesRecord, Error> {
        SchedulesRecord::decode(record)
    }

    fn fold(&mut self, at: AppendPoint, record: SchedulesRecord) -> Option<LogChange> {
        self.time = self.time.max(at.time);
        match record {
            SchedulesRecord::Schedule(id, schedule) => {
                self.insert(ScheduleLocation {
                    id,
                    due: schedule.due,
                    topic: schedule.topic,
                    offset: at.offset,
                });
            }
            SchedulesRecord::Places(places) => {
                for location in places {
                    self.insert(location);
                }
            }
            SchedulesRecord::Deleted(id) => self.remove(id),
            SchedulesRecord::Delivered(id, topic, time) => {
                self.remove(id);
                self.delivered.insert(id, (topic, time));
                *self.delivered_to.entry(topic).or_default() += 1;
                self.delivered_at.insert((time, id));
            }
            SchedulesRecord::Cron(name, Some(cron)) => {
                self.crons.insert(name, Arc::from(cron));
            }
            SchedulesRecord::Cron(name, None) => {
                self.crons.remove(&name);
            }
        }
        None
    }

    fn newest(&self) -> impl Iterator<Item = Record> {
        let places: Vec<ScheduleLocation> =
            self.topics().flat_map(|topic| self.pending(topic)).collect();
        let places = places.chunks(PLACES_MAX).map(|chunk| SchedulesRecord::Places(chunk.to_vec()));
        let places = Vec::from_iter(places).into_iter();
        let delivered = self.delivered.iter();
        let delivered =
            delivered.map(|(id, &(topic, time))| SchedulesRecord::Delivered(*id, topic, time));
        let cron = |(name, cron): (&CronName, &Arc<CronRecord>)| {
            SchedulesRecord::Cron(name.clone(), Some(Box::new((**cron).clone())))
        };
        let crons = self.crons.iter().map(cron);
        places.chain(delivered).chain(crons).map(|record| record.encode())
    }

    /// Returns tombstones for the delivered records whose idempotency keys have been kept for long
    /// enough.
    fn expired(&self, _: &dyn Fn(logmill_model::PartitionId) -> Option<Offset>) -> Vec<Record> {
        let old =
            |(time, _): &&(Timestamp, ScheduleId)| time.ms_until(self.time) >= SCHEDULE_KEY_MS;
        let old = self.delivered_at.iter().take_while(old).take(EXPIRED_MAX);
        old.map(|(_, id)| SchedulesRecord::Deleted(*id).encode()).collect()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Epoch, RecordBatch, ShardId};

    use super::*;
    use crate::internal::ScheduleRecord;

    fn id(number: u64) -> ScheduleId {
        ScheduleId::new(ShardId(0), Epoch(1), number)
    }

    fn fold(view: &mut Schedules, offset: u64, record: SchedulesRecord) {
        let at = AppendPoint {
            offset: Offset(offset),
            time: Timestamp(offset),
            ..AppendPoint::default()
        };
        view.fold(at, record);
    }

    fn schedule(number: u64, due: u64, topic: u64) -> SchedulesRecord {
        let due = Timestamp(due);
        let topic = TopicId(topic);
        SchedulesRecord::Schedule(
            id(number),
            ScheduleRecord { due, topic, partition: None, hops: 0 },
        )
    }

    fn waiting(view: &Schedules) -> Vec<(u64, u64)> {
        let all = view.topics().flat_map(|topic| view.pending(topic));
        all.map(|place| (place.id.number(), place.offset.0)).collect()
    }

    #[test]
    fn records_wait_in_the_order_of_their_times_until_they_are_delivered_or_canceled() {
        let mut view = Schedules::default();
        for (offset, record) in
            [schedule(1, 50, 17), schedule(2, 40, 17), schedule(3, 60, 16)].into_iter().enumerate()
        {
            fold(&mut view, offset as u64, record);
        }
        assert_eq!(waiting(&view), [(3, 2), (2, 1), (1, 0)]);
        // The same id replaces the record.
        fold(&mut view, 3, schedule(1, 30, 17));
        assert_eq!(waiting(&view), [(3, 2), (1, 3), (2, 1)]);
        fold(&mut view, 4, SchedulesRecord::Deleted(id(3)));
        fold(&mut view, 5, SchedulesRecord::Delivered(id(2), TopicId(17), Timestamp(70)));
        assert_eq!((waiting(&view), view.len()), (vec![(1, 3)], 1));
        assert_eq!(view.topics().collect::<Vec<_>>(), [TopicId(17)]);
        assert_eq!(view.get(id(1)).map(|place| place.due), Some(Timestamp(30)));
        assert_eq!(view.get(id(2)), None);
    }

    #[test]
    fn an_idempotency_key_is_kept_for_a_while_after_the_delivery() {
        let mut view = Schedules::default();
        fold(&mut view, 5, SchedulesRecord::Delivered(id(2), TopicId(17), Timestamp(5)));
        let end = 5 + SCHEDULE_KEY_MS;
        assert_eq!(view.delivered(id(2), Timestamp(end - 1)), Some(Timestamp(5)));
        assert_eq!(view.delivered(id(2), Timestamp(end)), None);
        assert!(view.expired(&|_| None).is_empty());
        assert_eq!(view.bytes(TopicId(17)), ENTRY_BYTES);
        fold(&mut view, end, schedule(1, 30, 17));
        assert_eq!(view.expired(&|_| None), [SchedulesRecord::Deleted(id(2)).encode()]);
        fold(&mut view, end, SchedulesRecord::Deleted(id(2)));
        assert_eq!(
            (view.delivered.len(), view.delivered_at.len(), view.delivered_to.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn a_snapshot_preserves_record_offsets() {
        let mut view = Schedules::default();
        (0..2500).for_each(|n| fold(&mut view, n, schedule(n, 9000 - n, 16 + n % 3)));
        fold(&mut view, 2500, SchedulesRecord::Delivered(id(7), TopicId(17), Timestamp(5)));
        let newest = Vec::from_iter(view.newest());
        assert_eq!(newest.len(), 4);
        let mut restored = Schedules::default();
        let batch = RecordBatch::from_records(&newest).unwrap().plain().unwrap();
        for record in &batch {
            fold(&mut restored, 9999, Schedules::decode(record).unwrap());
        }
        assert_eq!(waiting(&restored), waiting(&view));
        assert_eq!(restored.delivered, view.delivered);
    }
}
