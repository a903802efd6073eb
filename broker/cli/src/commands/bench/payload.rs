//! Generates the records of a benchmark: deterministic keyed JSON events. Like real events, they
//! compress to about two thirds, so disk and compression results are realistic.

use bytes::Bytes;
use logmill_model::limits::{BATCH_RECORDS_MAX, SHARED_BATCH_BYTES_MAX};
use logmill_model::{BatchBuilder, Record, RecordBatch, Timestamp};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::Result;

/// Maximum number of distinct values that a benchmark cycles through.
const VALUES_MAX: usize = 4096;
/// Maximum total size of the distinct values, in bytes.
const VALUES_BYTES: usize = 8 << 20;
/// The smallest size of a generated value that is valid JSON, in bytes. Smaller ones are cut off.
pub(super) const JSON_BYTES_MIN: usize = 257;
/// The number of distinct record keys that a benchmark cycles through.
const KEYS: usize = 1000;
const SEED: u64 = 0x6c6f_676d_696c_6c00;
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const ACTIONS: [&str; 8] =
    ["opened", "closed", "labeled", "assigned", "edited", "reopened", "created", "deleted"];

/// The pregenerated keys and values that a benchmark's records cycle through.
#[derive(Debug)]
pub(super) struct Payload {
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
}

impl Payload {
    /// Generates keys, and values of `size` bytes each.
    pub(super) fn new(size: usize) -> Self {
        let count = (VALUES_BYTES / size.max(1)).clamp(1, VALUES_MAX);
        let mut random = SplitMix64::seed_from_u64(SEED);
        Self {
            keys: (0..KEYS).map(|number| Bytes::from(key(number))).collect(),
            values: (0..count).map(|_| Bytes::from(value(size, &mut random))).collect(),
        }
    }

    /// Returns the encoded size of a record whose value has `size` bytes.
    pub(super) fn record_bytes(size: usize) -> usize {
        let record = Record { key: Some(Bytes::from(key(0))), ..Record::default() };
        BatchBuilder::encoded_bytes(&record) + size
    }

    /// Returns the encoded size of a batch of `records` records whose values have `size` bytes.
    pub(super) fn batch_bytes(size: usize, records: usize) -> usize {
        BatchBuilder::default().encoded_len() + records * Self::record_bytes(size)
    }

    /// Returns how many records with values of `size` bytes fit in one batch.
    pub(super) fn records_max(size: usize) -> usize {
        let room = SHARED_BATCH_BYTES_MAX - BatchBuilder::default().encoded_len();
        (room / Self::record_bytes(size)).min(BATCH_RECORDS_MAX)
    }

    /// Builds a batch of `records` records, starting at record number `first` of the run.
    pub(super) fn batch(
        &self,
        first: u64,
        records: u32,
        now: Timestamp,
    ) -> Result<RecordBatch, logmill_model::Error> {
        let mut builder = BatchBuilder::default();
        let nth =
            |items: &[Bytes], number: u64| items[(number % items.len() as u64) as usize].clone();
        for number in (first..).take(records as usize) {
            builder.push(&Record {
                key: Some(nth(&self.keys, number)),
                value: Some(nth(&self.values, number)),
                headers: Vec::new(),
                create_ts: now,
            })?;
        }
        Ok(builder.seal())
    }
}

fn key(number: usize) -> String {
    format!("customer-{number:04}")
}

/// Generates an event of `size` bytes. Small events are truncated and not valid JSON.
fn value(size: usize, random: &mut SplitMix64) -> Vec<u8> {
    let action = ACTIONS[(random.next_u64() % ACTIONS.len() as u64) as usize];
    let id = random.next_u64();
    let number = random.next_u64() % 100_000;
    let mut text = format!(
        r#"{{"id":"{id:016x}","action":"{action}","repository":{{"id":{number},"private":false}},"note":""#
    )
    .into_bytes();
    while text.len() < size {
        let random_bits = random.next_u64();
        // Each character takes 6 random bits.
        text.extend((0..10).map(|nth| ALPHABET[(random_bits >> (6 * nth)) as usize % 64]));
    }
    text.truncate(size);
    if size >= JSON_BYTES_MIN {
        text.truncate(size - 2);
        text.extend(b"\"}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_has_planned_size() {
        for (size, records) in [(0, 3), (1, 1), (100, 64), (1024, 64), (1 << 20, 1)] {
            let batch = Payload::new(size).batch(7, records, Timestamp(1)).unwrap();
            assert_eq!(batch.bytes().len(), Payload::batch_bytes(size, records as usize), "{size}");
            assert_eq!(batch.record_count(), records);
            let plain = batch.plain().unwrap();
            let values = plain.to_records().map(|(_, record)| record.value.unwrap().len());
            assert!(values.into_iter().all(|len| len == size), "{size}");
        }
    }

    #[test]
    fn values_are_distinct_deterministic_json() {
        let one = Payload::new(1024);
        let again = Payload::new(1024);
        assert_eq!(one.values, again.values);
        let distinct: std::collections::HashSet<_> = one.values.iter().collect();
        assert_eq!(distinct.len(), VALUES_MAX);
        let event: serde_json::Value = serde_json::from_slice(&one.values[5]).unwrap();
        assert!(event["repository"]["id"].is_u64());
    }
}
