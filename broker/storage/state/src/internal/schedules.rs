//! The internal topic `_schedules`: delayed records and cron entries.
//!
//! A *delayed record* waits here until it is due, and is then *delivered*: appended to its topic.
//! It is wrapped in an internal record, which keeps its headers and its create time. The value of
//! that record has the rest, in big-endian order:
//!
//! | bytes | |
//! |---:|---|
//! | 2 | type and version |
//! | 8 | when it is due |
//! | 8, 4 | its topic and partition; `ffffffff` is by key |
//! | 1 | how many hops it has taken |
//! | 1 | flags: 1 if it has a key, and 2 if it has a value |
//! | 4 | the length of its key |
//! | … | its key and its value |
//!
//! The commit that delivers a record also deletes it here. If it had an idempotency key, a note of
//! the delivery stays for a while. A snapshot holds only the offsets of delayed records, not their
//! contents.

use bytes::{Buf, BufMut, Bytes};
use logmill_model::{
    CronName, Error, Offset, PartitionId, Record, RecordRef, ScheduleId, Timestamp, TopicId,
};
use logmill_wire::{CronEntry, SkippedRuns};
use serde::{Deserialize, Serialize};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const SCHEDULE: Kind = Kind(40, "delayed record");
const DELIVERED: Kind = Kind(41, "delivery marker");
const PLACES: Kind = Kind(42, "delayed record index");
const CRON: Kind = Kind(43, "cron entry");

/// The key prefix of a delayed record in `_schedules`, which is followed by the record's ID.
const SCHEDULE_PREFIX: &[u8] = b"schedule/";
const CRON_PREFIX: &[u8] = b"cron/";
const PLACES_KEY: &[u8] = b"places/";

/// The stored partition number that stands for choosing the partition by the record's key.
const BY_KEY: u32 = u32::MAX;
const HAS_KEY: u8 = 1;
const HAS_VALUE: u8 = 2;
/// The size of the fields between the version and the key of a delayed record.
const FIXED_BYTES: usize = 8 + PARTITION_BYTES + 2 + 4;
/// The size of an encoded [`ScheduleLocation`].
const PLACE_BYTES: usize = ScheduleId::BYTES + 8 * 3;

/// When and where a delayed record is to be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleRecord {
    /// When the record is due.
    pub due: Timestamp,
    /// The topic to deliver the record to.
    pub topic: TopicId,
    /// The number of the partition to deliver the record to; `None` chooses it by the record's key.
    pub partition: Option<u32>,
    /// How many hops the record has taken, through modules, bindings or dead-lettering.
    pub hops: u8,
}

/// An entry of the index of pending delayed records: when and where to deliver one, and where its
/// contents are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleLocation {
    /// The ID of the delayed record.
    pub id: ScheduleId,
    /// When the record is due.
    pub due: Timestamp,
    /// The topic to deliver the record to.
    pub topic: TopicId,
    /// The offset in `_schedules` at which the record is stored.
    pub offset: Offset,
}

/// A cron entry, which produces a record on a recurring schedule, and its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronRecord {
    /// The definition of the cron entry.
    #[serde(flatten)]
    pub entry: CronEntry,
    /// The scheduled time of the last record that the entry has produced, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ts: Option<Timestamp>,
    /// When the entry's next record is due.
    pub next_ts: Timestamp,
    /// When the entry's schedule was last changed, if ever. Its earlier times are not missed runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescheduled_ts: Option<Timestamp>,
    /// The runs that the entry has skipped most recently, if it ever has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<SkippedRuns>,
}

impl CronRecord {
    /// Returns the time after which the run that follows the one at `run_ts` is scheduled. The run
    /// that was due when the schedule changed stands for all times up to that change.
    pub fn covered_until(&self, run_ts: Timestamp) -> Timestamp {
        self.rescheduled_ts.map_or(run_ts, |changed| changed.max(run_ts))
    }
}

/// A record of `_schedules`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchedulesRecord {
    /// A delayed record that is pending, without its contents.
    Schedule(ScheduleId, ScheduleRecord),
    /// Notes that the delayed record with this ID was delivered to this topic at this time, so that
    /// its idempotency key is remembered for a while.
    Delivered(ScheduleId, TopicId, Timestamp),
    /// Deletes the delayed record with this ID, which was delivered or canceled, or the note of its
    /// delivery.
    Deleted(ScheduleId),
    /// The locations of many pending records. This variant occurs only in snapshots.
    Places(Vec<ScheduleLocation>),
    /// Sets the cron entry of this name, or deletes it if the value is `None`.
    Cron(CronName, Option<Box<CronRecord>>),
}

fn key_of(id: ScheduleId) -> Bytes {
    [SCHEDULE_PREFIX, &id.to_bytes()].concat().into()
}

