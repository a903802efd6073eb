//! The rules that a topic's settings impose on the batches of Kafka producers.

use logmill_model::internal::TopicRecord;
use logmill_model::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};
use logmill_model::{RecordBatch, Timestamp};

use crate::error::{ApiError, INVALID_RECORD, INVALID_TIMESTAMP, MESSAGE_TOO_LARGE};
use crate::messages::RecordError;

/// The maximum number of invalid records that a response identifies.
pub(super) const RECORD_ERRORS_MAX: usize = 1024;

/// The rules that a topic imposes on produced batches. The default is that of a topic without
/// settings.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rules {
    /// Whether records get the broker's append time as their timestamp.
    pub(super) uses_append_time: bool,
    /// The maximum size of a batch as sent, in bytes. `None` if the topic sets no size limit. Also
    /// `None` if it sets the highest possible one, because a batch with a record of that size would
    /// exceed it.
    bytes_max: Option<usize>,
    /// Whether each record must have a key, because the topic is compacted.
    needs_keys: bool,
    /// How far a record's timestamp may be behind the broker's clock. `None` means no limit.
    before_ms: Option<u64>,
    /// How far a record's timestamp may be ahead of the broker's clock. `None` means no limit.
    after_ms: Option<u64>,
}

/// The error of a rejected batch, and the records that caused it, if any.
pub(super) type Violation = (ApiError, Vec<RecordError>);

impl From<&TopicRecord> for Rules {
    fn from(topic: &TopicRecord) -> Self {
        let uses_append_time = topic.uses_append_time();
        let limit = |name: &str| {
            if uses_append_time {
                return None;
            }
            topic.kafka_settings.get::<u64>(name).filter(|ms| *ms < i64::MAX.unsigned_abs())
        };
        let difference_ms = limit("message.timestamp.difference.max.ms");
        let bytes_max = topic.policy.max_record_bytes.map(|_| topic.policy.value_bytes_max());
        Self {
            uses_append_time,
            bytes_max: bytes_max.filter(|max| *max < VALUE_BYTES_MAX),
            needs_keys: topic.policy.compact,
            before_ms: limit("message.timestamp.before.max.ms").or(difference_ms),
            after_ms: limit("message.timestamp.after.max.ms").or(difference_ms),
        }
    }
}

impl Rules {
    /// Checks the size of a batch as it was sent. As in Kafka, a topic's size limit applies to the
    /// whole batch.
    pub(super) fn check_size(self, bytes: usize) -> Result<(), ApiError> {
        let max = self.bytes_max.unwrap_or(BATCH_BYTES_MAX);
        if bytes <= max {
            return Ok(());
        }
        let text = format!("the batch has {bytes} bytes, but max.message.bytes is {max}");
        Err((MESSAGE_TOO_LARGE, Some(text)))
    }

    /// Checks the keys and timestamps of a Kafka batch, which was translated into `parts`.
    pub(super) fn check(self, parts: &[RecordBatch], now: Timestamp) -> Result<(), Violation> {
        if !self.needs_keys && self.before_ms.or(self.after_ms).is_none() {
            return Ok(());
        }

        let earliest = now.0.saturating_sub(self.before_ms.unwrap_or(u64::MAX));
        let latest = now.0.saturating_add(self.after_ms.unwrap_or(u64::MAX));
        let mut error = None;
        let mut invalid = Vec::new();
        let mut index = -1;
        for part in parts {
            let records = part
                .decompressed()
                .map_err(|error| ((INVALID_RECORD, Some(error.to_string())), Vec::new()))?;
            for record in records.iter() {
                index += 1;
                let (code, text) = if self.needs_keys && record.key.is_none() {
                    (INVALID_RECORD, "a compacted topic does not accept records without a key")
                } else if !(earliest..=latest).contains(&record.create_ts.0) {
                    (INVALID_TIMESTAMP, "the timestamp is outside the range that the topic accepts")
                } else {
                    continue;
                };
                // As in Kafka, an invalid timestamp takes precedence.
                if error.is_none() || code == INVALID_TIMESTAMP {
                    error = Some((code, text));
                }
                if invalid.len() < RECORD_ERRORS_MAX {
                    invalid.push(RecordError { index, text: Some(text.to_owned()) });
                }
            }
        }

        match error {
            Some((code, text)) => Err(((code, Some(text.to_owned())), invalid)),
            None => Ok(()),
        }
    }
}