impl ScheduleRecord {
    /// Wraps a delayed `record` in the record that stores it in `_schedules`.
    pub fn encode(&self, id: ScheduleId, record: &Record) -> Record {
        let key = record.key.as_deref();
        let value = record.value.as_deref();
        let bytes = [key, value].into_iter().flatten().map(<[u8]>::len).sum::<usize>();
        let mut body = Vec::with_capacity(FIXED_BYTES + bytes);
        body.put_u64(self.due.0);
        let index = self.partition.unwrap_or(BY_KEY);
        put_partition(&mut body, PartitionId::new(self.topic, index));
        body.put_u8(self.hops);
        let has = |part: Option<&[u8]>, flag| if part.is_some() { flag } else { 0 };
        body.put_u8(has(key, HAS_KEY) | has(value, HAS_VALUE));

        body.put_u32(u32::try_from(key.map_or(0, <[u8]>::len)).expect("key length fits in u32"));
        for part in [key, value].into_iter().flatten() {
            body.put_slice(part);
        }

        let headers = record.headers.clone();
        let create_ts = record.create_ts;
        Record { key: Some(key_of(id)), value: Some(SCHEDULE.value(&body)), headers, create_ts }
    }

    /// Returns the ID of a delayed record from the key of the record that stores it in
    /// `_schedules`; `None` for a key of another kind.
    pub fn id_of(stored: &Record) -> Option<ScheduleId> {
        let bytes = stored.key.as_ref()?.strip_prefix(SCHEDULE_PREFIX)?;
        Some(ScheduleId::from_bytes(bytes.try_into().ok()?))
    }

    /// Decodes the fixed fields of a stored delayed record. Returns them with its flags, and the
    /// length of its key in bytes.
    fn split(value: &[u8]) -> Result<(Self, u8, usize), Error> {
        let mut body = SCHEDULE.body(value)?;
        if body.len() < FIXED_BYTES {
            return Err(SCHEDULE.bad("truncated value"));
        }
        let due = Timestamp(body.get_u64());
        let PartitionId { topic, index } = get_partition(&mut body);
        let hops = body.get_u8();
        let flags = body.get_u8();
        let key_bytes = body.get_u32() as usize;
        if key_bytes > body.len() {
            return Err(SCHEDULE.bad("truncated key"));
        }
        let partition = (index != BY_KEY).then_some(index);
        Ok((Self { due, topic, partition, hops }, flags, key_bytes))
    }

    /// Unwraps a record of `_schedules`, and returns the schedule and the delayed record in it.
    ///
    /// # Errors
    /// [`Error::Layout`] if the value is missing or malformed.
    pub fn delayed(stored: Record) -> Result<(Self, Record), Error> {
        let value = stored.value.ok_or_else(|| SCHEDULE.bad("missing value"))?;
        let (schedule, flags, key_bytes) = Self::split(&value)?;
        let mut rest = value.slice(2 + FIXED_BYTES..);
        let key = rest.split_to(key_bytes);
        let key = (flags & HAS_KEY != 0).then_some(key);
        let value = (flags & HAS_VALUE != 0).then_some(rest);
        Ok((schedule, Record { key, value, ..stored }))
    }
}

impl SchedulesRecord {
    /// Encodes this value as a record to append to `_schedules`. To store a delayed record with its
    /// contents, use [`ScheduleRecord::encode`] instead.
    pub fn encode(&self) -> Record {
        let record = |key, value| Record { key: Some(key), value, ..Record::default() };
        match self {
            Self::Schedule(id, schedule) => schedule.encode(*id, &Record::default()),
            Self::Delivered(id, topic, time) => {
                let body = [topic.0, time.0].map(u64::to_be_bytes);
                record(key_of(*id), Some(DELIVERED.value(body.as_flattened())))
            }
            Self::Deleted(id) => record(key_of(*id), None),
            Self::Places(places) => {
                let mut body = Vec::with_capacity(places.len() * PLACE_BYTES);
                for ScheduleLocation { id, due, topic, offset } in places {
                    body.put_slice(&id.to_bytes());
                    body.put_u64(due.0);
                    body.put_u64(topic.0);
                    body.put_u64(offset.0);
                }
                record(Bytes::from_static(PLACES_KEY), Some(PLACES.value(&body)))
            }
            Self::Cron(name, cron) => {
                let key = [CRON_PREFIX, name.as_str().as_bytes()].concat();
                CRON.record(key, cron.as_deref())
            }
        }
    }

    /// Decodes a record of `_schedules`, without the contents of a delayed record.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(record: RecordRef<'_>) -> Result<Self, Error> {
        let key = record.key.unwrap_or_default();
        if let Some(name) = key.strip_prefix(CRON_PREFIX) {
            let name = std::str::from_utf8(name).map_err(|error| CRON.bad(error))?;
            return Ok(Self::Cron(name.parse()?, CRON.decode(record.value)?.map(Box::new)));
        }
        if key == PLACES_KEY {
            let body = PLACES.body(record.value.unwrap_or_default())?;
            return Ok(Self::Places(places(body)?));
        }
        let id = key.strip_prefix(SCHEDULE_PREFIX).and_then(|suffix| suffix.try_into().ok());
        let id = ScheduleId::from_bytes(id.ok_or_else(|| SCHEDULE.bad("unknown key"))?);
        Ok(match record.value {
            None => Self::Deleted(id),
            Some(value) if value.first() == Some(&DELIVERED.0) => {
                let mut body = DELIVERED.body(value)?;
                if body.len() != 16 {
                    return Err(DELIVERED.bad("invalid length"));
                }
                Self::Delivered(id, TopicId(body.get_u64()), Timestamp(body.get_u64()))
            }
            Some(value) => Self::Schedule(id, ScheduleRecord::split(value)?.0),
        })
    }
}

/// Decodes the value of a [`SchedulesRecord::Places`].
fn places(body: &[u8]) -> Result<Vec<ScheduleLocation>, Error> {
    let (places, rest) = body.as_chunks::<PLACE_BYTES>();
    if !rest.is_empty() {
        return Err(PLACES.bad("invalid length"));
    }
    let place = |bytes: &[u8; PLACE_BYTES]| {
        let (id, mut rest) = bytes.split_first_chunk().expect("an entry starts with an id");
        ScheduleLocation {
            id: ScheduleId::from_bytes(*id),
            due: Timestamp(rest.get_u64()),
            topic: TopicId(rest.get_u64()),
            offset: Offset(rest.get_u64()),
        }
    };
    Ok(places.iter().map(place).collect())
}

#[cfg(test)]
mod tests {
    use logmill_model::{Epoch, Header, RecordBatch, ShardId};

    use super::*;

    fn decoded(record: &Record) -> Result<SchedulesRecord, Error> {
        let batch = RecordBatch::from_records([record]).unwrap().plain().unwrap();
        SchedulesRecord::decode(batch.iter().next().unwrap())
    }

    fn id(number: u64) -> ScheduleId {
        ScheduleId::new(ShardId(0), Epoch(2), number)
    }

    #[test]
    fn a_delayed_record_has_golden_bytes_and_round_trips() {
        let schedule =
            ScheduleRecord { due: Timestamp(5), topic: TopicId(17), partition: Some(3), hops: 1 };
        let record = Record {
            key: Some("k".into()),
            value: Some("val".into()),
            headers: vec![Header::new("h", "1")],
            create_ts: Timestamp(4),
        };
        let encoded = schedule.encode(id(9), &record);
        let key = b"schedule/\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x09";
        assert_eq!(encoded.key.as_deref(), Some(&key[..]));
        let value = b"\x28\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x11\0\0\0\x03\x01\x03\0\0\0\x01kval";
        assert_eq!(encoded.value.as_deref(), Some(&value[..]));
        assert_eq!(decoded(&encoded), Ok(SchedulesRecord::Schedule(id(9), schedule)));
        assert_eq!(ScheduleRecord::delayed(encoded), Ok((schedule, record.clone())));
        let by_key = ScheduleRecord { partition: None, ..schedule };
        for record in [
            Record { key: None, ..record.clone() },
            Record { value: None, ..record.clone() },
            Record { key: Some(Bytes::new()), value: Some(Bytes::new()), ..record },
            Record::default(),
        ] {
            let encoded = by_key.encode(id(9), &record);
            assert_eq!(ScheduleRecord::delayed(encoded), Ok((by_key, record)));
        }
    }

    #[test]
    fn other_records_round_trip() {
        let place = |number| ScheduleLocation {
            id: id(number),
            due: Timestamp(number + 1),
            topic: TopicId(17),
            offset: Offset(number + 2),
        };
        let entry = CronEntry {
            name: "nightly".parse().unwrap(),
            topic: "t".parse().unwrap(),
            expression: "0 3 * * *".to_owned(),
            timezone: "UTC".to_owned(),
            record: Record { value: Some("v".into()), ..Record::default() },
            missed: Some(logmill_model::MissedRuns::All),
            owner: None,
        };
        let cron = CronRecord {
            entry,
            last_ts: None,
            next_ts: Timestamp(7),
            rescheduled_ts: Some(Timestamp(6)),
            skipped: Some(SkippedRuns { first_ts: Timestamp(4), last_ts: Timestamp(5) }),
        };
        for record in [
            SchedulesRecord::Delivered(id(1), TopicId(33), Timestamp(3)),
            SchedulesRecord::Deleted(id(1)),
            SchedulesRecord::Places(vec![place(1), place(2)]),
            SchedulesRecord::Cron("nightly".parse().unwrap(), Some(Box::new(cron))),
            SchedulesRecord::Cron("nightly".parse().unwrap(), None),
        ] {
            assert_eq!(decoded(&record.encode()), Ok(record));
        }
    }

    #[test]
    fn damaged_bytes_are_rejected() {
        let good = SchedulesRecord::Deleted(id(1)).encode();
        for value in [&b""[..], b"\x28\x01", b"\x28\x02", b"\x29", b"\x2a\x01"] {
            let record = Record { value: Some(Bytes::copy_from_slice(value)), ..good.clone() };
            assert!(decoded(&record).is_err(), "{value:?}");
        }
        for key in [&b""[..], b"schedule/1", b"cron/", b"cron/\xff"] {
            let record = Record { key: Some(Bytes::copy_from_slice(key)), ..good.clone() };
            assert!(decoded(&record).is_err(), "{key:?}");
        }
    }
}
